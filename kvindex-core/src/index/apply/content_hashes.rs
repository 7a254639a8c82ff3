//! Blocks of an engine that hashes a block's content without its prefix (SGLang before 0.5.6). One engine hash may have
//! many positions.

use crate::command::StoredRun;
use crate::hash::{LocalBlockHash, SequenceHash};
use crate::index::Index;
use crate::index::apply::BatchApplier;
use crate::index::tree::NamespaceId;
use crate::index::tree::owner_set::OwnerSlot;
use crate::index::workers::Stream;

/// Maximum number of positions kept for one block.
const MAX_POSITIONS: usize = 64;

impl BatchApplier<'_> {
    /// Stores blocks of an engine that hashes content only. The owner then holds a block at every position at which it
    /// was ever announced. A position is the content of the previous block and that of the block itself.
    pub(crate) fn store_content(
        &mut self,
        namespace_id: Option<NamespaceId>,
        owner: OwnerSlot,
        run: &StoredRun,
        new: &[bool],
    ) {
        let max = self.index.limits.max_orphans_per_owner;
        let namespace_ref = namespace_id.and_then(|namespace_id| self.index.namespace_ref(namespace_id));
        let Some(holder) = self.index.registry.owner_mut(owner) else { return };
        let content_of = |parent| holder.blocks.content_of(parent).and_then(|c| c.local);
        let mut before = run.parent.map(content_of);
        let mut changed = Vec::new();
        if namespace_id.is_none() {
            // Without usable tokens, the positions from earlier events apply again.
            for (block, _) in run.engine_hashes.iter().zip(new).filter(|(_, new)| **new) {
                let known = holder.blocks.content_of(*block);
                changed.extend(known.into_iter().flat_map(|content| content.positions.iter().copied()));
            }
        }
        let placeable = namespace_ref
            .iter()
            .flat_map(|namespace_id| run.local_hashes.iter().map(move |local| (namespace_id, local)));
        let blocks = run.engine_hashes.iter().zip(new).zip(placeable);
        for ((block, new), (namespace_id, local)) in blocks {
            if holder.blocks.content_of(*block).is_some() || holder.blocks.content_count() < max {
                let content = holder.blocks.content(*block);
                content.local = Some(*local);
                let position = match before {
                    None => Some(content_position(None, *local)),
                    Some(known) => known.map(|known| content_position(Some(known), *local)),
                };
                let position = position.map(|hash| (namespace_id.id(), hash));
                let fresh = position.filter(|p| !content.positions.contains(p));
                let fresh = fresh.filter(|_| content.positions.len() < MAX_POSITIONS);
                if let Some(position) = fresh.filter(|(_, hash)| holder.blocks.claim(namespace_id, *hash)) {
                    holder.blocks.content(*block).positions.push(position);
                    changed.push(position);
                }
                if *new {
                    changed.extend(&holder.blocks.content(*block).positions);
                }
            } else {
                self.outcome.unjoinable += 1;
            }
            before = Some(Some(*local));
        }
        if holder.blocks.content_count() >= max {
            self.mark_incomplete();
        }
        let stream = self.index.registry.stream(self.stream);
        let with_holes = stream.is_some_and(Stream::has_holes);
        for (namespace_id, hash) in changed {
            let at = self.index.ensure_stretch(namespace_id, None, &[hash]).position;
            self.index.hold(at, 1, owner);
            self.index.ages.touch(at.run);
            if with_holes {
                self.index.allow_holes_in(namespace_id);
            }
        }
        if let Some(namespace_id) = namespace_id {
            self.link_contents(namespace_id, owner, run);
        }
    }

    /// Records the predecessor of each stored block, for the order of eviction. The event does not show which position
    /// of its parent it continues; the newest one is used.
    fn link_contents(&mut self, namespace_id: NamespaceId, owner: OwnerSlot, run: &StoredRun) {
        let Index { registry, view, ancestors, .. } = &mut *self.index;
        let parent = run.parent.and_then(|parent| registry.owner(owner)?.blocks.content_of(parent));
        let mut before = parent.and_then(|parent| parent.local);
        let mut previous = parent.and_then(|parent| parent.positions.last()).map(|(_, hash)| *hash);
        for local in &run.local_hashes {
            let hash = content_position(before, *local);
            if let Some((number, previous)) = view.tree.head(namespace_id, hash).zip(previous) {
                ancestors.set_parent(number, previous);
            }
            (before, previous) = (Some(*local), Some(hash));
        }
    }
}

/// Returns the position of a block that follows a block with the content `before`.
fn content_position(before: Option<LocalBlockHash>, local: LocalBlockHash) -> SequenceHash {
    SequenceHash::chain(before.map(|before| SequenceHash(before.0)), local)
}
