//! Chooses each shard's leader. Raft elects any voter whose log is complete; that leader then hands the shard over if
//! another voter suits it better. Every transfer of leadership starts in this module.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

use futures_util::future::join_all;
use kvindex_core::replication::{
    Agreement, NodeId, ProposeError, Replica, Role, ShardId, ShardStatus,
};
use serde::{Deserialize, Serialize};

use super::Cluster;
use super::messages::{MemberRequest, NodeResponse};

/// Minimum age of a subscription. It then covers all events that the index still lacks, because it is longer than an
/// election and than the time that events are queued on a busy node.
pub(super) const MIN_SUBSCRIPTION_AGE: Duration = Duration::from_secs(5);
/// Timeout of the request to another node. The shard's streams wait meanwhile.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);
/// Interval between two rounds.
const PERIOD: Duration = Duration::from_millis(500);
/// A leader that is not the preferred one keeps the leadership for at least this time.
const MIN_LEADER_TENURE: Duration = Duration::from_secs(5);
/// A node that lacks at most this number of entries counts as caught up.
const MAX_LAG_ENTRIES: u64 = 100;
/// How long a stopping node waits for other nodes to take over leadership.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns why this node must not lead the shard; `None` if it may. A leader with a reason hands the shard over at
/// once, and no transfer goes to a node with one. The text follows "node 2 must not lead shard 0: ".
fn reason_not_to_lead(cluster: &Cluster, shard: ShardId) -> Option<String> {
    let status = cluster.replica()?.shard_status(shard)?;
    if let Some(cause) = status.stopped {
        return Some(format!("the shard has stopped there: {cause}"));
    }
    if let Some(fault) = super::disk::own_fault(cluster) {
        return Some(fault.to_string());
    }
    if cluster.replica()?.agreement(shard) == Agreement::Diverged {
        return Some(
            "its digest differs from the other nodes, and it must copy the shard first".into(),
        );
    }
    let directory = cluster.directory();
    let me = cluster.replica()?.identity().node;
    if directory.was_removed(me) || directory.get(me).is_some_and(|known| !known.voter) {
        return Some("it is giving up its vote".into());
    }
    None
}

/// How well a node could lead a shard, as reported by that node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Candidacy {
    /// Result of [`reason_not_to_lead`].
    obstacle: Option<String>,
    /// The node opened all subscriptions of the shard at least [`MIN_SUBSCRIPTION_AGE`] ago.
    has_old_subscriptions: bool,
}

/// Returns the candidacy of this node.
pub(super) fn own_candidacy(cluster: &Cluster, replica: &Replica, shard: ShardId) -> Candidacy {
    let assignment = &cluster.assignment;
    Candidacy {
        obstacle: reason_not_to_lead(cluster, shard),
        has_old_subscriptions: assignment.has_old_subscriptions(&cluster.node, replica, shard),
    }
}

/// Asks another member for its candidacy.
async fn candidacy_of(
    cluster: &Cluster,
    status: &ShardStatus,
    node: NodeId,
    timeout: Duration,
) -> Result<Candidacy, String> {
    let shard = status.shard;
    let member = status.members.get(&node).ok_or("it is not a member")?;
    let request = MemberRequest::Candidacy { shard };
    match cluster
        .call_member(&member.address.peer, request, timeout)
        .await?
    {
        NodeResponse::Candidacy(candidacy) => Ok(candidacy),
        other => Err(other.into_reason()),
    }
}

/// Returns the best of the other voters that may lead: one with old subscriptions, and then with the most log entries.
async fn best_successor(
    cluster: &Cluster,
    me: NodeId,
    status: &ShardStatus,
) -> Option<(NodeId, Candidacy)> {
    let others = status
        .members
        .iter()
        .filter(|(node, member)| member.voter && **node != me);
    let probes = others.map(async |(node, member)| {
        let candidacy = candidacy_of(cluster, status, *node, PROBE_TIMEOUT).await;
        Some((*node, member.matched, candidacy.ok()?))
    });
    let answers = join_all(probes).await.into_iter().flatten();
    answers
        .filter(|(_, _, candidacy)| candidacy.obstacle.is_none())
        .max_by_key(|(_, matched, candidacy)| (candidacy.has_old_subscriptions, *matched))
        .map(|(node, _, candidacy)| (node, candidacy))
}

/// Hands led shards over to better leaders, for as long as the node runs.
pub(super) async fn run(cluster: Arc<Cluster>) {
    cluster.until_joined().await;
    let Some(replica) = cluster.replica() else {
        return;
    };
    let me = replica.identity().node;
    let mut since: BTreeMap<ShardId, Instant> = BTreeMap::new();
    loop {
        sleep(PERIOD).await;
        for status in replica.status() {
            let shard = status.shard;
            if status.role != Role::Leader {
                since.remove(&shard);
                continue;
            }
            let led_since = *since.entry(shard).or_insert_with(Instant::now);
            let Some(successor) = due_successor(&cluster, me, &status, led_since).await else {
                continue;
            };
            tracing::info!(%shard, to = %successor, "transferring leadership");
            if let Err(error) = replica.transfer_leadership(shard, successor).await {
                tracing::debug!(%error, "transfer of leadership failed; retrying");
            }
        }
    }
}

async fn due_successor(
    cluster: &Cluster,
    me: NodeId,
    status: &ShardStatus,
    led_since: Instant,
) -> Option<NodeId> {
    if reason_not_to_lead(cluster, status.shard).is_some() {
        let (successor, _) = best_successor(cluster, me, status).await?;
        return Some(successor);
    }
    let preferred = preferred_leader(status)?;
    if preferred == me
        || status.changing_voters
        || !is_caught_up(status, preferred)
        || led_since.elapsed() < MIN_LEADER_TENURE
    {
        return None;
    }
    let candidacy = candidacy_of(cluster, status, preferred, PROBE_TIMEOUT)
        .await
        .ok()?;
    (candidacy.obstacle.is_none() && candidacy.has_old_subscriptions).then_some(preferred)
}

/// Returns true if `node` holds nearly all entries of the shard. Only the shard's leader knows this.
pub(super) fn is_caught_up(status: &ShardStatus, node: NodeId) -> bool {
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

/// Transfers a shard that this node has begun to lead, if it must not lead, or if its subscriptions are new and another
/// voter's are old. Returns true if it did.
pub(super) async fn decline_new_leadership(
    cluster: &Cluster,
    replica: &Replica,
    shard: ShardId,
) -> bool {
    let own = own_candidacy(cluster, replica, shard);
    if own.obstacle.is_none() && own.has_old_subscriptions {
        return false;
    }
    let Some(status) = replica.shard_status(shard) else {
        return false;
    };
    let me = replica.identity().node;
    let Some((successor, candidacy)) = best_successor(cluster, me, &status).await else {
        return false;
    };
    if own.obstacle.is_none() && !candidacy.has_old_subscriptions {
        return false;
    }
    tracing::info!(%shard, to = %successor, "transferring leadership");
    replica.transfer_leadership(shard, successor).await.is_ok()
}

/// Transfers a shard that this node leads to the voter that an operator has chosen.
pub(super) async fn transfer_on_request(
    cluster: &Cluster,
    replica: &Replica,
    shard: ShardId,
    to: NodeId,
) -> Result<(), ProposeError> {
    let refused = |reason| ProposeError::Refused { shard, reason };
    let status = replica
        .shard_status(shard)
        .ok_or_else(|| refused("there is no such shard".into()))?;
    let candidacy = candidacy_of(cluster, &status, to, TRANSFER_TIMEOUT)
        .await
        .map_err(|cause| {
            refused(format!(
                "{to} does not answer: {cause}; choose another voter"
            ))
        })?;
    if let Some(obstacle) = candidacy.obstacle {
        return Err(refused(format!(
            "{to} must not lead {shard}: {obstacle}; choose another voter"
        )));
    }
    replica.transfer_leadership(shard, to).await
}

/// Transfers leadership of all shards before the node stops.
pub(super) async fn transfer_all(cluster: &Cluster, replica: &Replica) {
    let deadline = Instant::now() + TRANSFER_TIMEOUT;
    let me = replica.identity().node;
    loop {
        let mut left = 0;
        for status in replica.status() {
            let mut members = status.members.iter();
            let has_other_voters = members.any(|(node, member)| member.voter && *node != me);
            if status.role != Role::Leader || !has_other_voters {
                continue;
            }
            left += 1;
            // During a change of voters, the shard may still need the vote of this node.
            if !status.changing_voters
                && let Some((successor, _)) = best_successor(cluster, me, &status).await
            {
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
