//! Runs an operator's membership commands: remove, promote and demote.
//!
//! A command has three phases. The node *validates* it by checking which of each shard's actual
//! voters respond. It then *records* the command in the directory (the cluster's replicated list of
//! nodes), unless the directory changed after the validation. Finally it *waits* until every
//! shard's leader has applied the change, so that the operator may stop a node at once.
//!
//! Each shard follows the directory some time later, so commands and readiness go by the shards'
//! committed voters. By the directory alone, two removals in a row would both be accepted, and the
//! shards could remove the live node before the dead one.
//!
//! There is no `--force`. Without a quorum it could not work, and with one it could only lose that
//! quorum. `kvindex cluster recover` is the way back (`lost_quorum.rs`).
//!
//! Only an operator lowers the number of voters: a replacement inherits the vote. A cluster of one
//! grows through two voters, where one lost disk ends it. Going to three in one step would leave
//! the second node unready until a third exists, so a cluster of two could not be restarted.
//!
//! A node without a data directory [leaves](leave) by the same commands when it stops.

use futures_util::FutureExt;
use futures_util::future::{join_all, select_ok};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

use kvindex_core::internal::replication::ReadLevel;
use kvindex_core::replication::{NodeId, ReadError, ShardId, ShardStatus};

use super::reconcile::{has_majority, voter_set};
use crate::cluster::Cluster;
use crate::cluster::changes::forwarding::ClusterError;
use crate::cluster::peers::messages::{CommandProgress, MemberRequest, NodeResponse};
use crate::cluster::readiness::NotReady;
use kvindex_state::{Directory, DirectoryAnswer, DirectoryChange, MemberCommand};

/// Time after which a command stops waiting for the shards to apply it. It is below the clients'
/// timeout of 30 s.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
/// Time after which a stopping node gives up leaving its cluster. Service managers allow 30 s or
/// more for a stop.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time without a response after which the cluster is assumed to have no quorum. Long enough for
/// several elections.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of the check whether a node can vote.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay between retries, and between progress checks.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// No node reported a command's progress.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(super) struct ProgressError(String);

/// Reason why a [`MemberCommand`] was refused, or is not complete.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MemberError {
    /// The cluster has no such node.
    #[error("{node} is not in the cluster; its nodes are {listed}")]
    UnknownNode {
        /// The id that the command names.
        node: NodeId,
        /// The ids in the directory, separated by commas.
        listed: String,
    },
    /// A shard would have no voter.
    #[error("{0} is the last voter; promote another node first")]
    LastVoter(NodeId),
    /// After the command, a shard would have no majority of *live* voters: those that respond and
    /// are up to date.
    #[error(
        "only {live} of the {voters} other voters of {shard} respond and are up to date; start or remove the others first"
    )]
    TooFewLiveVoters {
        /// The first such shard.
        shard: ShardId,
        /// Number of voters that the shard would have.
        voters: usize,
        /// Number of those voters that are live.
        live: usize,
    },
    /// The node to promote is not live.
    #[error("{0} does not respond or has not caught up; promote it when it is ready")]
    NotLive(NodeId),
    /// The shards are still applying the opposite change: a demotion of the node to promote, or a
    /// promotion of the node to demote.
    #[error("the last change of the vote of {0} is not complete; wait for it, or remove the node")]
    VoteIsChanging(NodeId),
    /// The command cannot be validated without a quorum. Nothing was changed.
    #[error(
        "{0}; start the voters that are down, or see `kvindex cluster recover --help` if their data is lost"
    )]
    NoQuorum(ReadError),
    /// The command repeatedly conflicted with concurrent changes. Nothing was changed.
    #[error("the members keep changing; repeat the command")]
    Contended,
    /// The command is recorded, and the shards are still applying it.
    #[error(
        "the change is accepted but not complete: {0}; keep all nodes running, and repeat the command to wait again"
    )]
    Pending(String),
    /// A later command has undone this one.
    #[error("another command has changed {0} meanwhile; check `kvindex cluster status`")]
    Superseded(NodeId),
    /// The directory could not be changed.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
}

impl Cluster {
    /// Removes, promotes or demotes a node, and returns when the change is complete in all shards.
    /// Repeating a command waits again.
    ///
    /// # Errors
    /// Returns an error if a shard would be left without a live majority, or if the change is not
    /// complete in time.
    pub async fn change_members(&self, command: MemberCommand) -> Result<(), MemberError> {
        let deadline = Instant::now() + COMMAND_TIMEOUT;
        record(self, command, deadline).await?;
        wait_until_complete(self, command, deadline).await
    }
}

/// Removes this node from its cluster, because it is about to stop and cannot come back under its
/// id.
pub(crate) async fn leave(cluster: &Cluster) {
    let left = timeout(LEAVE_TIMEOUT, try_to_leave(cluster)).await;
    let timed_out = || MemberError::Pending("the time for leaving is over".into());
    match left.unwrap_or_else(|_| Err(timed_out())) {
        Ok(()) => tracing::info!("left the cluster, because this node has no data directory"),
        Err(MemberError::Cluster(ClusterError::NotJoined)) => {}
        Err(MemberError::LastVoter(_)) => {
            tracing::warn!(
                "the last voter stops without a data directory; the cluster ends with it"
            );
        }
        Err(error) => tracing::warn!(%error, "cannot leave the cluster; stopping as a lost member"),
    }
}

async fn try_to_leave(cluster: &Cluster) -> Result<(), MemberError> {
    cluster.lifecycle.until_joins_have_ended().await;
    let replica = cluster.replica().ok_or(ClusterError::NotJoined)?;
    let me = replica.identity().node;
    let removal = MemberCommand::Remove(me);
    let mut deadline = Instant::now() + QUORUM_TIMEOUT;
    // Retry on errors. No operator is there to repeat this command, and it may have failed only
    // because another node missed a single probe.
    while !cluster.directory().asks_for(removal) {
        let error = match record_departure_step(cluster, me).await {
            Ok(command) if command == removal => break,
            Ok(_) => {
                deadline = Instant::now() + QUORUM_TIMEOUT;
                continue;
            }
            Err(error) => error,
        };
        let directory = cluster.directory();
        let is_last_voter = matches!(error, MemberError::LastVoter(_));
        let is_only_node = is_last_voter && directory.nodes().count() == 1;
        let successor_is_coming = is_last_voter && directory.voter_count() > 1;
        let is_making_progress = successor_is_coming || error == MemberError::Contended;
        if is_only_node || (Instant::now() >= deadline && !is_making_progress) {
            return Err(error);
        }
        sleep(RETRY_DELAY).await;
    }
    wait_until_complete(cluster, removal, Instant::now() + LEAVE_TIMEOUT).await
}

/// Records and returns the next command of a departing node. If its departure would leave fewer
/// voters than wanted, the node first promotes a live learner.
async fn record_departure_step(
    cluster: &Cluster,
    me: NodeId,
) -> Result<MemberCommand, MemberError> {
    let barrier = cluster.barrier(ReadLevel::Linearizable, QUORUM_TIMEOUT);
    barrier.await.map_err(MemberError::NoQuorum)?;
    let directory = cluster.directory();
    let shards = cluster.status();
    let live = live_nodes(cluster, &shards).await;
    let mut command = MemberCommand::Remove(me);
    let is_voter = directory.get(me).is_some_and(|known| known.voter);
    if is_voter && directory.voter_count() <= directory.wanted_voters(cluster.settings.size) {
        let learners = directory.nodes().filter(|(_, known)| !known.voter);
        command = learners
            .map(|(learner, _)| MemberCommand::Promote(learner))
            .find(|promotion| judge(*promotion, &directory, &shards, &live).is_ok())
            .unwrap_or(command);
    }
    judge(command, &directory, &shards, &live)?;
    let revision = directory.revision();
    let change = DirectoryChange::Departure { command, revision };
    match cluster.change_directory(change).await? {
        DirectoryAnswer::Done => Ok(command),
        _ => Err(MemberError::Contended),
    }
}

/// Validates the command and records it in the directory.
async fn record(
    cluster: &Cluster,
    command: MemberCommand,
    deadline: Instant,
) -> Result<(), MemberError> {
    cluster.replica().ok_or(ClusterError::NotJoined)?;
    loop {
        // If this node's copy of the directory already shows the removal, succeed without waiting
        // for the copy to be up to date. A removal is final, and a removed node receives no further
        // directory updates.
        if matches!(command, MemberCommand::Remove(_)) && cluster.directory().asks_for(command) {
            return Ok(());
        }
        let barrier = cluster.barrier(ReadLevel::Linearizable, QUORUM_TIMEOUT);
        barrier.await.map_err(MemberError::NoQuorum)?;
        let directory = cluster.directory();
        if !directory.asks_for(command) {
            let shards = cluster.status();
            let live = live_nodes(cluster, &shards).await;
            judge(command, &directory, &shards, &live)?;
        }
        let revision = directory.revision();
        let change = DirectoryChange::Command { command, revision };
        let failure = match cluster.change_directory(change).await {
            Ok(DirectoryAnswer::Done) => return Ok(()),
            Ok(_) => MemberError::Contended,
            Err(error @ ClusterError::UnknownOutcome { .. }) => error.into(),
            Err(error) => return Err(error.into()),
        };
        if Instant::now() >= deadline {
            return Err(failure);
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Returns the members of any shard that [can vote](can_vote) now.
async fn live_nodes(cluster: &Cluster, shards: &[ShardStatus]) -> BTreeSet<NodeId> {
    let members = shards.iter().flat_map(|status| &status.members);
    let addresses: BTreeMap<NodeId, &str> = members
        .map(|(node, member)| (*node, member.address.peer.as_str()))
        .collect();
    let mut probes = Vec::new();
    for (node, address) in addresses {
        probes.push(async move {
            let request = MemberRequest::CanVote(node);
            let answer = ask(cluster, node, address, request, PROBE_TIMEOUT).await;
            (answer == Ok(NodeResponse::Done)).then_some(node)
        });
    }
    join_all(probes).await.into_iter().flatten().collect()
}

/// Reports whether this node can vote: it must have the id `node`, be up to date in all shards, and
/// not be about to leave.
pub(crate) fn can_vote(cluster: &Cluster, node: NodeId) -> NodeResponse {
    let me = cluster.replica().map(|replica| replica.identity().node);
    let keeps_voting = match cluster.readiness() {
        Ok(()) | Err(NotReady::NoVote { .. } | NotReady::ReplacedNodeVotes { .. }) => true,
        // A leaving node keeps its vote until the shards no longer need it, but must not be
        // promoted.
        Err(NotReady::Leaving) => {
            let shards = cluster.status();
            shards
                .iter()
                .any(|status| voter_set(status).contains(&node))
        }
        Err(_) => false,
    };
    if me == Some(node) && keeps_voting && cluster.is_up_to_date() {
        NodeResponse::Done
    } else {
        NodeResponse::Refused(format!("this node cannot vote as {node}"))
    }
}

/// Checks that every shard has a live majority after the command. Nodes that are about to gain or
/// lose their vote do not count.
fn judge(
    command: MemberCommand,
    directory: &Directory,
    shards: &[ShardStatus],
    live: &BTreeSet<NodeId>,
) -> Result<(), MemberError> {
    let node = command.node();
    if directory.get(node).is_none() {
        let ids: Vec<String> = directory.nodes().map(|(id, _)| id.0.to_string()).collect();
        let listed = ids.join(", ");
        return Err(MemberError::UnknownNode { node, listed });
    }
    let opposite = match command {
        MemberCommand::Remove(_) => None,
        MemberCommand::Promote(_) => Some(MemberCommand::Demote(node)),
        MemberCommand::Demote(_) => Some(MemberCommand::Promote(node)),
    };
    // Refuse a promotion while the node's demotion is in progress, and vice versa. A leader could
    // otherwise apply a step of the earlier change after this command appears complete.
    if let Some(opposite) = opposite
        && !shards.iter().all(|status| shows(status, opposite))
    {
        return Err(MemberError::VoteIsChanging(node));
    }
    if command == MemberCommand::Promote(node) {
        // Adding a live voter never breaks a live majority.
        return live.get(&node).map(drop).ok_or(MemberError::NotLive(node));
    }
    for status in shards {
        let present = voter_set(status);
        let mut voters = present.clone();
        voters.retain(|voter| directory.get(*voter).is_some_and(|known| known.voter));
        // An earlier change may be stuck because nodes failed after it began. Allow removing or
        // demoting those nodes even without a live majority, because that unblocks the change.
        let helps_earlier_change = voters != present && !live.contains(&node);
        voters.remove(&node);
        if voters.is_empty() {
            return Err(MemberError::LastVoter(node));
        }
        if !has_majority(&voters, live) && !helps_earlier_change {
            return Err(MemberError::TooFewLiveVoters {
                shard: status.shard,
                voters: voters.len(),
                live: voters.intersection(live).count(),
            });
        }
    }
    Ok(())
}

async fn wait_until_complete(
    cluster: &Cluster,
    command: MemberCommand,
    deadline: Instant,
) -> Result<(), MemberError> {
    let mut last_answer = Instant::now();
    loop {
        let missing = match progress(cluster, command).await {
            Ok(CommandProgress::Complete) => return Ok(()),
            Ok(CommandProgress::Superseded) => return Err(MemberError::Superseded(command.node())),
            Ok(CommandProgress::Pending(missing)) => {
                last_answer = Instant::now();
                missing
            }
            Err(error) => error.0,
        };
        if Instant::now() >= deadline || last_answer.elapsed() > 2 * QUORUM_TIMEOUT {
            return Err(MemberError::Pending(missing));
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Asks all nodes in the directory for the command's progress, and returns the first answer. This
/// node's own view is not enough, because the shards stop replicating to it if it is removed.
pub(super) async fn progress(
    cluster: &Cluster,
    command: MemberCommand,
) -> Result<CommandProgress, ProgressError> {
    let directory = cluster.directory();
    let mut calls = Vec::new();
    for (node, known) in directory.nodes() {
        let call = async move {
            let request = MemberRequest::Progress(command);
            let patience = QUORUM_TIMEOUT + PROBE_TIMEOUT;
            match ask(cluster, node, &known.address.peer, request, patience).await? {
                NodeResponse::Progress(progress) => Ok(progress),
                other => Err(other.into_reason()),
            }
        };
        calls.push(call.boxed());
    }
    if calls.is_empty() {
        return Err(ProgressError("the cluster is still being created".into()));
    }
    let first_answer = select_ok(calls).await;
    first_answer
        .map(|(progress, _)| progress)
        .map_err(ProgressError)
}

/// Reports whether the shards have applied a command, based on their latest memberships.
pub(crate) async fn report_progress(cluster: &Cluster, command: MemberCommand) -> NodeResponse {
    if let Err(error) = cluster
        .barrier(ReadLevel::Linearizable, QUORUM_TIMEOUT)
        .await
    {
        return NodeResponse::Refused(error.to_string());
    }
    if !cluster.directory().asks_for(command) {
        return NodeResponse::Progress(CommandProgress::Superseded);
    }
    let node = command.node();
    let progress = match (first_pending(command, &cluster.status()), command) {
        (None, _) => CommandProgress::Complete,
        (Some(shard), MemberCommand::Promote(_)) => CommandProgress::Pending(format!(
            "{node} gets its vote in {shard} when it responds and has caught up"
        )),
        (Some(shard), _) => CommandProgress::Pending(format!(
            "{shard} needs {node} until a majority of its other voters responds and one of them leads"
        )),
    };
    NodeResponse::Progress(progress)
}

/// Returns the first shard whose committed membership does not reflect the command.
fn first_pending(command: MemberCommand, shards: &[ShardStatus]) -> Option<ShardId> {
    let is_complete = |status: &ShardStatus| status.has_settled_members() && shows(status, command);
    let pending = shards.iter().find(|status| !is_complete(status));
    pending.map(|status| status.shard)
}

/// Returns true if the shard's membership reflects the command.
fn shows(status: &ShardStatus, command: MemberCommand) -> bool {
    let member = status.members.get(&command.node());
    match command {
        MemberCommand::Remove(_) => member.is_none(),
        MemberCommand::Promote(_) => member.is_some_and(|member| member.voter),
        MemberCommand::Demote(_) => member.is_none_or(|member| !member.voter),
    }
}

/// Sends [`MemberRequest::CanVote`] or [`MemberRequest::Progress`] to a node, which may be this
/// one.
async fn ask(
    cluster: &Cluster,
    node: NodeId,
    address: &str,
    request: MemberRequest,
    timeout: Duration,
) -> Result<NodeResponse, String> {
    let me = cluster.replica().map(|replica| replica.identity().node);
    match request {
        MemberRequest::CanVote(_) if me == Some(node) => Ok(can_vote(cluster, node)),
        MemberRequest::Progress(command) if me == Some(node) => {
            Ok(report_progress(cluster, command).await)
        }
        request => cluster
            .call_member(address, request, timeout)
            .await
            .map_err(|error| error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvindex_core::internal::replication::leader_status;

    #[test]
    fn command_is_pending_until_each_shard_has_committed_it() {
        let command = MemberCommand::Remove(NodeId(2));
        let mut shards = [0, 1].map(|shard| leader_status(ShardId(shard), NodeId(1), 9));
        assert_eq!(first_pending(command, &shards), None);
        shards[1].members_committed = false;
        assert_eq!(first_pending(command, &shards), Some(ShardId(1)));
    }
}
