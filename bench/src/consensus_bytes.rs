//! Size of the replicated log per stored block, measured by encoding the commands of recorded engines as log entries.

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use kvindex_bench_output::{Results, median};
use kvindex_core::Command;
use kvindex_core::command::Change;
use kvindex_core::ids::Registration;
use kvindex_core::replication::{EntryEncoder, ShardCommand, Versions, decode, encode};
use kvindex_demo::recording::Recording;

use crate::ingest::{commands, decode_all, hash_all, workers};
use crate::stopwatch::timed;

/// Size in bytes at which an entry is closed.
const ENTRY_BYTES: usize = 16 << 10;
/// Age of an entry's oldest command in microseconds at which the entry is closed.
const ENTRY_US: u64 = 2_000;
/// Batches per entry when encoding speed is measured.
const BATCHES_PER_ENTRY: usize = 48;
/// Added to the recordings' times, which start at 0, because realistic timestamps take more bytes.
const BASE_MS: u64 = 1_760_000_000_000;

/// How commands are put into entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Packing {
    /// Entries are filled as a shard's leader fills them.
    Gathered,
    OneCommand,
}

/// Size of all entries in bytes, and their number.
#[derive(Debug, Clone, Copy, Default)]
struct Log {
    entries: usize,
    bytes: usize,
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
    let timed = commands(recording, &workers, hashed)
        .into_iter()
        .zip(&recording.records);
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
    /// Encodes the commands as entries.
    fn of(commands: &[(u64, ShardCommand)], packing: Packing) -> anyhow::Result<Self> {
        let mut log = Self::default();
        let mut entry = EntryEncoder::new();
        let mut opened = 0;
        for (at, command) in commands {
            let full = entry.size() >= ENTRY_BYTES || at - opened >= ENTRY_US;
            if !entry.is_empty() && (full || packing == Packing::OneCommand) {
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
    fn of(commands: &[(u64, ShardCommand)], packing: Packing) -> anyhow::Result<Self> {
        let stores = Log::of(&without_removals(commands), packing)?;
        Ok(Self {
            all: Log::of(commands, packing)?,
            stores,
        })
    }

    /// Returns the bytes per stored block, per removed block, and of the whole log per stored block.
    fn shares(&self, stored: usize, removed: usize) -> [f64; 3] {
        let share = |bytes: usize, blocks: usize| bytes as f64 / blocks.max(1) as f64;
        let of_removals = self.all.bytes.saturating_sub(self.stores.bytes);
        [
            share(self.stores.bytes, stored),
            share(of_removals, removed),
            share(self.all.bytes, stored),
        ]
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
                batch
                    .changes
                    .retain(|change| !matches!(change, Change::Removed { .. }));
            }
        }
    }
    stores
}

/// Adds the row of a recording. Returns the number of its stored and removed blocks.
fn add_sizes(
    results: &mut Results,
    case: &str,
    commands: &[(u64, ShardCommand)],
) -> anyhow::Result<usize> {
    let mut stored = 0;
    let mut removed = 0;
    for change in changes(commands) {
        match change {
            Change::Stored(run) => stored += run.engine_hashes.len(),
            Change::Removed { hashes, .. } => removed += hashes.len(),
            Change::Cleared { .. } | Change::Unreadable => {}
        }
    }
    let gathered = Cost::of(commands, Packing::Gathered)?;
    let alone = Cost::of(commands, Packing::OneCommand)?;
    let [per_stored, per_removed, total] = gathered.shares(stored, removed);
    let [alone_per_stored, _, alone_total] = alone.shares(stored, removed);
    results
        .row("log size")
        .set("recording", case)
        .set("stored blocks", stored)
        .set("removed blocks", removed)
        .set(
            "stored blocks per batch",
            stored as f64 / commands.len().max(1) as f64,
        )
        .set(
            "batches per entry",
            commands.len() as f64 / gathered.all.entries.max(1) as f64,
        )
        .set("stored, B/block", per_stored)
        .set("removed, B/block", per_removed)
        .set("total, B/block", total)
        .set("one batch per entry: stored, B/block", alone_per_stored)
        .set("one batch per entry: total, B/block", alone_total);
    Ok(stored + removed)
}

/// Returns the cost of encoding and decoding in nanoseconds per block, in entries of about 16 KiB.
fn times(
    commands: &[(u64, ShardCommand)],
    blocks: usize,
    rounds: usize,
) -> anyhow::Result<[f64; 2]> {
    let commands: Vec<ShardCommand> = commands
        .iter()
        .map(|(_, command)| command.clone())
        .collect();
    let mut encoding = Vec::new();
    let mut decoding = Vec::new();
    for _ in 0..rounds {
        let mut writing = Duration::ZERO;
        let mut reading = Duration::ZERO;
        for part in commands.chunks(BATCHES_PER_ENTRY) {
            let (time, entry) = timed(|| encode(Versions::OWN.newest, part));
            writing += time;
            let entry = entry?;
            let (time, read) = timed(|| decode(&entry));
            reading += time;
            anyhow::ensure!(read?.commands == part, "an entry changed in a round trip");
        }
        encoding.push(writing.as_nanos() as f64);
        decoding.push(reading.as_nanos() as f64);
    }
    Ok([encoding, decoding].map(|times| median(times) / blocks.max(1) as f64))
}

/// Measures all recordings of a folder.
pub(crate) fn run(results: &mut Results, folder: &Path, rounds: usize) -> anyhow::Result<()> {
    let files =
        std::fs::read_dir(folder).with_context(|| format!("folder {}", folder.display()))?;
    let mut cases = Vec::new();
    for file in files {
        let name = file?.file_name();
        cases.extend(
            name.to_str()
                .and_then(|name| name.strip_suffix(".kvrec.gz"))
                .map(str::to_owned),
        );
    }
    cases.sort_unstable();
    results.conditions.set("rounds", rounds);
    for case in &cases {
        let commands = recorded(&Recording::open(&folder.join(case))?)?;
        let blocks = add_sizes(results, case, &commands)?;
        if case.as_str() == "conv-a" {
            let [encoding, decoding] = times(&commands, blocks, rounds)?;
            results
                .row("log speed")
                .set("recording", case.as_str())
                .set("batches per entry", BATCHES_PER_ENTRY)
                .set("encode, ns/block", encoding)
                .set("decode, ns/block", decoding);
        }
    }
    Ok(())
}
