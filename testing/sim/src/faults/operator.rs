//! An operator who follows docs/operate/cluster.md in random order and without pauses. The operator
//! sees only what a real one sees: the answers of commands, readiness, and the list of nodes.
//!
//! The invariant is that no such sequence loses a shard's quorum. A lost quorum shows as a step
//! that never ends, or as a shard without a leader afterwards.

use kvindex_core::internal::replication::ReadLevel;
use kvindex_core::replication::NodeId;
use kvindex_server::cluster::{
    Cluster, Directory, DirectoryAnswer, DirectoryChange, MemberCommand, MemberError, NotReady,
};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use strum::VariantArray;
use tokio::time::{sleep, timeout};

use super::ActiveFault;
use crate::mutation::Mutation;
use crate::node::{Node, Running};
use crate::plan::MAX_NODES;
use crate::rng::Rng;
use crate::world::World;

const INVARIANT: &str = "no operator's step loses a quorum";
/// Time in which a step must end. All other faults end within 10 s, and a command may wait for
/// 20 s.
const STEP_TIMEOUT: Duration = Duration::from_secs(45);
/// The operator starts no step later than this after the planned end of all faults, in
/// milliseconds.
const OVERTIME_MS: u64 = 4_000;
/// Interval at which the operator polls readiness.
const POLL: Duration = Duration::from_millis(5);
/// Delay before a failed command is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The fewest voters among which one may lose its data.
const VOTERS_TO_SPARE_ONE: usize = 3;

/// A procedure of the documentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
enum Procedure {
    Grow,
    Promote,
    Demote,
    /// Two operators demote a node each, at the same time.
    DemoteTwo,
    Remove,
    /// A node is lost. The operator removes it and a live one, and tries the live one first in half
    /// of all cases.
    RemoveLostAndLive,
    /// Each node in turn is lost, and replaced at its address.
    ReplaceAll,
    RestartAllWithData,
    RestartAllWithoutData,
}

/// Runs a few procedures.
pub(super) async fn work(fault: ActiveFault) {
    let ActiveFault { world, rng, .. } = fault;
    let _alone = world.operator.lock().await;
    if world.checker.violation().is_some() {
        return;
    }
    let operator = Operator {
        world: &world,
        rng: Mutex::new(rng),
    };
    let count = 2 + operator.rng.lock().below(5);
    for _ in 0..count {
        if operator.is_late() {
            break;
        }
        let Some(procedure) = operator.pick(Procedure::VARIANTS) else {
            break;
        };
        if !operator.finishes(procedure, operator.run(procedure)).await {
            return;
        }
    }
    let quorums = operator.until_all_shards_have_quorums();
    operator.finishes("the check of all shards", quorums).await;
}

struct Operator<'a> {
    world: &'a Arc<World>,
    rng: Mutex<Rng>,
}

impl Operator<'_> {
    /// Runs a step, and reports a violation if it does not end.
    async fn finishes(&self, name: impl std::fmt::Debug, step: impl Future<Output = ()>) -> bool {
        self.world.trace.log("OPERATOR", 0, format!("{name:?}"));
        let has_ended = timeout(STEP_TIMEOUT, step).await.is_ok();
        if !has_ended {
            let detail = format!("{name:?} does not end: {}", self.world.join_blockers());
            self.world.checker.fail(INVARIANT, detail);
        }
        has_ended
    }

    async fn run(&self, procedure: Procedure) {
        self.until_all_are_ready().await;
        let nodes = self.world.nodes();
        let Some((node, id)) = self.pick_member(&nodes) else {
            return;
        };
        let others: Vec<_> = nodes
            .iter()
            .filter(|other| other.number != node.number)
            .cloned()
            .collect();
        let second = self.pick_member(&others);
        match (procedure, second) {
            (Procedure::Grow, _) => self.grow(),
            (Procedure::Promote, _) => drop(self.insist(MemberCommand::Promote(id)).await),
            (Procedure::Demote, _) => drop(self.insist(MemberCommand::Demote(id)).await),
            (Procedure::DemoteTwo, Some((_, second_id))) => {
                let commands = [id, second_id].map(MemberCommand::Demote);
                futures_util::future::join_all(commands.map(|command| self.insist(command))).await;
            }
            (Procedure::Remove, _) => self.remove(&node, id).await,
            (Procedure::RemoveLostAndLive, Some((live, live_id))) if self.can_spare_a_voter() => {
                self.world.remove(node.number);
                self.log(node.number, "is lost");
                self.remove_lost_and_live(id, &live, live_id).await;
            }
            (Procedure::DemoteTwo | Procedure::RemoveLostAndLive, _) => {}
            (
                Procedure::ReplaceAll
                | Procedure::RestartAllWithData
                | Procedure::RestartAllWithoutData,
                _,
            ) => {
                for node in &nodes {
                    self.restart(node, procedure).await;
                    self.until_all_are_ready().await;
                }
            }
        }
    }

    fn grow(&self) {
        if self.world.nodes_created() < MAX_NODES {
            let number = self.world.add_node();
            self.log(number, "starts empty");
        }
    }

    async fn remove(&self, node: &Arc<Node>, id: NodeId) {
        node.disk.set_doomed(true);
        match self.insist(MemberCommand::Remove(id)).await {
            Ok(()) => self.stop_removed(node, id),
            Err(_) => node.disk.set_doomed(false),
        }
    }

    async fn remove_lost_and_live(&self, lost: NodeId, live: &Arc<Node>, live_id: NodeId) {
        live.disk.set_doomed(true);
        let starts_with_live = self.rng.lock().percent(50);
        let removal = MemberCommand::Remove(live_id);
        let is_removed = starts_with_live && self.send(removal).await == Some(Ok(()));
        if is_removed {
            self.stop_removed(live, live_id);
        }
        // It is not the last voter, because there were three.
        let _ = self.insist(MemberCommand::Remove(lost)).await;
        if !is_removed {
            self.remove(live, live_id).await;
        }
    }

    /// Stops a removed node for good, unless it has crashed meanwhile and is joining as a new one.
    fn stop_removed(&self, node: &Arc<Node>, id: NodeId) {
        if node.disk.node_id() == Some(id) {
            self.world.remove(node.number);
        } else {
            node.disk.set_doomed(false);
            node.start(self.world);
        }
    }

    async fn restart(&self, node: &Arc<Node>, procedure: Procedure) {
        // The last voter, or one of two, can go only if it manages to leave, which another fault
        // could prevent.
        let can_leave = self.world.nodes().len() >= 2 && self.world.plan.has_only_operators();
        let is_documented = match procedure {
            Procedure::ReplaceAll => self.can_spare_a_voter(),
            Procedure::RestartAllWithoutData => self.can_spare_a_voter() || can_leave,
            _ => true,
        };
        if !is_documented || self.is_late() {
            return;
        }
        let keeps_data = procedure == Procedure::RestartAllWithData;
        node.disk.set_doomed(!keeps_data);
        if procedure != Procedure::ReplaceAll
            && let Some(running) = self.world.network.running(node.number)
        {
            self.log(node.number, "gets SIGTERM");
            let cluster = Arc::clone(&running.cluster);
            let stopping = running
                .process
                .spawn(async move { cluster.prepare_stop().await });
            // Another fault may kill the process first.
            let _ = stopping.await;
        }
        node.kill(self.world);
        if !keeps_data {
            node.disk.wipe();
            self.log(node.number, "disk wiped");
        }
        node.disk.set_doomed(false);
        node.start(self.world);
    }

    /// Repeats a command until it is complete, or refused for a reason that lasts.
    async fn insist(&self, command: MemberCommand) -> Result<(), MemberError> {
        loop {
            match self.send(command).await {
                Some(Ok(())) => return Ok(()),
                Some(Err(error @ MemberError::LastVoter(_))) => return Err(error),
                Some(Err(_)) | None => sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Sends a command to any node. Returns `None` if there is none, or if it is killed before it
    /// answers.
    async fn send(&self, command: MemberCommand) -> Option<Result<(), MemberError>> {
        let target = self.pick(&self.world.members())?;
        let cluster = Arc::clone(&target.cluster);
        let mutation = self.world.mutation;
        let call = target.process.spawn(async move {
            if mutation == Mutation::RemoveByDirectory
                && matches!(command, MemberCommand::Remove(_))
            {
                return remove_by_directory(&cluster, command.node()).await;
            }
            cluster.change_members(command).await
        });
        let answer = call.await.ok();
        self.log(
            target.process.node,
            format!("answers {command:?} with {answer:?}"),
        );
        answer
    }

    async fn until_all_are_ready(&self) {
        let is_ready = |node: &Arc<Node>| {
            let running = self.world.network.running(node.number);
            running.is_some_and(|running| self.reports_ready(&running))
        };
        while !self.world.nodes().iter().all(is_ready) {
            sleep(POLL).await;
        }
    }

    fn reports_ready(&self, running: &Running) -> bool {
        match running.cluster.readiness() {
            Ok(()) => true,
            Err(NotReady::NoVote { .. } | NotReady::ReplacedNodeVotes { .. }) => {
                self.world.mutation == Mutation::ReadyBeforeVoting
            }
            Err(_) => false,
        }
    }

    async fn until_all_shards_have_quorums(&self) {
        self.until_all_are_ready().await;
        loop {
            if let Some(target) = self.pick(&self.world.members()) {
                let barrier = target
                    .cluster
                    .barrier(ReadLevel::Linearizable, Duration::from_secs(1));
                if barrier.await.is_ok() {
                    return;
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the number of voters in the latest list of nodes.
    fn voters(&self) -> usize {
        let members = self.world.members();
        let directories = members.iter().map(|running| running.cluster.directory());
        let latest = directories
            .max_by_key(Directory::revision)
            .unwrap_or_default();
        latest.voter_count()
    }

    fn can_spare_a_voter(&self) -> bool {
        self.voters() >= VOTERS_TO_SPARE_ONE
    }

    fn is_late(&self) -> bool {
        self.world.trace.now_ms() > self.world.plan.faults_end_ms + OVERTIME_MS
    }

    fn pick<T: Clone>(&self, choices: &[T]) -> Option<T> {
        self.rng.lock().pick(choices).cloned()
    }

    fn pick_member(&self, nodes: &[Arc<Node>]) -> Option<(Arc<Node>, NodeId)> {
        let node = self.pick(nodes)?;
        let id = node.disk.node_id()?;
        Some((node, id))
    }

    fn log(&self, node: u64, text: impl Into<String>) {
        self.world.trace.log("OPERATOR", node, text);
    }
}

/// The bug of [`Mutation::RemoveByDirectory`]: counts the voters of the directory instead of those
/// of the shards, and returns before the shards have changed.
async fn remove_by_directory(cluster: &Cluster, node: NodeId) -> Result<(), MemberError> {
    let directory = cluster.directory();
    if !directory
        .nodes()
        .any(|(other, known)| known.voter && other != node)
    {
        return Err(MemberError::LastVoter(node));
    }
    let change = DirectoryChange::Command {
        command: MemberCommand::Remove(node),
        revision: directory.revision(),
    };
    match cluster.change_directory(change).await? {
        DirectoryAnswer::Outdated => Err(MemberError::Contended),
        _ => Ok(()),
    }
}
