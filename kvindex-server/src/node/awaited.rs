//! The configured workers that are not registered yet. This state is local to the node, and is not
//! replicated.

use arc_swap::ArcSwap;
use kvindex_core::WorkerSpec;
use std::sync::Arc;

/// A configured worker that is not registered yet.
#[derive(Debug, Clone)]
pub(crate) struct AwaitedWorker {
    /// The configured specification, without the fields that the engine must supply.
    pub(crate) spec: WorkerSpec,
    /// Why the last registration attempt failed.
    pub(crate) reason: String,
}

/// The workers that were still pending after the last registration attempt, sorted by id.
#[derive(Debug, Default)]
pub(super) struct AwaitedWorkers(ArcSwap<Vec<AwaitedWorker>>);

impl AwaitedWorkers {
    pub(super) fn replace(&self, mut workers: Vec<AwaitedWorker>) {
        workers.sort_by(|one, other| one.spec.id.cmp(&other.spec.id));
        self.0.store(Arc::new(workers));
    }

    pub(super) fn all(&self) -> Arc<Vec<AwaitedWorker>> {
        self.0.load_full()
    }
}
