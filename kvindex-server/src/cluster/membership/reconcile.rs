//! Reconciles each shard's membership with the directory, the list of the cluster's nodes that
//! shard 0 replicates. The shard's leader does this in steps, and never takes a step that would
//! leave the shard without a live majority.
//!
//! For example, node 3 of three loses its data and joins again as node 4. The directory then lists
//! 1, 2 and 4, and each leader takes these steps (`*` marks a voter):
//!
//! | step | members afterwards |
//! |---|---|
//! | add 4 as a learner | `1* 2* 3* 4` |
//! | take the vote of 3, which cannot come back | `1* 2* 3 4` |
//! | drop 3 | `1* 2* 4` |
//! | give 4 its vote, once it has caught up | `1* 2* 4*` |
//!
//! No step reduces the shard's fault tolerance: with node 3 lost, a quorum needs both 1 and 2,
//! whether or not 3 still counts as a voter.
//!
//! A removed node stays a learner of shard 0 until it has left all other shards. It therefore still
//! receives the directory, and hands over the shards that it leads.
//!
//! A change of several voters can take two log entries, so a leader also finishes a change that an
//! earlier leader began.

use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

use kvindex_core::internal::replication::ReadLevel;
use kvindex_core::replication::{
    NodeAddress, NodeId, ProposeError, Replica, Role, ShardId, ShardStatus,
};

use crate::cluster::leadership::handover::is_caught_up;
use crate::cluster::{Cluster, readiness};
use kvindex_state::DIRECTORY_SHARD;
use kvindex_state::Directory;

/// Interval at which a leader checks whether a membership step is due.
const PERIOD: Duration = Duration::from_millis(100);
/// Delay after a step, so that the shard's status can reflect it.
const STEP_DELAY: Duration = Duration::from_millis(5);
/// How long a leader waits for the latest directory before a step.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);

/// Updates the memberships for as long as the node runs. A shard that is stuck does not delay the
/// others.
pub(crate) async fn run(cluster: Arc<Cluster>) {
    cluster.until_joined().await;
    let Some(replica) = cluster.replica() else {
        return;
    };
    let shards = (0..replica.identity().shards).map(ShardId);
    join_all(shards.map(|shard| update_shard(&cluster, replica, shard))).await;
}

async fn update_shard(cluster: &Cluster, replica: &Replica, shard: ShardId) {
    loop {
        let Some(step) = confirmed_step(cluster, replica, shard).await else {
            cluster.node.timer.next(PERIOD).await;
            continue;
        };
        match step.propose(replica, shard).await {
            Ok(()) => sleep(STEP_DELAY).await,
            Err(error) => {
                tracing::debug!(%error, "membership change failed; retrying");
                sleep(PERIOD).await;
            }
        }
    }
}

/// Returns the next step, after confirming it against the latest directory. A node that lags in
/// shard 0 could otherwise undo the steps of an earlier leader.
async fn confirmed_step(cluster: &Cluster, replica: &Replica, shard: ShardId) -> Option<Step> {
    let step = due_step(cluster, replica, shard)?;
    let reads_all_shards = shard == DIRECTORY_SHARD && matches!(step, Step::Drop(_));
    let level = ReadLevel::Linearizable;
    let barrier = if reads_all_shards {
        cluster.barrier(level, BARRIER_TIMEOUT).await
    } else {
        replica
            .internal()
            .barrier([DIRECTORY_SHARD], level, BARRIER_TIMEOUT)
            .await
    };
    barrier.ok()?;
    due_step(cluster, replica, shard).filter(|confirmed| *confirmed == step)
}

/// Returns the next step according to what this node has applied; `None` if it does not lead the
/// shard.
fn due_step(cluster: &Cluster, replica: &Replica, shard: ShardId) -> Option<Step> {
    let status = replica.shard_status(shard)?;
    if status.role != Role::Leader {
        return None;
    }
    let directory = cluster.directory();
    if directory.is_empty() || follows_directory(&status, &directory) {
        return None;
    }
    let me = replica.identity().node;
    // Take no step if this node is stopping for good but failed to leave the cluster. A learner
    // promoted now would report that it is ready, and then be without a quorum as soon as this node
    // exits.
    if cluster.lifecycle.is_stopping()
        && readiness::is_departing(cluster)
        && !directory.was_removed(me)
    {
        return None;
    }
    let view = LeaderView {
        leader: me,
        directory: &directory,
        status: &status,
        all_shards: &replica.status(),
        max_silence: cluster.settings.raft.max_election_timeout,
    };
    view.next_step()
}

/// Returns true if the shard has exactly the listed members, with their addresses and votes.
fn follows_directory(status: &ShardStatus, directory: &Directory) -> bool {
    let members = status.members.iter();
    let members = members.map(|(node, member)| (*node, &member.address, member.voter));
    let listed = directory.nodes();
    let listed = listed.map(|(node, known)| (node, &known.address, known.voter));
    !status.changing_voters && members.eq(listed)
}

/// Returns the voters of a shard. During a change, these are the old and the new ones.
pub(super) fn voter_set(status: &ShardStatus) -> BTreeSet<NodeId> {
    let voters = status.members.iter().filter(|(_, member)| member.voter);
    voters.map(|(node, _)| *node).collect()
}

/// Returns true if more than half of `voters` are in `live`.
pub(super) fn has_majority(voters: &BTreeSet<NodeId>, live: &BTreeSet<NodeId>) -> bool {
    2 * voters.intersection(live).count() > voters.len()
}

/// Returns true if `node` was removed and has left all shards, so that none can need its vote or
/// its data.
pub(super) fn has_left(replica: &Replica, directory: &Directory, node: NodeId) -> bool {
    // Shard 0 is the last one that drops a node.
    let members = replica.shard_status(DIRECTORY_SHARD);
    let members = members.map(|status| status.members).unwrap_or_default();
    directory.was_removed(node) && !members.is_empty() && !members.contains_key(&node)
}

/// One change that brings a shard's membership closer to the directory.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    /// Completes a change of voters that an earlier leader began.
    Finish,
    /// Adds a learner, or changes a member's address.
    Add(NodeId, NodeAddress),
    /// Replaces the voters. Those that lose their vote become learners.
    SetVoters(BTreeSet<NodeId>),
    /// Removes a learner.
    Drop(NodeId),
}

impl Step {
    async fn propose(self, replica: &Replica, shard: ShardId) -> Result<(), ProposeError> {
        match self {
            Self::Finish => {
                tracing::info!(%shard, "finishing a membership change of an earlier leader");
                replica.finish_change(shard).await
            }
            Self::Add(node, address) => {
                tracing::info!(%shard, %node, %address, "adding node as learner");
                replica.add(shard, node, address).await
            }
            Self::SetVoters(voters) => {
                let ids: Vec<u64> = voters.iter().map(|node| node.0).collect();
                tracing::info!(%shard, voters = ?ids, "changing voters");
                replica.set_voters(shard, voters).await
            }
            Self::Drop(node) => {
                tracing::info!(%shard, %node, "removing node");
                replica.remove_learner(shard, node).await
            }
        }
    }
}

/// The state from which a shard's leader chooses the next step.
struct LeaderView<'a> {
    leader: NodeId,
    directory: &'a Directory,
    /// Status of the shard being changed.
    status: &'a ShardStatus,
    /// All shards, starting with shard 0.
    all_shards: &'a [ShardStatus],
    /// Maximum time without an acknowledgement for which a member still counts as live.
    max_silence: Duration,
}

impl LeaderView<'_> {
    fn next_step(&self) -> Option<Step> {
        if !self.status.members_committed {
            return None;
        }
        if self.status.changing_voters {
            return Some(Step::Finish);
        }
        self.addition()
            .or_else(|| self.next_voters().map(Step::SetVoters))
            .or_else(|| self.droppable_learner().map(Step::Drop))
    }

    fn addition(&self) -> Option<Step> {
        let (node, known) = self.directory.nodes().find(|(node, known)| {
            let member = self.status.members.get(node);
            member.is_none_or(|member| member.address != known.address)
        })?;
        Some(Step::Add(node, known.address.clone()))
    }

    /// Returns the voter set that is closest to the directory's and has a live majority; `None` if
    /// that is the current set.
    fn next_voters(&self) -> Option<BTreeSet<NodeId>> {
        let present = voter_set(self.status);
        let live = self.live_members();
        if !has_majority(&present, &live) {
            return None;
        }
        let listed = self.directory.nodes().filter(|(_, known)| known.voter);
        let mut wanted: BTreeSet<NodeId> = listed.map(|(node, _)| node).collect();
        wanted
            .retain(|node| present.contains(node) || (live.contains(node) && self.can_vote(*node)));
        // Never remove the leader's own vote. A leader that must give it up transfers leadership
        // first, and its successor removes the vote.
        if present.contains(&self.leader) {
            wanted.insert(self.leader);
        }
        if !has_majority(&wanted, &live) {
            // Keep the live voters that the directory no longer lists as voters, because the quorum
            // still needs them.
            wanted.extend(present.intersection(&live));
        }
        (wanted != present && has_majority(&wanted, &live)).then_some(wanted)
    }

    fn live_members(&self) -> BTreeSet<NodeId> {
        let mut live = BTreeSet::from([self.leader]);
        for (node, member) in &self.status.members {
            if member
                .silent_for
                .is_some_and(|silence| silence <= self.max_silence)
            {
                live.insert(*node);
            }
        }
        live
    }

    /// Returns true if a learner may become a voter: it has caught up, and it receives the
    /// directory, which it would need if elected leader.
    fn can_vote(&self, node: NodeId) -> bool {
        let receives_directory = self
            .all_shards
            .first()
            .is_some_and(|first| first.members_committed && first.members.contains_key(&node));
        receives_directory && (node == self.leader || is_caught_up(self.status, node))
    }

    fn droppable_learner(&self) -> Option<NodeId> {
        let members = self.status.members.iter();
        let learners = members.filter(|(_, member)| !member.voter);
        learners.map(|(node, _)| *node).find(|node| {
            let must_stay = self.status.shard == DIRECTORY_SHARD && self.is_in_other_shards(*node);
            self.directory.was_removed(*node) && *node != self.leader && !must_stay
        })
    }

    fn is_in_other_shards(&self, node: NodeId) -> bool {
        let mut others = self.all_shards.iter().skip(1);
        others.any(|other| !other.members_committed || other.members.contains_key(&node))
    }
}

#[cfg(test)]
#[path = "reconcile_test.rs"]
mod tests;
