//! Keeps each shard's membership equal to the directory. The leader adds listed nodes as learners, removes unlisted
//! ones, and promotes learners that have caught up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

use kvindex_core::replication::{
    NodeAddress, NodeId, ProposeError, Replica, Role, ShardId, ShardStatus,
};

use super::leadership::is_caught_up;
use super::{Cluster, Directory};

/// Interval between two rounds.
const PERIOD: Duration = Duration::from_millis(500);

/// Updates the memberships for as long as the node runs.
pub(super) async fn run(cluster: Arc<Cluster>) {
    cluster.until_joined().await;
    let Some(member) = cluster.member.get() else {
        return;
    };
    loop {
        sleep(PERIOD).await;
        let shards = member.replica.status();
        let mut changes = due_changes(&cluster, &member.replica, &shards).await;
        for status in shards {
            if status.role != Role::Leader {
                continue;
            }
            if cluster.directory().is_empty() {
                continue;
            }
            let change = changes.remove(&status.shard);
            if let Err(error) = step(&member.replica, change, &status).await {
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
    replica: &Replica,
    change: Option<MemberChange>,
    status: &ShardStatus,
) -> Result<(), ProposeError> {
    let shard = status.shard;
    if status.changing_voters {
        // This node waits for its own changes, so an earlier leader has started this one.
        tracing::info!(%shard, "finishing a membership change of an earlier leader");
        return replica.finish_change(shard).await;
    }
    if let Some(change) = change {
        return change.propose(replica, shard).await;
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
