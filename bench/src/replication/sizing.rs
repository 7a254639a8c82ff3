//! Checks the formulas of `docs/sizing.md` with a real node: measures its memory for each entry and its CPU time for
//! each block and query, and compares a mixed load with what they predict.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use kvindex_bench_output::Results;
use kvindex_emulator::recording::Pace;
use kvindex_faults::cluster::Cluster;

use super::engines::Engines;
use super::intake::started;
use super::load::{EngineHashes, RecordedCase, prefills};
use super::{Bench, Scale};
use crate::cpu::{Server, fill, queries, run_load, some_tokens};
use crate::machine::{cpu_seconds, resident_bytes};

/// Tokens of each query.
const TOKENS: usize = 2_000;

/// Measures a node with `entries` entries, half of which arrive in `time` and half in the same time again while the
/// node answers queries.
pub(crate) async fn run(
    results: &mut Results,
    program: PathBuf,
    recording: &Path,
    entries: usize,
    time: Duration,
) -> anyhow::Result<()> {
    ensure!(
        program.exists(),
        "{} not found; run `cargo build --release --bin kvindex`",
        program.display()
    );
    let bench = Bench {
        program,
        case: RecordedCase::open(recording)?,
        scale: Scale::full(),
    };
    results
        .conditions
        .set("entries", entries)
        .set("tokens", TOKENS);
    for (name, hashes) in [
        ("equal", EngineHashes::Equal),
        ("different", EngineHashes::Different),
    ] {
        round(results, &bench, name, hashes, entries, time).await?;
    }
    Ok(())
}

async fn round(
    results: &mut Results,
    bench: &Bench,
    name: &str,
    hashes: EngineHashes,
    entries: usize,
    time: Duration,
) -> anyhow::Result<()> {
    let cluster = started(Cluster::standalone(bench.options(&[]), name)?, 1).await?;
    let server = Server {
        pid: cluster.pid(0)?,
        address: cluster.address(0),
    };
    let tokens = some_tokens(TOKENS);
    fill(cluster.channel(0)?, &tokens).await?;
    let query = queries(&tokens).pop().context("no query")?.body();

    let load = prefills(&bench.case, entries, hashes);
    let records = load.recording.records.len();
    let pace = Pace::Rate(records as f64 / 2.0 / time.as_secs_f64());
    let engines = Engines::start(load, pace, 1)?;
    engines.register(cluster.channel(0)?).await?;
    engines.until_subscribed().await?;
    let held = async || {
        cluster
            .metric(0, "kvindex_index_entries")
            .await
            .context("no metrics")
            .map(|entries| entries as f64)
    };

    let empty = resident_bytes(server.pid)?;
    let held_before = held().await?;
    let before = cpu_seconds(server.pid)?;
    engines.play_until(records / 2).await?;
    engines.until_applied(&cluster, [0], records / 2).await?;
    let cpu_of_half = cpu_seconds(server.pid)? - before;
    let half = held().await? - held_before;
    let bytes = (resident_bytes(server.pid)? - empty) / half;
    let block = cpu_of_half / half;

    let (cpu, answered) = run_load(&server, query.clone(), time).await?;
    let per_query = cpu / f64::from(answered);

    let held_before = held().await?;
    let before = cpu_seconds(server.pid)?;
    let (played, asked) = tokio::join!(
        engines.play_until(usize::MAX),
        run_load(&server, query, time)
    );
    let seconds = played?.as_secs_f64();
    let (_, answered) = asked?;
    engines.until_applied(&cluster, [0], records).await?;
    let measured = (cpu_seconds(server.pid)? - before) / seconds;
    let blocks = (held().await? - held_before) / seconds;
    let queries = f64::from(answered) / seconds;
    let predicted = blocks * block + queries * per_query;
    results
        .row("constants")
        .set("engines' hashes", name)
        .set("bytes/entry", bytes)
        .set("µs/block", block * 1e6)
        .set("µs/query", per_query * 1e6)
        .set("blocks/s", blocks)
        .set("queries/s", queries)
        .set("cores by the formula", predicted)
        .set("cores measured", measured);
    Ok(())
}
