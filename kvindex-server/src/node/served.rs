//! What the engines reported to this node, and the names of aliases and adapters derived from it.
//! Each node polls the engines itself, so none of this is replicated or saved.

use kvindex_core::{WorkerId, WorkerSpec};
use kvindex_engines::{EngineDescription, ServedModels};
use parking_lot::RwLock;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use super::ConfirmedTransfer;
use kvindex_engines::workers::WorkerDefinition;

/// The latest information reported by a worker's engine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EngineReport {
    /// The model names that the engine serves; `None` until it has listed them.
    pub models: Option<ServedModels>,
    /// The engine's last full description of itself, such as its version and settings.
    pub description: Option<Arc<EngineDescription>>,
    /// Whether the last request for a full description succeeded, and the engine has kept
    /// responding since.
    pub is_described: bool,
    /// Missing engine flags, differences between the engine and its worker's definition, or why the
    /// engine cannot be polled.
    pub problems: Vec<EngineProblem>,
    /// Why scraping the engine fails, if the request is refused or the response is too large or too
    /// slow.
    pub metrics_problem: Option<EngineProblem>,
    /// The engine's KV transfer settings. `None` if it does not use transfers, or has failed to
    /// respond since it reported them.
    pub transfer: Option<ConfirmedTransfer>,
}

impl EngineReport {
    fn is_of_unsupported_engine(&self) -> bool {
        let description = self.description.as_ref();
        description.is_some_and(|reported| reported.check_version().is_err())
    }
}

/// Something to correct about an engine or its worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineProblem {
    /// What was found.
    pub message: String,
    /// What to do about it.
    pub remedy: String,
    /// Whether the problem makes the worker's matches missing or wrong, or breaks its P/D pairs.
    pub alarm: bool,
    /// The name of the engine flag that fixes the problem.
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
    /// Why the worker's new definition from discovery or the configuration file was rejected.
    /// Cleared when the report changes, because the engine may have returned to its registered
    /// settings.
    refusal: Option<String>,
}

impl StoredReport {
    fn served(&self) -> impl Iterator<Item = &ServedModels> {
        // A discovered engine that is not registered has no model yet, to which a name could lead.
        self.report.models.iter().filter(|_| !self.model.is_empty())
    }

    fn aliases(&self) -> impl Iterator<Item = &String> {
        let names = self.served().flat_map(|models| &models.names);
        names.filter(|name| ***name != *self.model)
    }

    fn adapters(&self) -> impl Iterator<Item = &String> {
        self.served().flat_map(|models| &models.adapters)
    }
}

/// The models of the workers that serve a name, with the number of these workers.
type ServingModels = BTreeMap<Arc<str>, usize>;

/// The names that engines serve besides their worker's model, keyed by tenant and then by name.
#[derive(Debug, Default)]
struct OtherNames(HashMap<String, HashMap<String, ServingModels>>);

impl OtherNames {
    fn add<'a>(&mut self, worker: &StoredReport, names: impl Iterator<Item = &'a String>) {
        for name in names {
            let known = self.0.entry(worker.tenant.clone()).or_default();
            let models = known.entry(name.clone()).or_default();
            *models.entry(Arc::clone(&worker.model)).or_default() += 1;
        }
    }

    fn remove<'a>(&mut self, worker: &StoredReport, names: impl Iterator<Item = &'a String>) {
        let Some(known) = self.0.get_mut(&worker.tenant) else {
            return;
        };
        for name in names {
            let Some(models) = known.get_mut(name) else {
                continue;
            };
            models
                .entry(Arc::clone(&worker.model))
                .and_modify(|workers| *workers -= 1);
            models.retain(|_, workers| *workers > 0);
            if models.is_empty() {
                known.remove(name);
            }
        }
        if known.is_empty() {
            self.0.remove(&worker.tenant);
        }
    }

    fn models(&self, tenant: &str, name: &str) -> Option<&ServingModels> {
        self.0.get(tenant)?.get(name)
    }

    fn only_model(&self, tenant: &str, name: &str) -> Option<Arc<str>> {
        let models = self.models(tenant, name)?;
        models.keys().next().filter(|_| models.len() == 1).cloned()
    }
}

#[derive(Debug, Default)]
struct ReportTable {
    workers: HashMap<WorkerId, StoredReport>,
    aliases: OtherNames,
    adapters: OtherNames,
    candidates: Arc<BTreeMap<WorkerId, WorkerDefinition>>,
    /// Workers whose engine reported a version that the index does not support.
    unsupported: Arc<HashSet<WorkerId>>,
}

impl ReportTable {
    fn insert(&mut self, worker: WorkerId, stored: StoredReport) {
        self.remove(&worker);
        self.aliases.add(&stored, stored.aliases());
        self.adapters.add(&stored, stored.adapters());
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
        self.aliases.remove(&stored, stored.aliases());
        self.adapters.remove(&stored, stored.adapters());
    }
}

/// The last report of each worker's engine.
#[derive(Debug, Default)]
pub struct EngineReports(RwLock<ReportTable>);

impl EngineReports {
    /// Returns the last report of a worker's engine; `None` until the first poll has finished.
    #[must_use]
    pub fn get(&self, worker: &WorkerId) -> Option<Arc<EngineReport>> {
        self.0
            .read()
            .workers
            .get(worker)
            .map(|stored| Arc::clone(&stored.report))
    }

    /// Returns the workers whose engines are polled even if they are not registered. Discovery may
    /// need an engine's response to register it.
    pub(crate) fn candidates(&self) -> Arc<BTreeMap<WorkerId, WorkerDefinition>> {
        Arc::clone(&self.0.read().candidates)
    }

    /// Returns the workers whose engine is too old for the index; `None` in the usual case that
    /// there is none.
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

    /// Stores a report. Takes the write lock, which blocks queries, only if the report changed.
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

    /// Records why a worker's new definition was rejected. Pass `None` to clear the reason before a
    /// retry.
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

    /// Returns the model whose engines also serve it as `name`, if there is exactly one.
    pub(super) fn model_of_alias(&self, tenant: &str, name: &str) -> Option<Arc<str>> {
        self.0.read().aliases.only_model(tenant, name)
    }

    /// Returns the model whose engines have the adapter `name`, if there is exactly one, and if no
    /// engine serves `name` as an alias.
    pub(super) fn model_of_adapter(&self, tenant: &str, name: &str) -> Option<Arc<str>> {
        let table = self.0.read();
        let model = table.adapters.only_model(tenant, name)?;
        let is_alias = table.aliases.models(tenant, name).is_some();
        (!is_alias).then_some(model)
    }
}
