//! What the engines reported to this node, and the names of aliases and adapters derived from it.
//! Each node polls the engines itself, so none of this is replicated or saved.

use kvindex_core::internal::EngineRole;
use kvindex_core::{EngineKind, WorkerId, WorkerSpec};
use kvindex_engines::{EngineDescription, EngineModel, NameListing, ServedModels};
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::time::Instant;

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
    /// Since when the engine has accepted no connection, if it answered before.
    pub unreachable_since: Option<Instant>,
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
    /// Returns the port of the engine's metrics, if that is not the API's.
    pub(crate) fn metrics_port(&self) -> Option<u16> {
        self.description.as_ref()?.metrics_port
    }

    pub(super) fn adapter_paths(&self) -> Option<&BTreeMap<String, String>> {
        Some(&self.models.as_ref()?.adapter_paths)
    }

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
    kind: EngineKind,
    other_names: Vec<(String, NamedModel)>,
    report: Arc<EngineReport>,
    /// Why the worker's new definition from discovery or the configuration file was rejected.
    /// Cleared when the report changes, because the engine may have returned to its registered
    /// settings.
    refusal: Option<String>,
}

/// Returns the names that lead to a worker's model besides its own, with their meanings.
fn other_names(worker: &WorkerSpec, report: &EngineReport) -> Vec<(String, NamedModel)> {
    let mut names = Vec::new();
    // A discovered engine that is not registered has no model yet, to which a name could lead.
    if worker.model.is_empty() || report.models.is_none() {
        return names;
    }
    let model: Arc<str> = worker.model.as_str().into();
    let engine = EngineModel {
        indexed: Some(worker.model.clone()),
        kind: worker.engine,
        served: report.models.clone(),
    };
    engine.for_each_name(|name, resolved| {
        let meaning = NamedModel {
            listing: resolved.listing,
            model: Arc::clone(&model),
            adapter: resolved.adapter.map(Arc::from),
        };
        if name != worker.model {
            names.push((name.to_owned(), meaning));
        }
    });
    names
}

/// The model and the adapter that a request's `model` stands for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NamedModel {
    pub(crate) listing: NameListing,
    pub(crate) model: Arc<str>,
    pub(crate) adapter: Option<Arc<str>>,
}

/// Maps each meaning of a name to the number of workers that give it this meaning.
type Meanings = BTreeMap<NamedModel, usize>;

/// The names that engines serve besides their worker's model, keyed by tenant and then by name.
#[derive(Debug, Default)]
struct OtherNames(HashMap<String, HashMap<String, Meanings>>);

impl OtherNames {
    fn add(&mut self, worker: &StoredReport) {
        for (name, meaning) in &worker.other_names {
            let known = self.0.entry(worker.tenant.clone()).or_default();
            let meanings = known.entry(name.clone()).or_default();
            *meanings.entry(meaning.clone()).or_default() += 1;
        }
    }

    fn remove(&mut self, worker: &StoredReport) {
        let Some(known) = self.0.get_mut(&worker.tenant) else {
            return;
        };
        for (name, meaning) in &worker.other_names {
            let Some(meanings) = known.get_mut(name) else {
                continue;
            };
            meanings
                .entry(meaning.clone())
                .and_modify(|workers| *workers -= 1);
            meanings.retain(|_, workers| *workers > 0);
            if meanings.is_empty() {
                known.remove(name);
            }
        }
        if known.is_empty() {
            self.0.remove(&worker.tenant);
        }
    }

    /// Returns the meaning of a name, unless it belongs to several models. As in
    /// [`kvindex_engines::select_model`], an alias precedes an adapter, and an adapter precedes the
    /// base model that another engine serves under the adapter's name.
    fn resolve(&self, tenant: &str, name: &str) -> Option<NamedModel> {
        let mut meanings = self.0.get(tenant)?.get(name)?.keys();
        let first = meanings.next()?;
        let equally_listed = meanings.take_while(|other| other.listing == first.listing);
        let last = equally_listed.last().unwrap_or(first);
        (first.model == last.model).then(|| last.clone())
    }
}

#[derive(Debug, Default)]
struct ReportTable {
    workers: HashMap<WorkerId, StoredReport>,
    names: OtherNames,
    candidates: Arc<BTreeMap<WorkerId, WorkerDefinition>>,
    /// Workers whose engine reported a version that the index does not support.
    unsupported: Arc<HashSet<WorkerId>>,
    /// The reports' `unreachable_since`.
    unreachable: Arc<HashMap<WorkerId, Instant>>,
}

impl ReportTable {
    fn insert(&mut self, worker: WorkerId, stored: StoredReport) {
        self.remove(&worker);
        self.names.add(&stored);
        if stored.report.is_of_unsupported_engine() {
            Arc::make_mut(&mut self.unsupported).insert(worker.clone());
        }
        if let Some(since) = stored.report.unreachable_since {
            Arc::make_mut(&mut self.unreachable).insert(worker.clone(), since);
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
        if self.unreachable.contains_key(worker) {
            Arc::make_mut(&mut self.unreachable).remove(worker);
        }
        self.names.remove(&stored);
    }
}

/// The last report of each worker's engine.
#[derive(Debug, Default)]
pub struct EngineReports {
    table: RwLock<ReportTable>,
    /// Counts the changes of the adapters' paths at prefill and decode engines.
    adapter_changes: AtomicU64,
    /// Maps each worker to the start of the last call for which its engine listed its models. Not
    /// part of the reports, because it changes with every poll.
    listed_at: Mutex<HashMap<WorkerId, Instant>>,
}

impl EngineReports {
    /// Returns the last report of a worker's engine; `None` until the first poll has finished.
    #[must_use]
    pub fn get(&self, worker: &WorkerId) -> Option<Arc<EngineReport>> {
        self.table
            .read()
            .workers
            .get(worker)
            .map(|stored| Arc::clone(&stored.report))
    }

    /// Returns the workers whose engines are polled even if they are not registered. Discovery may
    /// need an engine's response to register it.
    pub(crate) fn candidates(&self) -> Arc<BTreeMap<WorkerId, WorkerDefinition>> {
        Arc::clone(&self.table.read().candidates)
    }

    /// Returns the workers whose engine is too old for the index; `None` in the usual case that
    /// there is none.
    pub(super) fn unsupported(&self) -> Option<Arc<HashSet<WorkerId>>> {
        let table = self.table.read();
        if table.unsupported.is_empty() {
            return None;
        }
        Some(Arc::clone(&table.unsupported))
    }

    /// Returns since when each unreachable engine has accepted no connection; `None` in the usual
    /// case that there is none.
    pub(super) fn unreachable(&self) -> Option<Arc<HashMap<WorkerId, Instant>>> {
        let table = self.table.read();
        (!table.unreachable.is_empty()).then(|| Arc::clone(&table.unreachable))
    }

    pub(super) fn set_candidates(&self, candidates: BTreeMap<WorkerId, WorkerDefinition>) {
        self.table.write().candidates = Arc::new(candidates);
    }

    /// Stores a report. Takes the write lock, which blocks queries, only if the report changed.
    pub fn store(&self, worker: &WorkerSpec, report: &EngineReport) {
        let is_same = |stored: &StoredReport| {
            *stored.report == *report
                && *stored.model == worker.model
                && stored.kind == worker.engine
        };
        if self
            .table
            .read()
            .workers
            .get(&worker.id)
            .is_some_and(is_same)
        {
            return;
        }
        let tenant = worker.tenant.clone();
        let model = worker.model.as_str().into();
        let stored = StoredReport {
            tenant,
            model,
            kind: worker.engine,
            other_names: other_names(worker, report),
            report: Arc::new(report.clone()),
            refusal: None,
        };
        let before = self.get(&worker.id).unwrap_or_default();
        self.table.write().insert(worker.id.clone(), stored);
        let is_part_of_pair =
            EngineRole::from_label(worker.role.as_deref()) != EngineRole::Aggregate;
        if is_part_of_pair && before.adapter_paths() != report.adapter_paths() {
            self.adapter_changes.fetch_add(1, Ordering::Release);
        }
    }

    /// Returns how often the adapters' paths have changed at prefill and decode engines.
    pub(super) fn adapter_changes(&self) -> u64 {
        self.adapter_changes.load(Ordering::Acquire)
    }

    /// Records why a worker's new definition was rejected. Pass `None` to clear the reason before a
    /// retry.
    pub(crate) fn set_refusal(&self, worker: &WorkerId, reason: Option<String>) {
        if let Some(stored) = self.table.write().workers.get_mut(worker) {
            stored.refusal = reason;
        }
    }

    /// Returns the problem of a worker whose new definition was not registered.
    pub(super) fn refusal(&self, worker: &WorkerId) -> Option<EngineProblem> {
        let reason = self.table.read().workers.get(worker)?.refusal.clone()?;
        Some(EngineProblem::error(
            "the worker's new settings are not registered",
            reason,
        ))
    }

    pub(crate) fn remove(&self, worker: &WorkerId) {
        self.listed_at.lock().remove(worker);
        self.table.write().remove(worker);
    }

    /// Records that a worker's stored report has the names for which the node asked at `asked_at`.
    pub(crate) fn record_listing(&self, worker: &WorkerId, asked_at: Instant) {
        self.listed_at.lock().insert(worker.clone(), asked_at);
    }

    /// Returns the last time of [`Self::record_listing`] for each worker. O(workers).
    pub(crate) fn listing_times(&self) -> HashMap<WorkerId, Instant> {
        self.listed_at.lock().clone()
    }

    /// Returns the first `count` names that select an adapter at a tenant's engines.
    pub(crate) fn adapter_names(&self, tenant: &str, count: usize) -> Vec<String> {
        let table = self.table.read();
        let names = table.names.0.get(tenant).into_iter().flatten();
        let adapters = names.filter(|(_, meanings)| meanings.keys().any(|it| it.adapter.is_some()));
        let sorted: BTreeSet<_> = adapters.map(|(name, _)| name).collect();
        sorted.into_iter().take(count).cloned().collect()
    }

    /// Returns the meaning of a name that the engines of exactly one model list.
    pub(super) fn resolve_name(&self, tenant: &str, name: &str) -> Option<NamedModel> {
        self.table.read().names.resolve(tenant, name)
    }
}
