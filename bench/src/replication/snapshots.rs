//! How long queries and events wait while a large node writes snapshots and digests, and the node's peak memory.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use kvindex_bench_output::Results;
use kvindex_faults::cluster::{Channel, Cluster, Options};
use kvindex_faults::network::Network;
use kvindex_proto::v1;
use kvindex_proto::v1::query_service_client::QueryServiceClient;

use super::pushed_fleet::{MEDIA, PushedEngine};
use crate::machine::{bytes_in, peak_resident_bytes};

const ENGINES: u64 = 1_000;
/// Blocks of a conversation: 100,000 tokens.
const BLOCKS: u64 = 6_250;
/// Snapshots that are measured once the index has its full size.
const SNAPSHOTS: usize = 4;
/// Engines that publish one block at a time. They are enough to have one in every shard.
const PROBE_ENGINES: u64 = 64;
const IDLE_TIME: Duration = Duration::from_secs(3);
const PROBE_INTERVAL: Duration = Duration::from_millis(1);
const RESTART_TIMEOUT: Duration = Duration::from_secs(900);

/// Sends small queries and events, one at a time.
struct Probe {
    client: QueryServiceClient<Channel>,
    engines: Vec<PushedEngine>,
    calls: u64,
}

/// The longest answer times during a period.
#[derive(Default)]
struct Waits {
    period: Duration,
    query: Duration,
    event: Duration,
}

impl Probe {
    async fn new(node: Channel) -> anyhow::Result<Self> {
        let mut engines = Vec::new();
        for number in ENGINES..ENGINES + PROBE_ENGINES {
            engines.push(PushedEngine::register(node.clone(), number, &MEDIA).await?);
        }
        Ok(Self {
            client: QueryServiceClient::new(node),
            engines,
            calls: 0,
        })
    }

    /// Stores a block and queries it, again and again.
    async fn run_while(&mut self, mut goes_on: impl FnMut() -> bool) -> anyhow::Result<Waits> {
        let started = Instant::now();
        let mut waits = Waits::default();
        while goes_on() {
            self.calls += 1;
            let engine = &mut self.engines[(self.calls % PROBE_ENGINES) as usize];
            let began = Instant::now();
            engine
                .publish(&engine.stored(Some(self.calls), 1), &MEDIA)
                .await?;
            waits.event = waits.event.max(began.elapsed());
            let query = v1::MatchRequest {
                top_k: Some(16),
                ..engine.query(self.calls, 1)
            };
            let began = Instant::now();
            let answer = self.client.r#match(query).await?.into_inner();
            waits.query = waits.query.max(began.elapsed());
            ensure!(
                engine.holds_all_of(&answer),
                "the stored block is not in the answer: {answer:?}"
            );
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
        Ok(Waits {
            period: started.elapsed(),
            ..waits
        })
    }
}

/// Fills a cluster of one node with about `entries` entries, and replaces conversations until it has written some
/// snapshots. The load pauses during these, so that the times are not those of a busy machine.
pub(crate) async fn run(
    results: &mut Results,
    program: PathBuf,
    entries: u64,
) -> anyhow::Result<()> {
    let flags = ["--max-index", "0"].map(String::from).to_vec();
    let mut cluster = Cluster::start(
        Options {
            program,
            network: Network::Loopback,
            flags,
        },
        "snapshots",
        1,
    )?;
    cluster.run(0)?;
    cluster.until_ready().await?;
    let node = cluster.channel(0)?;
    let folder = cluster.data(0).join("snapshots");
    let mut probe = Probe::new(node.clone()).await?;
    let mut engines = Vec::new();
    for number in 0..ENGINES {
        engines.push(PushedEngine::register(node.clone(), number, &MEDIA).await?);
    }
    let held = entries.div_ceil(ENGINES * BLOCKS * MEDIA.len() as u64);
    let mut rows = Vec::new();
    for turn in 0.. {
        let conversation = turn / ENGINES;
        let engine = &mut engines[(turn % ENGINES) as usize];
        engine
            .publish(&engine.stored(Some(conversation), BLOCKS), &MEDIA)
            .await?;
        let Some(oldest) = conversation.checked_sub(held) else {
            continue;
        };
        engine
            .publish(&engine.removed(oldest, BLOCKS), &MEDIA)
            .await?;
        if is_writing(&folder) {
            rows.push((
                "snapshot of one shard",
                probe.run_while(|| is_writing(&folder)).await?,
            ));
        }
        if rows.len() == SNAPSHOTS {
            break;
        }
    }
    let until = Instant::now() + IDLE_TIME;
    let digests = async {
        while Instant::now() < until {
            cluster.status_with_digests(0).await?;
        }
        Ok(())
    };
    let (waits, ()) = tokio::try_join!(probe.run_while(|| Instant::now() < until), digests)?;
    rows.push(("digests without pause", waits));
    let until = Instant::now() + IDLE_TIME;
    rows.push((
        "nothing else",
        probe.run_while(|| Instant::now() < until).await?,
    ));

    for (
        name,
        Waits {
            period,
            query,
            event,
        },
    ) in rows
    {
        let seconds = period.as_secs_f64();
        let query_ms = (query * 1000).as_secs_f64();
        let event_ms = (event * 1000).as_secs_f64();
        let row = results
            .row("waits")
            .set("during", name)
            .set("seconds", seconds);
        row.set("longest query, ms", query_ms)
            .set("longest event, ms", event_ms);
    }
    memory_and_restart(results, &mut cluster, &folder).await
}

fn is_writing(folder: &Path) -> bool {
    let mut files = std::fs::read_dir(folder).into_iter().flatten().flatten();
    files.any(|file| {
        file.path()
            .extension()
            .is_some_and(|extension| extension == "tmp")
    })
}

async fn memory_and_restart(
    results: &mut Results,
    cluster: &mut Cluster,
    folder: &Path,
) -> anyhow::Result<()> {
    let metric = async |name: &str| {
        cluster
            .metric(0, name)
            .await
            .map(|value| value as f64)
            .context("no metrics")
    };
    let entries = metric("kvindex_index_entries").await?;
    let index = metric("kvindex_index_bytes").await?;
    let peak = peak_resident_bytes(cluster.pid(0)?)?;
    let snapshots = bytes_in(folder, ".snapshot")? as f64;
    cluster.kill(0)?;
    let started = Instant::now();
    cluster.run(0)?;
    cluster.until_serving(0, RESTART_TIMEOUT).await?;
    let restart = started.elapsed().as_secs_f64();
    let peak_of_restart = peak_resident_bytes(cluster.pid(0)?)?;
    ensure!(
        cluster.metric(0, "kvindex_index_entries").await == Some(entries as u64),
        "the restart changed the entries"
    );
    results
        .row("memory and restart")
        .set("entries", entries)
        .set("index, B/entry", index / entries)
        .set("snapshots, B/entry", snapshots / entries)
        .set("peak memory ÷ index", peak / index)
        .set("peak memory of a restart ÷ index", peak_of_restart / index)
        .set("restart, s", restart);
    Ok(())
}
