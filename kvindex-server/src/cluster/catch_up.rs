//! Prefers leaders whose subscriptions are old. A node that has just subscribed to a shard's engines can lead by its log,
//! but lacks earlier events, and an engine without a replay socket cannot send them again. So leadership goes to a node
//! with old subscriptions if there is one, and a leader with new ones transfers it.
//!
//! Only the age counts, from the moment that a subscription was opened. An open subscription need not be connected, so a
//! node that reaches no engine has old subscriptions too.

use std::time::Duration;

use futures_util::future::join_all;
use kvindex_core::replication::{NodeId, ShardId, ShardStatus};

use super::Cluster;
use super::messages::{MemberRequest, NodeResponse};

/// Minimum age of a subscription. It then covers all events that the index still lacks, because it is longer than an
/// election and than the time that events are queued on a busy node.
pub(super) const MIN_SUBSCRIPTION_AGE: Duration = Duration::from_secs(5);
/// Timeout of the request to another node. The shard's streams wait meanwhile.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// Returns true if this node opened all subscriptions of the shard at least [`MIN_SUBSCRIPTION_AGE`] ago.
pub(super) fn has_old_subscriptions(cluster: &Cluster, shard: ShardId) -> bool {
    cluster.replica().is_some_and(|replica| {
        cluster
            .assignment
            .has_old_subscriptions(&cluster.node, replica, shard)
    })
}

/// Like [`has_old_subscriptions`], for the node at `address`. Returns false if that node does not answer.
pub(super) async fn has_old_subscriptions_at(
    cluster: &Cluster,
    address: &str,
    shard: ShardId,
) -> bool {
    let answer = cluster
        .call_member(
            address,
            MemberRequest::HasOldSubscriptions { shard },
            PROBE_TIMEOUT,
        )
        .await;
    matches!(answer, Ok(NodeResponse::Done))
}

/// Returns the voter with the most log entries among the other voters with old subscriptions.
pub(super) async fn successor_with_old_subscriptions(
    cluster: &Cluster,
    status: &ShardStatus,
) -> Option<NodeId> {
    let me = cluster.replica()?.identity().node;
    let others = status
        .members
        .iter()
        .filter(|(node, member)| member.voter && **node != me);
    let probes = others.map(async |(node, member)| {
        let is_old = has_old_subscriptions_at(cluster, &member.address.peer, status.shard).await;
        is_old.then_some((member.matched, *node))
    });
    join_all(probes)
        .await
        .into_iter()
        .flatten()
        .max()
        .map(|(_, node)| node)
}

/// Transfers a shard that this node has begun to lead, if its subscriptions are new and another voter's are old. Returns
/// true if it did.
pub(super) async fn transfer_if_subscriptions_are_new(cluster: &Cluster, shard: ShardId) -> bool {
    if has_old_subscriptions(cluster, shard) {
        return false;
    }
    let Some(replica) = cluster.replica() else {
        return false;
    };
    let Some(status) = replica.shard_status(shard) else {
        return false;
    };
    let Some(successor) = successor_with_old_subscriptions(cluster, &status).await else {
        return false;
    };
    tracing::info!(%shard, to = %successor, "transferring leadership to a node with longer engine subscriptions");
    replica.transfer_leadership(shard, successor).await.is_ok()
}
