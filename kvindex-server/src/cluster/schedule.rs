//! Takes a call to the node that schedules its model: the leader of the shard that the model's name hashes to.
//!
//! Nothing but speed depends on there being one such node. So a node that does not reach it schedules by itself.

use futures_util::future::join_all;
use kvindex_core::replication::{NodeId, ShardId};
use std::sync::Arc;
use std::time::Duration;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::Cluster;
use super::messages::{MemberRequest, NodeResponse};
use crate::node::AgedReading;
use crate::schedule::{ModelKey, ModelScheduler, SchedulerCall, SchedulerReply};

/// Time limit of a forwarded call, besides its wait. With the longest wait, it is below a client's 500 ms.
const FORWARD_TIMEOUT: Duration = Duration::from_millis(200);
/// Time limit of a report to all nodes, of which one is probably gone.
const BROADCAST_TIMEOUT: Duration = Duration::from_millis(50);
/// Time limit of a call for readings. A later reply would be of little use, because each page is read once a second.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The node that schedules a model, as far as this node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SchedulingNode {
    This,
    Other(NodeId),
    Unknown,
}

fn scheduling_node(cluster: &Cluster, key: &ModelKey) -> SchedulingNode {
    let Some(replica) = cluster.replica().filter(|_| !cluster.settings.is_alone()) else {
        return SchedulingNode::This;
    };
    let me = replica.identity();
    let hash = xxh3_64_with_seed(key.model.as_bytes(), xxh3_64(key.tenant.as_bytes()));
    match replica
        .shard_status(ShardId((hash % u64::from(me.shards)) as u16))
        .and_then(|shard| shard.leader)
    {
        Some(leader) if leader == me.node => SchedulingNode::This,
        Some(leader) => SchedulingNode::Other(leader),
        None => SchedulingNode::Unknown,
    }
}

/// Returns the schedulers of the models that no other node is known to schedule.
pub(crate) fn scheduled_here(cluster: &Cluster) -> Vec<Arc<ModelScheduler>> {
    let mut models = cluster.schedulers.all();
    models.retain(|model| {
        !matches!(
            scheduling_node(cluster, &model.key),
            SchedulingNode::Other(_)
        )
    });
    models
}

/// Returns true if this node is known to schedule a model.
pub(crate) fn is_scheduling_node(cluster: &Cluster, key: &ModelKey) -> bool {
    scheduling_node(cluster, key) == SchedulingNode::This
}

/// Returns the node that schedules a model; `None` if that is this one, or is not known.
pub(crate) fn other_scheduling_node(cluster: &Cluster, key: &ModelKey) -> Option<NodeId> {
    match scheduling_node(cluster, key) {
        SchedulingNode::Other(node) => Some(node),
        SchedulingNode::This | SchedulingNode::Unknown => None,
    }
}

/// Returns the readings of engines that a node has taken after the one with `last_id`; none if it does not reply.
pub(crate) async fn fetch_readings(
    cluster: &Cluster,
    node: NodeId,
    last_id: Option<u64>,
) -> Vec<AgedReading> {
    let directory = cluster.directory();
    let Some(known) = directory.get(node) else {
        return Vec::new();
    };
    let request = MemberRequest::Readings { last_id };
    let reply = cluster
        .call_member(&known.address.peer, request, FETCH_TIMEOUT)
        .await;
    let error = match reply {
        Ok(NodeResponse::Readings(readings)) => return readings,
        Ok(other) => other.into_reason(),
        Err(error) => error,
    };
    tracing::debug!(%node, error, "readings of engines not fetched; retrying");
    Vec::new()
}

/// Returns the reply of the model's scheduler, and its node unless that is this one. Another node gets at most
/// `wait_limit`, so that this one can still answer in time.
pub(crate) async fn call_scheduler(
    cluster: &Cluster,
    key: &ModelKey,
    call: SchedulerCall,
    wait_limit: Option<Duration>,
) -> (SchedulerReply, Option<NodeId>) {
    match scheduling_node(cluster, key) {
        SchedulingNode::This => return (cluster.schedulers.call(key, call).await, None),
        SchedulingNode::Other(node) => {
            cluster.schedulers.note_forwarded(key, &call);
            match Box::pin(forward(cluster, node, key, call.clone(), wait_limit)).await {
                Ok(reply) => return (reply, Some(node)),
                Err(error) => {
                    tracing::debug!(%node, error, "scheduler not reached; scheduling on this node");
                }
            }
        }
        SchedulingNode::Unknown => {}
    }
    (Box::pin(stand_in(cluster, key, call)).await, None)
}

/// Handles a call in place of the model's node. Other nodes do the same meanwhile, and one of them will take over.
async fn stand_in(cluster: &Cluster, key: &ModelKey, mut call: SchedulerCall) -> SchedulerReply {
    match &mut call {
        SchedulerCall::Submit(submission) => {
            submission.terms.queue_timeout = Duration::ZERO;
            cluster
                .schedulers
                .of(key)
                .inspect(|model| model.count_unforwarded());
        }
        // Any node may have made the reservation. If it missed the end, it would let requests wait until the lease ends.
        SchedulerCall::Report(..) => {
            let me = cluster.replica().map(|replica| replica.identity().node);
            let directory = cluster.directory();
            let others = Vec::from_iter(
                directory
                    .nodes()
                    .map(|(node, _)| node)
                    .filter(|node| Some(*node) != me),
            );
            join_all(
                others
                    .into_iter()
                    .map(|node| forward(cluster, node, key, call.clone(), Some(BROADCAST_TIMEOUT))),
            )
            .await;
        }
        // This node has the request only if it was the model's node until a moment ago.
        SchedulerCall::Ask(_) | SchedulerCall::Poll(_) => {
            return match cluster.schedulers.call(key, call).await {
                SchedulerReply::Lost => SchedulerReply::Unreached,
                reply => reply,
            };
        }
        SchedulerCall::Watch(_) => return SchedulerReply::Unreached,
        SchedulerCall::Status => {}
    }
    cluster.schedulers.call(key, call).await
}

async fn forward(
    cluster: &Cluster,
    node: NodeId,
    key: &ModelKey,
    call: SchedulerCall,
    wait_limit: Option<Duration>,
) -> Result<SchedulerReply, String> {
    let address = cluster
        .directory()
        .get(node)
        .ok_or("its address is unknown")?
        .address
        .peer
        .clone();
    let timeout = call.wait() + FORWARD_TIMEOUT.min(wait_limit.unwrap_or(Duration::MAX));
    match cluster
        .call_member(
            &address,
            MemberRequest::Schedule(key.clone(), call),
            timeout,
        )
        .await?
    {
        NodeResponse::Schedule(reply) => Ok(reply),
        other => Err(other.into_reason()),
    }
}
