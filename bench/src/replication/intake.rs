//! Ingest at full speed: the same load on a single node and on three replicating nodes.

use std::time::{Duration, Instant};

use anyhow::ensure;
use kvindex_emulator::recording::Pace;
use kvindex_faults::cluster::Cluster;
use kvindex_faults::progress;

use super::engines::Engines;
use super::{Bench, NODES};
use crate::machine::cpu_seconds;

/// Configuration of the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Topology {
    /// A single node; `memory`.
    Alone,
    /// Three nodes with their log on disk (`fsync`) or in `memory`.
    Three(&'static str),
    /// Three nodes with one shard, so that one node leads everything; `memory`.
    OneShard,
}

/// Results of one round.
#[derive(Debug, Clone)]
pub(super) struct IngestRound {
    pub(super) blocks: usize,
    /// Time from the first event until the slowest node has applied the last one.
    pub(super) whole: Duration,
    /// Time until the publisher had passed the last event to its sockets.
    pub(super) published: Duration,
    /// Average number of cores that the nodes use while idle.
    pub(super) idle: f64,
    /// CPU seconds of each node, starting with the one that leads the most shards, and of the publisher, which also
    /// polls the nodes.
    pub(super) cpu: Vec<f64>,
    pub(super) publisher_cpu: f64,
    /// (Block, holder) entries at the end.
    entries: u64,
}

impl IngestRound {
    /// Returns the blocks ingested per second.
    pub(super) fn rate(&self) -> f64 {
        self.blocks as f64 / self.whole.as_secs_f64()
    }

    /// Converts CPU seconds to CPU seconds per million blocks.
    pub(super) fn per_million(&self, seconds: f64) -> f64 {
        seconds * 1e6 / self.blocks as f64
    }

    /// Returns the mean CPU time of all nodes in seconds.
    pub(super) fn mean_cpu(&self) -> f64 {
        self.cpu.iter().sum::<f64>() / self.cpu.len().max(1) as f64
    }
}

impl Topology {
    fn cluster(self, bench: &Bench) -> anyhow::Result<Cluster> {
        let (name, flags): (_, &[&str]) = match self {
            Self::Alone => return Cluster::standalone(bench.options(&[]), "alone"),
            Self::Three(log) => (log, &[]),
            Self::OneShard => ("one-shard", &["--cluster-shards", "1"]),
        };
        let mut cluster = Cluster::start(bench.options(flags), name, NODES)?;
        cluster.in_memory = name != "fsync";
        Ok(cluster)
    }
}

/// Starts the nodes and waits until they accept writes.
pub(super) async fn started(mut cluster: Cluster, nodes: usize) -> anyhow::Result<Cluster> {
    for number in cluster.all() {
        cluster.run(number)?;
    }
    if nodes == 1 {
        cluster.until_serving(0, super::TIMEOUT).await?;
    } else {
        cluster.until_ready().await?;
    }
    Ok(cluster)
}

/// Ingests all events of `fleets` fleets with this configuration.
pub(super) async fn round(
    bench: &Bench,
    takers: Topology,
    fleets: usize,
) -> anyhow::Result<IngestRound> {
    let nodes = if takers == Topology::Alone { 1 } else { NODES };
    let cluster = started(takers.cluster(bench)?, nodes).await?;
    let load = bench.case.fleets(fleets);
    let blocks = load.blocks;
    let engines = Engines::start(load, Pace::Unpaced, nodes)?;
    engines.register(cluster.channel(0)?).await?;
    engines.until_subscribed().await?;
    if nodes > 1 && bench.scale.balanced {
        cluster.until_balanced().await?;
    }
    let pids = cluster
        .all()
        .map(|number| cluster.pid(number))
        .collect::<Result<Vec<_>, _>>()?;
    let cpu = || {
        pids.iter()
            .map(|pid| cpu_seconds(*pid))
            .collect::<Result<Vec<_>, _>>()
    };
    // The leaders must notice the registrations first.
    tokio::time::sleep(bench.scale.settle).await;
    let idle_before = cpu()?;
    let idle_since = Instant::now();
    tokio::time::sleep(bench.scale.settle).await;
    let idle = difference(&cpu()?, &idle_before).iter().sum::<f64>() / nodes as f64;
    let idle = idle / idle_since.elapsed().as_secs_f64();
    eprintln!("{takers:?}: playing the events");
    let before = cpu()?;
    let own_before = cpu_seconds(std::process::id())?;
    let start = Instant::now();
    let published = engines.play_until(usize::MAX).await?;
    engines
        .until_applied(&cluster, cluster.all(), engines.records())
        .await?;
    let whole = start.elapsed();
    let after = cpu()?;
    let publisher_cpu = cpu_seconds(std::process::id())? - own_before;
    let mut cpu = difference(&after, &before);
    if takers == Topology::OneShard {
        let leads = cluster
            .leaders(0)
            .await?
            .iter()
            .position(|led| !led.is_empty())
            .unwrap_or(0);
        cpu.swap(0, leads);
    }
    let entries = check(&cluster, nodes).await?;
    Ok(IngestRound {
        blocks,
        whole,
        published,
        idle,
        cpu,
        publisher_cpu,
        entries,
    })
}

fn difference(after: &[f64], before: &[f64]) -> Vec<f64> {
    after
        .iter()
        .zip(before)
        .map(|(after, before)| after - before)
        .collect()
}

/// Checks that no batch was lost and that all nodes hold the same. Returns the number of entries.
async fn check(cluster: &Cluster, nodes: usize) -> anyhow::Result<u64> {
    for number in cluster.all() {
        let lost = progress::lost_in_gaps(cluster, number).await;
        ensure!(
            lost == 0,
            "node {} lost {lost} batches, so the measurement is invalid",
            number + 1
        );
    }
    if nodes > 1 {
        cluster.until_equal().await?;
    }
    Ok(cluster
        .metric(0, "kvindex_index_entries")
        .await
        .unwrap_or(0))
}

/// Checks that all configurations ended with the same number of entries.
pub(super) fn check_equal_entries(taken: &[&IngestRound]) -> anyhow::Result<()> {
    let entries: Vec<u64> = taken.iter().map(|taken| taken.entries).collect();
    ensure!(
        entries.windows(2).all(|two| two[0] == two[1]),
        "the nodes' indexes differ: {entries:?} entries"
    );
    Ok(())
}
