//! The namespaces that one owner uses.

use crate::containers::Map;
use crate::heap::allocated;
use crate::index::namespaces::{Namespaces, WorkerSerial, decrement, increment};
use crate::tree::run::NamespaceId;

/// Counts an owner's runs and orphans (blocks with an unknown parent) per namespace, and notifies
/// [`Namespaces`] when the owner starts or stops using one.
#[derive(Debug, PartialEq)]
pub(super) struct NamespaceUses {
    pub(super) worker: WorkerSerial,
    pub(super) counts: Map<NamespaceId, usize>,
}

impl NamespaceUses {
    pub(super) fn new(worker: WorkerSerial) -> Self {
        Self {
            worker,
            counts: Map::default(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.counts.len()
    }

    pub(super) fn add(&mut self, id: NamespaceId, namespaces: &mut Namespaces) {
        if increment(&mut self.counts, id) {
            namespaces.add_user(id, self.worker);
        }
    }

    pub(super) fn remove(&mut self, id: NamespaceId, namespaces: &mut Namespaces) {
        if decrement(&mut self.counts, id) {
            namespaces.remove_user(id, self.worker);
        }
    }

    /// Releases up to `max` namespaces, regardless of their use counts. Returns the number
    /// released.
    pub(super) fn remove_some(&mut self, max: usize, namespaces: &mut Namespaces) -> usize {
        let removed = self.counts.extract_if(|_, _| true).take(max);
        removed
            .map(|(id, _)| namespaces.remove_user(id, self.worker))
            .count()
    }

    pub(super) fn heap_bytes(&self) -> usize {
        allocated(self.counts.allocation_size())
    }
}
