//! Status of a shard as seen by one node.

use openraft::async_runtime::WatchReceiver;
use openraft::metrics::{RaftMetrics, RaftServerMetrics};
use std::collections::BTreeMap;
use std::time::Duration;

use super::apply::ShardState;
use crate::replication::freshness::lag_tracker::ShardLag;
use crate::replication::ids::{NodeAddress, NodeId, ShardId};
use crate::replication::raft::Raft;

/// Role of a node in a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Accepts proposals and replicates them.
    Leader,
    /// Has a vote and replicates the leader's log.
    Follower,
    /// Has started an election.
    Candidate,
    /// Replicates without a vote, or is not a member.
    Learner,
    /// The shard has stopped on this node.
    Stopped,
}

/// A member of a shard.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberStatus {
    /// Addresses of the node.
    pub address: NodeAddress,
    /// Whether the node is a voter. Otherwise it is a learner.
    pub voter: bool,
    /// Index of the last entry known to be replicated to the node. `None` if unknown; only the
    /// leader tracks it.
    pub matched: Option<u64>,
    /// Time since the leader sent the last message that the node acknowledged. `None` if there is
    /// none; only the leader tracks it.
    pub silent_for: Option<Duration>,
}

/// Status of a shard as seen by one node.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardStatus {
    /// Id of the shard.
    pub shard: ShardId,
    /// Role of this node.
    pub role: Role,
    /// Current leader, if known.
    pub leader: Option<NodeId>,
    /// Current term.
    pub term: u64,
    /// How far this node is behind the committed log.
    pub lag: ShardLag,
    /// Index of the last entry in this node's log.
    pub last: Option<u64>,
    /// Index of the last entry in this node's latest snapshot.
    pub snapshot: Option<u64>,
    /// All voters and learners.
    pub members: BTreeMap<NodeId, MemberStatus>,
    /// Whether a change of voters is in progress. Until it completes, entries need a majority of
    /// both the old and the new voters.
    pub changing_voters: bool,
    /// Whether this node knows that the log entry that set `members` is committed.
    pub members_committed: bool,
    /// Why the shard stopped on this node; `None` while it runs.
    pub stopped: Option<String>,
}

impl ShardStatus {
    /// Returns true if the members are committed, and no change of voters is in progress.
    #[must_use]
    pub fn has_settled_members(&self) -> bool {
        self.members_committed && !self.changing_voters
    }
}

/// Returns a future that resolves once leader, term or membership have changed since the call and
/// the shard's status shows the change. It never resolves if the shard has stopped.
pub(super) fn next_change(
    raft: &openraft::Raft<Raft, ShardState>,
) -> impl Future<Output = ()> + Send + use<> {
    let mut changes = raft.server_metrics();
    let mut status = raft.metrics();
    let before = changes.borrow_and_update().clone();
    async move {
        // Ignore updates that change neither leadership nor membership: a follower's metrics also
        // change with each message from its leader.
        while !has_other_leader_or_members(&before, &changes.borrow_watched()) {
            if changes.changed().await.is_err() {
                // The shard has stopped; there will be no more changes.
                return std::future::pending().await;
            }
        }
        // openraft reports a change in `server_metrics` shortly before `metrics`, from which the
        // status is read. Wait until the two agree.
        while !is_reflected_in(&changes.borrow_watched(), &status.borrow_watched()) {
            if status.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }
}

fn has_other_leader_or_members(
    before: &RaftServerMetrics<Raft>,
    now: &RaftServerMetrics<Raft>,
) -> bool {
    before.state != now.state
        || before.current_leader != now.current_leader
        || before.vote != now.vote
        || before.membership_config != now.membership_config
        || before.committed_membership_config != now.committed_membership_config
}

fn is_reflected_in(change: &RaftServerMetrics<Raft>, status: &RaftMetrics<Raft>) -> bool {
    change.state == status.state
        && change.current_leader == status.current_leader
        && change.vote == status.vote
        && change.membership_config == status.membership_config
}
