//! Messages between nodes, apart from the shards' Raft messages: greetings, bootstrap, joining, and
//! changes for the leader of a shard. They travel in the same
//! [`Envelope`](kvindex_core::internal::replication::Envelope) as those of the shards.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

use kvindex_core::StreamId;
use kvindex_core::internal::Version;
use kvindex_core::internal::replication::Versions;
use kvindex_core::replication::{ClusterId, NodeAddress, NodeId, ShardId};
use kvindex_ingest::internal::SampledChains;

use super::directory::{DirectoryChange, KnownNode, MemberCommand};
use super::eviction::EvictionRequest;
use super::leader_choice::Candidacy;
use super::member_commands::CommandProgress;
use crate::hits::{ModelTimeline, RouteReport};
use crate::node::{
    AgedScrape, StreamClaim, StreamLimitError, TrafficCounts, TrafficKey, TrafficSelection,
    WorkerChange,
};

/// A log entry does not decode as a command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct UnreadableCommand(String);

/// A node's identity and the cluster that it belongs to or wants to found. Nodes of any version
/// must be able to read it, so its format never changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Greeting {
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

/// A change that a shard's leader proposes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum HostCommand {
    /// Changes a worker of the shard.
    Worker(WorkerChange),
    /// Changes the directory of nodes; only in shard 0.
    Directory(DirectoryChange),
    /// Makes every node record its digest (a hash) of the shard, so that replicas can be compared.
    Checkpoint,
}

/// Request that a node accepts from any sender, even one that belongs to another cluster or to
/// none.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(strum::VariantNames))]
pub(crate) enum NodeRequest {
    /// Asks for the greeting of the receiver.
    Hello(Greeting),
    /// Asks the receiver to found the cluster according to the plan.
    Found(BootstrapPlan),
    /// Asks for an id in the receiver's cluster.
    Join {
        address: NodeAddress,
        nonce: u64,
        versions: Versions,
    },
}

/// Request from one member of a cluster to another.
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
    /// Forwards a router's report of where it sent a request, whose query the receiver sampled for
    /// hit statistics.
    Report(RouteReport),
    /// Asks for the receiver's hit statistics of some tenants' models.
    Hits {
        models: Vec<(String, String)>,
        window_ms: u64,
    },
    /// Carries an application call, which is opaque to the cluster.
    Carried(Bytes),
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
    /// Asks for the receiver's scrapes of engine metrics that are newer than the scrape `last_id`.
    Scrapes { last_id: Option<u64> },
    /// Asks for the receiver's recent traffic counts.
    Traffic(TrafficSelection),
    /// Forwards the block hashes of a query that the sender sampled for prefix recovery, which
    /// restores blocks that are missing from the index.
    SampledChains(SampledChains),
}

/// Reply to a [`NodeRequest`] or a [`MemberRequest`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(strum::VariantNames))]
pub(crate) enum NodeResponse {
    Hello(Greeting),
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
    /// Reply to a greeting from a node that was removed from this cluster.
    Removed,
    /// Digest at a checkpoint; `None` if the node has not recorded it. It names the node, because a
    /// new node may have taken over the address of a voter.
    Digest {
        from: NodeId,
        digest: Option<u64>,
    },
    Hits(Vec<ModelTimeline>),
    /// The application's reply to a carried call.
    Carried(Bytes),
    Progress(CommandProgress),
    Candidacies(BTreeMap<ShardId, Candidacy>),
    /// The replying node cannot write to its disk. Contains its id, the cause and the remedy.
    DiskFault(String),
    /// Reply to `ClaimStreams`: the ticket with which to release the claim, or the limit that it
    /// would exceed.
    StreamsClaimed(Result<u64, StreamLimitError>),
    Scrapes(Vec<AgedScrape>),
    Traffic(Vec<(TrafficKey, TrafficCounts)>),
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

impl HostCommand {
    /// Encodes the command for a log entry, as msgpack. The encoding has no version of its own; the
    /// log entry's cluster version identifies it.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        // Writing into memory does not fail.
        rmp_serde::to_vec(self).unwrap_or_default().into()
    }

    /// Decodes the command from a log entry.
    ///
    /// # Errors
    /// Returns an error if the bytes are not a command.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, UnreadableCommand> {
        rmp_serde::from_slice(bytes)
            .map_err(|error| UnreadableCommand(format!("the command cannot be read: {error}")))
    }
}
