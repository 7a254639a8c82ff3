//! Eviction: keeps every node's index below that node's memory cap.
//!
//! Replicas must stay equal, so only the leader of shard 0 selects the blocks to evict. It proposes their removal as
//! ordinary entries of their shards. Memory use differs between nodes (tables, hashes, caps), the number of index
//! entries does not: a node above its cap computes how many entries it can hold, and asks the leader to keep no more.
//! Repeated and concurrent requests contain the same number and, with equal indexes, select the same blocks, so nothing
//! is evicted twice.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

use kvindex_core::replication::{ClusterId, NodeId, ReadLevel, Replica, Role, ShardCommand, ShardId};
use kvindex_core::{Command, WorkerId};

use super::Cluster;
use super::messages::{NodeRequest, NodeResponse};
use super::state_machine::DIRECTORY_SHARD;

/// Interval between two checks of the index's memory use.
const PERIOD: Duration = Duration::from_millis(100);
/// Time limit for each request, barrier and proposal.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Continuous eviction is logged again after this time.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Approximate number of blocks in one entry: 128 KiB, applied in about ten milliseconds.
const BLOCKS_PER_ENTRY: usize = 16_384;
/// Maximum number of blocks evicted in one round. Memory use is then measured again.
const MAX_BLOCKS_PER_ROUND: usize = 1 << 20;

/// Node and time of the last eviction that was logged.
pub(super) type LastEvictionLog = Option<(NodeId, Instant)>;

/// Checks the index's memory use for as long as the node runs.
pub(super) async fn run(cluster: Arc<Cluster>) {
    cluster.until_joined().await;
    loop {
        sleep(PERIOD).await;
        let Some(keep) = cluster.node.entries_to_keep() else { continue };
        if let Err(reason) = cluster.request_eviction(keep).await {
            tracing::debug!(%reason, "eviction failed; retrying");
        }
    }
}

impl Cluster {
    /// Asks the leader of shard 0 to evict blocks until `keep` entries are left.
    async fn request_eviction(&self, keep: u64) -> Result<(), String> {
        let replica = self.replica().ok_or("this node has not joined a cluster yet")?;
        let me = replica.identity();
        let status = replica.shard_status(DIRECTORY_SHARD).ok_or("there is no shard 0")?;
        if status.role == Role::Leader {
            return self.evict(replica, me.node, keep).await;
        }
        let leader = status.leader.and_then(|leader| status.members.get(&leader));
        let address = &leader.ok_or("shard 0 has no leader")?.address.peer;
        let request = NodeRequest::Evict { cluster: me.cluster, node: me.node, keep };
        match self.call_peer(address, &request, TIMEOUT).await? {
            NodeResponse::Done => Ok(()),
            other => Err(format!("{address}: {other:?}")),
        }
    }

    pub(super) async fn handle_eviction(&self, cluster: ClusterId, node: NodeId, keep: u64) -> NodeResponse {
        let Some(replica) = self.replica().filter(|replica| replica.identity().cluster == cluster) else {
            return NodeResponse::Refused("this node belongs to another cluster, or to none".into());
        };
        if !leads_shard_0(replica) {
            return NodeResponse::NotLeader(None);
        }
        match self.evict(replica, node, keep).await {
            Ok(()) => NodeResponse::Done,
            Err(reason) => NodeResponse::Unsure(reason),
        }
    }

    /// Runs one eviction round: waits until all committed entries are applied, selects blocks and proposes their
    /// removal. A node that needs more asks again.
    async fn evict(&self, replica: &Replica, node: NodeId, keep: u64) -> Result<(), String> {
        // A round is running already; the requesting node measures again afterwards.
        let Ok(mut last_logged) = self.evicting.try_lock() else { return Ok(()) };
        // Shards without a leader cannot evict blocks, and do not grow either. The others evict in their place.
        let led: Vec<ShardId> =
            replica.status().iter().filter(|s| s.leader.is_some()).map(|s| s.shard).collect();
        let barrier = replica.barrier(led.iter().copied(), ReadLevel::Linearizable, TIMEOUT).await;
        barrier.map_err(|error| error.to_string())?;
        let has_leader = |worker: &WorkerId| led.contains(&replica.shard_of(worker));
        let commands = self.node.plan_eviction(keep, MAX_BLOCKS_PER_ROUND, (self.clock)(), has_leader);
        if commands.is_empty() {
            return Ok(());
        }
        let (blocks, now) = (commands.iter().map(blocks_in).sum::<usize>(), self.node.entry_count());
        if last_logged.is_none_or(|(last, when)| last != node || when.elapsed() > LOG_INTERVAL) {
            *last_logged = Some((node, Instant::now()));
            tracing::info!(%node, keep, now, blocks, "evicting blocks to keep the node below its memory cap");
        }
        let proposed = entries(replica, commands).into_iter().map(async |(shard, entries)| {
            for entry in entries {
                if !leads_shard_0(replica) {
                    return Err("this node no longer leads shard 0".to_owned());
                }
                replica.propose(shard, &entry, TIMEOUT).await.map_err(|error| error.to_string())?;
            }
            Ok(())
        });
        futures_util::future::join_all(proposed).await.into_iter().collect()
    }
}

/// Returns true if this node selects the blocks to evict.
fn leads_shard_0(replica: &Replica) -> bool {
    replica.shard_status(DIRECTORY_SHARD).is_some_and(|status| status.role == Role::Leader)
}

fn blocks_in(command: &Command) -> usize {
    if let Command::Evict(blocks) = command { blocks.hashes.len() } else { 0 }
}

/// Groups commands by shard, into entries of about [`BLOCKS_PER_ENTRY`] blocks.
fn entries(replica: &Replica, commands: Vec<Command>) -> BTreeMap<ShardId, Vec<Vec<ShardCommand>>> {
    let mut shards: BTreeMap<ShardId, (usize, Vec<Vec<ShardCommand>>)> = BTreeMap::new();
    for command in commands {
        let Command::Evict(evict) = &command else { continue };
        let (remaining, entries) = shards.entry(replica.shard_of(&evict.stream.worker)).or_default();
        let blocks = blocks_in(&command);
        if blocks > *remaining {
            *remaining = BLOCKS_PER_ENTRY;
            entries.push(Vec::new());
        }
        *remaining = remaining.saturating_sub(blocks);
        if let Some(entry) = entries.last_mut() {
            entry.push(ShardCommand::Index(command));
        }
    }
    shards.into_iter().map(|(shard, (_, entries))| (shard, entries)).collect()
}
