//! What the engines have told this node, and the aliases of models that follow from it. Each node asks the engines
//! itself, so none of this is replicated or saved.

use kvindex_core::{WorkerId, WorkerSpec};
use kvindex_engines::{EngineDescription, ServedModels};
use parking_lot::RwLock;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use super::ConfirmedTransfer;
use kvindex_engines::workers::WorkerDefinition;

/// The last account of one worker's engine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EngineReport {
    /// `None` until the engine has listed its names.
    pub models: Option<ServedModels>,
    /// The last full description.
    pub description: Option<Arc<EngineDescription>>,
    /// Whether the last attempt at a full description has succeeded, and the engine has answered since.
    pub is_described: bool,
    /// Missing engine flags, differences to the definition, or why the engine cannot be asked.
    pub problems: Vec<EngineProblem>,
    /// Why the engine's metrics endpoint is not read, if it is refused, too large or too slow.
    pub metrics_problem: Option<EngineProblem>,
    /// `None` if the engine has no part in transfers, or has failed to answer since it has described them.
    pub transfer: Option<ConfirmedTransfer>,
}

impl EngineReport {
    fn is_of_unsupported_engine(&self) -> bool {
        let description = self.description.as_ref();
        description.is_some_and(|told| told.check_version().is_err())
    }
}

/// Something to correct about an engine or its worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineProblem {
    /// What was found.
    pub message: String,
    /// What to do about it.
    pub remedy: String,
    /// True if the worker's matches are missing or wrong because of it, or if its pairs cannot work.
    pub alarm: bool,
    /// The name of the engine flag that corrects it.
    pub flag: Option<&'static str>,
}

impl EngineProblem {
    pub(crate) fn error(message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            alarm: true,
            ..Self::warning(message, remedy)
        }
    }

    pub(crate) fn warning(message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            remedy: remedy.into(),
            alarm: false,
            flag: None,
        }
    }
}

#[derive(Debug)]
struct StoredReport {
    tenant: String,
    model: Arc<str>,
    report: Arc<EngineReport>,
    /// Why the worker does not have the definition that discovery or the configuration file wants. It ends with the
    /// report, because the engine may have changed back.
    refusal: Option<String>,
}

impl StoredReport {
    fn aliases(&self) -> impl Iterator<Item = &String> {
        // A candidate has no model yet.
        self.report
            .models
            .iter()
            .filter(|_| !self.model.is_empty())
            .flat_map(|models| &models.names)
            .filter(|name| ***name != *self.model)
    }
}

/// For each alias, the models of the workers that serve it, with the number of these workers.
type Aliases = HashMap<String, BTreeMap<Arc<str>, usize>>;

#[derive(Debug, Default)]
struct ReportTable {
    workers: HashMap<WorkerId, StoredReport>,
    /// By tenant.
    aliases: HashMap<String, Aliases>,
    candidates: Arc<BTreeMap<WorkerId, WorkerDefinition>>,
    /// Workers whose engine has told a version that the index does not support.
    unsupported: Arc<HashSet<WorkerId>>,
}

impl ReportTable {
    fn insert(&mut self, worker: WorkerId, stored: StoredReport) {
        self.remove(&worker);
        for name in stored.aliases() {
            let names = self.aliases.entry(stored.tenant.clone()).or_default();
            *names
                .entry(name.clone())
                .or_default()
                .entry(Arc::clone(&stored.model))
                .or_default() += 1;
        }
        if stored.report.is_of_unsupported_engine() {
            Arc::make_mut(&mut self.unsupported).insert(worker.clone());
        }
        self.workers.insert(worker, stored);
    }

    fn remove(&mut self, worker: &WorkerId) {
        let Some(stored) = self.workers.remove(worker) else {
            return;
        };
        if self.unsupported.contains(worker) {
            Arc::make_mut(&mut self.unsupported).remove(worker);
        }
        let Some(names) = self.aliases.get_mut(&stored.tenant) else {
            return;
        };
        for name in stored.aliases() {
            let Some(models) = names.get_mut(name) else {
                continue;
            };
            models
                .entry(Arc::clone(&stored.model))
                .and_modify(|workers| *workers -= 1);
            models.retain(|_, workers| *workers > 0);
            if models.is_empty() {
                names.remove(name);
            }
        }
        if names.is_empty() {
            self.aliases.remove(&stored.tenant);
        }
    }
}

/// The last report of each worker's engine.
#[derive(Debug, Default)]
pub struct EngineReports(RwLock<ReportTable>);

impl EngineReports {
    /// Returns what a worker's engine has told this node; `None` before the first attempt to ask it has ended.
    #[must_use]
    pub fn get(&self, worker: &WorkerId) -> Option<Arc<EngineReport>> {
        self.0
            .read()
            .workers
            .get(worker)
            .map(|stored| Arc::clone(&stored.report))
    }

    /// Returns the workers whose engines are asked even if they are not registered. Discovery may need an engine's
    /// answer to register it.
    pub(crate) fn candidates(&self) -> Arc<BTreeMap<WorkerId, WorkerDefinition>> {
        Arc::clone(&self.0.read().candidates)
    }

    /// Returns the workers whose engine is too old for the index; `None` in the usual case that there is none.
    pub(super) fn unsupported(&self) -> Option<Arc<HashSet<WorkerId>>> {
        let table = self.0.read();
        if table.unsupported.is_empty() {
            return None;
        }
        Some(Arc::clone(&table.unsupported))
    }

    pub(super) fn set_candidates(&self, candidates: BTreeMap<WorkerId, WorkerDefinition>) {
        self.0.write().candidates = Arc::new(candidates);
    }

    /// Stores a report. Queries wait only if it has changed.
    pub fn store(&self, worker: &WorkerSpec, report: &EngineReport) {
        let is_same =
            |stored: &StoredReport| *stored.report == *report && *stored.model == worker.model;
        if self.0.read().workers.get(&worker.id).is_some_and(is_same) {
            return;
        }
        let tenant = worker.tenant.clone();
        let model = worker.model.as_str().into();
        let stored = StoredReport {
            tenant,
            model,
            report: Arc::new(report.clone()),
            refusal: None,
        };
        self.0.write().insert(worker.id.clone(), stored);
    }

    /// Sets why a worker's new definition was not registered; `None` before another attempt.
    pub(crate) fn set_refusal(&self, worker: &WorkerId, reason: Option<String>) {
        if let Some(stored) = self.0.write().workers.get_mut(worker) {
            stored.refusal = reason;
        }
    }

    /// Returns the problem of a worker whose new definition was not registered.
    pub(super) fn refusal(&self, worker: &WorkerId) -> Option<EngineProblem> {
        let reason = self.0.read().workers.get(worker)?.refusal.clone()?;
        Some(EngineProblem::error(
            "the worker's new settings are not registered",
            reason,
        ))
    }

    pub(crate) fn remove(&self, worker: &WorkerId) {
        self.0.write().remove(worker);
    }

    /// Returns the model whose engines also serve `name`, if there is exactly one.
    pub(super) fn model_that_serves(&self, tenant: &str, name: &str) -> Option<Arc<str>> {
        let table = self.0.read();
        let models = table
            .aliases
            .get(tenant)?
            .get(name)
            .filter(|models| models.len() == 1)?;
        models.keys().next().cloned()
    }
}
