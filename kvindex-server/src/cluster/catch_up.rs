//! Warm nodes have been subscribed to a shard's engines for long enough to continue from the index's position. A node
//! that subscribed recently can lead by its log, but lacks earlier events, and an engine without a replay socket cannot
//! send them again. Leadership therefore goes to warm nodes if there are any, and a leader that is not warm transfers
//! it.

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

/// Returns true if this node can continue the shard's streams.
pub(super) fn is_warm(cluster: &Cluster, shard: ShardId) -> bool {
    cluster
        .replica()
        .is_some_and(|replica| cluster.assignment.is_warm(&cluster.node, replica, shard))
}

/// Returns true if the node at `address` can continue the shard's streams.
pub(super) async fn is_warm_at(cluster: &Cluster, address: &str, shard: ShardId) -> bool {
    let answer = cluster
        .call_member(address, MemberRequest::Warm { shard }, PROBE_TIMEOUT)
        .await;
    matches!(answer, Ok(NodeResponse::Done))
}

/// Returns the warm voter with the most log entries, except this node.
pub(super) async fn warm_successor(cluster: &Cluster, status: &ShardStatus) -> Option<NodeId> {
    let me = cluster.replica()?.identity().node;
    let others = status
        .members
        .iter()
        .filter(|(node, member)| member.voter && **node != me);
    let probes = others.map(async |(node, member)| {
        let warm = is_warm_at(cluster, &member.address.peer, status.shard).await;
        warm.then_some((member.matched, *node))
    });
    join_all(probes)
        .await
        .into_iter()
        .flatten()
        .max()
        .map(|(_, node)| node)
}

/// Transfers a shard that this node newly leads but is not warm for. Returns false if no warm node can take it.
pub(super) async fn transfer_if_cold(cluster: &Cluster, shard: ShardId) -> bool {
    let Some(replica) = cluster.replica().filter(|_| !is_warm(cluster, shard)) else {
        return false;
    };
    let Some(status) = replica.shard_status(shard) else {
        return false;
    };
    let Some(successor) = warm_successor(cluster, &status).await else {
        return false;
    };
    tracing::info!(%shard, to = %successor, "transferring leadership to a node with longer engine subscriptions");
    replica.transfer_leadership(shard, successor).await.is_ok()
}
