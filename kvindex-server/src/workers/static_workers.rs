//! Workers listed in the configuration file. One task registers and removes them, at start and
//! whenever the list changes, so that two lists are never applied at the same time. A failed change
//! does not block the others, and is retried until it succeeds or the file changes.
//!
//! The pause between attempts depends on the kind of failure, and begins anew when the list
//! changes, so it does not come from a backoff library.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use kvindex_core::WorkerId;
use kvindex_core::internal::Version;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;

use super::reconciler::{BARRIER_TIMEOUT, Changeset, FailedChange, Reconciler, WorkerRemoval};
use crate::cluster::Cluster;
use crate::config::Config;
use crate::engines::{CompletionError, Engines};
use crate::node::{AwaitedWorker, Node, WorkerOrigin};
use kvindex_engines::workers::WorkerDefinition;

/// First delay before failed changes are retried.
const FIRST_BACKOFF: Duration = Duration::from_secs(1);
/// Longest delay before failed changes are retried.
const MAX_BACKOFF: Duration = Duration::from_secs(10);
/// Retry interval for an engine that did not respond. After loading its model, an engine may
/// therefore stay unregistered for this long.
const ENGINE_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of engines that are queried for their settings concurrently.
const MAX_CONCURRENT_QUESTIONS: usize = 32;
/// Maximum number of workers named in one log line.
const MAX_LOGGED: usize = 3;
/// The reason shown for a pending worker until the first request to its engine finishes.
const NOT_ASKED_YET: &str = "the node is asking the engine for the first time";

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct WaitLabels {
    change: &'static str,
}

/// Why a worker whose definition needs fields from its engine cannot be registered.
#[derive(Debug)]
enum RegistrationError {
    /// The engine did not return a description. Contains the reason.
    SilentEngine(String),
    /// The engine responded, but the worker was rejected. Contains the reason.
    Refused(String),
}

/// Keeps the registered workers in sync with the configuration file.
#[derive(Debug)]
pub(crate) struct StaticWorkers {
    node: Arc<Node>,
    reconciler: Reconciler,
    engines: Arc<Engines>,
    config: watch::Receiver<Config>,
    /// The last list that was read; `None` before the first.
    listed: Option<Vec<WorkerDefinition>>,
    /// The cluster's version at that time.
    listed_in: Option<Version>,
    /// Listed workers that are not registered yet.
    to_register: Vec<WorkerDefinition>,
    /// Workers that are no longer listed and not removed yet.
    to_unregister: BTreeMap<WorkerId, WorkerRemoval>,
    /// Registered workers whose event subscriptions failed.
    failed_subscriptions: Vec<FailedChange>,
    /// Listed workers whose engines have not answered, with the last reason.
    silent: BTreeMap<WorkerId, String>,
    backoff: Duration,
    /// The workers with failed changes as of the last log line, to avoid repeating it.
    last_logged: BTreeSet<WorkerId>,
    waiting: Family<WaitLabels, Gauge>,
}

impl StaticWorkers {
    pub(crate) fn new(
        node: &Arc<Node>,
        cluster: Arc<Cluster>,
        engines: Arc<Engines>,
        config: watch::Receiver<Config>,
    ) -> Self {
        let waiting = Family::default();
        node.metrics().register_module(|registry| {
            let help = "Workers of the configuration file that are not registered (enter) or not removed (leave) \
                        yet, and registered ones whose engines cannot be followed (follow); all are retried";
            registry.register("workers_waiting", help, waiting.clone());
        });
        Self {
            node: Arc::clone(node),
            reconciler: Reconciler::new(Arc::clone(node), cluster),
            engines,
            config,
            listed: None,
            listed_in: None,
            to_register: Vec::new(),
            to_unregister: BTreeMap::new(),
            failed_subscriptions: Vec::new(),
            silent: BTreeMap::new(),
            backoff: FIRST_BACKOFF,
            last_logged: BTreeSet::new(),
            waiting,
        }
    }

    /// Reads the current list and tries to apply it once, without contacting any engine.
    pub(crate) async fn apply_once(&mut self) {
        self.reload_list();
        let failed = self.apply_written().await;
        self.publish_awaited(&failed);
    }

    /// Applies the list for as long as the node runs.
    pub(crate) async fn run(mut self) {
        self.reconciler.cluster().until_joined().await;
        loop {
            self.reload_list();
            self.apply_pending().await;
            tokio::select! {
                changed = self.config.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(self.backoff) => {}
            }
        }
    }

    /// Plans the changes for a new list. All listed workers are registered again: this has no
    /// effect on registered ones, and restores those that were unregistered by hand. That is
    /// also done when the cluster's version rises, because the earlier one may have lacked fields.
    fn reload_list(&mut self) {
        let workers = self.config.borrow_and_update().workers.clone();
        let version = self.reconciler.cluster().version();
        if self.listed.as_ref() == Some(&workers) && self.listed_in == version {
            return;
        }
        self.listed_in = version;
        self.node.set_configured_labels(&workers);
        let before = self.listed.replace(workers.clone()).unwrap_or_default();
        self.to_unregister.extend(before.iter().map(removal_entry));
        if self.reconciler.cluster().settings().is_alone() {
            // Also remove static workers left from an earlier run. This is safe only on a
            // standalone node: in a cluster, other nodes' configuration files may list them.
            let known = self.reconciler.known_workers();
            let from_config = known
                .iter()
                .filter(|known| known.origin == WorkerOrigin::Static);
            self.to_unregister
                .extend(from_config.map(|known| removal_entry(&known.definition)));
        }
        for worker in &workers {
            self.to_unregister.remove(&worker.spec.id);
        }
        self.to_register = workers;
        self.backoff = FIRST_BACKOFF;
    }

    /// Applies the pending changes that need no information from an engine, and returns the
    /// failures.
    async fn apply_written(&mut self) -> Vec<FailedChange> {
        // Do not remove workers that another source has registered in the meantime.
        let others = self
            .reconciler
            .known_workers()
            .into_iter()
            .filter(|known| known.origin != WorkerOrigin::Static);
        for known in others {
            self.to_unregister.remove(&known.definition.spec.id);
        }
        let unregister = self.to_unregister.values().cloned().collect();
        let register = self
            .to_register
            .iter()
            .filter(|worker| worker.from_engine.is_empty())
            .cloned()
            .collect();
        let result = self
            .reconciler
            .apply(Changeset {
                unregister,
                register,
                origin: WorkerOrigin::Static,
            })
            .await;
        let failed: BTreeSet<&WorkerId> =
            result.failed.iter().map(|change| &change.worker).collect();
        self.to_unregister
            .retain(|worker, _| failed.contains(worker));
        self.to_register
            .retain(|worker| !worker.from_engine.is_empty() || failed.contains(&worker.spec.id));
        result.failed
    }

    /// Completes a definition with the settings that its engine reports.
    async fn complete(
        &self,
        worker: &WorkerDefinition,
    ) -> Result<WorkerDefinition, RegistrationError> {
        let registered = self.reconciler.known_worker(&worker.spec.id);
        let completed = self
            .engines
            .ask_and_complete(worker, registered.as_ref())
            .await;
        let completed = completed.map_err(|error| match error {
            CompletionError::NotDescribed { reason, .. } => RegistrationError::SilentEngine(reason),
            CompletionError::Unusable(error) => RegistrationError::Refused(error.to_string()),
        })?;
        if worker.check_reported_ranks(&completed).is_err() {
            // The engine reports so many ranks that the increase over its registered definition
            // must be checked. Catch up with the replicated log first, because a node that just
            // started may not know that definition yet.
            let cluster = self.reconciler.cluster();
            let caught_up = cluster
                .worker_barrier(&worker.spec.id, BARRIER_TIMEOUT)
                .await;
            caught_up.map_err(|error| RegistrationError::Refused(error.to_string()))?;
        }
        Ok(completed)
    }

    /// Queries the engines of all pending workers whose definitions need fields from them.
    async fn ask_engines(&self) -> Vec<(WorkerId, Result<WorkerDefinition, RegistrationError>)> {
        let ask = |worker: WorkerDefinition| async move {
            let completed = self.complete(&worker).await;
            (worker.spec.id, completed)
        };
        let mut pending = self.to_register.clone();
        pending.retain(|worker| !worker.from_engine.is_empty());
        stream::iter(pending)
            .map(ask)
            .buffered(MAX_CONCURRENT_QUESTIONS)
            .collect()
            .await
    }

    /// Registers the pending workers whose engines respond. Returns the changes that failed
    /// although the engine responded.
    async fn apply_asked(&mut self) -> Vec<FailedChange> {
        let mut register = Vec::new();
        let mut silent = BTreeMap::new();
        let mut failed = Vec::new();
        for (worker, completed) in self.ask_engines().await {
            match completed {
                Ok(definition) => register.push(definition),
                Err(RegistrationError::SilentEngine(reason)) => {
                    silent.insert(worker, reason);
                }
                Err(RegistrationError::Refused(reason)) => {
                    failed.push(FailedChange { worker, reason });
                }
            }
        }
        self.log_new_reasons(&silent);
        self.silent = silent;
        let mut users = self.node.endpoint_users();
        for worker in &register {
            users.add(worker);
        }
        let register = register
            .into_iter()
            .map(|worker| users.without_shared_streams(worker));
        let changes = Changeset {
            unregister: Vec::new(),
            register: register.collect(),
            origin: WorkerOrigin::Static,
        };
        failed.extend(self.reconciler.apply(changes).await.failed);
        failed
    }

    /// Tries all pending changes. Those that wait for an engine come last.
    async fn apply_pending(&mut self) {
        let mut failed = self.apply_written().await;
        failed.extend(self.apply_asked().await);
        let failed_workers: BTreeSet<&WorkerId> = failed
            .iter()
            .map(|change| &change.worker)
            .chain(self.silent.keys())
            .collect();
        self.to_register
            .retain(|worker| failed_workers.contains(&worker.spec.id));
        let subscriptions = self.reconciler.cluster().failed_subscriptions().into_iter();
        self.failed_subscriptions = subscriptions
            .map(|(worker, reason)| FailedChange { worker, reason })
            .collect();
        self.backoff = if !self.silent.is_empty() {
            ENGINE_RETRY_INTERVAL
        } else if failed.is_empty() && self.failed_subscriptions.is_empty() {
            MAX_BACKOFF
        } else {
            (self.backoff * 2).min(MAX_BACKOFF)
        };
        self.publish_awaited(&failed);
        self.log_failures(&failed);
    }

    /// Publishes which workers are not registered yet and why, for the node's worker list.
    fn publish_awaited(&self, failed: &[FailedChange]) {
        let failures = failed.iter().map(|change| (&change.worker, &change.reason));
        let reasons: BTreeMap<&WorkerId, &String> = failures.chain(&self.silent).collect();
        let awaited = self.to_register.iter().map(|worker| {
            let reason = reasons.get(&worker.spec.id).copied().cloned();
            AwaitedWorker {
                spec: worker.spec.clone(),
                reason: reason.unwrap_or_else(|| NOT_ASKED_YET.to_owned()),
            }
        });
        self.node.set_awaited_workers(awaited.collect());
    }

    /// Logs the engines whose reason for not answering has changed, with one line for each reason.
    /// For example, an engine first refuses connections while it loads, and then refuses the API
    /// key.
    fn log_new_reasons(&self, silent: &BTreeMap<WorkerId, String>) {
        let mut by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (worker, reason) in silent {
            if self.silent.get(worker) != Some(reason) {
                by_reason.entry(reason).or_default().push(worker.as_str());
            }
        }
        for (reason, workers) in by_reason {
            let first = workers[..workers.len().min(MAX_LOGGED)].join(", ");
            tracing::warn!(
                engines = workers.len(),
                first,
                reason,
                "engines are not ready; retrying"
            );
        }
    }

    /// Updates the metric, and logs one line if the set of affected workers has changed.
    fn log_failures(&mut self, failed: &[FailedChange]) {
        let counts = [
            ("enter", self.to_register.len()),
            ("leave", self.to_unregister.len()),
            ("follow", self.failed_subscriptions.len()),
        ];
        for (change, count) in counts {
            let gauge = self.waiting.get_or_create(&WaitLabels { change });
            gauge.set(i64::try_from(count).unwrap_or(i64::MAX));
        }
        let pending: Vec<&FailedChange> = failed.iter().chain(&self.failed_subscriptions).collect();
        let waiting = pending
            .iter()
            .map(|pending| pending.worker.clone())
            .collect();
        if self.last_logged == waiting {
            return;
        }
        self.last_logged = waiting;
        if pending.is_empty() {
            tracing::info!("all changes of static workers are applied");
            return;
        }
        let named: Vec<String> = pending
            .iter()
            .take(MAX_LOGGED)
            .map(ToString::to_string)
            .collect();
        let waiting = self.last_logged.len();
        tracing::warn!(
            waiting,
            "changes of static workers failed; retrying: {}",
            named.join("; ")
        );
    }
}

fn removal_entry(definition: &WorkerDefinition) -> (WorkerId, WorkerRemoval) {
    (
        definition.spec.id.clone(),
        WorkerRemoval::from_definition(definition),
    )
}
