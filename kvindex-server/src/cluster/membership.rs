//! Keeps each shard's membership equal to the directory. The leader adds listed nodes as learners, removes unlisted
//! ones, promotes learners that have caught up, and spreads leadership over the nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

use kvindex_core::replication::{
    NodeAddress, NodeId, ProposeError, Replica, Role, ShardId, ShardStatus,
};

use super::catch_up::{has_old_subscriptions_at, successor_with_old_subscriptions};
use super::{Cluster, Directory};

/// Interval between two rounds.
const PERIOD: Duration = Duration::from_millis(500);
/// A leader that is not the preferred one keeps the leadership for at least this time.
const MIN_LEADER_TENURE: Duration = Duration::from_secs(5);
/// A node that lacks at most this number of entries counts as caught up.
const MAX_LAG_ENTRIES: u64 = 100;
/// How long a stopping node waits for other nodes to take over leadership.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// Updates the memberships for as long as the node runs.
pub(super) async fn run(cluster: Arc<Cluster>) {
    cluster.until_joined().await;
    let Some(member) = cluster.member.get() else {
        return;
    };
    let mut since: BTreeMap<ShardId, Instant> = BTreeMap::new();
    loop {
        sleep(PERIOD).await;
        let shards = member.replica.status();
        let mut changes = due_changes(&cluster, &member.replica, &shards).await;
        for status in shards {
            if status.role != Role::Leader {
                since.remove(&status.shard);
                continue;
            }
            let led_since = *since.entry(status.shard).or_insert_with(Instant::now);
            if cluster.directory().is_empty() {
                continue;
            }
            let change = changes.remove(&status.shard);
            if let Err(error) = step(&cluster, &member.replica, change, &status, led_since).await {
                tracing::debug!(%error, "membership change failed; retrying");
            }
        }
    }
}

/// Returns the next change of each led shard, but only by a fresh directory. This node may be far behind in shard 0, and
/// would then undo the changes of an earlier leader.
async fn due_changes(
    cluster: &Cluster,
    replica: &Replica,
    shards: &[ShardStatus],
) -> BTreeMap<ShardId, MemberChange> {
    let me = replica.identity().node;
    let changes = |directory: &Directory| -> BTreeMap<_, _> {
        let led = shards
            .iter()
            .filter(|status| status.role == Role::Leader && !directory.is_empty());
        led.filter_map(|status| Some((status.shard, next_change(directory, status, me)?)))
            .collect()
    };
    let known = cluster.directory();
    // A removed node gets no fresher directory, and must still leave its shards.
    if !changes(&known).is_empty()
        && (known.was_removed(me) || cluster.directory_is_fresh(replica).await)
    {
        return changes(&cluster.directory());
    }
    BTreeMap::new()
}

/// Makes at most one membership change, because each change alters the quorum that commits the next one.
async fn step(
    cluster: &Cluster,
    replica: &Replica,
    change: Option<MemberChange>,
    status: &ShardStatus,
    led_since: Instant,
) -> Result<(), ProposeError> {
    let shard = status.shard;
    let me = replica.identity().node;
    if status.changing_voters {
        // This node waits for its own changes, so an earlier leader has started this one.
        tracing::info!(%shard, "finishing a membership change of an earlier leader");
        return replica.finish_change(shard).await;
    }
    if let Some(change) = change {
        return change.propose(replica, shard).await;
    }
    let preferred = preferred_leader(status);
    if let Some(preferred) = preferred
        && preferred != me
        && is_caught_up(status, preferred)
        && led_since.elapsed() >= MIN_LEADER_TENURE
        && let Some(member) = status.members.get(&preferred)
        && has_old_subscriptions_at(cluster, &member.address.peer, shard).await
    {
        tracing::info!(%shard, to = %preferred, "transferring leadership to balance the load");
        return replica.transfer_leadership(shard, preferred).await;
    }
    Ok(())
}

/// One step from a shard's members towards the directory.
enum MemberChange {
    /// Adds a learner, or changes a member's address.
    Add(NodeId, NodeAddress),
    Promote(NodeId),
    Demote(NodeId),
    Remove(NodeId),
}

impl MemberChange {
    async fn propose(self, replica: &Replica, shard: ShardId) -> Result<(), ProposeError> {
        match self {
            Self::Add(node, address) => {
                tracing::info!(%shard, %node, %address, "adding node as learner");
                replica.add(shard, node, address).await
            }
            Self::Promote(node) => {
                tracing::info!(%shard, %node, "promoting learner to voter");
                replica.promote(shard, node).await
            }
            Self::Demote(node) => {
                tracing::info!(%shard, %node, "demoting voter to learner");
                replica.demote(shard, node).await
            }
            Self::Remove(node) => {
                tracing::info!(%shard, %node, "removing node");
                replica.remove(shard, node).await
            }
        }
    }
}

fn next_change(
    directory: &Directory,
    status: &ShardStatus,
    leader: NodeId,
) -> Option<MemberChange> {
    for (node, known) in directory.nodes() {
        if status
            .members
            .get(&node)
            .is_none_or(|member| member.address != known.address)
        {
            return Some(MemberChange::Add(node, known.address.clone()));
        }
    }
    status.members.iter().find_map(|(&node, member)| {
        match (member.voter, directory.get(node).map(|known| known.voter)) {
            (false, Some(true)) if node == leader || is_caught_up(status, node) => {
                Some(MemberChange::Promote(node))
            }
            (true, Some(false)) => Some(MemberChange::Demote(node)),
            (_, None) => Some(MemberChange::Remove(node)),
            _ => None,
        }
    })
}

fn is_caught_up(status: &ShardStatus, node: NodeId) -> bool {
    let matched = status.members.get(&node).and_then(|member| member.matched);
    matched.is_some_and(|matched| matched + MAX_LAG_ENTRIES >= status.last.unwrap_or(0))
}

/// Returns the preferred leader: the voters in order of their ids, round-robin over the shards.
fn preferred_leader(status: &ShardStatus) -> Option<NodeId> {
    let voters: Vec<NodeId> = status
        .members
        .iter()
        .filter(|(_, member)| member.voter)
        .map(|(node, _)| *node)
        .collect();
    let count = voters.len().max(1);
    voters.get(usize::from(status.shard.0) % count).copied()
}

/// Transfers leadership of all shards before the node stops: to a voter with old subscriptions, or else to the one with
/// the most log entries.
pub(super) async fn transfer_all_leadership(cluster: &Cluster, replica: &Replica) {
    let deadline = Instant::now() + TRANSFER_TIMEOUT;
    let me = replica.identity().node;
    loop {
        let mut left = 0;
        for status in replica.status() {
            let others = status
                .members
                .iter()
                .filter(|(node, member)| member.voter && **node != me);
            let furthest = others
                .max_by_key(|(_, member)| member.matched)
                .map(|(node, _)| *node);
            let (Role::Leader, Some(furthest)) = (status.role, furthest) else {
                continue;
            };
            left += 1;
            let successor = successor_with_old_subscriptions(cluster, &status)
                .await
                .unwrap_or(furthest);
            // During a change of voters, the shard may still need the vote of this node.
            if !status.changing_voters {
                // Retried in the next iteration.
                let _ = replica.transfer_leadership(status.shard, successor).await;
            }
        }
        if left == 0 || Instant::now() >= deadline {
            return;
        }
        sleep(Duration::from_millis(100)).await;
    }
}
