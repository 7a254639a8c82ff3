//! The last minutes of each model's requests, as far as they were reported to this node. None of this is in the log.
//!
//! Only registered names get counts of their own, so callers cannot choose the size of the table.

use kvindex_core::{WorkerId, WorkerSpec};
use kvindex_proto::v1;
use kvindex_traffic::{EngineLog, EngineSums, MAX_MINUTES, Step, TokenSums, TrafficLog, Window};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::SystemTime;

use super::Node;

/// Models that keep their counts after their last worker has left, so that an outage does not erase its own errors.
const MAX_FORMER_MODELS: usize = 256;

/// A tenant's model, or the tenant's requests for unknown models.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct TrafficKey {
    pub(crate) tenant: String,
    /// `None` for unknown models.
    pub(crate) model: Option<String>,
}

impl TrafficKey {
    pub(crate) fn of_model(tenant: &str, model: &str) -> Self {
        Self {
            tenant: tenant.to_owned(),
            model: Some(model.to_owned()),
        }
    }
}

/// The part of a node's counts that a caller asks for, and may see.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct TrafficSelection {
    /// `None` means all.
    pub(crate) tenants: Option<Vec<String>>,
    /// `None` means all, with the requests for unknown models.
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
    /// By worker id.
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
    /// By worker id.
    engines: BTreeMap<String, EngineLog>,
}

/// The counts of all models. Its lock is taken before that of the registry.
#[derive(Debug, Default)]
pub(super) struct TrafficTable(Mutex<BTreeMap<TrafficKey, ModelLogs>>);

/// The counts of a node; see [`Node::traffic`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct NodeTraffic<'a> {
    pub(super) node: &'a Node,
}

impl NodeTraffic<'_> {
    /// Counts requests that have ended. The caller has checked that `key` is not invented.
    pub(crate) fn add_requests(self, key: &TrafficKey, requests: &[&v1::FinishedRequest]) {
        let step = Step::at(SystemTime::now());
        let mut table = self.node.traffic.0.lock();
        let logs = table.entry(key.clone()).or_default();
        for request in requests {
            logs.log.add_request(step, request);
            let worker = &request.worker_id;
            if let Some(engine) = logs.engines.get_mut(worker) {
                engine.add_request(step, request);
            } else if self.is_worker_of(key, worker) {
                let engine = logs.engines.entry(worker.clone()).or_default();
                engine.add_request(step, request);
            }
        }
    }

    /// Adds the increase of an engine's own counters.
    pub(super) fn add_engine_tokens(self, worker: &WorkerSpec, increase: TokenSums) {
        if increase == TokenSums::default() {
            return;
        }
        let step = Step::at(SystemTime::now());
        let key = TrafficKey::of_model(&worker.tenant, &worker.model);
        let mut table = self.node.traffic.0.lock();
        let logs = table.entry(key).or_default();
        logs.log.add_engine_tokens(step, increase);
        let engine = logs.engines.entry(worker.id.to_string()).or_default();
        engine.add_tokens(step, increase);
    }

    /// Records how many requests wait now, for all models for which that is known. Drops the counts that no screen
    /// shows any longer. O(workers).
    pub(crate) fn record_waiting(self, waiting: &BTreeMap<TrafficKey, u64>) {
        let step = Step::at(SystemTime::now());
        let window = Window::ending_with(step, MAX_MINUTES);
        let mut table = self.node.traffic.0.lock();
        for key in waiting.keys() {
            table.entry(key.clone()).or_default();
        }
        let mut former_models = 0;
        table.retain(|key, logs| {
            logs.log.set_waiting(step, waiting.get(key).copied());
            logs.engines
                .retain(|worker, _| self.is_worker_of(key, worker));
            let Some(model) = &key.model else {
                return logs.log.has_requests(window);
            };
            if self.has_workers(&key.tenant, model) {
                return true;
            }
            if !logs.log.has_requests(window) {
                return false;
            }
            former_models += 1;
            former_models <= MAX_FORMER_MODELS
        });
    }

    /// Returns a copy of the selected counts.
    pub(crate) fn counts(self, selection: &TrafficSelection) -> Vec<(TrafficKey, TrafficCounts)> {
        let table = self.node.traffic.0.lock();
        let mut selected = Vec::new();
        for (key, logs) in table.iter().filter(|(key, _)| selection.contains(key)) {
            let engines = logs.engines.iter();
            let counts = TrafficCounts {
                log: logs.log.clone(),
                engines: engines
                    .map(|(worker, log)| (worker.clone(), log.sums(selection.window)))
                    .collect(),
            };
            selected.push((key.clone(), counts));
        }
        selected
    }

    /// Returns true if a tenant has a worker of this model.
    pub(crate) fn has_workers(self, tenant: &str, model: &str) -> bool {
        !self.node.block_sizes(tenant, model).is_empty()
    }

    fn is_worker_of(self, key: &TrafficKey, worker: &str) -> bool {
        let Ok(id) = WorkerId::new(worker) else {
            return false;
        };
        let registry = self.node.registry.read();
        registry.get(&id).is_some_and(|known| {
            let spec = &known.definition.spec;
            spec.tenant == key.tenant && key.model.as_ref() == Some(&spec.model)
        })
    }
}
