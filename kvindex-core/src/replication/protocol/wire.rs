//! Messages between the replicas of a shard, in msgpack. The types are independent of openraft's,
//! whose layout changes between releases. Golden files in the tests pin the encoding.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest, VoteResponse};

use crate::replication::freshness::lags::LeaseState;
use crate::replication::ids::{NodeAddress, NodeId};
use crate::replication::raft::{
    EncodedCommands, LogEntry, LogId, Membership, Raft, StoredMembership, Vote,
};

/// Log position: term, index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WirePosition(u64, u64);

impl From<LogId> for WirePosition {
    fn from(id: LogId) -> Self {
        Self(id.leader_id.term, id.index)
    }
}

impl From<WirePosition> for LogId {
    fn from(at: WirePosition) -> Self {
        Self::new_term_index(at.0, at.1)
    }
}

/// Vote: term, candidate, whether a quorum granted it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WireVote(u64, NodeId, bool);

impl From<&Vote> for WireVote {
    fn from(vote: &Vote) -> Self {
        Self(
            vote.leader_id.term,
            vote.leader_id.voted_for,
            vote.committed,
        )
    }
}

impl From<WireVote> for Vote {
    fn from(WireVote(term, node, committed): WireVote) -> Self {
        if committed {
            Self::new_committed(term, node)
        } else {
            Self::new(term, node)
        }
    }
}

#[derive(Serialize, Deserialize)]
struct MembershipParts {
    /// The set of voters, or the old and new sets during a change of voters.
    voters: Vec<BTreeSet<NodeId>>,
    /// The addresses of all members, learners included.
    nodes: BTreeMap<NodeId, NodeAddress>,
}

/// Membership, encoded as [`MembershipParts`]. Decoding fails if a voter has no address.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(into = "MembershipParts", try_from = "MembershipParts")]
pub(crate) struct WireMembership(Membership);

impl From<WireMembership> for MembershipParts {
    fn from(WireMembership(membership): WireMembership) -> Self {
        let nodes = membership
            .nodes()
            .map(|(id, node)| (*id, node.clone()))
            .collect();
        Self {
            voters: membership.get_joint_config().clone(),
            nodes,
        }
    }
}

impl TryFrom<MembershipParts> for WireMembership {
    type Error = String;

    fn try_from(parts: MembershipParts) -> Result<Self, String> {
        Membership::new(parts.voters, parts.nodes)
            .map(Self)
            .map_err(|error| error.to_string())
    }
}

/// A membership, and the position of the log entry that set it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct WireStoredMembership(Option<WirePosition>, WireMembership);

impl From<&StoredMembership> for WireStoredMembership {
    fn from(stored: &StoredMembership) -> Self {
        Self(
            stored.log_id().map(Into::into),
            WireMembership(stored.membership().clone()),
        )
    }
}

impl From<WireStoredMembership> for StoredMembership {
    fn from(WireStoredMembership(at, membership): WireStoredMembership) -> Self {
        Self::new(at.map(Into::into), membership.0)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum WireBody {
    Blank,
    Commands(Bytes),
    Membership(WireMembership),
}

/// A log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WireEntry(WirePosition, WireBody);

impl From<LogEntry> for WireEntry {
    fn from(entry: LogEntry) -> Self {
        let body = match entry.payload {
            EntryPayload::Blank => WireBody::Blank,
            EntryPayload::Normal(EncodedCommands(bytes)) => WireBody::Commands(bytes),
            EntryPayload::Membership(membership) => {
                WireBody::Membership(WireMembership(membership))
            }
        };
        Self(entry.log_id.into(), body)
    }
}

impl From<WireEntry> for LogEntry {
    fn from(WireEntry(at, body): WireEntry) -> Self {
        let payload = match body {
            WireBody::Blank => EntryPayload::Blank,
            WireBody::Commands(bytes) => EntryPayload::Normal(EncodedCommands(bytes)),
            WireBody::Membership(membership) => EntryPayload::Membership(membership.0),
        };
        Self {
            log_id: at.into(),
            payload,
        }
    }
}

/// Request to another replica of the shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Appends entries. Without entries it is a heartbeat.
    Append {
        /// Vote of the leader.
        vote: WireVote,
        /// Position of the entry before `entries`.
        previous: Option<WirePosition>,
        /// Entries to append, in order.
        entries: Vec<WireEntry>,
        /// Position up to which the leader has committed.
        commit: Option<WirePosition>,
        /// Whether a quorum has recently confirmed the leader. If not, another leader may have
        /// committed more.
        has_quorum: bool,
    },
    /// Requests a vote or, with `trial`, a pre-vote.
    Vote {
        /// Vote of the candidate.
        vote: WireVote,
        /// Position of the candidate's last entry.
        last: Option<WirePosition>,
        /// Vote of the leader that requested this election, if one did.
        transfer: Option<WireVote>,
        /// Whether this is a pre-vote: the receiver only answers whether it would grant the vote.
        trial: bool,
    },
    /// Asks the receiver to take over leadership.
    Transfer {
        /// Vote of the current leader.
        vote: WireVote,
        /// Id of the next leader.
        to: NodeId,
        /// Position that the next leader's log must have reached.
        last: Option<WirePosition>,
    },
    /// Sends a part of a snapshot. The last part completes it.
    Snapshot {
        /// Vote of the leader.
        vote: WireVote,
        /// Number that identifies the transfer among those of the same sender.
        transfer: u64,
        /// Offset of this part in the snapshot, in bytes.
        offset: u64,
        /// Size of the whole snapshot, in bytes.
        total: u64,
        /// Bytes of this part.
        part: Bytes,
    },
    /// Asks the leader for the position that a node must have applied to serve a consistent read.
    ReadPosition {
        /// Whether the leader may rely on its lease instead of asking a quorum.
        lease: bool,
    },
    /// Reports to a follower that its log lacks entries that it has acknowledged.
    LogLoss {
        /// Last entry that the follower has acknowledged to the sender, its leader.
        had: WirePosition,
    },
    /// Requests a part of the receiver's snapshot, with which the requesting node will replace its
    /// own state of the shard.
    Copy {
        /// Index of an entry that the snapshot must contain.
        min_index: u64,
        /// Offset of the part in the snapshot, in bytes.
        offset: u64,
    },
}

/// Response to a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Response {
    /// The entries up to this position are in the log.
    AppendedUpTo(Option<WirePosition>),
    /// The entry that precedes the sent entries is missing from the receiver's log, or differs.
    Conflict,
    /// The request was rejected because the receiver holds this higher vote.
    HigherVote(WireVote),
    /// Response to a vote or pre-vote request.
    Vote {
        /// Current vote of the receiver.
        vote: WireVote,
        /// Whether the vote was granted.
        granted: bool,
        /// Position of the receiver's last entry.
        last: Option<WirePosition>,
    },
    /// The receiver is taking over leadership.
    Transferring,
    /// The part was received. After the last part, the snapshot is installed and the value is the
    /// receiver's vote.
    SnapshotTaken(Option<WireVote>),
    /// The part does not follow the previous one. The transfer must restart.
    SnapshotLost,
    /// Position that a node must have applied to serve the read.
    ReadPosition(WirePosition),
    /// The receiver is not the leader, and changed nothing. Contains the current leader, if known.
    NotLeader(Option<NodeId>),
    /// The request failed and nothing was changed; contains the reason.
    Failed(String),
    /// Acknowledges a `Request::LogLoss`.
    Noted,
    /// The snapshot requested by `Request::Copy` is still being built. The requesting node must ask
    /// again.
    CopyPending,
    /// The part of the snapshot that `Request::Copy` asked for.
    CopyPart {
        /// Index of the snapshot's last entry.
        index: u64,
        /// Size of the whole snapshot, in bytes.
        total: u64,
        /// Bytes of this part.
        part: Bytes,
    },
}

impl Request {
    /// Creates an append request. `lease` is the state of the sending leader's lease.
    pub(crate) fn append(rpc: AppendEntriesRequest<Raft>, lease: LeaseState) -> Self {
        Self::Append {
            vote: (&rpc.vote).into(),
            previous: rpc.prev_log_id.map(Into::into),
            entries: rpc.entries.into_iter().map(Into::into).collect(),
            commit: rpc.leader_commit.map(Into::into),
            has_quorum: lease == LeaseState::Valid,
        }
    }
}

/// The two rounds of an election.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ballot {
    /// Asks whether the node would be elected, without changing any term.
    PreVote,
    Vote,
}

impl Request {
    pub(crate) fn vote(rpc: &VoteRequest<Raft>, ballot: Ballot) -> Self {
        Self::Vote {
            vote: (&rpc.vote).into(),
            last: rpc.last_log_id.map(Into::into),
            transfer: rpc.leadership_transfer_from.as_ref().map(Into::into),
            trial: ballot == Ballot::PreVote,
        }
    }
}

impl From<AppendResult<Raft>> for Response {
    fn from(answer: AppendResult<Raft>) -> Self {
        match answer {
            Ok(last) => Self::AppendedUpTo(last.map(Into::into)),
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote((&vote).into()),
        }
    }
}

impl From<VoteResponse<Raft>> for Response {
    fn from(answer: VoteResponse<Raft>) -> Self {
        Self::Vote {
            vote: (&answer.vote).into(),
            granted: answer.vote_granted,
            last: answer.last_log_id.map(Into::into),
        }
    }
}

impl Response {
    /// Converts to a response to an append request whose entries follow `previous`. Returns `None`
    /// for a response of another kind.
    pub(crate) fn into_append(self, previous: Option<LogId>) -> Option<AppendResult<Raft>> {
        Some(match self {
            Self::AppendedUpTo(last) => Ok(last.map(Into::into)),
            // Without a hint, the leader finds the last common entry by binary search.
            Self::Conflict => Err(AppendError::Conflict {
                log_id: previous?,
                hint: None,
            }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote.into())),
            _ => return None,
        })
    }

    /// Converts to a response to a vote request. Returns `None` for a response of another kind.
    pub(crate) fn into_vote(self) -> Option<VoteResponse<Raft>> {
        match self {
            Self::Vote {
                vote,
                granted,
                last,
            } => {
                let vote: Vote = vote.into();
                Some(VoteResponse::new(vote, last.map(Into::into), granted))
            }
            _ => None,
        }
    }
}
