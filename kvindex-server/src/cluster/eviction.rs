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

use kvindex_core::replication::{NodeId, ReadLevel, Replica, Role, ShardCommand, ShardId};
use kvindex_core::{Command, KvIndex, WorkerId};

use super::Cluster;
use super::messages::{MemberRequest, NodeResponse};
use super::state_machine::DIRECTORY_SHARD;
use crate::node::in_place;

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
    let cap = cluster.node.index_cap();
    if cap == 0 {
        return std::future::pending().await;
    }
    loop {
        sleep(PERIOD).await;
        let Some(keep) = in_place(|| entries_to_keep(&cluster.node.index(), cap)) else {
            continue;
        };
        if let Err(reason) = request_eviction(&cluster, keep).await {
            tracing::debug!(%reason, "eviction failed; retrying");
        }
    }
}

/// Returns the number of entries that fit below `cap` bytes, by the current memory use; `None` if the index is below it.
fn entries_to_keep(index: &KvIndex, cap: usize) -> Option<u64> {
    if index.bytes() <= cap {
        return None;
    }
    // 5 % below the cap, so that evictions are not needed constantly.
    let evicted = index
        .eviction_to_bytes(cap / 20 * 19, |_| true)
        .values()
        .sum::<usize>();
    (evicted > 0).then(|| index.entry_count().saturating_sub(evicted) as u64)
}

/// Returns one round of commands that evict blocks of the workers that `filter` accepts, down to `keep` entries.
fn plan(
    index: &KvIndex,
    keep: u64,
    now_ms: u64,
    filter: impl Fn(&WorkerId) -> bool,
) -> Vec<Command> {
    let at_least = index.entry_count().saturating_sub(MAX_BLOCKS_PER_ROUND);
    let budget = index.eviction_to_entries(
        usize::try_from(keep).unwrap_or(usize::MAX).max(at_least),
        &filter,
    );
    if budget.is_empty() {
        Vec::new()
    } else {
        index.plan_eviction(&budget, now_ms, filter)
    }
}

/// Asks the leader of shard 0 to evict blocks until `keep` entries are left.
async fn request_eviction(cluster: &Cluster, keep: u64) -> Result<(), String> {
    let replica = cluster
        .replica()
        .ok_or("this node has not joined a cluster yet")?;
    let me = replica.identity();
    let status = replica
        .shard_status(DIRECTORY_SHARD)
        .ok_or("there is no shard 0")?;
    if status.role == Role::Leader {
        return evict(cluster, replica, me.node, keep).await;
    }
    let leader = status.leader.and_then(|leader| status.members.get(&leader));
    let address = &leader.ok_or("shard 0 has no leader")?.address.peer;
    match cluster
        .call_member(
            address,
            MemberRequest::Evict {
                node: me.node,
                keep,
            },
            TIMEOUT,
        )
        .await?
    {
        NodeResponse::Done => Ok(()),
        other => Err(format!("{address}: {other:?}")),
    }
}

/// Handles the request of another node to keep no more than `keep` entries.
pub(super) async fn handle(
    cluster: &Cluster,
    replica: &Replica,
    node: NodeId,
    keep: u64,
) -> NodeResponse {
    if !leads_shard_0(replica) {
        return NodeResponse::NotLeader(None);
    }
    evict(cluster, replica, node, keep)
        .await
        .map_or_else(NodeResponse::Unsure, |()| NodeResponse::Done)
}

/// Runs one eviction round: waits until all committed entries are applied, selects blocks and proposes their
/// removal. A node that needs more asks again.
async fn evict(
    cluster: &Cluster,
    replica: &Replica,
    node: NodeId,
    keep: u64,
) -> Result<(), String> {
    // A round is running already; the requesting node measures again afterwards.
    let Ok(mut last_logged) = cluster.evicting.try_lock() else {
        return Ok(());
    };
    // Shards without a leader cannot evict blocks, and do not grow either. The others evict in their place.
    let led: Vec<ShardId> = replica
        .status()
        .iter()
        .filter(|s| s.leader.is_some())
        .map(|s| s.shard)
        .collect();
    let barrier = replica
        .barrier(led.iter().copied(), ReadLevel::Linearizable, TIMEOUT)
        .await;
    barrier.map_err(|error| error.to_string())?;
    let has_leader = |worker: &WorkerId| led.contains(&replica.shard_of(worker));
    let commands = in_place(|| plan(&cluster.node.index(), keep, (cluster.clock)(), has_leader));
    if commands.is_empty() {
        return Ok(());
    }
    let blocks = commands.iter().map(blocks_in).sum::<usize>();
    let now = cluster.node.entry_count();
    if last_logged.is_none_or(|(last, when)| last != node || when.elapsed() > LOG_INTERVAL) {
        *last_logged = Some((node, Instant::now()));
        tracing::info!(%node, keep, now, blocks, "evicting blocks to keep the node below its memory cap");
    }
    let proposed = entries(replica, commands)
        .into_iter()
        .map(async |(shard, entries)| {
            for entry in entries {
                if !leads_shard_0(replica) {
                    return Err("this node no longer leads shard 0".to_owned());
                }
                replica
                    .propose(shard, &entry, TIMEOUT)
                    .await
                    .map_err(|error| error.to_string())?;
            }
            Ok(())
        });
    futures_util::future::join_all(proposed)
        .await
        .into_iter()
        .collect()
}

/// Returns true if this node selects the blocks to evict.
fn leads_shard_0(replica: &Replica) -> bool {
    replica
        .shard_status(DIRECTORY_SHARD)
        .is_some_and(|status| status.role == Role::Leader)
}

fn blocks_in(command: &Command) -> usize {
    if let Command::Evict(blocks) = command {
        blocks.hashes.len()
    } else {
        0
    }
}

/// Groups commands by shard, into entries of about [`BLOCKS_PER_ENTRY`] blocks.
fn entries(replica: &Replica, commands: Vec<Command>) -> BTreeMap<ShardId, Vec<Vec<ShardCommand>>> {
    let mut shards: BTreeMap<ShardId, (usize, Vec<Vec<ShardCommand>>)> = BTreeMap::new();
    for command in commands {
        let Command::Evict(evict) = &command else {
            continue;
        };
        let (remaining, entries) = shards
            .entry(replica.shard_of(&evict.stream.worker))
            .or_default();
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
    shards
        .into_iter()
        .map(|(shard, (_, entries))| (shard, entries))
        .collect()
}
