//! Keeps the registered workers in sync with the engines that run in Kubernetes.
//!
//! Only the leader of shard 0 runs discovery. It starts by listing all objects with a consistent
//! (quorum) read from the Kubernetes API server, so it never acts on older data than the previous
//! leader did.
//!
//! A permanent watch on each follower would save that list. But it could be behind, and a new
//! leader would then unregister workers that the last one has just registered. An old leader that
//! has not noticed the election can still make a change, which the new leader corrects in its next
//! round.
//!
//! The node's readiness does not depend on discovery, because registered workers can be served
//! without it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvindex_core::command::GapPolicy;
use kvindex_core::{StreamId, WorkerId};
use kvindex_engines::workers::WorkerDefinition;
use kvindex_kubernetes::{
    self as kubernetes, Condition, Conditions, DiscoveryConfig, DiscoveryFailure, DpRanks,
    EngineFacts, EngineStates, Evaluation, FoundEngine, KnownFacts, KnownWorker, KubeClient,
    KubeWatches, SettingsState, evaluate, nearest_labels, plan,
};
use kvindex_net::Tasks;
use tokio::sync::watch;

use super::gauges::DiscoveryMetrics;
use super::reconciler::{Changeset, ChangesetResult, Reconciler, WorkerRemoval};
use crate::cluster::Cluster;
use crate::config::Config;
use crate::node::{Node, WorkerOrigin};
use kvindex_hits::BlockEvidence;

/// Time to wait for further changes, so that they are processed together.
const DEBOUNCE: Duration = Duration::from_millis(50);
/// Timeout for finding pod labels that resemble the selectors. They are logged as a hint when no
/// engine is found.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum failed changes listed in one log line.
const MAX_LOGGED: usize = 3;

/// Discovers engines until the node stops.
#[derive(Debug)]
pub(crate) struct Discovery {
    config: DiscoveryConfig,
    gap_policy: GapPolicy,
    /// The current configuration, updated on reload.
    live: watch::Receiver<Config>,
    reconciler: Reconciler,
    gauges: DiscoveryMetrics,
    conditions: Conditions,
    states: EngineStates,
    dp_ranks: DpRanks,
    /// Workers from other sources whose id conflicts with a discovered engine. Kept so that each
    /// conflict is logged only once.
    foreign: BTreeSet<WorkerId>,
    /// The last settings that found engines on this node. If different settings find none, workers
    /// are not unregistered immediately, because a selector may be mistyped.
    last_good_config: Option<DiscoveryConfig>,
    /// When the watches first synced under the current settings.
    synced_since: Option<Instant>,
}

/// Starts the discovery task. It is idle while the settings disable discovery.
pub(crate) fn start(
    node: &Arc<Node>,
    cluster: Arc<Cluster>,
    live: watch::Receiver<Config>,
    tasks: &mut Tasks,
) {
    let mut stopping = tasks.stopping();
    let (config, gap_policy) = {
        let config = live.borrow();
        (config.discovery.clone(), config.ingest.gap_policy)
    };
    let mut discovery = Discovery {
        config,
        gap_policy,
        live,
        reconciler: Reconciler::new(Arc::clone(node), cluster),
        gauges: DiscoveryMetrics::default(),
        conditions: Conditions::default(),
        states: EngineStates::default(),
        dp_ranks: DpRanks::default(),
        foreign: BTreeSet::new(),
        last_good_config: None,
        synced_since: None,
    };
    tasks.spawn_graceful("discovery", async move {
        tokio::select! {
            () = discovery.run() => {}
            _ = stopping.wait_for(|stop| *stop) => {}
        }
    });
}

impl Discovery {
    /// Runs discovery whenever it is enabled and this node leads shard 0. Returns when the
    /// configuration channel closes at shutdown.
    async fn run(&mut self) {
        if self
            .live
            .wait_for(|config| config.discovery.enabled)
            .await
            .is_err()
        {
            return;
        }
        self.reconciler
            .node()
            .metrics()
            .register_module(|registry| self.gauges.describe(registry));
        loop {
            if self
                .live
                .wait_for(|config| config.discovery.enabled)
                .await
                .is_err()
            {
                return;
            }
            self.config = self.live.borrow_and_update().discovery.clone();
            if self.reconciler.runs_discovery() {
                self.gauges.set_active(true);
                self.discover().await;
                self.reset();
            } else {
                tokio::time::sleep(self.config.timers.reconcile).await;
            }
        }
    }

    /// Runs discovery until another node takes over or the settings change.
    async fn discover(&mut self) {
        match kubernetes::connect(&self.config).await {
            Ok(connection) => self.follow(&connection).await,
            Err(failure) => {
                self.conditions.begin(failure);
                self.gauges.set_conditions(&self.conditions);
                while self.should_continue() {
                    tokio::time::sleep(self.config.timers.reconcile).await;
                    if kubernetes::connect(&self.config).await.is_ok() {
                        return;
                    }
                }
            }
        }
    }

    fn should_continue(&self) -> bool {
        self.reconciler.runs_discovery() && self.live.borrow().discovery == self.config
    }

    /// Resets the reported problems (conditions), engine states and gauges, which may not apply to
    /// the next run of discovery.
    fn reset(&mut self) {
        tracing::info!("discovery stopped: it moved to another node or restarts");
        self.conditions.clear();
        self.states.clear();
        self.dp_ranks.clear();
        self.reconciler.node().set_candidates(BTreeMap::new());
        self.foreign.clear();
        self.gauges.clear();
    }

    /// Updates the workers on every change until another node takes over, or the settings or the
    /// API server change.
    async fn follow(&mut self, connection: &KubeClient) {
        self.conditions.end(Condition::NotConfigured);
        let server = &connection.server;
        let namespace = connection.namespace();
        tracing::info!(server, namespace, "discovering engines in Kubernetes");
        let mut watches = kubernetes::watch(connection, &self.config);
        self.synced_since = None;
        while self.should_continue() {
            self.reconcile(connection, &watches).await;
            if !watches.failures().is_empty() && self.kubeconfig_changed(connection).await {
                return;
            }
            tokio::select! {
                () = watches.changed() => tokio::time::sleep(DEBOUNCE).await,
                () = self.dp_ranks.changed(self.config.timers.min_search_interval) => {}
                () = tokio::time::sleep(self.config.timers.reconcile) => {}
            }
        }
    }

    /// Returns true if the kubeconfig now points to another API server or namespace. Workers found
    /// at the old one stay registered until engines are found at the new one.
    async fn kubeconfig_changed(&mut self, connection: &KubeClient) -> bool {
        let now = kubernetes::connect(&self.config).await;
        let moved = now.is_ok_and(|now| !now.has_same_objects(connection));
        if moved {
            self.last_good_config = None;
        }
        moved
    }

    async fn reconcile(&mut self, connection: &KubeClient, watches: &KubeWatches) {
        let now = Instant::now();
        let (objects, current, failing) =
            watches.with_view(|view| (view.objects(), view.current(), view.failing_for(now)));
        self.log_failures(&watches.failures());
        self.gauges.set_failing(failing);
        if let Some(objects) = objects {
            let known: Vec<_> = self
                .reconciler
                .known_workers()
                .into_iter()
                .map(|worker| KnownWorker {
                    is_discovered: worker.origin == WorkerOrigin::Discovered,
                    definition: worker.definition,
                })
                .collect();
            let facts = known_facts(self.reconciler.node(), &known);
            let mut found = evaluate(&objects, &facts, &self.config, self.gap_policy);
            drop(objects);
            self.reconciler
                .node()
                .set_candidates(std::mem::take(&mut found.candidates));
            self.dp_ranks.assign(&mut found.engines, &known, now);
            if !found.engines.is_empty() {
                self.last_good_config = Some(self.config.clone());
            }
            if current.pods && current.selection {
                self.synced_since.get_or_insert(now);
            }
            let plan = plan(&found, &known, current, self.settings_state(now));
            self.log_foreign(&plan.foreign);
            let kept = plan.kept;
            self.gauges.set_pods(&found, plan.kept);
            let unregister = plan
                .unregister
                .iter()
                .map(WorkerRemoval::from_definition)
                .collect();
            let register = plan.register;
            let result = self
                .reconciler
                .apply(Changeset {
                    unregister,
                    register,
                    origin: WorkerOrigin::Discovered,
                })
                .await;
            self.log_changes(&result);
            // Call `log_selection` only after applying the changes, because it may have to wait for
            // another request to the API server.
            if current.pods && current.selection {
                self.log_selection(&found, kept, connection).await;
            }
            self.update_engine_states(&found, now);
        }
        self.gauges.set_conditions(&self.conditions);
    }

    fn log_failures(&mut self, failures: &[DiscoveryFailure]) {
        for condition in [
            Condition::Unauthorized,
            Condition::Forbidden,
            Condition::Unreachable,
        ] {
            let matching: Vec<&DiscoveryFailure> = failures
                .iter()
                .filter(|failure| failure.condition == condition)
                .collect();
            match matching.first() {
                None => self.conditions.end(condition),
                Some(first) => {
                    let messages: Vec<&str> = matching
                        .iter()
                        .map(|failure| failure.message.as_str())
                        .collect();
                    let message = format!(
                        "{}; workers stay registered until this is resolved",
                        messages.join("; ")
                    );
                    self.conditions.begin(DiscoveryFailure {
                        message,
                        ..(*first).clone()
                    });
                }
            }
        }
    }

    async fn log_selection(&mut self, found: &Evaluation, kept: usize, connection: &KubeClient) {
        let why = found.selection.no_engines_reason();
        let condition = match found.selection.selected {
            0 => Condition::SelectsNothing,
            _ => Condition::FindsNoEngine,
        };
        for other in [Condition::SelectsNothing, Condition::FindsNoEngine] {
            if why.is_none() || other != condition {
                self.conditions.end(other);
            }
        }
        let Some(mut why) = why else { return };
        if !self.conditions.is_active(condition) {
            let near = tokio::time::timeout(SURVEY_TIMEOUT, nearest_labels(&self.config));
            let near = near.await.ok().and_then(Result::ok).unwrap_or_default();
            why = format!("{why} in namespace {}{near}", connection.namespace());
        }
        if kept > 0 {
            let until = self.config.resync.as_secs();
            why = format!(
                "{why}; {kept} workers stay registered until these settings have been in effect for {until} s"
            );
        }
        self.conditions.begin(DiscoveryFailure::new(condition, why));
    }

    /// Returns `Untried` if the current settings have found no engine yet, and have been in use for
    /// less than a resync interval.
    fn settings_state(&self, now: Instant) -> SettingsState {
        let is_recent = self
            .synced_since
            .is_none_or(|since| now.saturating_duration_since(since) < self.config.resync);
        if is_recent && self.last_good_config.as_ref() != Some(&self.config) {
            SettingsState::Untried
        } else {
            SettingsState::Tried
        }
    }

    fn log_foreign(&mut self, foreign: &[WorkerId]) {
        for worker in foreign
            .iter()
            .filter(|worker| !self.foreign.contains(worker))
        {
            tracing::warn!(%worker, "worker is already registered by another source; discovery does not change it");
        }
        self.foreign = foreign.iter().cloned().collect();
    }

    fn log_changes(&mut self, result: &ChangesetResult) {
        self.gauges.count_changes(result);
        let ChangesetResult {
            unregistered: left,
            registered: entered,
            failed,
        } = result;
        if left + entered > 0 {
            tracing::info!(
                entered,
                left,
                failed = failed.len(),
                "updated workers from Kubernetes"
            );
        }
        let named: Vec<String> = failed
            .iter()
            .take(MAX_LOGGED)
            .map(ToString::to_string)
            .collect();
        if failed.is_empty() {
            self.conditions.end(Condition::NotRegistered);
        } else {
            let message = format!(
                "{} worker changes failed: {}",
                failed.len(),
                named.join("; ")
            );
            self.conditions
                .begin(DiscoveryFailure::new(Condition::NotRegistered, message));
        }
    }

    fn update_engine_states(&mut self, found: &Evaluation, now: Instant) {
        let node = self.reconciler.node();
        let has_events = |engine: &FoundEngine| {
            let worker = &engine.definition.spec.id;
            let mut streams = engine.definition.streams.iter();
            streams.any(|source| {
                let stream = StreamId {
                    worker: worker.clone(),
                    dp_rank: source.dp_rank,
                };
                node.stream_stamp(&stream)
                    .is_some_and(|stamp| stamp.applied.is_some())
            })
        };
        // A closed event port deserves its warning before the first request.
        let has_no_blocks = |engine: &FoundEngine| {
            node.is_connected(&engine.definition)
                && node.block_evidence(&engine.definition) == BlockEvidence::NoFullBlock
        };
        self.dp_ranks.search(&found.engines, has_events, now);
        self.states.update(
            &found.engines,
            has_events,
            has_no_blocks,
            |worker| self.dp_ranks.port(worker),
            now,
        );
        self.gauges.set_states(&self.states);
    }
}

/// Returns what the engines have reported about themselves. Covers the discovered workers in
/// `known`, and the node's candidates (selected pods whose engines can be asked what they serve).
fn known_facts(node: &Node, known: &[KnownWorker]) -> KnownFacts {
    let reported = |worker: &WorkerDefinition| {
        let report = node.reports().get(&worker.spec.id)?;
        Some(EngineFacts::from_description(
            report.description.as_deref()?,
            &worker.engine_address()?,
        ))
    };
    let mut facts = KnownFacts::new();
    for candidate in node.reports().candidates().values() {
        facts.extend(reported(candidate).map(|reported| (candidate.spec.id.to_string(), reported)));
    }
    for worker in known.iter().filter(|worker| worker.is_discovered) {
        let worker = &worker.definition;
        let reported = reported(worker).or_else(|| EngineFacts::from_worker(worker));
        facts.extend(reported.map(|reported| (worker.spec.id.to_string(), reported)));
    }
    facts
}
