//! Takes a call to the node that schedules its model: the leader of the shard that the model's name hashes to.
//!
//! Nothing but speed depends on there being one such node. So a node that does not reach it schedules by itself.

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use kvindex_core::internal::replication::{Refusal, ReplyError, decode_response, encode_response};
use kvindex_core::replication::NodeId;
use std::time::Duration;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::Schedulers;
use super::messages::{ForwardedCall, ModelKey, SchedulerCall, SchedulerReply};
use crate::cluster::{CarryError, Leader, PeerHandler};

/// Time limit of a forwarded call, besides its wait. With the longest wait, it is below a client's 500 ms.
const FORWARD_TIMEOUT: Duration = Duration::from_millis(200);
/// Time limit of a report to all nodes, of which one is probably gone.
const BROADCAST_TIMEOUT: Duration = Duration::from_millis(50);

/// Why another node's scheduler has not replied.
#[derive(Debug, thiserror::Error)]
enum ForwardError {
    #[error(transparent)]
    NotCarried(#[from] CarryError),
    #[error(transparent)]
    Reply(#[from] ReplyError),
}

impl Schedulers {
    fn scheduling_node(&self, key: &ModelKey) -> Leader {
        let hash = xxh3_64_with_seed(key.model.as_bytes(), xxh3_64(key.tenant.as_bytes()));
        self.cluster.leader_for(hash)
    }

    /// Returns true if this node is known to schedule a model.
    pub(crate) fn is_scheduling_node(&self, key: &ModelKey) -> bool {
        self.scheduling_node(key) == Leader::ThisNode
    }

    /// Returns the node that schedules a model; `None` if that is this one, or is not known.
    pub(crate) fn other_scheduling_node(&self, key: &ModelKey) -> Option<NodeId> {
        match self.scheduling_node(key) {
            Leader::Other(node) => Some(node),
            Leader::ThisNode | Leader::Unknown => None,
        }
    }

    /// Returns the reply of the model's scheduler, and its node unless that is this one. Another node gets at most
    /// `wait_limit`, so that this one can still answer in time.
    pub(crate) async fn call(
        &self,
        key: &ModelKey,
        call: SchedulerCall,
        wait_limit: Option<Duration>,
    ) -> (SchedulerReply, Option<NodeId>) {
        let leader = self.scheduling_node(key);
        if leader == Leader::ThisNode {
            return (self.call_here(key, call).await, None);
        }
        let forwarded = ForwardedCall {
            model: key.clone(),
            call,
        };
        if let Leader::Other(node) = leader {
            self.note_forwarded(key, &forwarded.call);
            match Box::pin(self.forward(node, &forwarded, wait_limit)).await {
                Ok(reply) => return (reply, Some(node)),
                Err(error) => {
                    tracing::debug!(%node, %error, "scheduler not reached; scheduling on this node");
                }
            }
        }
        (Box::pin(self.stand_in(forwarded)).await, None)
    }

    /// Handles a call in place of the model's node. Other nodes do the same meanwhile, and one of them will take over.
    async fn stand_in(&self, mut forwarded: ForwardedCall) -> SchedulerReply {
        let key = &forwarded.model;
        match &mut forwarded.call {
            SchedulerCall::Submit(submission) => {
                // A stand-in has no queue, and knows too few contexts to refuse a conversation.
                submission.terms.queue_timeout = Duration::ZERO;
                submission.terms.needs_admission = false;
                if let Some(model) = self.of(key) {
                    model.count_unforwarded();
                }
            }
            // Any node may have made the reservation. If that node missed the end, it would let requests wait until
            // the lease ends.
            SchedulerCall::Report { .. } => {
                let others = self.cluster.other_nodes().into_iter();
                let tell = |node| self.forward(node, &forwarded, Some(BROADCAST_TIMEOUT));
                join_all(others.map(tell)).await;
            }
            // This node has the wait list only if it was the model's node until a moment ago.
            SchedulerCall::Poll(_) => {
                return match self.call_here(key, forwarded.call).await {
                    SchedulerReply::Lost => SchedulerReply::Unreached,
                    reply => reply,
                };
            }
            SchedulerCall::Status => {}
        }
        self.call_here(key, forwarded.call).await
    }

    async fn forward(
        &self,
        node: NodeId,
        forwarded: &ForwardedCall,
        wait_limit: Option<Duration>,
    ) -> Result<SchedulerReply, ForwardError> {
        let answer_time = FORWARD_TIMEOUT.min(wait_limit.unwrap_or(Duration::MAX));
        let timeout = forwarded.call.wait() + answer_time;
        let reply = self
            .cluster
            .carry(node, forwarded.encode(), timeout)
            .await?;
        Ok(decode_response(&reply)?)
    }
}

/// Handles the calls that other nodes have forwarded.
impl PeerHandler for Schedulers {
    fn handle(&self, request: Bytes) -> BoxFuture<'_, Bytes> {
        Box::pin(async move {
            match ForwardedCall::decode(&request) {
                Ok(ForwardedCall { model, call }) => {
                    encode_response(&self.call_here(&model, call).await)
                }
                Err(error) => Refusal::UnreadableBody(error.to_string()).to_response(),
            }
        })
    }
}
