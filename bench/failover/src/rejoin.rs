//! Restart of a node with its data, and catch-up of an empty node that receives snapshots.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use kvindex_emulator::recording::Pace;
use kvindex_faults::cluster::{Cluster, Options};
use kvindex_faults::network::Network;
use kvindex_proto::v1;
use kvindex_proto::v1::cluster_service_client::ClusterServiceClient;

use crate::Settings;
use crate::engines::Engines;
use crate::load::{EngineHashes, prefills};

const NODES: usize = 3;
/// Timeout for starting a node and for catching up.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Batches a second while the index is filled. The logs then get more entries than they keep behind
/// a snapshot, so a joining node needs the snapshots.
const FILL_RATE: f64 = 1500.0;
/// Number of the node that is killed.
const KILLED: usize = NODES - 1;

/// Results with one kind of engine hashes.
#[derive(Debug, Clone)]
pub(crate) struct RejoinResults {
    pub(crate) entries: u64,
    pub(crate) shards: usize,
    /// Total size of the killed node's snapshots.
    pub(crate) snapshot_bytes: u64,
    pub(crate) restarts: Vec<Duration>,
    pub(crate) joins: Vec<Joined>,
}

/// Catch-up of one node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Joined {
    /// Time from the start of the process until it was a member.
    pub(crate) member: Duration,
    /// Time from then on until it held everything.
    pub(crate) caught_up: Duration,
    /// Number of shards received as snapshots. Other shards were received as logs.
    pub(crate) by_snapshot: usize,
}

/// A cluster, and the engines whose entries it holds.
struct FilledCluster {
    cluster: Cluster,
    engines: Engines,
    entries: u64,
}

/// Starts a cluster with all entries, mostly in snapshots.
async fn filled(settings: &Settings, hashes: EngineHashes) -> anyhow::Result<FilledCluster> {
    let options = Options {
        program: settings.program.clone(),
        network: Network::Loopback,
        // Take snapshots often, so that little of the log remains after the last one.
        flags: vec!["--cluster-snapshot-log=2MiB".into()],
    };
    let mut cluster = Cluster::start(options, hashes.name(), NODES)?;
    for number in cluster.all() {
        cluster.run(number)?;
    }
    cluster.until_ready().await?;
    let recording = prefills(settings.entries, hashes)?;
    let entries = settings.entries as u64;
    let engines = Engines::start(recording, Pace::Rate(FILL_RATE), NODES)?;
    engines.register(cluster.channel(0)?).await?;
    engines.until_subscribed().await?;
    cluster.until_balanced().await?;
    engines.play().await?;
    engines.until_applied(&cluster, cluster.all()).await?;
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
    let all_sizes = || {
        let nodes = cluster.all();
        nodes
            .map(|number| snapshot_sizes(&cluster.data(number), ""))
            .collect::<anyhow::Result<Vec<_>>>()
    };
    let mut before = all_sizes()?;
    loop {
        // The node checks the log size every second.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let now = all_sizes()?;
        if now == before {
            return Ok(snapshot_sizes(&cluster.data(KILLED), ".snapshot")?
                .iter()
                .sum());
        }
        before = now;
    }
}

/// Returns the sizes of the files among a data directory's snapshots whose names end with `suffix`.
fn snapshot_sizes(data_dir: &Path, suffix: &str) -> anyhow::Result<Vec<u64>> {
    let mut sizes = Vec::new();
    for file in std::fs::read_dir(data_dir.join("snapshots"))? {
        let file = file?;
        if file.file_name().to_string_lossy().ends_with(suffix) {
            sizes.push(file.metadata()?.len());
        }
    }
    Ok(sizes)
}

/// Checks the number of entries of a node. Walks the whole index, so it must not be used for
/// polling.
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
async fn join(cluster: &mut Cluster, engines: &Engines, entries: u64) -> anyhow::Result<Joined> {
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
    engines.until_applied(cluster, [number]).await?;
    cluster.until_serving(number, TIMEOUT).await?;
    let caught_up = started.elapsed() - member;
    check_entries(cluster, number, entries).await?;
    let by_snapshot = snapshot_sizes(&cluster.data(number), ".snapshot")?.len();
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
    })
}

/// Runs all rounds on one cluster.
pub(crate) async fn measure(
    settings: &Settings,
    hashes: EngineHashes,
) -> anyhow::Result<RejoinResults> {
    let FilledCluster {
        mut cluster,
        engines,
        entries,
    } = filled(settings, hashes).await?;
    let shards = cluster.status(0).await?.shards.len();
    let snapshot_bytes = settled_snapshots(&cluster).await?;
    let mut restarts = Vec::new();
    let mut joins = Vec::new();
    for _ in 0..settings.rounds {
        restarts.push(restart(&mut cluster, entries).await?);
    }
    for _ in 0..settings.rounds {
        joins.push(join(&mut cluster, &engines, entries).await?);
    }
    Ok(RejoinResults {
        entries,
        shards,
        snapshot_bytes,
        restarts,
        joins,
    })
}
