//! Per-model statistics of the requests and queries that this node saw in the last few minutes.
//! They are not written to the Raft log.
//!
//! Only registered names are counted separately, so callers cannot grow the table at will.

use kvindex_core::{Query, WorkerId, WorkerSpec};
use kvindex_proto::v1;
use kvindex_traffic::{
    EngineLog, EngineSums, MAX_MINUTES, TimeStep, TokenSums, TrafficLog, TrafficSum, Window,
};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::Node;
use kvindex_hits::CountedEnds;

/// Maximum number of models that keep their counts after their last worker leaves. The counts are
/// kept so that an outage does not erase its own errors.
const MAX_FORMER_MODELS: usize = 256;
/// Number of finished request ids kept for deduplication, across all models (512 KiB).
const REMEMBERED_ENDS: usize = 65_536;

/// A tenant's model, or the tenant's requests for unknown models.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct TrafficKey {
    pub(crate) tenant: String,
    /// The model name; `None` for unknown models.
    pub(crate) model: Option<String>,
}

impl TrafficKey {
    pub(crate) fn for_model(tenant: &str, model: &str) -> Self {
        Self {
            tenant: tenant.to_owned(),
            model: Some(model.to_owned()),
        }
    }
}

/// Selects the traffic counts that a caller requested and is allowed to see.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct TrafficSelection {
    /// The tenants to include; `None` means all.
    pub(crate) tenants: Option<Vec<String>>,
    /// The model to include; `None` means all, including unknown models.
    pub(crate) model: Option<String>,
    pub(crate) window: Window,
}

impl TrafficSelection {
    pub(crate) fn contains(&self, key: &TrafficKey) -> bool {
        let has_tenant = |tenants: &Vec<String>| tenants.contains(&key.tenant);
        self.tenants.as_ref().is_none_or(has_tenant)
            && (self.model.is_none() || self.model == key.model)
    }
}

/// A copy of one model's counts.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct TrafficCounts {
    pub(crate) log: TrafficLog,
    /// Per-engine sums, keyed by worker id.
    pub(crate) engines: BTreeMap<String, EngineSums>,
}

impl TrafficCounts {
    /// Adds another node's counts of the same model.
    pub(crate) fn add_node(&mut self, other: Self, window: Window) {
        self.log.add_node(&other.log, window);
        for (worker, sums) in other.engines {
            self.engines.entry(worker).or_default().add_requests(&sums);
        }
    }
}

#[derive(Debug, Default)]
struct ModelLogs {
    log: TrafficLog,
    /// Per-engine logs, keyed by worker id.
    engines: BTreeMap<String, EngineLog>,
}

/// Traffic counts of all models. Each model has its own lock, so that reading its counts does not
/// delay reports about another model.
///
/// Lock order: a model's lock is taken before the lock of the node's worker registry, and is never
/// held together with the lock of `models`.
#[derive(Debug, Default)]
pub(super) struct TrafficTable {
    models: RwLock<BTreeMap<TrafficKey, SharedLogs>>,
    /// Ids of the requests already counted. Shared by all models, because a starting node may learn
    /// of a model between a report and its duplicate.
    counted_ends: Mutex<CountedEnds<REMEMBERED_ENDS>>,
}

type SharedLogs = Arc<Mutex<ModelLogs>>;

impl TrafficTable {
    /// Records a request's id, and returns false if it is a duplicate. Requests with id 0 cannot be
    /// distinguished, and always count as new.
    fn is_new_end(&self, request_id: u64) -> bool {
        request_id == 0 || self.counted_ends.lock().insert(request_id)
    }

    /// Returns a model's counts, creating them if needed.
    fn logs(&self, key: &TrafficKey) -> SharedLogs {
        let known = self.models.read().get(key).cloned();
        known.unwrap_or_else(|| Arc::clone(self.models.write().entry(key.clone()).or_default()))
    }

    fn all(&self) -> Vec<(TrafficKey, SharedLogs)> {
        self.models.read().clone().into_iter().collect::<Vec<_>>()
    }

    /// Drops a model's counts, unless another task is using them.
    fn remove(&self, key: &TrafficKey) {
        let mut table = self.models.write();
        let is_unused = |logs: &SharedLogs| Arc::strong_count(logs) == 1;
        if table.get(key).is_some_and(is_unused) {
            table.remove(key);
        }
    }
}

/// The counts of a node; see [`Node::traffic`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct NodeTraffic<'a> {
    pub(super) node: &'a Node,
}

impl Node {
    /// Returns the number of finished requests that this node counted in the last few minutes,
    /// across all models.
    #[must_use]
    pub fn counted_requests(&self) -> u64 {
        let window = Window::ending_with(TimeStep::at(SystemTime::now()), MAX_MINUTES);
        let mut total = TrafficSum::new(window);
        for (_, logs) in self.traffic.all() {
            total.add(&logs.lock().log);
        }
        total.series().summary.map_or(0, |figures| figures.requests)
    }
}

impl NodeTraffic<'_> {
    /// Counts the finished request that a router's report describes. Returns false if it was
    /// already counted. The caller must check that `key` names no made-up tenant or model.
    pub(crate) fn add_request(self, key: &TrafficKey, report: &v1::RequestReport) -> bool {
        let request = report.request.as_ref();
        let id = request.map_or(0, |request| request.request_id);
        if !self.node.traffic.is_new_end(id) {
            return false;
        }
        let step = TimeStep::at(SystemTime::now());
        let logs = self.node.traffic.logs(key);
        let mut logs = logs.lock();
        logs.log.add_request(step, report);
        let prompt_step = request.and_then(v1::RoutedRequest::prompt_step);
        let worker = prompt_step.map_or("", |step| &step.worker_id);
        if let Some(engine) = self.engine_log(key, &mut logs, worker) {
            engine.add_request(step, report);
        }
        if let Some(engine) = self.engine_log(key, &mut logs, &report.rejected_by) {
            engine.add_rejection(step);
        }
        true
    }

    /// Returns a worker's traffic log, creating it if needed; `None` if the worker does not belong
    /// to the model.
    fn engine_log<'a>(
        self,
        key: &TrafficKey,
        logs: &'a mut ModelLogs,
        worker: &str,
    ) -> Option<&'a mut EngineLog> {
        if !logs.engines.contains_key(worker) && self.model_has_worker(key, worker) {
            logs.engines.insert(worker.to_owned(), EngineLog::default());
        }
        logs.engines.get_mut(worker)
    }

    /// Counts a query for a model that has workers. `tokens` holds the lengths of its prompt and of
    /// its best match.
    pub(super) fn add_query(self, query: &Query<'_>, tokens: TokenSums, time: Duration) {
        let key = TrafficKey::for_model(query.tenant, query.model);
        let step = TimeStep::at(SystemTime::now());
        let logs = self.node.traffic.logs(&key);
        logs.lock().log.add_query(step, tokens, time);
    }

    /// Returns the number of a model's queries in each step of a window that has any.
    pub(super) fn queries(self, key: &TrafficKey, window: Window) -> Vec<(TimeStep, u64)> {
        let logs = self.node.traffic.models.read().get(key).cloned();
        logs.map(|logs| logs.lock().log.queries(window).collect())
            .unwrap_or_default()
    }

    /// Adds the increase of an engine's own counters.
    pub(super) fn add_engine_tokens(self, worker: &WorkerSpec, increase: TokenSums) {
        if increase == TokenSums::default() {
            return;
        }
        let step = TimeStep::at(SystemTime::now());
        let key = TrafficKey::for_model(&worker.tenant, &worker.model);
        let logs = self.node.traffic.logs(&key);
        let mut logs = logs.lock();
        logs.log.add_engine_tokens(step, increase);
        let engine = logs.engines.entry(worker.id.to_string()).or_default();
        engine.add_tokens(step, increase);
    }

    /// Records the number of waiting requests of each model in `waiting`, and drops counts that are
    /// no longer displayed. O(workers).
    pub(crate) fn record_waiting(self, waiting: &BTreeMap<TrafficKey, u64>) {
        let step = TimeStep::at(SystemTime::now());
        let window = Window::ending_with(step, MAX_MINUTES);
        let table = &self.node.traffic;
        for key in waiting.keys() {
            table.logs(key);
        }
        let mut former_models = 0;
        for (key, logs) in table.all() {
            logs.lock()
                .log
                .set_waiting(step, waiting.get(&key).copied());
            self.drop_former_engines(&key, &logs);
            let model = key.model.as_deref();
            if model.is_some_and(|model| self.has_workers(&key.tenant, model)) {
                continue;
            }
            let mut is_kept = logs.lock().log.has_requests(window);
            if is_kept && model.is_some() {
                former_models += 1;
                is_kept = former_models <= MAX_FORMER_MODELS;
            }
            drop(logs);
            if !is_kept {
                table.remove(&key);
            }
        }
    }

    /// Drops the logs of workers that left the model. Checks the registry without holding the
    /// model's lock, so that reports are not blocked.
    fn drop_former_engines(self, key: &TrafficKey, logs: &Mutex<ModelLogs>) {
        let workers: Vec<_> = logs.lock().engines.keys().cloned().collect();
        for worker in workers {
            if !self.model_has_worker(key, &worker) {
                logs.lock().engines.remove(&worker);
            }
        }
    }

    /// Returns a copy of the selected counts.
    pub(crate) fn counts(self, selection: &TrafficSelection) -> Vec<(TrafficKey, TrafficCounts)> {
        let mut selected = Vec::new();
        for (key, logs) in self.node.traffic.all() {
            if !selection.contains(&key) {
                continue;
            }
            let logs = logs.lock();
            let engines = logs.engines.iter();
            let counts = TrafficCounts {
                log: logs.log.clone(),
                engines: engines
                    .map(|(worker, log)| (worker.clone(), log.sums(selection.window)))
                    .collect(),
            };
            selected.push((key, counts));
        }
        selected
    }

    /// Returns true if a tenant has a worker of this model.
    pub(crate) fn has_workers(self, tenant: &str, model: &str) -> bool {
        !self.node.block_sizes(tenant, model).is_empty()
    }

    fn model_has_worker(self, key: &TrafficKey, worker: &str) -> bool {
        let Ok(id) = WorkerId::new(worker) else {
            return false;
        };
        let registry = self.node.state.registry();
        registry.get(&id).is_some_and(|known| {
            let spec = &known.definition.spec;
            spec.tenant == key.tenant && key.model.as_ref() == Some(&spec.model)
        })
    }
}
