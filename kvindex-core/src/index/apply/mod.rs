//! Applies the events of a batch: stored, removed and cleared blocks. [`place`] finds the positions of stored blocks.

pub(crate) mod content_hashes;
pub(crate) mod hybrid;
pub(crate) mod place;
pub(crate) mod remove;
pub(crate) mod report_mode;
pub(crate) mod steps;
pub(crate) mod store;

use std::sync::Arc;

use crate::command::StoredRun;
use crate::engine::gcd;
use crate::hash::EngineBlockHash;
use crate::ids::{BatchSeq, Group, Tier};
use crate::index::Index;
use crate::index::apply::report_mode::ReportModeDetector;
use crate::index::apply::steps::{STEP_BUDGET, Work};
use crate::index::journal::{Removal, RemovalCause};
use crate::index::outcome::{ChangeEvent, Outcome};
use crate::index::tree::namespaces::NamespaceKey;
use crate::index::tree::owner_set::OwnerSlot;
use crate::index::tree::{NamespaceId, Position};
use crate::index::workers::owner_state::CopyRemoval;
use crate::index::workers::{Coverage, Owner, Stream};
use crate::limits::MAX_BLOCK_SIZE;
use crate::worker::CopyPolicy;

/// The index while one batch of one stream is applied.
pub(crate) struct BatchApplier<'a> {
    pub(crate) index: &'a mut Index,
    pub(crate) stream: u32,
    pub(crate) batch: BatchSeq,
    pub(crate) at_ms: u64,
    pub(crate) on_change: &'a mut dyn FnMut(ChangeEvent<'_>),
    pub(crate) outcome: &'a mut Outcome,
}

impl BatchApplier<'_> {
    /// Updates the properties of a stored run's KV-cache group. Returns true if the run has blocks to store.
    pub(crate) fn begin_store(&mut self, run: &StoredRun) -> bool {
        self.index.ages.tick();
        if run.block_size.saturating_mul(run.stride) > MAX_BLOCK_SIZE {
            self.refuse(run);
            return false;
        }
        self.update_group(run);
        !run.engine_hashes.is_empty()
    }

    fn refuse(&mut self, run: &StoredRun) {
        self.outcome.refused += run.engine_hashes.len() as u64;
        self.mark_incomplete();
    }

    /// Returns true if a router may have requested the run as a report of a cache hit. Its blocks then do not count as
    /// further copies: a match may become too short, as after any gap, but not too long.
    fn may_be_requested_report(&self, run: &StoredRun) -> bool {
        run.parent.is_none()
            && run.tier == Tier::Device
            && self.index.registry.stream(self.stream).is_some_and(Stream::accepts_reports)
    }

    /// Stores `run`, which is all or a part of the `announced` run.
    pub(crate) fn store(&mut self, run: &StoredRun, announced: &StoredRun) {
        let Some((namespace_id, owner, counted)) = self.open_store_target(run, announced.engine_hashes.len())
        else {
            return self.refuse(run);
        };
        let counted = counted && !self.may_be_requested_report(announced);
        let by_content = self.uses_content_hashes(owner).unwrap_or(run.scheme.content_only);
        // An owner has either content hashes or prefix hashes. Runs of the other kind are placed by engine hash only.
        let whole = run.local_hashes.len() == run.engine_hashes.len();
        let namespace_id =
            namespace_id.filter(|_| run.scheme.content_only == by_content && (whole || !by_content));
        if by_content {
            let copies = run.engine_hashes.iter().map(|block| self.add_copy(owner, *block, counted));
            let new: Vec<bool> = copies.collect();
            return self.store_content(namespace_id, owner, run, &new);
        }
        match namespace_id {
            None => {
                self.add_copies(owner, &run.engine_hashes, counted);
                self.place_by_hash(owner, &run.engine_hashes);
            }
            Some(namespace_id) => self.place_run(namespace_id, owner, run, counted),
        }
    }

    /// Returns true if an owner's engine hashes cover content only, `None` if it holds no blocks.
    fn uses_content_hashes(&self, owner: OwnerSlot) -> Option<bool> {
        let blocks = &self.index.registry.owner(owner)?.blocks;
        let known = blocks.content_count() > 0;
        (known || !blocks.is_empty()).then_some(known)
    }

    /// Updates the properties of the run's KV-cache group, and whether queries may treat the stream as a simple one.
    fn update_group(&mut self, run: &StoredRun) {
        let Some(stream) = self.index.registry.stream_mut(self.stream) else { return };
        let simple = stream.groups.is_simple(&stream.spec.groups);
        stream.groups.learn(run);
        if simple != stream.groups.is_simple(&stream.spec.groups) {
            self.index.update_plain_owners(self.stream);
            self.index.allow_holes(self.stream);
        }
    }

    /// Returns true if the run repeats held blocks without being a new copy, see
    /// [`apply::report_mode`](crate::index::apply::report_mode).
    pub(crate) fn is_repeated_hit(&mut self, run: &StoredRun) -> bool {
        let Some(stream) = self.index.registry.stream(self.stream) else { return false };
        let counted = stream.spec.copies == CopyPolicy::Count && stream.profile.may_announce_hits();
        if run.tier != Tier::Device || !counted || self.may_be_requested_report(run) {
            return false;
        }
        let (batch, group, blocks) = (self.batch, run.group, run.engine_hashes.as_slice());
        let owner = self.index.registry.find_owner(self.stream, &Tier::Device, group);
        let on_device = |block: &EngineBlockHash| {
            owner.is_some_and(|owner| self.index.held_blocks().position(owner, *block).is_some())
        };
        let repeats = run.parent.is_none() && blocks.iter().all(on_device);
        let continues = run.parent.is_some() && stream.report_mode.expects_continuation(batch, group);
        let new = continues && blocks.first().is_some_and(|first| !on_device(first));
        let owner = owner.and_then(|owner| self.index.registry.owner(owner)).filter(|_| repeats);
        let copies =
            |owner: &Owner| blocks.iter().map(|block| (*block, owner.blocks.copies(*block))).collect();
        let copies: Vec<(EngineBlockHash, u32)> = owner.map(copies).unwrap_or_default();
        let Some(stream) = self.index.registry.stream_mut(self.stream) else { return false };
        if run.parent.is_none()
            && let Some(uncounted) = stream.report_mode.record_echo(batch, group, blocks, repeats)
        {
            return uncounted;
        }
        if repeats {
            return stream.report_mode.record_repeat(batch, group, &copies);
        }
        let copies = stream.report_mode.record_store(batch, group, run.parent, new);
        if !copies.is_empty() {
            self.defer(Work::UndoCopies { copies });
        }
        false
    }

    /// Removes copies that were counted for repeated hits, last ones first, up to the limit of a step.
    pub(crate) fn undo_copies(&mut self, mut copies: Vec<(Group, EngineBlockHash, u32)>) {
        while self.index.work_done < STEP_BUDGET
            && let Some((group, block, times)) = copies.pop()
        {
            self.index.work_done += 1;
            self.remove(&Tier::Device, group, &[block]);
            if times > 1 {
                copies.push((group, block, times - 1));
            }
        }
        if !copies.is_empty() {
            self.defer(Work::UndoCopies { copies });
        }
    }

    /// Returns the namespace of a run (`None` if it has no tokens), its owner, and whether copies are counted. Returns
    /// `None` if a limit is exceeded.
    fn open_store_target(
        &mut self,
        run: &StoredRun,
        announced: usize,
    ) -> Option<(Option<NamespaceId>, OwnerSlot, bool)> {
        let stream = self.index.registry.stream(self.stream)?;
        let spec = Arc::clone(&stream.spec);
        let key = NamespaceKey { tenant: &spec.tenant, model: &spec.model, lora: run.lora.as_deref() };
        let counted = spec.copies == CopyPolicy::Count;
        let has_holes = stream.has_holes();
        let in_chunks = stream.profile.offloads_in_chunks() && run.tier != Tier::Device;
        let namespace_id = if run.local_hashes.is_empty() {
            None
        } else {
            Some(self.index.intern(key, run.block_size, run.scheme)?)
        };
        if let Some(namespace_id) = namespace_id.filter(|_| has_holes) {
            self.index.allow_holes_in(namespace_id);
        }
        let owner = self.index.open_owner(self.stream, &run.tier, run.group)?;
        if let Some(owner) = self.index.registry.owner_mut(owner) {
            owner.block_size = owner.block_size.max(run.block_size.saturating_mul(run.stride));
            if in_chunks {
                owner.chunk = gcd(owner.chunk, u32::try_from(announced).unwrap_or(u32::MAX));
            }
        }
        Some((namespace_id, owner, counted))
    }

    /// Adds a copy of each block. Blocks that were not held get no position yet.
    pub(crate) fn add_copies(&mut self, owner: OwnerSlot, blocks: &[EngineBlockHash], counted: bool) {
        for block in blocks {
            self.add_copy(owner, *block, counted);
        }
    }

    /// Adds a copy of a block; if `counted` is false, only the first one. Returns true if it is the first.
    pub(crate) fn add_copy(&mut self, slot: OwnerSlot, block: EngineBlockHash, counted: bool) -> bool {
        let held = self.index.held_blocks().position(slot, block).is_some();
        let Some(owner) = self.index.registry.owner_mut(slot) else { return false };
        if held {
            self.outcome.copies += 1;
            if counted {
                owner.blocks.add_copy(block);
            }
        } else {
            owner.blocks.add(block);
            self.index.entries += 1;
            self.outcome.stored += 1;
        }
        !held
    }

    pub(crate) fn remove(&mut self, tier: &Tier, group: Group, hashes: &[EngineBlockHash]) {
        let Some(slot) = self.index.registry.find_owner(self.stream, tier, group) else {
            self.outcome.removed_unknown += hashes.len() as u64;
            return;
        };
        let own = self
            .index
            .registry
            .owner(slot)
            .filter(|owner| hashes.len() > 1 && owner.blocks.private_count() > 0);
        if let Some(owner) = own {
            owner.blocks.prefetch(hashes);
        }
        let mut rest = hashes;
        while let Some(block) = rest.first() {
            let n = self.remove_range(slot, rest, (tier, group));
            rest = &rest[n.max(1)..];
            if n > 0 {
                continue;
            }
            match self.index.take_copy(slot, *block) {
                CopyRemoval::Unknown => self.outcome.removed_unknown += 1,
                CopyRemoval::OthersRemain => {}
                CopyRemoval::Last(position) => {
                    self.outcome.removed += 1;
                    self.on_last_copy_removed(slot, *block, position, RemovalCause::Removed, (tier, group));
                }
            }
        }
    }

    /// Updates the index after the last copy of a block, which was at `position`, was removed from an owner.
    pub(crate) fn on_last_copy_removed(
        &mut self,
        slot: OwnerSlot,
        block: EngineBlockHash,
        position: Option<Position>,
        cause: RemovalCause,
        (tier, group): (&Tier, Group),
    ) {
        if let Some(stream) = self.index.registry.stream_mut(self.stream) {
            stream.report_mode.record_removal(group, block);
        }
        let Some(owner) = self.index.registry.owner_mut(slot) else { return };
        self.index.entries -= 1;
        let gone = position.is_some_and(|at| owner.blocks.remove_hash_at(at));
        if let Some(at) = position.filter(|_| gone) {
            self.release_and_record(slot, at, cause, (tier, group));
        }
        self.forget_content(slot, block);
    }

    fn forget_content(&mut self, slot: OwnerSlot, block: EngineBlockHash) {
        let Some(owner) = self.index.registry.owner(slot) else { return };
        if owner.blocks.content_count() == 0 {
            return;
        }
        let Some(content) = owner.blocks.content_of(block) else { return };
        self.index.work_done += content.positions.len();
        for (namespace_id, hash) in content.positions.clone() {
            if let Some(run) = self.index.view.tree.head(namespace_id, hash) {
                self.index.release(Position { run, offset: 0 }, slot);
            }
        }
        if let Some(owner) = self.index.registry.owner_mut(slot) {
            owner.blocks.prune_stale_contents();
        }
    }

    /// Removes an owner from the holders of a block, and reports this to the journal and to subscribers.
    fn release_and_record(
        &mut self,
        slot: OwnerSlot,
        at: Position,
        cause: RemovalCause,
        (tier, group): (&Tier, Group),
    ) {
        let Index { view, registry, journal, has_listeners, .. } = &mut *self.index;
        let Some(stream) = registry.stream(self.stream) else { return };
        if let (Some(block), Some(run)) = (view.tree.hash_at(at), view.tree.run(at.run)) {
            let (batch, at_ms) = (self.batch, self.at_ms);
            journal.record(Removal::new((block, batch, at_ms), stream.serial, cause), tier);
            let has_listeners =
                matches!(cause, RemovalCause::Removed | RemovalCause::Evicted) && *has_listeners;
            if let Some(namespace) =
                view.namespaces.get(NamespaceId(run.namespace_id)).filter(|_| has_listeners)
            {
                let stream = &stream.id;
                (self.on_change)(ChangeEvent::Removed { stream, batch, tier, group, namespace, block });
            }
        }
        self.index.release(at, slot);
    }

    /// Drops the blocks of a stream whose engine has cleared its cache. The stream's coverage is complete again if no
    /// block can be left: after a clear of all tiers, or of the only tier in use.
    pub(crate) fn clear(&mut self, tier: Option<&Tier>) {
        self.drop_blocks(tier, RemovalCause::Cleared);
        let Some(stream) = self.index.registry.stream_mut(self.stream) else { return };
        stream.report_mode = ReportModeDetector::default();
        stream.silent_clear |= stream.other_tiers;
        stream.missed_events &= tier.is_some();
        if tier.is_none() || stream.slots.is_empty() && !stream.other_tiers && !stream.missed_events {
            stream.stamp.coverage = Coverage::Complete;
        } else if stream.slots.is_empty() && stream.stamp.coverage == Coverage::Suspect {
            // Without blocks, results can no longer be too high.
            stream.stamp.coverage = Coverage::Incomplete;
        }
    }

    /// Reports to subscribers that an owner no longer holds the block at this position.
    pub(crate) fn notify_removed(&mut self, slot: OwnerSlot, at: Position) {
        let Self { index, on_change, batch, .. } = self;
        let Some((run, block)) = index.view.tree.run(at.run).zip(index.view.tree.hash_at(at)) else { return };
        let stream = index.registry.stream(self.stream);
        let parts = stream
            .zip(index.registry.owner(slot))
            .zip(index.view.namespaces.get(NamespaceId(run.namespace_id)));
        if let Some(((stream, owner), namespace)) = parts {
            let (stream, tier, group, batch) = (&stream.id, &owner.tier, owner.group, *batch);
            on_change(ChangeEvent::Removed { stream, batch, tier, group, namespace, block });
        }
    }

    /// Drops all blocks of the stream, on one tier or on all.
    pub(crate) fn drop_blocks(&mut self, tier: Option<&Tier>, cause: RemovalCause) {
        let Some(stream) = self.index.registry.stream(self.stream) else { return };
        let (slots, id) = (stream.slots.clone(), stream.id.clone());
        let mut dropped = 0;
        for slot in slots {
            let Some(owner) = self.index.registry.owner(slot) else { continue };
            if tier.is_some_and(|tier| owner.tier != *tier) {
                continue;
            }
            dropped += self.drop_owner(slot, cause);
        }
        self.index.update_plain_owners(self.stream);
        self.outcome.dropped += dropped;
        if let Some(stream) = self.index.registry.stream_mut(self.stream).filter(|_| tier.is_none()) {
            (stream.report_mode, stream.silent_clear) = (ReportModeDetector::default(), false);
        }
        if dropped > 0 {
            (self.on_change)(ChangeEvent::Cleared { stream: &id, tier, blocks: dropped });
        }
    }

    /// Closes an owner: it holds no blocks from now on, and is removed from its runs later. Returns how many it held.
    fn drop_owner(&mut self, slot: OwnerSlot, cause: RemovalCause) -> u64 {
        let serial = self.index.registry.stream(self.stream).map_or(0, |stream| stream.serial);
        let Some(owner) = self.index.close_owner(slot) else { return 0 };
        let held = owner.blocks.len();
        self.index.entries -= held;
        self.defer(Work::Release { slot, owner: Box::new(owner), serial, cause });
        held as u64
    }

    /// Removes a closed owner from its last run, end first, and queues the next one. After the last run, frees the
    /// owner's memory and its slot.
    pub(crate) fn release_closed(
        &mut self,
        slot: OwnerSlot,
        mut owner: Box<Owner>,
        serial: u32,
        cause: RemovalCause,
    ) {
        self.index.work_done += 1;
        let Some(number) = owner.runs.pop_last() else {
            if owner.blocks.free_some() {
                self.index.work_done += STEP_BUDGET / 4;
                return self.defer(Work::Release { slot, owner, serial, cause });
            }
            return self.index.registry.free_slot(slot);
        };
        for part in self.index.parts_of(number, slot).into_iter().rev() {
            self.index.work_done += 1 + part.len() / 8;
            let Index { view, journal, .. } = &mut *self.index;
            let blocks =
                view.tree.run(number).and_then(|run| run.blocks.get(part.start as usize..part.end as usize));
            for block in blocks.unwrap_or_default().iter().rev() {
                journal.record(Removal::new((*block, self.batch, self.at_ms), serial, cause), &owner.tier);
            }
            self.index.release_range(Position { run: number, offset: part.start }, part.len(), slot);
        }
        self.index.shared_hashes.unmark_private(number, slot);
        self.defer(Work::Release { slot, owner, serial, cause });
    }

    pub(crate) fn mark_suspect(&mut self) {
        if let Some(stream) = self.index.registry.stream_mut(self.stream) {
            (stream.stamp.coverage, stream.missed_events) = (Coverage::Suspect, true);
        }
    }

    pub(crate) fn mark_incomplete(&mut self) {
        if let Some(stream) = self.index.registry.stream_mut(self.stream)
            && stream.stamp.coverage == Coverage::Complete
        {
            stream.stamp.coverage = Coverage::Incomplete;
        }
    }
}
