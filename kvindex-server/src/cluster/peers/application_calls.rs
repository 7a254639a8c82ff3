//! Lets the application (code outside the cluster module, such as the scheduler) look up a shard's
//! leader, and forwards the application's calls to other nodes as opaque bytes.

use bytes::Bytes;
use kvindex_core::replication::{NodeId, ShardId};
use std::time::Duration;

use super::messages::{MemberRequest, NodeResponse};
use crate::cluster::Cluster;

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

    /// Passes `call` to the application of another node (see [`Cluster::handle`]), and returns its
    /// reply.
    pub(crate) async fn carry(
        &self,
        node: NodeId,
        call: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CarryError> {
        let directory = self.directory();
        let known = directory.get(node).ok_or(CarryError::UnknownNode)?;
        let request = MemberRequest::Carried(call);
        let reason = match self
            .call_member(&known.address.peer, request, timeout)
            .await
        {
            Ok(NodeResponse::Carried(reply)) => return Ok(reply),
            Ok(other) => other.into_reason(),
            Err(error) => error.to_string(),
        };
        Err(CarryError::Unanswered { reason })
    }
}
