//! Finds positions for stored blocks. A chain is placed below its parent, whose engine hash is looked up on all tiers
//! and in all groups of the stream. Blocks with an unknown parent wait for it. Blocks without tokens are placed where
//! the stream holds the same engine hash.

use crate::command::StoredRun;
use crate::hash::{EngineBlockHash, LocalBlockHash, SequenceHash};
use crate::ids::Tier;
use crate::index::Index;
use crate::index::apply::BatchApplier;
use crate::index::apply::steps::{STEP_BUDGET, Work};
use crate::index::tree::owner_set::OwnerSlot;
use crate::index::tree::{NamespaceId, Position};
use crate::index::workers::owner_state::{Orphan, Set};
use crate::index::workers::{Owner, Stream};
use smallvec::SmallVec;

impl BatchApplier<'_> {
    pub(crate) fn position(&self, owner: OwnerSlot, block: EngineBlockHash) -> Option<Position> {
        self.index.held_blocks().position(owner, block).flatten()
    }

    /// Returns the stream's owners, one per tier and group. An engine hash identifies the same prefix in all of them.
    fn stream_owners(&self) -> &[OwnerSlot] {
        self.index.registry.stream(self.stream).map_or(&[], |s| s.slots.as_slice())
    }

    /// Returns the position of a block that the stream holds, on any tier and in any group.
    fn position_anywhere(&self, owner: OwnerSlot, block: EngineBlockHash) -> Option<Position> {
        let elsewhere = || self.stream_owners().iter().find_map(|slot| self.position(*slot, block));
        self.position(owner, block).or_else(elsewhere)
    }

    /// Like [`position_anywhere`](Self::position_anywhere), within one namespace.
    pub(crate) fn position_within(
        &self,
        namespace_id: NamespaceId,
        owner: OwnerSlot,
        block: EngineBlockHash,
    ) -> Option<Position> {
        let inside = |at: &Position| {
            self.index.view.tree.run(at.run).is_some_and(|run| run.namespace_id == namespace_id.0)
        };
        let elsewhere =
            || self.stream_owners().iter().find_map(|slot| self.position(*slot, block).filter(inside));
        self.position(owner, block).filter(inside).or_else(elsewhere)
    }

    /// Places blocks without tokens where the stream holds the same engine hashes. The others wait until the stream
    /// stores them with a known position.
    pub(crate) fn place_by_hash(&mut self, owner: OwnerSlot, blocks: &[EngineBlockHash]) {
        for block in blocks {
            if self.position(owner, *block).is_none()
                && let Some(at) = self.position_anywhere(owner, *block)
            {
                self.place_at(owner, *block, at);
            }
        }
    }

    /// Places a run with tokens. On tiers other than the device, a position that the stream has for the same engine
    /// hash takes precedence over the tokens, because connectors leave out extra keys there.
    pub(crate) fn place_run(
        &mut self,
        namespace_id: NamespaceId,
        owner: OwnerSlot,
        run: &StoredRun,
        counted: bool,
    ) {
        let device = run.tier == Tier::Device;
        let whole = run.stride == 1 && run.local_hashes.len() == run.engine_hashes.len();
        let parent = run.parent.map(|parent| self.position_within(namespace_id, owner, parent));
        if device && whole && parent != Some(None) {
            return self.store_chain(namespace_id, owner, parent.flatten(), run, counted);
        }
        self.add_copies(owner, &run.engine_hashes, counted);
        if !device {
            self.place_by_hash(owner, &run.engine_hashes);
            let without_position =
                run.engine_hashes.iter().any(|block| self.position(owner, *block).is_none());
            if let Some(owner) = self.index.registry.owner_mut(owner).filter(|_| without_position) {
                owner.by_tokens = true;
            }
        }
        // Looked up again, because a run may contain its own parent.
        let after = match run.parent.map(|parent| self.position_within(namespace_id, owner, parent)) {
            None => None,
            Some(Some(at)) => Some(at),
            Some(None) => return self.store_orphans(namespace_id, owner, run),
        };
        if whole {
            self.place_chain_and_wake(namespace_id, owner, after, &run.engine_hashes, &run.local_hashes);
        } else {
            self.place_hybrid(namespace_id, owner, after, run);
        }
    }

    /// Places held blocks, consecutive from `after` on, and all blocks that waited for one of them.
    fn place_chain_and_wake(
        &mut self,
        namespace_id: NamespaceId,
        owner: OwnerSlot,
        after: Option<Position>,
        engine: &[EngineBlockHash],
        local: &[LocalBlockHash],
    ) {
        let placed = self.place_held_chain(namespace_id, owner, after, engine, local, Set::default());
        self.wake(owner, placed);
    }

    /// Returns true if other blocks may get a position when `owner` places blocks.
    pub(crate) fn has_waiters(&self, owner: OwnerSlot) -> bool {
        self.stream_owners().iter().any(|slot| self.waits_for(*slot, owner))
    }

    /// Returns true if blocks of `slot` may get a position when `owner` places blocks.
    fn waits_for(&self, slot: OwnerSlot, owner: OwnerSlot) -> bool {
        self.index.registry.owner(slot).is_some_and(|holder| {
            let by_engine_hash = slot != owner && (holder.blocks.without_position() > 0 || holder.by_tokens);
            by_engine_hash || holder.blocks.orphans() > 0
        })
    }

    /// Queues the placement of all blocks that waited for one of these blocks of `owner`.
    pub(crate) fn wake(&mut self, owner: OwnerSlot, placed: Vec<(EngineBlockHash, Position)>) {
        if placed.is_empty() || !self.has_waiters(owner) {
            return;
        }
        for (block, at) in placed {
            self.defer(Work::Wake { owner, block, at });
        }
    }

    /// Places the blocks that waited for a block which `owner` holds at `at`: its children, and the same engine hash of
    /// other owners. This includes blocks of `owner` itself, which may get a position when children of other owners are
    /// placed.
    pub(crate) fn wake_at(&mut self, owner: OwnerSlot, block: EngineBlockHash, at: Position) {
        let namespace_id = self.index.view.tree.run(at.run).map(|run| NamespaceId(run.namespace_id));
        let siblings: SmallVec<[OwnerSlot; 8]> = self.stream_owners().into();
        self.index.work_done += siblings.len();
        for slot in siblings {
            self.correct_position(owner, slot, block, at);
            let Some(holder) = self.index.registry.owner_mut(slot) else { continue };
            if holder.blocks.has_no_position(block) {
                self.place_at(slot, block, at);
                self.outcome.joined += 1;
            }
            let Some(holder) = self.index.registry.owner_mut(slot) else { continue };
            let orphans = holder.blocks.take_waiting(block, STEP_BUDGET);
            self.index.work_done += orphans.len();
            if orphans.len() == STEP_BUDGET {
                // There may be more.
                self.defer(Work::Wake { owner, block, at });
            }
            for orphan in orphans.into_iter().filter(|orphan| Some(orphan.namespace.id()) == namespace_id) {
                self.outcome.joined += 1;
                let (block, local) = ([orphan.block], [orphan.local]);
                let placed = self.place_held_chain(
                    orphan.namespace.id(),
                    slot,
                    Some(at),
                    &block,
                    &local,
                    Set::default(),
                );
                for (block, at) in placed {
                    self.defer(Work::Wake { owner: slot, block, at });
                }
            }
        }
    }

    /// Moves a block that `slot` placed by tokens alone to the position that the device has for it.
    fn correct_position(&mut self, owner: OwnerSlot, slot: OwnerSlot, block: EngineBlockHash, at: Position) {
        let registry = &self.index.registry;
        let device = registry.owner(owner).is_some_and(|owner| owner.tier == Tier::Device);
        if !device || !registry.owner(slot).is_some_and(|holder| holder.by_tokens) {
            return;
        }
        let Some(old) = self.position(slot, block).filter(|old| *old != at) else { return };
        self.index.make_hashes_private(old.run, slot);
        let Some(holder) = self.index.registry.owner_mut(slot) else { return };
        if holder.blocks.remove_hash_at(old) {
            self.notify_removed(slot, old);
            self.index.release(old, slot);
        }
        self.place_at(slot, block, at);
    }

    /// Makes `owner` hold a block at a position that another owner of the stream has for it.
    pub(crate) fn place_at(&mut self, owner: OwnerSlot, block: EngineBlockHash, at: Position) {
        let Some(namespace_id) = self.index.view.tree.run(at.run).map(|run| NamespaceId(run.namespace_id))
        else {
            return;
        };
        let Some(hash) = self.index.view.tree.hash_at(at) else { return };
        if self.index.registry.stream(self.stream).is_some_and(Stream::has_holes) {
            self.index.allow_holes_in(namespace_id);
        }
        if self.index.place_block(owner, block, at) {
            self.notify_stored(owner, namespace_id, None, &[hash]);
        }
        self.detect_neighbours(owner, namespace_id, at);
    }

    /// Records that an owner's engine hashes stand for single blocks, not for chunks, once it holds two neighbouring
    /// blocks.
    fn detect_neighbours(&mut self, slot: OwnerSlot, namespace_id: NamespaceId, at: Position) {
        let Index { registry, view, .. } = &mut *self.index;
        let unit = view.namespaces.get(namespace_id).map_or(1, |namespace| namespace.block_size);
        let block_size =
            |owner: &Owner| registry.stream(owner.stream).map_or(0, |s| s.groups.block_size(owner.group));
        let stride = registry.owner(slot).map_or(0, block_size).checked_div(unit).unwrap_or(1).max(1);
        let Some(owner) = registry.owner_mut(slot) else { return };
        if owner.block_size == 0 && !owner.has_neighbours {
            let holds = |offset| view.tree.holds(Position { offset, ..at }, slot);
            owner.has_neighbours =
                at.offset.checked_sub(stride).is_some_and(holds) || holds(at.offset + stride);
        }
    }

    /// Places held blocks, each one below the previous one. Returns all newly placed ones with their positions. `fresh`
    /// are blocks that the same event placed just before: a repetition of their engine hashes is ignored.
    pub(crate) fn place_held_chain(
        &mut self,
        namespace_id: NamespaceId,
        owner: OwnerSlot,
        mut after: Option<Position>,
        engine: &[EngineBlockHash],
        local: &[LocalBlockHash],
        mut fresh: Set<EngineBlockHash>,
    ) -> Vec<(EngineBlockHash, Position)> {
        let mut placed = Vec::new();
        let mut from = 0;
        while from < engine.len() {
            // A further copy of a placed block stays where it is, and the chain continues below it.
            let known = if fresh.contains(&engine[from]) { None } else { self.position(owner, engine[from]) };
            if let Some(position) = known {
                if self.index.view.tree.run(position.run).is_none_or(|run| run.namespace_id != namespace_id.0)
                {
                    // The engine hash is in another namespace: the rest of the chain cannot be placed below it.
                    break;
                }
                self.index.ages.touch(position.run);
                after = Some(position);
                from += 1;
                fresh.clear();
                continue;
            }
            let new =
                |block: &&EngineBlockHash| fresh.contains(*block) || self.position(owner, **block).is_none();
            let range = from..from + engine[from..].iter().take_while(new).count();
            let blocks = &engine[range.clone()];
            // Chained from the actual position of the previous block, so that a run contains only blocks that follow
            // each other, whatever hashes an engine repeats.
            let mut before = after.and_then(|at| self.index.view.tree.hash_at(at));
            let chained = local[range.clone()].iter().map(|local| {
                let hash = SequenceHash::chain(before, *local);
                before = Some(hash);
                hash
            });
            let hashes: Vec<SequenceHash> = chained.collect();
            after = self.place_unpositioned(namespace_id, owner, after, blocks, &hashes);
            placed.extend(blocks.iter().filter_map(|block| Some((*block, self.position(owner, *block)?))));
            from = range.end;
            fresh.clear();
        }
        placed
    }

    /// Places held blocks without a position on the chain `hashes`. Returns the position of the last one.
    fn place_unpositioned(
        &mut self,
        namespace_id: NamespaceId,
        owner: OwnerSlot,
        after: Option<Position>,
        engine: &[EngineBlockHash],
        hashes: &[SequenceHash],
    ) -> Option<Position> {
        let (mut at, mut parent, mut last) = (0, after, after);
        while at < hashes.len() {
            let stretch = self.index.ensure_stretch(namespace_id, parent, &hashes[at..]);
            let run = stretch.position.run;
            for offset in stretch.position.offset..stretch.position.offset + stretch.n as u32 {
                // If an event lists an engine hash twice, the first position counts.
                let here = Position { run, offset };
                if self.position(owner, engine[at]).is_none()
                    && self.index.place_block(owner, engine[at], here)
                {
                    self.notify_stored(owner, namespace_id, None, &hashes[at..=at]);
                }
                last = self.position(owner, engine[at]);
                (at, parent) = (at + 1, Some(here));
            }
            self.index.trim(run);
        }
        last
    }

    /// Keeps a run with an unknown parent. If the stream holds one of its blocks elsewhere, that block is placed there
    /// and the rest below it. Until then, every block waits for the previous one.
    fn store_orphans(&mut self, namespace_id: NamespaceId, owner: OwnerSlot, run: &StoredRun) {
        let (engine, local) = (&run.engine_hashes, &run.local_hashes);
        if run.stride != 1 || local.len() != engine.len() {
            return self.place_by_hash(owner, engine);
        }
        let stream = self.index.registry.stream(self.stream);
        let simple = stream.is_none_or(|stream| stream.groups.is_simple(&stream.spec.groups));
        let max = self.index.limits.max_orphans_per_owner;
        let Some(namespace_ref) = self.index.namespace_ref(namespace_id) else { return };
        let mut parent = run.parent;
        let mut is_elsewhere = parent.is_some_and(|parent| self.position_anywhere(owner, parent).is_some());
        for (i, block) in engine.iter().enumerate() {
            let known = self.position_anywhere(owner, *block);
            if let Some(at) = known.and_then(|_| self.position_within(namespace_id, owner, *block)) {
                if self.position(owner, *block).is_none() {
                    self.place_at(owner, *block, at);
                }
                return self.place_chain_and_wake(
                    namespace_id,
                    owner,
                    Some(at),
                    &engine[i + 1..],
                    &local[i + 1..],
                );
            }
            // Blocks in another namespace, and those below them, cannot be joined here. But groups and tiers with
            // different block sizes have different namespaces, so the block itself is placed there.
            if let Some(at) = known.filter(|_| !simple && self.position(owner, *block).is_none()) {
                self.place_at(owner, *block, at);
            }
            let below = std::mem::replace(&mut is_elsewhere, known.is_some());
            if below || is_elsewhere {
                parent = Some(*block);
                continue;
            }
            let Some(holder) = self.index.registry.owner_mut(owner) else { return };
            if let Some(parent) = parent {
                if holder.blocks.orphans() < max {
                    let orphan = Orphan { block: *block, namespace: namespace_ref.clone(), local: local[i] };
                    holder.blocks.wait_for(parent, orphan);
                    self.outcome.orphaned += 1;
                } else {
                    self.outcome.unjoinable += 1;
                }
            }
            parent = Some(*block);
        }
    }
}
