//! The blocks that each owner holds, by engine hash: lookup, placement and removal. Engine hashes on which owners agree
//! are kept in [`shared`], all others in [`private`].

pub(crate) mod private;
pub(crate) mod shared;

use crate::hash::{EngineBlockHash, SequenceHash};
use crate::index::Index;
use crate::index::engine_hashes::shared::SharedHashes;
use crate::index::tree::owner_set::OwnerSlot;
use crate::index::tree::{NamespaceId, Position, Released, RunTree, Stretch};
use crate::index::workers::owner_state::CopyRemoval;
use crate::index::workers::{Owner, Registry};
use smallvec::SmallVec;
use std::ops::Range;

/// All data that is needed to look up an owner's blocks.
#[derive(Clone, Copy)]
pub(crate) struct HeldBlocks<'a> {
    pub(crate) registry: &'a Registry,
    pub(crate) tree: &'a RunTree,
    pub(crate) shared_hashes: &'a SharedHashes,
}

/// A held block: its engine hash, its position if known, and its number of copies.
pub(crate) type HeldBlock = (EngineBlockHash, Option<Position>, u32);

impl<'a> HeldBlocks<'a> {
    /// Returns the position of a block that an owner holds: `None` if it does not hold the block, `Some(None)` if the
    /// position is unknown.
    pub(crate) fn position(&self, slot: OwnerSlot, block: EngineBlockHash) -> Option<Option<Position>> {
        let owner = self.registry.owner(slot)?;
        let private =
            if owner.blocks.private_count() > 0 { owner.blocks.private_position(block) } else { None };
        private.or_else(|| self.shared_position(slot, owner, block).map(Some))
    }

    /// Returns true if an owner holds all its blocks by shared hashes.
    pub(crate) fn shares_all_hashes(&self, slot: OwnerSlot) -> bool {
        self.registry.owner(slot).is_some_and(|owner| owner.blocks.private_count() == 0)
    }

    /// Returns the position of a block that an owner holds by its shared hash.
    fn shared_position(&self, slot: OwnerSlot, owner: &Owner, block: EngineBlockHash) -> Option<Position> {
        if owner.blocks.shared_count() == 0 {
            return None;
        }
        let at = self.shared_hashes.find(owner.domain, block)?;
        (self.tree.holds(at, slot) && !self.shared_hashes.is_private(at.run, slot)).then_some(at)
    }

    /// Returns the parts of a run that an owner holds, in order. O(segments of the run).
    pub(crate) fn parts_of(self, run: u32, slot: OwnerSlot) -> impl Iterator<Item = Range<u32>> + use<'a> {
        let segments = self.tree.run(run).map_or(&[][..], |run| run.holders.segments());
        let mut from = 0;
        segments.iter().filter_map(move |segment| {
            let part = std::mem::replace(&mut from, segment.end)..segment.end;
            segment.owners.contains(slot).then_some(part)
        })
    }

    /// Returns the blocks that an owner holds, in no particular order. O(its blocks and runs).
    pub(crate) fn blocks_of(self, slot: OwnerSlot, owner: &'a Owner) -> impl Iterator<Item = HeldBlock> {
        let private = owner.blocks.iter_private();
        let runs = owner.runs.iter().filter(|_| owner.blocks.shared_count() > 0);
        let shared = runs.flat_map(move |run| self.shared_in(*run, slot)).map(|(hash, at)| (hash, Some(at)));
        private.chain(shared).map(|(hash, position)| (hash, position, owner.blocks.copies(hash)))
    }

    /// Returns the blocks of a run that an owner holds by their shared hashes.
    fn shared_in(
        self,
        run: u32,
        slot: OwnerSlot,
    ) -> impl Iterator<Item = (EngineBlockHash, Position)> + use<'a> {
        let parts = self.parts_of(run, slot).filter(move |_| !self.shared_hashes.is_private(run, slot));
        let positions = parts.flatten().map(move |offset| Position { run, offset });
        positions.filter_map(move |at| Some((self.shared_hashes.hash_at(at)?, at)))
    }
}

impl Index {
    pub(crate) fn held_blocks(&self) -> HeldBlocks<'_> {
        HeldBlocks { registry: &self.registry, tree: &self.view.tree, shared_hashes: &self.shared_hashes }
    }

    /// Records a block's position. Returns true if the owner is new there; the caller must then add it to the holders.
    fn set_position(&mut self, slot: OwnerSlot, block: EngineBlockHash, at: Position) -> bool {
        let held = self.view.tree.holds(at, slot);
        if !held && self.share_hash(slot, block, at) {
            return true;
        }
        self.make_hashes_private(at.run, slot);
        if let Some(owner) = self.registry.owner_mut(slot) {
            owner.blocks.set_position(block, at, held);
        }
        !held
    }

    /// Lets an owner hold a block by its shared hash, which is `block` if there is none yet. Returns false if it needs
    /// a private hash.
    fn share_hash(&mut self, slot: OwnerSlot, block: EngineBlockHash, at: Position) -> bool {
        let Self { registry, shared_hashes, .. } = self;
        let Some(owner) = registry.owner_mut(slot) else { return false };
        // A content hash does not identify a single position.
        let agrees = owner.blocks.content_count() == 0
            && !shared_hashes.is_private(at.run, slot)
            && (shared_hashes.match_len(owner.domain, at, &[block]) == 1
                || shared_hashes.try_insert(owner.domain, at, &[block]));
        if agrees {
            owner.blocks.remove_private(block);
            owner.blocks.add_shared(1);
        }
        agrees
    }

    /// Moves an owner's engine hashes of a run from the shared table to its private one. O(blocks of the run).
    pub(crate) fn make_hashes_private(&mut self, run: u32, slot: OwnerSlot) {
        if self.shared_hashes.is_private(run, slot) {
            return;
        }
        let shares = self.registry.owner(slot).is_some_and(|owner| owner.blocks.shared_count() > 0);
        let shared: Vec<_> =
            if shares { self.held_blocks().shared_in(run, slot).collect() } else { Vec::new() };
        self.work_done += shared.len();
        self.shared_hashes.mark_private(run, slot);
        let Some(owner) = self.registry.owner_mut(slot) else { return };
        owner.blocks.remove_shared(shared.len());
        for (hash, at) in shared {
            owner.blocks.add(hash);
            owner.blocks.set_position(hash, at, false);
        }
    }

    /// Removes a copy of a block from an owner. After the last one, the caller must remove the owner from the holders
    /// of the position.
    pub(crate) fn take_copy(&mut self, slot: OwnerSlot, block: EngineBlockHash) -> CopyRemoval {
        let Some(owner) = self.registry.owner_mut(slot) else { return CopyRemoval::Unknown };
        let taken = owner.blocks.take_copy(block);
        if taken != CopyRemoval::Unknown || owner.blocks.shared_count() == 0 {
            return taken;
        }
        let shared = self.registry.owner(slot);
        let shared = shared.and_then(|owner| self.held_blocks().shared_position(slot, owner, block));
        let Some((at, owner)) = shared.zip(self.registry.owner_mut(slot)) else {
            return CopyRemoval::Unknown;
        };
        owner.blocks.remove_shared(1);
        CopyRemoval::Last(Some(at))
    }

    /// Records a block's position and adds the owner to its holders. Returns true if the owner is new there.
    pub(crate) fn place_block(&mut self, slot: OwnerSlot, block: EngineBlockHash, at: Position) -> bool {
        let new = self.set_position(slot, block, at);
        self.ages.touch(at.run);
        if new {
            self.hold(at, 1, slot);
        }
        new
    }

    /// Makes an owner hold consecutive blocks, the first one at `position`, by these engine hashes. Returns `None` if
    /// the owner already holds one of the hashes, or one occurs twice.
    pub(crate) fn place_blocks(
        &mut self,
        slot: OwnerSlot,
        position: Position,
        hashes: &[EngineBlockHash],
    ) -> Option<()> {
        let mut from = 0;
        while from < hashes.len() {
            let at = Position { run: position.run, offset: position.offset + from as u32 };
            let rest = &hashes[from..];
            let (end, held) = self.view.tree.uniform_until(at, rest.len(), slot);
            let rest = &rest[..(end - at.offset) as usize];
            let shared = if held { 0 } else { self.share_hashes(slot, at, rest) };
            let n = if shared > 0 { shared } else { rest.len() };
            if shared == 0 {
                self.add_private_hashes(slot, at, rest, held)?;
            }
            if !held {
                self.hold(at, n, slot);
            }
            self.entries += n;
            from += n;
        }
        Some(())
    }

    /// Lets an owner hold consecutive blocks by their shared hashes, as far as these equal `hashes`. Returns their
    /// number; the caller must add the owner to the holders.
    fn share_hashes(&mut self, slot: OwnerSlot, at: Position, hashes: &[EngineBlockHash]) -> usize {
        let Self { registry, shared_hashes, .. } = self;
        let Some(owner) = registry.owner_mut(slot) else { return 0 };
        if owner.blocks.content_count() > 0 || shared_hashes.is_private(at.run, slot) {
            return 0;
        }
        let mut n = shared_hashes.match_len(owner.domain, at, hashes);
        if n == 0 && shared_hashes.try_insert(owner.domain, at, hashes) {
            n = hashes.len();
        }
        owner.blocks.add_shared(n);
        n
    }

    /// Adds private hashes of consecutive blocks to an owner. `held` is true if it already holds these blocks by other
    /// engine hashes.
    fn add_private_hashes(
        &mut self,
        slot: OwnerSlot,
        at: Position,
        hashes: &[EngineBlockHash],
        held: bool,
    ) -> Option<()> {
        self.make_hashes_private(at.run, slot);
        let owner = self.registry.owner_mut(slot)?;
        owner.blocks.add_at(hashes, at, held)?;
        if owner.blocks.content_count() > 0 {
            hashes.iter().for_each(|block| self.place_by_content(slot, *block));
        }
        Some(())
    }

    /// Returns the next stretch of a chain, and creates its blocks if they do not exist. The caller must then add an
    /// owner, or trim the run.
    pub(crate) fn ensure_stretch(
        &mut self,
        namespace_id: NamespaceId,
        after: Option<Position>,
        hashes: &[SequenceHash],
    ) -> Stretch {
        let stretch = self.view.tree.stretch(namespace_id, after, hashes);
        if stretch.new {
            self.record_ancestors(stretch.position, after);
            let blocks = &hashes[..stretch.n];
            let prepared = self.view.tree.prepare(namespace_id, stretch.position, blocks);
            drop(self.view.edit(|view| view.tree.create(stretch.position, blocks, prepared)));
        }
        stretch
    }

    /// Removes blocks without owner from the end of a run.
    pub(crate) fn trim(&mut self, run: u32) {
        if let Some(len) = self.view.edit(|view| view.tree.trim(run)) {
            self.on_run_truncated(run, len);
        }
    }

    /// Adds an owner to the holders of `n` consecutive blocks.
    pub(crate) fn hold(&mut self, at: Position, n: usize, slot: OwnerSlot) {
        self.enter_run(at, slot);
        self.view.edit(|view| view.tree.hold(at.run, at.offset..at.offset + n as u32, slot));
    }

    /// Adds a run to those of an owner that is about to hold blocks there, from `at` on.
    pub(crate) fn enter_run(&mut self, at: Position, slot: OwnerSlot) {
        let before = at.offset.checked_sub(1).map(|offset| Position { offset, ..at });
        if before.is_none_or(|before| !self.view.tree.holds(before, slot))
            && let Some(owner) = self.registry.owner_mut(slot)
        {
            owner.runs.insert(at.run);
        }
    }

    /// Returns the parts of a run that an owner holds.
    pub(crate) fn parts_of(&self, run: u32, slot: OwnerSlot) -> SmallVec<[Range<u32>; 2]> {
        self.held_blocks().parts_of(run, slot).collect()
    }

    /// Removes an owner from the holders of one block.
    pub(crate) fn release(&mut self, at: Position, slot: OwnerSlot) {
        self.release_range(at, 1, slot);
    }

    /// Removes an owner from the holders of `n` consecutive blocks.
    pub(crate) fn release_range(&mut self, at: Position, n: usize, slot: OwnerSlot) {
        let Released { new_len, has_left } = self.view.edit(|view| view.tree.release(at, n, slot));
        if let Some(len) = new_len {
            self.on_run_truncated(at.run, len);
        }
        if has_left && let Some(owner) = self.registry.owner_mut(slot) {
            owner.runs.remove(&at.run);
            self.shared_hashes.unmark_private(at.run, slot);
        }
    }

    /// Drops data of blocks that are no longer in a run, which now has `len` blocks; 0 if it was removed.
    fn on_run_truncated(&mut self, run: u32, len: usize) {
        self.shared_hashes.truncate_run(run, len);
        if self.view.tree.is_chunk_free(run) {
            self.shared_hashes.free_chunk(run);
            self.ages.free_chunk(run);
            self.ancestors.free_chunk(run);
        }
    }
}
