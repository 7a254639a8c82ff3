//! Cost of replication compared with a single node: ingest, follower latency, restart and catch-up. Uses real `kvindex
//! serve` processes and engines over ZeroMQ, all on one machine.

mod answers;
mod engines;
mod intake;
mod load;
mod pushed_fleet;
mod returning;
pub(crate) mod sizing;
pub(crate) mod snapshots;
mod tables;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::ensure;
use kvindex_bench_output::Results;
use kvindex_faults::cluster::Options;
use kvindex_faults::network::Network;

use intake::Topology;
use load::{EngineHashes, RecordedCase};

/// Number of nodes of every cluster.
const NODES: usize = 3;
/// Timeout for starting a node and for catching up.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Amount of measurements.
#[derive(Debug, Clone)]
pub(crate) struct Scale {
    rounds: usize,
    /// Fleets that play the recording at full speed, and in the run with one shard.
    fleets: usize,
    /// For the latency measurement: number of fleets, batches per second of all fleets, queries to each node per round,
    /// and the interval between queries.
    asked_fleets: usize,
    asked_batches: f64,
    asks: usize,
    ask_every: Duration,
    /// For restart and catch-up: number of entries, and batches per second while loading. Loading is slow enough that a
    /// shard's log exceeds the entries kept behind a snapshot, so that a joining node needs the snapshot.
    entries: usize,
    fill_batches: f64,
    /// For restart and catch-up: log size after which a shard takes a snapshot, and number of shards.
    snapshot_log: &'static str,
    shards: u16,
    /// True to wait until leadership is balanced before measuring.
    balanced: bool,
    /// Time for leaders to notice changes.
    settle: Duration,
    /// True to measure all configurations, false for a selection.
    whole: bool,
}

impl Scale {
    /// Returns the settings of the published page.
    pub(crate) fn full() -> Self {
        Self {
            rounds: 3,
            fleets: 24,
            asked_fleets: 8,
            asked_batches: 2000.0,
            asks: 2000,
            ask_every: Duration::from_micros(1500),
            entries: 10_000_000,
            fill_batches: 4000.0,
            snapshot_log: "2MiB",
            shards: 8,
            balanced: true,
            settle: Duration::from_secs(2),
            whole: true,
        }
    }

    /// Returns settings for one short round, as a quick check.
    pub(crate) fn smoke() -> Self {
        Self {
            rounds: 1,
            fleets: 1,
            asked_fleets: 1,
            asks: 200,
            entries: 200_000,
            fill_batches: 20_000.0,
            snapshot_log: "1MiB",
            // Few shards, so that few entries fill a log.
            shards: 2,
            balanced: false,
            settle: Duration::from_millis(500),
            whole: false,
            ..Self::full()
        }
    }

    /// Returns the settings with another number of entries, if given.
    pub(crate) fn with_entries(self, entries: Option<usize>) -> Self {
        Self {
            entries: entries.unwrap_or(self.entries),
            ..self
        }
    }
}

/// The parts of the benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Part {
    /// Ingest at full speed.
    Ingest,
    /// Query latency.
    Match,
    /// Restart and catch-up.
    Return,
}

/// Data shared by all parts.
struct Bench {
    program: PathBuf,
    case: RecordedCase,
    scale: Scale,
}

impl Bench {
    fn options(&self, flags: &[&str]) -> Options {
        let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        Options {
            program: self.program.clone(),
            network: Network::Loopback,
            flags,
        }
    }
}

/// Returns the configurations. The first is the single node that the others are compared with.
fn settings(scale: &Scale) -> Vec<Topology> {
    let all = [
        Topology::Alone,
        Topology::Three("memory"),
        Topology::Three("fsync"),
        Topology::OneShard,
    ];
    all.into_iter()
        .take(if scale.whole { all.len() } else { 2 })
        .collect()
}

/// Returns the default path of the kvindex program, next to this one.
pub(crate) fn program() -> anyhow::Result<PathBuf> {
    Ok(std::env::current_exe()?.with_file_name("kvindex"))
}

/// Runs all rounds of these parts.
pub(crate) async fn run(
    results: &mut Results,
    program: PathBuf,
    recording: &Path,
    scale: Scale,
    parts: &[Part],
) -> anyhow::Result<()> {
    ensure!(
        program.exists(),
        "{} not found; run `cargo build --release --bin kvindex`",
        program.display()
    );
    let bench = Bench {
        program,
        case: RecordedCase::open(recording)?,
        scale,
    };
    results
        .conditions
        .set("cores", crate::machine::cores())
        .set(
            "file system",
            crate::machine::file_system(&std::env::temp_dir()),
        )
        .set("replication rounds", bench.scale.rounds)
        .set("recording", bench.case.name())
        .set("ingest: fleets", bench.scale.fleets)
        .set("match: fleets", bench.scale.asked_fleets)
        .set(
            "match: interval, ms",
            bench.scale.ask_every.as_secs_f64() * 1e3,
        )
        .set("match: idle queries per round", bench.scale.asks);
    let mut ingest = Vec::new();
    let wanted = |part| parts.is_empty() || parts.contains(&part);
    for round in (0..bench.scale.rounds).filter(|_| wanted(Part::Ingest)) {
        let mut row = Vec::new();
        for takers in settings(&bench.scale) {
            let taken = intake::round(&bench, takers, bench.scale.fleets).await?;
            eprintln!(
                "round {}, {takers:?}: {:.2} M blocks/s",
                round + 1,
                taken.rate() / 1e6
            );
            row.push(taken);
        }
        intake::check_equal_entries(&row.iter().collect::<Vec<_>>())?;
        ingest.push(row);
    }
    if wanted(Part::Ingest) {
        tables::ingest(results, &settings(&bench.scale), &ingest);
    }
    if wanted(Part::Match) {
        eprintln!("measuring queries");
        tables::queries(results, &answers::rounds(&bench).await?);
    }
    let names = if bench.scale.whole {
        &[EngineHashes::Equal, EngineHashes::Different][..]
    } else {
        &[EngineHashes::Equal]
    };
    for hashes in names.iter().filter(|_| wanted(Part::Return)) {
        eprintln!("measuring restart and catch-up");
        tables::rejoin(results, &returning::rounds(&bench, *hashes).await?);
    }
    Ok(())
}
