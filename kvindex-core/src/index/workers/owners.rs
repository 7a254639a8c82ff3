//! Creates and closes owners and namespaces, in the registry and in the view that queries read. The view contains a new
//! owner before it holds any block.

use crate::ids::{BatchSeq, Group, Tier};
use crate::index::Index;
use crate::index::apply::BatchApplier;
use crate::index::apply::steps::{STEP_BUDGET, Task, Work};
use crate::index::tree::NamespaceId;
use crate::index::tree::namespaces::NamespaceKey;
use crate::index::tree::owner_set::OwnerSlot;
use crate::index::workers::Owner;
use crate::worker::HashScheme;

impl Index {
    /// Returns the owner's slot, and creates the owner if it is new. Returns `None` if the stream has too many owners.
    pub(crate) fn open_owner(&mut self, stream: u32, tier: &Tier, group: Group) -> Option<OwnerSlot> {
        if let Some(slot) = self.registry.find_owner(stream, tier, group) {
            return Some(slot);
        }
        let slot = self.registry.open_owner(stream, tier, group)?;
        self.view.edit(|view| view.slots.set(slot, stream, false));
        self.update_plain_owners(stream);
        Some(slot)
    }

    /// Removes an owner from its stream and from query results. The caller must then
    /// [update](Self::update_plain_owners) the stream. The owner is still among the holders of its blocks, and its slot
    /// is in use.
    pub(crate) fn close_owner(&mut self, slot: OwnerSlot) -> Option<Owner> {
        let owner = self.registry.close_owner(slot)?;
        self.view.edit(|view| view.slots.close(slot));
        Some(owner)
    }

    /// Updates which of a stream's owners are plain. Call it after a change of its owners, groups or registration.
    pub(crate) fn update_plain_owners(&mut self, stream: u32) {
        for (slot, plain) in self.registry.plain_slots(stream) {
            if self.view.slots.is_plain(slot) != plain {
                self.view.edit(|view| view.slots.set(slot, stream, plain));
            }
        }
    }

    /// Returns the namespace's number, and creates the namespace if it is new. Returns `None` if there are too many.
    pub(crate) fn intern(
        &mut self,
        key: NamespaceKey<'_>,
        block_size: u32,
        scheme: HashScheme,
    ) -> Option<NamespaceId> {
        let known = self.view.namespaces.find(key, block_size, scheme);
        known.or_else(|| {
            // Namespaces that this command has emptied must not count towards the limit.
            self.free_namespaces();
            self.view.edit(|view| view.namespaces.intern(key, block_size, scheme))
        })
    }

    /// Returns the number of a namespace that was accepted before, see
    /// [`Namespaces::restore`](crate::index::tree::namespaces::Namespaces::restore).
    pub(crate) fn restore_namespace(
        &mut self,
        key: NamespaceKey<'_>,
        block_size: u32,
        scheme: HashScheme,
    ) -> NamespaceId {
        let known = self.view.namespaces.find(key, block_size, scheme);
        known.unwrap_or_else(|| self.view.edit(|view| view.namespaces.restore(key, block_size, scheme)))
    }

    /// Records that queries must continue after a missing block in this namespace.
    pub(crate) fn allow_holes_in(&mut self, namespace_id: NamespaceId) {
        if !self.view.namespaces.has_holes(namespace_id) {
            self.view.edit(|view| view.namespaces.allow_holes(namespace_id));
        }
    }

    /// Queues [`allow_holes_in`](Self::allow_holes_in) for all namespaces of a stream, if it may serve a prefix whose
    /// first block it does not hold.
    pub(crate) fn allow_holes(&mut self, number: u32) {
        let Some(stream) = self.registry.stream(number) else { return };
        if stream.has_holes() {
            let works = stream.slots.iter().map(|slot| Work::AllowHoles { slot: *slot, from: 0 });
            let task = |work| Task { stream: number, batch: BatchSeq(0), at_ms: 0, work };
            self.tasks.extend(works.map(task));
        }
    }
}

impl BatchApplier<'_> {
    /// Allows holes in the namespaces of up to [`STEP_BUDGET`] of an owner's runs, from run `from` on. Queues the rest.
    pub(crate) fn allow_holes_from(&mut self, slot: OwnerSlot, from: u32) {
        let Some(owner) = self.index.registry.owner(slot) else { return };
        let runs: Vec<u32> = owner.runs.range(from..).take(STEP_BUDGET).copied().collect();
        self.index.work_done += 1 + runs.len();
        for run in &runs {
            if let Some(namespace_id) =
                self.index.view.tree.run(*run).map(|run| NamespaceId(run.namespace_id))
            {
                self.index.allow_holes_in(namespace_id);
            }
        }
        if let Some(last) = runs.last().filter(|_| runs.len() == STEP_BUDGET) {
            self.defer(Work::AllowHoles { slot, from: last + 1 });
        }
    }
}
