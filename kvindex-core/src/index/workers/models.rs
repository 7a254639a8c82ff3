//! The workers of each tenant and model, and references to their descriptions for answers.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use crate::index::memory::vec_bytes;
use crate::worker::WorkerSpec;

/// A worker's number in the registry, and its description.
type Member = (u32, Arc<WorkerSpec>);

/// The workers of one model in order of their ids. A change copies the list if an answer still refers to it.
#[derive(Debug, Clone, Default)]
// Keeps the list out of the cache line of its reference count, which every query writes.
#[repr(align(64))]
pub(crate) struct ModelWorkers(pub(super) Vec<Member>);

/// Workers by tenant and model.
#[derive(Debug, Default)]
pub(crate) struct Models(BTreeMap<String, BTreeMap<String, Arc<ModelWorkers>>>);

impl Models {
    /// Adds a worker, or replaces its description. O(workers of its model).
    pub(super) fn insert(&mut self, number: u32, spec: &Arc<WorkerSpec>) {
        let of_model = self.0.entry(spec.tenant.clone()).or_default().entry(spec.model.clone()).or_default();
        let (workers, member) = (&mut Arc::make_mut(of_model).0, (number, Arc::clone(spec)));
        match workers.binary_search_by(|(_, other)| other.id.cmp(&spec.id)) {
            Ok(at) => workers[at] = member,
            Err(at) => workers.insert(at, member),
        }
    }

    /// Removes a worker. O(workers of its model).
    pub(super) fn remove(&mut self, number: u32, spec: &WorkerSpec) {
        let Some(models) = self.0.get_mut(&spec.tenant) else { return };
        let Some(workers) = models.get_mut(&spec.model) else { return };
        Arc::make_mut(workers).0.retain(|(other, _)| *other != number);
        if workers.0.is_empty() {
            models.remove(&spec.model);
        }
        if models.is_empty() {
            self.0.remove(&spec.tenant);
        }
    }

    pub(super) fn get(&self, tenant: &str, model: &str) -> Option<&Arc<ModelWorkers>> {
        self.0.get(tenant)?.get(model)
    }

    pub(super) fn names(&self, tenant: &str) -> impl ExactSizeIterator<Item = &String> {
        self.0.get(tenant).map(BTreeMap::keys).unwrap_or_default()
    }

    pub(super) fn heap_bytes(&self) -> usize {
        let bytes = |(model, workers): (&String, &Arc<ModelWorkers>)| {
            model.len() + 2 * size_of::<ModelWorkers>() + vec_bytes::<Member>(workers.0.capacity())
        };
        self.0.values().flatten().map(bytes).sum()
    }
}

/// A worker's [`WorkerSpec`] at the time of a query. Stays valid when the index changes.
#[derive(Clone)]
pub struct WorkerRef {
    /// The outer count belongs to one answer. With one count per worker, concurrent queries would slow each other down.
    #[allow(clippy::redundant_allocation)]
    workers: Arc<Arc<ModelWorkers>>,
    position: usize,
}

impl WorkerRef {
    /// Returns a reference to the first of `workers`.
    pub(super) fn first(workers: &Arc<ModelWorkers>) -> Self {
        Self { workers: Arc::new(Arc::clone(workers)), position: 0 }
    }

    /// Returns a reference to the worker of the same model at `position`.
    pub(crate) fn at(&self, position: usize) -> Self {
        Self { workers: Arc::clone(&self.workers), position }
    }
}

impl Deref for WorkerRef {
    type Target = Arc<WorkerSpec>;

    fn deref(&self) -> &Arc<WorkerSpec> {
        &self.workers.0[self.position].1
    }
}

impl From<WorkerSpec> for WorkerRef {
    fn from(spec: WorkerSpec) -> Self {
        Self::first(&Arc::new(ModelWorkers(vec![(0, Arc::new(spec))])))
    }
}

impl PartialEq for WorkerRef {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl fmt::Debug for WorkerRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}
