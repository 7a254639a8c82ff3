//! Restart of a node with its data, and catch-up of an empty node that receives snapshots.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use kvindex_emulator::recording::Pace;
use kvindex_faults::cluster::Cluster;
use kvindex_proto::v1;
use kvindex_proto::v1::cluster_service_client::ClusterServiceClient;

use super::engines::Engines;
use super::intake::started;
use super::load::{EngineHashes, prefills};
use super::{Bench, NODES, TIMEOUT};
use crate::machine::bytes_in;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Number of the node that is killed.
const KILLED: usize = NODES - 1;

/// Results with one kind of engine hashes.
#[derive(Debug, Clone)]
pub(super) struct RejoinResults {
    /// True if all engines use the same hashes.
    pub(super) hashes: EngineHashes,
    pub(super) entries: u64,
    /// Total size of the killed node's snapshots in bytes.
    pub(super) snapshots: u64,
    pub(super) restarts: Vec<Duration>,
    pub(super) joins: Vec<Joined>,
}

/// Catch-up of one node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Joined {
    /// Time from the start of the process until it was a member.
    pub(super) member: Duration,
    /// Time from then on until it held everything.
    pub(super) caught_up: Duration,
    /// Number of shards received as snapshots, and their total size in bytes. Other shards were received as logs.
    pub(super) by_snapshot: usize,
    pub(super) bytes: u64,
}

/// A cluster, and the engines whose entries it holds.
struct FilledCluster {
    cluster: Cluster,
    engines: Engines,
    entries: u64,
}

/// Starts a cluster with all entries, mostly in snapshots.
async fn filled(bench: &Bench, hashes: EngineHashes) -> anyhow::Result<FilledCluster> {
    // Take snapshots often, so that little of the log remains after the last one.
    let shards = bench.scale.shards.to_string();
    let options = bench.options(&[
        "--cluster-snapshot-log",
        bench.scale.snapshot_log,
        "--cluster-shards",
        &shards,
    ]);
    let name = match hashes {
        EngineHashes::Equal => "alike",
        EngineHashes::Different => "private",
    };
    let cluster = started(Cluster::start(options, name, NODES)?, NODES).await?;
    let load = prefills(&bench.case, bench.scale.entries, hashes);
    let entries = load.blocks as u64;
    let engines = Engines::start(load, Pace::Rate(bench.scale.fill_batches), NODES)?;
    engines.register(cluster.channel(0)?).await?;
    engines.until_subscribed().await?;
    if bench.scale.balanced {
        cluster.until_balanced().await?;
    }
    engines.play_until(usize::MAX).await?;
    engines
        .until_applied(&cluster, cluster.all(), engines.records())
        .await?;
    for number in cluster.all() {
        check_entries(&cluster, number, entries).await?;
    }
    Ok(FilledCluster {
        cluster,
        engines,
        entries,
    })
}

/// Waits until no node takes a snapshot any more. Returns their total size in bytes.
async fn settled_snapshots(cluster: &Cluster) -> anyhow::Result<u64> {
    let folder = |number| cluster.data(number).join("snapshots");
    let bytes = || {
        cluster
            .all()
            .map(|number| bytes_in(&folder(number), ""))
            .collect::<Result<Vec<_>, _>>()
    };
    let mut before = bytes()?;
    loop {
        // The node checks the log size every second.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let now = bytes()?;
        if now == before {
            return bytes_in(&folder(KILLED), ".snapshot");
        }
        before = now;
    }
}

/// Checks the number of entries of a node. Walks the whole index, so it must not be used for polling.
async fn check_entries(cluster: &Cluster, number: usize, entries: u64) -> anyhow::Result<()> {
    let held = cluster.metric(number, "kvindex_index_entries").await;
    ensure!(
        held == Some(entries),
        "node {} holds {held:?} of {entries} entries",
        number + 1
    );
    Ok(())
}

/// Kills and restarts a node. Returns the time until it was ready with all entries.
async fn restart(cluster: &mut Cluster, entries: u64) -> anyhow::Result<Duration> {
    cluster.kill(KILLED)?;
    let started = Instant::now();
    cluster.run(KILLED)?;
    cluster.until_serving(KILLED, TIMEOUT).await?;
    let took = started.elapsed();
    check_entries(cluster, KILLED, entries).await?;
    cluster.until_ready().await?;
    Ok(took)
}

/// Adds an empty node, waits until it has caught up, and removes it again.
async fn join(
    bench: &Bench,
    cluster: &mut Cluster,
    engines: &Engines,
    entries: u64,
) -> anyhow::Result<Joined> {
    let number = cluster.add_node()?;
    let started = Instant::now();
    cluster.run(number)?;
    let id = loop {
        let said = cluster.status(number).await;
        if let Ok(id) = said.map(|status| status.node_id)
            && id > 0
        {
            break id;
        }
        ensure!(
            started.elapsed() < TIMEOUT,
            "the node did not join the cluster in time"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let member = started.elapsed();
    engines
        .until_applied(cluster, [number], engines.records())
        .await?;
    cluster.until_serving(number, TIMEOUT).await?;
    let caught_up = started.elapsed() - member;
    check_entries(cluster, number, entries).await?;
    let snapshots = cluster.data(number).join("snapshots");
    let of_shard = |shard: &u16| snapshots.join(format!("shard-{shard}.snapshot")).exists();
    let by_snapshot = (0..bench.scale.shards).filter(of_shard).count();
    let bytes = bytes_in(&snapshots, ".snapshot")?;
    let mut client = ClusterServiceClient::new(cluster.channel(0)?);
    let removed = client
        .remove_node(v1::RemoveNodeRequest { node_id: id })
        .await;
    removed.context("cannot remove the node that joined")?;
    cluster.kill(number)?;
    std::fs::remove_dir_all(cluster.data(number))
        .context("cannot delete the removed node's data")?;
    Ok(Joined {
        member,
        caught_up,
        by_snapshot,
        bytes,
    })
}

/// Runs all rounds on one cluster.
pub(super) async fn rounds(bench: &Bench, hashes: EngineHashes) -> anyhow::Result<RejoinResults> {
    let FilledCluster {
        mut cluster,
        engines,
        entries,
    } = filled(bench, hashes).await?;
    let snapshots = settled_snapshots(&cluster).await?;
    let mut restarts = Vec::new();
    let mut joins = Vec::new();
    for _ in 0..bench.scale.rounds {
        restarts.push(restart(&mut cluster, entries).await?);
    }
    for _ in 0..bench.scale.rounds {
        joins.push(join(bench, &mut cluster, &engines, entries).await?);
    }
    Ok(RejoinResults {
        hashes,
        entries,
        snapshots,
        restarts,
        joins,
    })
}
