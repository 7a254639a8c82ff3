//! Eviction: keeps every node's index below that node's memory cap.
//!
//! Replicas must stay equal, so only a shard's leader selects the blocks to evict there, and
//! proposes their removal as ordinary log entries. Memory use differs between nodes (tables,
//! hashes, caps), but the number of index entries does not. So a node above its cap computes how
//! many index entries each tenant may keep in each shard, and sends each limit to that
//! shard's leader. A limit that is already met evicts nothing, so repeated and concurrent requests
//! do not add up.
//!
//! A node evicts down to 95 % of its cap, so that it does not evict all the time. Between two
//! checks, the index can exceed the cap. The node with the least memory limits the whole cluster,
//! because it would otherwise be killed and restarted repeatedly.
//!
//! The node above its cap divides the loss, because a leader cannot tell how many bytes another
//! node uses. If the leader of shard 0 planned for all shards, one shard without a quorum would
//! stop all evictions. A shard without a leader keeps its part of the excess until it has one; if
//! the others evicted for it, each election would cost blocks that fit.
//!
//! A new leader plans from the applied state. Its predecessor's entries that are still in flight
//! name the same blocks, because equal indexes give the same plan. After the import of a snapshot
//! the plans can differ, which evicts at most one round too many.

use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

use kvindex_core::internal::replication::{ReadLevel, ShardCommand};
use kvindex_core::replication::{NodeId, Replica, Role, ShardId};
use kvindex_core::{Command, KvIndex};

use crate::cluster::Cluster;
use crate::cluster::peers::messages::{EvictionRequest, MemberRequest, NodeResponse};
use crate::cluster::streams::headroom::Headroom;
use kvindex_core::internal::replication::run_blocking;

/// Interval between two checks of the index's memory use.
const PERIOD: Duration = Duration::from_millis(100);
/// Time limit for each step of an eviction: the request to the leader, the wait for committed
/// entries to be applied, and each proposal.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum interval between two log lines about evictions for the same node.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Approximate number of blocks in one log entry. Such an entry takes 128 KiB, and is applied in
/// about ten milliseconds.
const BLOCKS_PER_ENTRY: usize = 16_384;
/// Maximum number of blocks that a shard evicts in one round. Memory use is then measured again.
const MAX_BLOCKS_PER_ROUND: usize = 1 << 20;

/// The eviction rounds of the shards that this node leads.
#[derive(Debug, Default)]
pub(crate) struct EvictionRounds {
    /// One lock per shard, held for the duration of a round.
    running: parking_lot::Mutex<BTreeMap<ShardId, Arc<tokio::sync::Mutex<()>>>>,
    /// Maps each requesting node that was logged within [`LOG_INTERVAL`] to the time of that log
    /// line.
    logged: parking_lot::Mutex<BTreeMap<NodeId, Instant>>,
    pub(crate) headroom: Arc<Headroom>,
}

impl EvictionRounds {
    /// Starts a round, which lasts until the guard is dropped. Returns `None` if a round is already
    /// running in the shard.
    fn try_start(&self, shard: ShardId) -> Option<tokio::sync::OwnedMutexGuard<()>> {
        let lock = Arc::clone(self.running.lock().entry(shard).or_default());
        lock.try_lock_owned().ok()
    }

    /// Returns true if a round for `node` should be logged now.
    fn should_log(&self, node: NodeId) -> bool {
        let mut logged = self.logged.lock();
        logged.retain(|_, when| when.elapsed() < LOG_INTERVAL);
        let is_new = !logged.contains_key(&node);
        logged.entry(node).or_insert_with(Instant::now);
        is_new
    }
}

/// Checks the index's memory use for as long as the node runs.
pub(crate) async fn run(cluster: Arc<Cluster>) {
    cluster.until_joined().await;
    let cap = cluster.node.index_cap();
    let headroom = &cluster.evictions.headroom;
    if cap == 0 {
        headroom.record_size(0, cap);
        return std::future::pending().await;
    }
    let Some(replica) = cluster.replica() else {
        return;
    };
    let node = replica.identity().node;
    let mut warned_at: Option<Instant> = None;
    loop {
        cluster.node.timer.next(PERIOD).await;
        let bytes = run_blocking(|| cluster.node.index().bytes());
        headroom.record_size(bytes, cap);
        if bytes <= cap {
            continue;
        }
        // Aim for 5 % below the cap, so that eviction does not run constantly.
        let limits = run_blocking(|| cluster.node.index().internal().shard_limits(cap / 20 * 19));
        if limits.is_empty() && warned_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            warned_at = Some(Instant::now());
            run_blocking(|| warn_of_empty_streams(&cluster.node.index(), cap));
        }
        let requests = limits.into_iter().map(async |(shard, limit)| {
            let shard = ShardId(shard);
            let request = EvictionRequest { node, shard, limit };
            if let Err(reason) = send_to_leader(&cluster, replica, request).await {
                tracing::debug!(%shard, %reason, "eviction failed; retrying");
            }
        });
        join_all(requests).await;
    }
}

/// Warns that eviction cannot bring the index below its cap, and names the largest tenant.
fn warn_of_empty_streams(index: &KvIndex, cap: usize) {
    let usage = index.internal().usage();
    if usage.bytes > cap
        && let Some(largest) = usage.tenants.iter().max_by_key(|tenant| tenant.bytes)
    {
        tracing::warn!(
            bytes = usage.bytes,
            cap,
            tenant = %largest.tenant,
            "workers without blocks keep the index above its cap; unregister them, or raise limits.max_index"
        );
    }
}

/// Asks the shard's leader to run one eviction round, and waits for it to finish.
async fn send_to_leader(
    cluster: &Cluster,
    replica: &Replica,
    request: EvictionRequest,
) -> Result<(), String> {
    let status = replica
        .shard_status(request.shard)
        .ok_or("there is no such shard")?;
    if status.role == Role::Leader {
        return evict(cluster, replica, &request).await;
    }
    let leader = status.leader.and_then(|leader| status.members.get(&leader));
    let address = &leader.ok_or("the shard has no leader")?.address.peer;
    match cluster
        .call_member(address, MemberRequest::Evict(request), TIMEOUT)
        .await
        .map_err(|error| error.to_string())?
    {
        NodeResponse::Done => Ok(()),
        other => Err(format!("{address}: {}", other.into_reason())),
    }
}

/// Handles another node's eviction request.
pub(crate) async fn handle(
    cluster: &Cluster,
    replica: &Replica,
    request: &EvictionRequest,
) -> NodeResponse {
    let status = replica.shard_status(request.shard);
    if status.is_none_or(|status| status.role != Role::Leader) {
        return NodeResponse::NotLeader(None);
    }
    let entries = cluster.node.entry_count();
    cluster.evictions.headroom.record_other_cap(entries);
    evict(cluster, replica, request)
        .await
        .map_or_else(NodeResponse::Unsure, |()| NodeResponse::Done)
}

/// Runs one eviction round in a shard that this node leads: waits until the committed entries are
/// applied, selects blocks and proposes their removal. A node that is still above its cap sends
/// another request.
async fn evict(
    cluster: &Cluster,
    replica: &Replica,
    request: &EvictionRequest,
) -> Result<(), String> {
    let EvictionRequest { node, shard, limit } = request;
    // Ignore the request if a round is already running. The requesting node will measure its memory
    // again, and ask again if necessary.
    let Some(_round) = cluster.evictions.try_start(*shard) else {
        return Ok(());
    };
    let barrier = replica
        .internal()
        .barrier([*shard], ReadLevel::Linearizable, TIMEOUT);
    barrier.await.map_err(|error| error.to_string())?;
    let commands = run_blocking(|| {
        let index = cluster.node.index();
        index.internal().plan_shard_eviction(
            shard.0,
            limit,
            MAX_BLOCKS_PER_ROUND,
            cluster.node.unix_ms(),
        )
    });
    if !commands.is_empty() && cluster.evictions.should_log(*node) {
        let keep = limit.index_entries;
        let now = cluster.node.entry_count();
        tracing::info!(%node, keep, now, "evicting blocks to keep the node below its memory cap");
    }
    for commands in group_into_entries(commands) {
        let entry = replica
            .internal()
            .encode(&commands)
            .map_err(|error| error.to_string())?;
        replica
            .internal()
            .propose_as_leader(*shard, entry, TIMEOUT)
            .await
            .map_err(|error| error.to_string())?;
    }
    Ok(())
}

fn blocks_in(command: &Command) -> usize {
    if let Command::Evict(blocks) = command {
        blocks.hashes.len()
    } else {
        0
    }
}

/// Groups commands into entries of about [`BLOCKS_PER_ENTRY`] blocks.
fn group_into_entries(commands: Vec<Command>) -> Vec<Vec<ShardCommand>> {
    let mut entries: Vec<Vec<ShardCommand>> = Vec::new();
    let mut remaining = 0;
    for command in commands {
        let blocks = blocks_in(&command);
        match entries.last_mut() {
            Some(entry) if blocks <= remaining => entry.push(ShardCommand::Index(command)),
            _ => {
                remaining = BLOCKS_PER_ENTRY;
                entries.push(vec![ShardCommand::Index(command)]);
            }
        }
        remaining = remaining.saturating_sub(blocks);
    }
    entries
}
