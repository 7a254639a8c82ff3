//! openraft's type configuration.

use bytes::Bytes;
use openraft::TokioRuntime;
use openraft_rt::deterministic_rng::DeterministicRng;
use serde::{Deserialize, Serialize};
use std::fmt;

use super::ids::{NodeAddress, NodeId};
use super::machine::LogPosition;

/// Encoded commands of one log entry. The same bytes are proposed, sent, stored and applied.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EncodedCommands(pub(crate) Bytes);

impl fmt::Debug for EncodedCommands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl fmt::Display for EncodedCommands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// Result of applying an entry. Sent to the proposer by the leader, dropped on other nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Answer(pub(crate) Bytes);

openraft::declare_raft_types!(
    /// Type configuration for openraft. A term has at most one leader, so (term, index) identifies
    /// a log entry. The random number generator takes a seed, which is fixed in simulations to make
    /// them reproducible, and random in production.
    pub(crate) Raft:
        D = EncodedCommands,
        R = Answer,
        NodeId = NodeId,
        Node = NodeAddress,
        LeaderId = openraft::impls::leader_id_std::LeaderId<Self::Term, Self::NodeId>,
        AsyncRuntime = DeterministicRng<TokioRuntime>,
);

pub(crate) type LogEntry = openraft::type_config::alias::EntryOf<Raft>;
pub(crate) type Membership = openraft::Membership<NodeId, NodeAddress>;
pub(crate) type LogId = openraft::type_config::alias::LogIdOf<Raft>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<Raft>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<Raft>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Raft>;

pub(super) fn position(id: LogId) -> LogPosition {
    LogPosition {
        term: id.leader_id.term,
        index: id.index,
    }
}
