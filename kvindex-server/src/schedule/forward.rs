//! Forwards a call to its model's scheduling node: the leader of the shard that the model's name
//! hashes to.
//!
//! Having a single scheduling node improves performance but is not needed for correctness, so a
//! node that cannot reach it schedules locally.
//!
//! # Failover
//!
//! A node *stands in* while it knows no leader, or if the leader does not answer well within the
//! caller's timeout. It assigns an engine at once, even if the request has waited before. So an
//! overloaded leader can have the same effect as a failed one: waiting requests go to the engines'
//! own queues, where the scheduler's order does not apply.
//!
//! The leader learns of such a request with its caller's next report, and counts its prompt as one
//! without a match. Its engine may therefore get a second long prompt. Requests that are never
//! reported count as those of other clients.
//!
//! A new leader starts without the old ledger, and learns speeds and conversations anew. Client
//! libraries report their open requests every second, so it lacks a running request for up to a
//! second. Waiting requests are submitted again (`blocking.rs`).
//!
//! A node that has missed a change of leaders forwards to the former leader, which decides alone.
//! Such a call is not counted as unforwarded, and can get another plan if it is repeated at another
//! node.
//!
//! If a blocking call is repeated at another node while the first still waits, the decision goes to
//! the later call. The earlier one returns only at its timeout, if it has one. So does a call whose
//! request is reported as `cancelled` meanwhile.

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use kvindex_core::internal::replication::{Refusal, ReplyError, decode_response, encode_response};
use kvindex_core::replication::NodeId;
use std::time::Duration;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::Schedulers;
use super::messages::{ForwardedCall, ModelKey, SchedulerCall, SchedulerReply};
use crate::cluster::{CarryError, Leader, PeerHandler};
use crate::exchange::call_scheduler;

/// Timeout of a forwarded call, excluding the wait of a long poll. This timeout plus that wait
/// stays below a client's timeout of 500 ms.
const FORWARD_TIMEOUT: Duration = Duration::from_millis(200);
/// Timeout for broadcasting a caller's report about its requests to all nodes. It is short, because
/// a broadcast happens only when the scheduling node is probably down.
const BROADCAST_TIMEOUT: Duration = Duration::from_millis(50);

/// Why a forwarded call failed.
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

    /// Calls the model's scheduler. Returns its reply, and the node that replied unless it is this
    /// one. Forwarding is limited by `wait_limit`, so that this node can still answer in time.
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

    /// Handles a call locally while the scheduling node is unreachable. Other nodes do the same
    /// until one of them takes over.
    async fn stand_in(&self, mut forwarded: ForwardedCall) -> SchedulerReply {
        let key = &forwarded.model;
        match &mut forwarded.call {
            SchedulerCall::Submit(submission) => {
                // A stand-in node does not queue requests. It also knows too few conversations to
                // decide whether one fits into an engine's KV cache, so it skips admission.
                submission.terms.queue_timeout = Duration::ZERO;
                submission.terms.needs_admission = false;
                if let Some(model) = self.get_or_create(key) {
                    model.count_unforwarded();
                }
            }
            // Broadcast the report, because any node may have scheduled the request. If that node
            // missed the request's end, it would count the request as running, and delay others,
            // until its reservation expires.
            SchedulerCall::Report { .. } => {
                let others = self.cluster.other_nodes().into_iter();
                let notify = |node| self.forward(node, &forwarded, Some(BROADCAST_TIMEOUT));
                join_all(others.map(notify)).await;
            }
            // This node has the client's wait list (its queued requests) only if it was the
            // scheduling node until a moment ago. Otherwise do not report the list as lost, because
            // the unreachable node may still have it.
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
        let reply = call_scheduler(&self.cluster, node, forwarded.encode(), timeout).await?;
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
