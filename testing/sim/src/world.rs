//! A complete run: bootstrap of the cluster, a period with faults, and recovery.

use kvindex_core::replication::ShardId;
use kvindex_engines::workers::WorkerDefinition;
use kvindex_server::node::{IfDifferent, WorkerOrigin};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::sleep;

use crate::callers;
use crate::clients;
use crate::disk::Disk;
use crate::engine::{Engine, EnginePlan};
use crate::faults;
use crate::invariants::{Checker, RequestChecker};
use crate::mutation::Mutation;
use crate::network::Network;
use crate::node::{Node, Running};
use crate::plan::Plan;
use crate::rng::Rng;
use crate::trace::{Trace, Verbosity};
use crate::workers;

/// Virtual time in which the cluster must recover after the last repair. Covers a node that lost
/// its data: it has to join again, and its old id has to be removed from every shard step by step.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(15);
/// Virtual time that the engines keep running after the last fault.
const ENGINES_CONTINUE: Duration = Duration::from_millis(700);
/// Number of attempts for the final write.
const FINAL_WRITE_TRIES: usize = 3;
const STEP: Duration = Duration::from_millis(10);

/// All components of a run.
#[derive(Debug)]
pub(crate) struct World {
    /// Parameters of the run.
    pub plan: Plan,
    /// Enabled deliberate bug.
    pub mutation: Mutation,
    /// Event log.
    pub trace: Arc<Trace>,
    /// Checks the invariants.
    pub checker: Arc<Checker>,
    /// Checks the invariants of scheduled requests.
    pub requests: RequestChecker,
    /// Network between the nodes.
    pub network: Arc<Network>,
    /// The engines.
    pub engines: Vec<Arc<Engine>>,
    nodes: Mutex<BTreeMap<u64, Arc<Node>>>,
    /// Nodes that were removed from the cluster.
    removed: Mutex<BTreeSet<u64>>,
    /// Held while a node or its data is taken away, until the cluster has recovered. Allows one
    /// such change at a time.
    pub operator: tokio::sync::Mutex<()>,
    engines_stopped: AtomicBool,
    /// Last number given to a query or write.
    numbers: AtomicU64,
}

impl World {
    /// Creates the components of a run. Must be called within the runtime.
    #[must_use]
    pub(crate) fn new(plan: Plan, mutation: Mutation, verbosity: Verbosity) -> Arc<Self> {
        let trace = Arc::new(Trace::begin(verbosity));
        let engine = |engine: &EnginePlan| {
            Engine::new(
                engine.clone(),
                Rng::from_seed(plan.seed, &engine.stream.to_string()),
            )
        };
        Arc::new(Self {
            checker: Checker::new(&plan, Arc::clone(&trace)),
            requests: RequestChecker::default(),
            network: Network::new(
                plan.link,
                Rng::from_seed(plan.seed, "network"),
                Arc::clone(&trace),
            ),
            engines: plan.engines.iter().map(engine).collect(),
            nodes: Mutex::default(),
            removed: Mutex::default(),
            operator: tokio::sync::Mutex::default(),
            engines_stopped: AtomicBool::new(false),
            numbers: AtomicU64::new(1),
            mutation,
            trace,
            plan,
        })
    }

    /// Returns a unique number.
    pub(crate) fn number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns true if the engines have stopped.
    pub(crate) fn engines_stopped(&self) -> bool {
        self.engines_stopped.load(Ordering::Relaxed)
    }

    /// Returns all nodes that were not removed, in order.
    pub(crate) fn nodes(&self) -> Vec<Arc<Node>> {
        let removed = self.removed.lock();
        self.nodes
            .lock()
            .values()
            .filter(|node| !removed.contains(&node.number))
            .cloned()
            .collect()
    }

    /// Adds a node and starts it. Returns its number.
    pub(crate) fn add_node(self: &Arc<Self>) -> u64 {
        let number = self.nodes.lock().len() as u64 + 1;
        let rng = Rng::from_seed(self.plan.seed, &format!("disk of node {number}"));
        let disk = Disk::new(
            format!("disk of node {number}"),
            self.plan.disk_latency,
            rng,
            self.mutation,
        );
        let node = Node::new(number, Arc::new(disk));
        self.nodes.lock().insert(number, Arc::clone(&node));
        node.start(self);
        number
    }

    /// Returns true if a node was removed.
    pub(crate) fn is_removed(&self, number: u64) -> bool {
        self.removed.lock().contains(&number)
    }

    /// Removes a node for good.
    pub(crate) fn remove(&self, number: u64) {
        self.removed.lock().insert(number);
        if let Some(node) = self.nodes.lock().get(&number).cloned() {
            node.kill(self);
        }
    }

    /// Returns the number of nodes created so far.
    pub(crate) fn nodes_created(&self) -> u64 {
        self.nodes.lock().len() as u64
    }

    /// Returns all running processes that are members.
    pub(crate) fn members(&self) -> Vec<Arc<Running>> {
        self.network
            .all_running()
            .into_iter()
            .filter(|running| running.replica().is_some())
            .collect()
    }

    /// Returns the engine that publishes at an endpoint.
    pub(crate) fn engine_at(&self, endpoint: &str) -> Option<Arc<Engine>> {
        let mut engines = self.engines.iter();
        engines
            .find(|engine| workers::endpoint(&engine.plan.stream) == endpoint)
            .cloned()
    }

    /// Returns the leader of a shard; with several, the one with the highest term.
    pub(crate) fn leader(&self, shard: ShardId) -> Option<Arc<Running>> {
        let leaders = self
            .network
            .all_running()
            .into_iter()
            .filter(|running| running.leads(shard));
        leaders.max_by_key(|running| Some(running.replica()?.shard_status(shard)?.term))
    }

    /// Returns all shards.
    pub(crate) fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.plan.shards).map(ShardId)
    }

    /// Reports that a process failed to start, which is a violation unless the disk was full.
    pub(crate) fn start_failed(&self, node: &Node, reason: &str) {
        self.trace.log("no start", node.number, reason);
        if !node.disk.was_full() {
            self.checker.fail(
                "node starts from its disk",
                format!("node {}: {reason}", node.number),
            );
        }
    }

    /// Reports that a process stopped by itself, which is a violation unless the disk was full or
    /// the node is being removed.
    pub(crate) fn stopped_itself(&self, node: &Node, reason: &str) {
        self.trace.log("stops", node.number, reason);
        if !node.disk.was_full() && !node.disk.is_doomed() {
            self.checker.fail(
                "node does not exit by itself",
                format!("node {}: {reason}", node.number),
            );
        }
    }

    /// Runs all phases.
    pub(crate) async fn run(self: &Arc<Self>) {
        if self.bootstrap().await && self.run_faults().await {
            self.recover().await;
        }
        self.finish();
    }

    /// Waits until a condition holds. Returns false on a timeout or after a violation.
    async fn until(&self, patience: Duration, holds: impl Fn() -> bool) -> bool {
        let mut left = patience;
        while !holds() {
            if left.is_zero() || self.checker.violation().is_some() {
                return false;
            }
            sleep(STEP).await;
            left = left.saturating_sub(STEP);
        }
        self.checker.violation().is_none()
    }

    /// Starts the nodes and waits until they have bootstrapped the cluster by themselves.
    async fn bootstrap(self: &Arc<Self>) -> bool {
        for _ in 0..self.plan.nodes {
            self.add_node();
        }
        let workers = tokio::spawn(Arc::clone(self).register_all());
        if self.plan.faults_during_bootstrap {
            return true;
        }
        let fine = self.until(RECOVERY_TIMEOUT, || workers.is_finished()).await;
        if !fine {
            self.checker.fail(
                "cluster bootstrap",
                format!("not bootstrapped: {}", self.join_blockers()),
            );
        }
        fine
    }

    /// Returns the reason why each node is not ready.
    pub(crate) fn join_blockers(&self) -> String {
        let running = self.network.all_running();
        let reasons = running
            .iter()
            .map(|one| format!("node {}: {:?}", one.process.node, one.cluster.readiness()));
        reasons.collect::<Vec<_>>().join("; ")
    }

    async fn register_all(self: Arc<Self>) {
        let engines: Vec<EnginePlan> = self
            .engines
            .iter()
            .map(|engine| engine.plan.clone())
            .collect();
        let mut definitions = workers::all(&engines);
        definitions.push(workers::batch_worker());
        for (first, worker) in definitions.into_iter().enumerate() {
            // Retry until the registration is confirmed. Registering again changes nothing.
            for node in first.. {
                let members = self.members();
                if let Some(running) = members.get(node % members.len().max(1))
                    && self.register(running, worker.clone()).await
                {
                    break;
                }
                sleep(Duration::from_millis(100)).await;
            }
        }
    }

    /// Registers a worker through a node. Returns true if the registration is confirmed.
    pub(crate) async fn register(&self, running: &Arc<Running>, worker: WorkerDefinition) -> bool {
        let remote = Arc::clone(running);
        let registered = running.process.spawn(async move {
            remote.process.pause.wait().await;
            let registered = remote
                .cluster
                .register(worker, WorkerOrigin::Registered, IfDifferent::Replace)
                .await;
            remote.process.pause.wait().await;
            registered.is_ok()
        });
        registered.await.unwrap_or(false)
    }

    async fn run_faults(self: &Arc<Self>) -> bool {
        for engine in &self.engines {
            tokio::spawn(Arc::clone(engine).run_steps(Arc::clone(self)));
        }
        for client in 1..=self.plan.clients {
            tokio::spawn(clients::run(Arc::clone(self), client));
        }
        for caller in 1..=self.plan.callers {
            tokio::spawn(callers::run(Arc::clone(self), caller));
        }
        tokio::spawn(callers::batch_job::run(Arc::clone(self)));
        tokio::spawn(RequestChecker::watch(Arc::clone(self)));
        for fault in self.plan.faults.clone() {
            tokio::spawn(faults::inject(Arc::clone(self), fault));
        }
        let ends = self.plan.faults_end_ms;
        let fine = self
            .until(Duration::from_secs(60), || self.trace.now_ms() >= ends)
            .await;
        self.trace.log("faults end", 0, "");
        self.heal();
        fine
    }

    /// Repairs everything and starts all nodes.
    fn heal(self: &Arc<Self>) {
        self.network.heal();
        self.engines.iter().for_each(|engine| engine.clear_loss());
        for node in self.nodes() {
            node.pause.set(None);
            node.disk.set_full(false);
            node.disk.slow_down(None);
            node.set_clock(0);
            node.start(self);
        }
    }

    async fn recover(self: &Arc<Self>) {
        sleep(ENGINES_CONTINUE).await;
        // Some faults may have been active after the first repair.
        self.heal();
        // Operators finish their steps, each of which has its own time limit.
        drop(self.operator.lock().await);
        self.engines_stopped.store(true, Ordering::Relaxed);
        let unsettled = Mutex::new(String::new());
        let settled = || match self.unsettled() {
            None => true,
            Some(what) => {
                *unsettled.lock() = what;
                false
            }
        };
        if !self.until(RECOVERY_TIMEOUT, settled).await {
            self.checker.fail(
                "liveness",
                format!(
                    "{RECOVERY_TIMEOUT:?} after the last fault: {}",
                    unsettled.lock()
                ),
            );
            return;
        }
        callers::run_last_requests(self).await;
        self.requests.finish(self).await;
        if !self.final_write().await {
            self.checker
                .fail("liveness", "a new write is not acknowledged");
            return;
        }
        let settled = || self.unsettled().is_none();
        if !self.until(RECOVERY_TIMEOUT, settled).await {
            self.checker
                .fail("liveness", "nodes differ after a new write");
        }
    }

    /// Writes a register that no client uses in every shard. Retries, because the leader may change
    /// meanwhile.
    async fn final_write(&self) -> bool {
        for shard in self.shards() {
            let Some(id) = workers::register_id(shard, workers::REGISTERS, self.plan.shards) else {
                return false;
            };
            let mut done = false;
            for _ in 0..FINAL_WRITE_TRIES {
                let Some(running) = self.members().into_iter().next() else {
                    return false;
                };
                done = done
                    || self
                        .register(&running, workers::register(id.clone(), self.number()))
                        .await;
            }
            if !done {
                return false;
            }
        }
        true
    }

    /// Runs the final checks.
    fn finish(&self) {
        if self.checker.violation().is_none() {
            for running in self.members() {
                if let Err(reason) = running.server.index().internal().check_invariants() {
                    self.checker.fail("consistent index", reason.to_string());
                }
                running
                    .recorder
                    .for_each_replica(|replica| self.checker.settled(replica));
            }
            self.checker.finish();
        }
        let (digest, count) = self.trace.digest();
        self.trace
            .log("ends", 0, format!("{count} events, {digest:016x}"));
        self.nodes.lock().clear();
        self.network
            .all_running()
            .iter()
            .for_each(|running| self.network.leave(running.process.node));
    }
}
