//! Lets the application (code outside the cluster module, such as the scheduler) look up a shard's
//! leader, and carries the application's calls to other nodes without knowing their types.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvindex_core::internal::replication::{Envelope, ReceivedRequest, Refusal, decode_response};
use kvindex_core::replication::{NodeId, NodeIdentity, ShardId};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::Duration;

use crate::cluster::Cluster;

/// The receiver of the calls that the cluster carries.
pub(crate) trait Application: Sync {
    /// Returns the encoded reply to a call.
    fn answer<'a>(&'a self, call: CarriedCall<'a>) -> BoxFuture<'a, Result<Bytes, Refusal>>;
}

/// A request of another member that is none of the cluster's own.
pub(crate) struct CarriedCall<'a> {
    request: &'a ReceivedRequest<'a>,
    receiver: NodeIdentity,
}

impl<'a> CarriedCall<'a> {
    pub(in crate::cluster) fn new(
        request: &'a ReceivedRequest<'a>,
        receiver: NodeIdentity,
    ) -> Self {
        Self { request, receiver }
    }

    pub(crate) fn decode<T: DeserializeOwned>(&self) -> Result<T, Refusal> {
        self.request.body_for(Some(self.receiver))
    }
}

/// The leader of a shard, as far as this node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Leader {
    ThisNode,
    Other(NodeId),
    Unknown,
}

/// Why a forwarded call received no reply.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CarryError {
    #[error("the node's address is unknown")]
    UnknownNode,
    /// The other node may or may not have processed the call.
    #[error("{reason}")]
    Unanswered { reason: String },
}

impl Cluster {
    /// Returns the leader of the shard that `hash` selects. A node that is standalone, or not yet a
    /// member, counts as the leader.
    pub(crate) fn leader_for(&self, hash: u64) -> Leader {
        let Some(replica) = self.replica().filter(|_| !self.settings.is_alone()) else {
            return Leader::ThisNode;
        };
        let me = replica.identity();
        let shard = ShardId((hash % u64::from(me.shards)) as u16);
        match replica.shard_status(shard).and_then(|status| status.leader) {
            Some(leader) if leader == me.node => Leader::ThisNode,
            Some(leader) => Leader::Other(leader),
            None => Leader::Unknown,
        }
    }

    /// Returns all nodes of the cluster except this one.
    pub(crate) fn other_nodes(&self) -> Vec<NodeId> {
        let me = self.replica().map(|replica| replica.identity().node);
        let directory = self.directory();
        let nodes = directory.nodes().map(|(node, _)| node);
        nodes.filter(|node| Some(*node) != me).collect()
    }

    /// Passes `call` to the [`Application`] of another node, and returns its reply.
    pub(crate) async fn carry<Reply: DeserializeOwned>(
        &self,
        node: NodeId,
        call: &impl Serialize,
        timeout: Duration,
    ) -> Result<Reply, CarryError> {
        let directory = self.directory();
        let known = directory.get(node).ok_or(CarryError::UnknownNode)?;
        let replica = self.replica().ok_or(CarryError::UnknownNode)?;
        let request = Envelope::Member(replica.identity().cluster).encode_request(call);
        let unanswered = |reason: String| CarryError::Unanswered { reason };
        let reply = self
            .transport
            .call(&known.address.peer, request, timeout)
            .await;
        let reply = reply.map_err(|error| unanswered(error.to_string()))?;
        decode_response(&reply).map_err(|error| unanswered(error.to_string()))
    }
}
