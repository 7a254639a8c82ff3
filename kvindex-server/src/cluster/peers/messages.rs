//! Messages between nodes, apart from the shards' Raft messages: handshakes, bootstrap, joining,
//! and changes for the leader of a shard. They travel in the same
//! [`Envelope`](kvindex_core::internal::replication::Envelope) as those of the shards.
//!
//! Fields are serialized by name, so a new field with `#[serde(default)]` needs no new cluster
//! version. The handshake must never change, because nodes of all releases learn each other's
//! versions from it.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kvindex_core::StreamId;
use kvindex_core::internal::replication::Versions;
use kvindex_core::internal::{ShardLimit, Version};
use kvindex_core::replication::{ClusterId, NodeAddress, NodeId, ShardId};

use crate::node::{StreamClaim, StreamLimitError};
use kvindex_state::{KnownNode, MemberCommand};

/// A node's identity and the cluster that it belongs to or wants to found. Nodes of any version
/// must be able to read it, so its format never changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Handshake {
    /// The node's cluster and its id there; `None` before it is a member.
    pub(crate) member: Option<(ClusterId, NodeId)>,
    /// Addresses of the node.
    pub(crate) address: NodeAddress,
    /// Random number drawn at each start, which distinguishes processes.
    pub(crate) run: u64,
    /// Number of shards of its cluster, or of the cluster that it would found.
    pub(crate) shards: u16,
    /// Intended number of voters of its cluster.
    pub(crate) size: u16,
    /// True if, in every shard, the node recently had contact with a leader that has a quorum.
    pub(crate) led: bool,
    /// Cluster versions (of formats and rules) that the node's binary supports.
    pub(crate) versions: Versions,
    /// Version of the node's cluster, if known.
    pub(crate) cluster_version: Option<Version>,
}

/// Bootstrap plan of the founding node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BootstrapPlan {
    pub(crate) cluster: ClusterId,
    pub(crate) shards: u16,
    pub(crate) nodes: BTreeMap<NodeId, KnownNode>,
}

/// Request that a node accepts from any sender, even one that belongs to another cluster or to
/// none.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(strum::VariantNames))]
pub(crate) enum NodeRequest {
    /// Asks for the handshake of the receiver.
    Hello(Handshake),
    /// Asks the receiver to found the cluster according to the plan.
    Found(BootstrapPlan),
    /// Asks for an id in the receiver's cluster.
    Join {
        address: NodeAddress,
        nonce: u64,
        versions: Versions,
    },
}

/// Request from one member of a cluster to another. A request of any other kind belongs to the
/// [`Application`](super::application_calls::Application).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(strum::VariantNames))]
pub(crate) enum MemberRequest {
    /// Asks the shard's leader to propose a [`HostCommand`]. `command` is encoded as in a log
    /// entry.
    Change { shard: ShardId, command: Bytes },
    /// Asks the shard's leader to transfer leadership to `to`.
    TransferLeadership { shard: ShardId, to: NodeId },
    /// Asks how well the receiver could lead some of the shards that the sender leads. Each shard
    /// maps to the engine event streams whose batches do not reach the sender.
    Candidacies {
        shards: BTreeMap<ShardId, BTreeSet<StreamId>>,
    },
    /// Asks a shard's leader to evict blocks.
    Evict(EvictionRequest),
    /// Asks for the receiver's digest of a shard at the checkpoint entry `index`.
    Digest { shard: ShardId, index: u64 },
    /// Asks whether the receiver can write to its disk. It replies [`NodeResponse::Done`] if it
    /// can.
    DiskFault,
    /// Asks whether the receiver has the given id and is able to vote.
    CanVote(NodeId),
    /// Asks for the shards' progress in applying a membership command.
    Progress(MemberCommand),
    /// Asks the leader of shard 0 for a *claim*: a reservation that counts a worker's event streams
    /// against the stream limits before the worker is changed.
    ClaimStreams(StreamClaim),
    /// Notifies the node that granted a claim that the worker change has finished.
    ReleaseStreams { ticket: u64 },
}

/// Reply to a [`NodeRequest`] or a [`MemberRequest`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(strum::VariantNames))]
pub(crate) enum NodeResponse {
    Hello(Handshake),
    Founding,
    Joined {
        cluster: ClusterId,
        node: NodeId,
        shards: u16,
    },
    /// Result of applying the change.
    Changed(Bytes),
    Done,
    /// The replying node does not lead the shard. Contains the leader, if known.
    NotLeader(Option<NodeId>),
    /// The change may or may not have been made.
    Unsure(String),
    /// The request was refused; a retry does not help.
    Refused(String),
    /// Reply to a handshake from a node that was removed from this cluster.
    Removed,
    /// Digest at a checkpoint; `None` if the node has not recorded it. It names the node, because a
    /// new node may have taken over the address of a voter.
    Digest {
        from: NodeId,
        digest: Option<u64>,
    },
    Progress(CommandProgress),
    Candidacies(BTreeMap<ShardId, Candidacy>),
    /// The replying node cannot write to its disk. Contains its id, the cause and the remedy.
    DiskFault(String),
    /// Reply to `ClaimStreams`: the ticket with which to release the claim, or the limit that it
    /// would exceed.
    StreamsClaimed(Result<u64, StreamLimitError>),
}

impl NodeResponse {
    /// Returns the error text for a failure or an unexpected response.
    pub(crate) fn into_reason(self) -> String {
        match self {
            Self::Unsure(reason) | Self::Refused(reason) => reason,
            Self::NotLeader(_) => "the node does not lead the shard".into(),
            other => format!("unexpected response: {other:?}"),
        }
    }
}

/// Asks a shard's leader to evict blocks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EvictionRequest {
    /// The node that is above its cap.
    pub(crate) node: NodeId,
    pub(crate) shard: ShardId,
    pub(crate) limit: ShardLimit,
}

/// How well a node could lead a shard, as reported by that node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Candidacy {
    /// Why the node must not lead the shard; `None` if it may.
    pub(crate) obstacle: Option<String>,
    /// Whether the node recently transferred the shard to a voter with better connections. Its own
    /// connections may be unstable, so load balancing does not return the shard to it.
    pub(crate) has_yielded: bool,
    /// Last log entry that the node has applied.
    pub(crate) applied: Option<u64>,
    /// The shard's streams that the node is connected to.
    pub(crate) streams: BTreeMap<StreamId, ConnectedStream>,
}

/// A node's connection to the engine of a stream. Times are given as ages, so nodes need no common
/// clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ConnectedStream {
    pub(crate) age: Duration,
    /// Sequence number and age of the last batch that the node received.
    pub(crate) last_batch: Option<(u64, Duration)>,
    /// Whether a received batch has been missing from the log for `MAX_DELAY`, although the node
    /// is following the log.
    pub(crate) is_overdue: bool,
}

/// The shards' progress in applying a membership command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CommandProgress {
    Complete,
    /// The command is not complete. The text describes what it is waiting for.
    Pending(String),
    /// A later change to the directory undid the command.
    Superseded,
}
