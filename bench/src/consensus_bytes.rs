//! Size of the replicated log per stored block, measured by encoding the commands of recorded engines as log entries.

use std::fmt::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use kvindex_core::Command;
use kvindex_core::command::Change;
use kvindex_core::ids::Registration;
use kvindex_core::replication::{EntryEncoder, ShardCommand, Versions, decode, encode};
use kvindex_demo::recording::Recording;

use crate::ingest::{commands, decode_all, hash_all, workers};
use crate::stopwatch::{median, timed};

/// Size in bytes at which an entry is closed.
const ENTRY_BYTES: usize = 16 << 10;
/// Age of an entry's oldest command in microseconds at which the entry is closed.
const ENTRY_US: u64 = 2_000;
/// Batches per entry when encoding speed is measured.
const BATCHES_PER_ENTRY: usize = 48;
/// Added to the recordings' times, which start at 0, because realistic timestamps take more bytes.
const BASE_MS: u64 = 1_760_000_000_000;

/// Size of all entries in bytes, and their number.
#[derive(Debug, Clone, Copy, Default)]
struct Log {
    entries: usize,
    bytes: usize,
}

/// Result of one recording: `Cost` of entries as a leader gathers them, and of entries with one batch each.
struct Row {
    case: String,
    batches: usize,
    stored: usize,
    removed: usize,
    gathered: Cost,
    alone: Cost,
}

/// Size of the log of all commands, and of the same commands without removals.
struct Cost {
    all: Log,
    stores: Log,
}

/// Returns a recording's commands with their times in microseconds.
fn recorded(recording: &Recording) -> anyhow::Result<Vec<(u64, ShardCommand)>> {
    let workers = workers(recording)?;
    let hashed = hash_all(recording, &workers, &decode_all(recording)?);
    let timed = commands(recording, &workers, hashed).into_iter().zip(&recording.records);
    let stamped = timed.map(|(mut command, record)| {
        if let Command::Events(events) = &mut command {
            events.at_ms += BASE_MS;
            // A registration number as in a long-lived log; it takes three bytes per entry.
            events.registration = Registration(100_000);
            // The value does not matter; every digest takes 8 bytes.
            events.payload_digest = Some(record.seq.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        }
        (record.t_us, ShardCommand::Index(command))
    });
    Ok(stamped.collect())
}

impl Log {
    /// Encodes the commands as entries. With `gathered`, entries are filled as a shard's leader does; otherwise each
    /// has one command.
    fn of(commands: &[(u64, ShardCommand)], gathered: bool) -> anyhow::Result<Self> {
        let mut log = Self::default();
        let mut entry = EntryEncoder::new();
        let mut opened = 0;
        for (at, command) in commands {
            let full = entry.size() >= ENTRY_BYTES || at - opened >= ENTRY_US;
            if !entry.is_empty() && (full || !gathered) {
                log.add(std::mem::take(&mut entry))?;
            }
            if entry.is_empty() {
                opened = *at;
            }
            entry.push(command)?;
        }
        log.add(entry)?;
        Ok(log)
    }

    fn add(&mut self, entry: EntryEncoder) -> anyhow::Result<()> {
        self.entries += 1;
        self.bytes += entry.finish(Versions::OWN.newest)?.len();
        Ok(())
    }
}

impl Cost {
    fn of(commands: &[(u64, ShardCommand)], gathered: bool) -> anyhow::Result<Self> {
        let stores = Log::of(&without_removals(commands), gathered)?;
        Ok(Self { all: Log::of(commands, gathered)?, stores })
    }

    /// Returns the bytes per stored block, per removed block, and of the whole log per stored block.
    fn shares(&self, stored: usize, removed: usize) -> [f64; 3] {
        let share = |bytes: usize, blocks: usize| bytes as f64 / blocks.max(1) as f64;
        let of_removals = self.all.bytes.saturating_sub(self.stores.bytes);
        [share(self.stores.bytes, stored), share(of_removals, removed), share(self.all.bytes, stored)]
    }
}

fn changes(commands: &[(u64, ShardCommand)]) -> impl Iterator<Item = &Change> {
    commands
        .iter()
        .flat_map(|(_, command)| match command {
            ShardCommand::Index(Command::Events(events)) => events.batches.as_slice(),
            _ => &[],
        })
        .flat_map(|batch| &batch.changes)
}

fn without_removals(commands: &[(u64, ShardCommand)]) -> Vec<(u64, ShardCommand)> {
    let mut stores = commands.to_vec();
    for (_, command) in &mut stores {
        if let ShardCommand::Index(Command::Events(events)) = command {
            for batch in &mut events.batches {
                batch.changes.retain(|change| !matches!(change, Change::Removed { .. }));
            }
        }
    }
    stores
}

fn row(case: &str, commands: &[(u64, ShardCommand)]) -> anyhow::Result<Row> {
    let (mut stored, mut removed) = (0, 0);
    for change in changes(commands) {
        match change {
            Change::Stored(run) => stored += run.engine_hashes.len(),
            Change::Removed { hashes, .. } => removed += hashes.len(),
            Change::Cleared { .. } | Change::Unreadable => {}
        }
    }
    let (gathered, alone) = (Cost::of(commands, true)?, Cost::of(commands, false)?);
    Ok(Row { case: case.to_owned(), batches: commands.len(), stored, removed, gathered, alone })
}

/// Returns the cost of encoding and decoding in nanoseconds per block, in entries of about 16 KiB.
fn times(commands: &[(u64, ShardCommand)], blocks: usize, rounds: usize) -> anyhow::Result<[f64; 2]> {
    let commands: Vec<ShardCommand> = commands.iter().map(|(_, command)| command.clone()).collect();
    let (mut encoding, mut decoding) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        let (mut writing, mut reading) = (Duration::ZERO, Duration::ZERO);
        for part in commands.chunks(BATCHES_PER_ENTRY) {
            let (time, entry) = timed(|| encode(Versions::OWN.newest, part));
            writing += time;
            let entry = entry?;
            let (time, read) = timed(|| decode(&entry));
            reading += time;
            anyhow::ensure!(read?.commands == part, "an entry changed in a round trip");
        }
        encoding.push(writing);
        decoding.push(reading);
    }
    Ok([encoding, decoding].map(|times| median(times).0.as_nanos() as f64 / blocks.max(1) as f64))
}

/// Measures all recordings of a folder. Returns a Markdown page.
pub(crate) fn run(folder: &Path, rounds: usize) -> anyhow::Result<String> {
    let files = std::fs::read_dir(folder).with_context(|| format!("folder {}", folder.display()))?;
    let mut cases = Vec::new();
    for file in files {
        let name = file?.file_name();
        cases.extend(name.to_str().and_then(|name| name.strip_suffix(".kvrec.gz")).map(str::to_owned));
    }
    cases.sort_unstable();
    let (mut rows, mut speed) = (Vec::new(), String::new());
    for case in &cases {
        let commands = recorded(&Recording::open(&folder.join(case))?)?;
        let row = row(case, &commands)?;
        if case.as_str() == "conv-a" {
            let [encoding, decoding] = times(&commands, row.stored + row.removed, rounds)?;
            let _ = write!(
                speed,
                "\nOn one thread, encoding {case} takes {encoding:.1} ns and decoding {decoding:.1} ns per stored or \
                 removed block, with {BATCHES_PER_ENTRY} batches per entry (median of {rounds} rounds).\n"
            );
        }
        rows.push(row);
    }
    Ok(page(&rows) + &speed)
}

const INTRODUCTION: &str = "# Log size per stored block

Written by `kvindex-bench consensus-bytes`. Size of the replicated log per stored block, for each recording. A stored block has two \
hashes (16 bytes), a removed block has one (8 bytes); the rest is overhead. Entries are closed as by a shard's \
leader: at 16 KiB before compression, or 2 ms of recorded time after their first batch. The last two columns show the worst case of one \
entry per batch.

- *stored*: log without removals ÷ stored blocks. Values below 16 occur if a stream reports the same hashes again for \
other tiers and groups, because compression removes the repetition.
- *removed*: bytes added by removals ÷ removed blocks.
- *total*: whole log ÷ stored blocks.

Each batch adds its header and the digest of its payload, and each chain its description and its parent. So \
recordings with few stored blocks per batch take more bytes per block. These recordings are small and each shows one \
behaviour. The traces of real load are conv-a, hot-a, mixed-a and synth-a.

| recording | stored blocks | removed blocks | stored blocks per batch | batches per entry | stored, B/block | \
removed, B/block | total, B/block | one batch per entry: stored, B/block | one batch per entry: total, B/block |
|---|---|---|---|---|---|---|---|---|---|
";

fn page(rows: &[Row]) -> String {
    let mut page = INTRODUCTION.to_owned();
    for row in rows {
        let each = row.stored as f64 / row.batches.max(1) as f64;
        let gathered = row.batches as f64 / row.gathered.all.entries.max(1) as f64;
        let [stored, removed, all] = row.gathered.shares(row.stored, row.removed);
        let [alone, _, alone_all] = row.alone.shares(row.stored, row.removed);
        let _ = writeln!(
            page,
            "| {} | {} | {} | {each:.1} | {gathered:.1} | {stored:.2} | {removed:.2} | {all:.2} | {alone:.2} | \
             {alone_all:.2} |",
            row.case, row.stored, row.removed,
        );
    }
    page
}
