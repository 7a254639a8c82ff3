//! Measures how long a node of a cluster takes to restart, and an empty one to catch up.
//! `../README.md` has the method.
//!
//! This program only drives real `kvindex serve` processes, so its own build profile does not
//! matter.

mod engines;
mod load;
mod rejoin;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::ensure;
use clap::Parser;
use kvindex_bench_output::{Results, median};

use load::EngineHashes;
use rejoin::RejoinResults;

/// Measures the restart of a killed node, and the catch-up of an empty one
#[derive(Debug, Parser)]
struct Settings {
    /// Path of the kvindex program
    #[arg(long, env = "KVINDEX_BIN")]
    program: PathBuf,
    /// Entries in the index
    #[arg(long, default_value_t = 10_000_000)]
    entries: usize,
    /// Restarts, and nodes that join
    #[arg(long, default_value_t = 3)]
    rounds: usize,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let settings = Settings::parse();
    ensure!(
        settings.program.exists(),
        "{} not found; run `cargo build --release --bin kvindex`",
        settings.program.display()
    );
    let mut results = Results::default();
    results
        .conditions
        .set("cores", std::thread::available_parallelism()?.get())
        .set("rounds", settings.rounds);
    for hashes in [EngineHashes::Equal, EngineHashes::Different] {
        eprintln!("engines with {} hashes", hashes.name());
        add_row(
            &mut results,
            hashes,
            &rejoin::measure(&settings, hashes).await?,
        );
    }
    results.print();
    Ok(())
}

fn add_row(results: &mut Results, hashes: EngineHashes, rejoin: &RejoinResults) {
    let joins = || rejoin.joins.iter();
    results
        .row("rejoin")
        .set("engines' hashes", hashes.name())
        .set("M entries", rejoin.entries as f64 / 1e6)
        .set("shards", rejoin.shards)
        .set("snapshots, MB", rejoin.snapshot_bytes as f64 / 1e6)
        .spread(
            "restart, s",
            rejoin.restarts.iter().map(Duration::as_secs_f64),
        )
        .spread("joining, s", joins().map(|join| join.member.as_secs_f64()))
        .spread(
            "catch-up, s",
            joins().map(|join| join.caught_up.as_secs_f64()),
        )
        .set(
            "shards by snapshot",
            median(joins().map(|join| join.by_snapshot as f64)),
        );
}
