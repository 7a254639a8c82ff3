//! Keeps a unit of a window with [small blocks](crate::hash_unit) in the tree only while the engine
//! holds all its [parts](crate::index::blocks::parts). These are rules of version 2; a unit that was
//! stored before has no parts, and counts by its last block.
//!
//! vLLM lists equally many blocks of each unit, so an event's hashes show the parts without tokens
//! or positions. For example, with two blocks in each unit:
//!
//! ```text
//! stored  a b c d      `a` is the part of the unit `b`, and `c` that of `d`; both units are placed
//! removed c            `d` is still held, but loses its position
//! stored  c e          another prompt brings `c` back; `d` and `e` are placed
//! ```
//!
//! With lookahead, a unit can be *split* between two events, because the hash of its last block waits
//! for the next token. The first event does not show at which end it is incomplete, so it is cut from
//! both. The wrong cut names blocks inside units, which never get a position. The second event finds
//! the unit's first parts at its parent.
//!
//! The units of a part are visited only when its first copy comes or its last one goes, and in steps
//! of bounded work. So a system prompt that ends inside a unit costs nothing extra.

use std::ops::Range;

use smallvec::SmallVec;

use super::applier::{Applier, STEP_BUDGET, Task};
use crate::command::StoredChain;
use crate::hash::EngineBlockHash;
use crate::ids::Tier;
use crate::index::blocks::parts::Parts;
use crate::index::journal::{Removal, RemovalCause};
use crate::tree::owner_set::OwnerNumber;
use crate::version::Version;

/// Maximum number of small blocks in a unit for which parts are recorded. It bounds the work for
/// one unit. DeepSeek-V4 needs 16.
const MAX_BLOCKS_PER_UNIT: usize = 64;

type BlockList = SmallVec<[EngineBlockHash; 16]>;

impl Applier<'_> {
    /// Records the parts of the units among the blocks `held` of a chain without local hashes.
    pub(super) fn record_parts(
        &mut self,
        owner: OwnerNumber,
        chain: &StoredChain,
        held: Range<usize>,
    ) {
        if self.version() < Version::TWO {
            return;
        }
        if chain.tier == Tier::Device {
            self.cut_into_units(owner, chain, held);
        } else {
            self.copy_parts_from_device(owner, chain, held);
        }
    }

    fn cut_into_units(&mut self, owner: OwnerNumber, chain: &StoredChain, held: Range<usize>) {
        let stream = self.stream();
        let per_unit = stream.needed_blocks_per_unit(chain.group);
        let parts = self.index.blocks.owner(owner).parts();
        if !(2..=MAX_BLOCKS_PER_UNIT).contains(&per_unit) || parts.is_some_and(Parts::is_uneven) {
            return;
        }
        let blocks = &chain.engine_hashes;
        let is_incomplete = !blocks.len().is_multiple_of(per_unit);
        let may_be_split = is_incomplete && chain.scheme.lookahead > 0;
        // A drafter lists incomplete units, and its hits need no whole ones. A window does so only
        // if a unit is split, or at the event's start after a load from another tier.
        if is_incomplete && !may_be_split && !stream.other_tiers {
            return self.index.blocks.mark_uneven(owner);
        }
        let earlier = chain.parent.filter(|_| may_be_split);
        let earlier = earlier.map_or_else(BlockList::new, |parent| self.begun_unit(owner, parent));
        let ends_unit = |at: &usize| {
            (blocks.len() - 1 - at).is_multiple_of(per_unit)
                || may_be_split && (at + 1).is_multiple_of(per_unit)
        };
        for last in held.filter(ends_unit) {
            let listed = &blocks[(last + 1).saturating_sub(per_unit)..last];
            let missing = per_unit - 1 - listed.len();
            let mut parts =
                BlockList::from_slice(&earlier[earlier.len().saturating_sub(missing)..]);
            parts.extend_from_slice(listed);
            self.index.blocks.add_parts(owner, blocks[last], &parts);
        }
    }

    /// Returns the blocks up to an event's `parent`, if that lies inside a unit.
    fn begun_unit(&self, owner: OwnerNumber, parent: EngineBlockHash) -> BlockList {
        let blocks = &self.index.blocks;
        if !blocks.holds(owner, parent) || self.position(owner, parent).is_some() {
            return BlockList::new();
        }
        let before = blocks.owner(owner).unit_parts(parent);
        before.iter().copied().chain([parent]).collect()
    }

    /// Other tiers announce each chunk of a window alone, by its last block. So their events do not
    /// show which blocks form a unit.
    fn copy_parts_from_device(
        &mut self,
        owner: OwnerNumber,
        chain: &StoredChain,
        held: Range<usize>,
    ) {
        let stream = self.stream();
        let Some(device) = stream.find_owner(&Tier::Device, chain.group) else {
            return;
        };
        let device = device.number;
        let Some(chunk) = stream.known_chunk(&chain.tier) else {
            return;
        };
        let chunk = chunk.max(1) as usize;
        for unit in &chain.engine_hashes[held] {
            let on_device = self.index.blocks.owner(device).unit_parts(*unit);
            let chunk_ends = on_device.iter().skip(on_device.len() % chunk);
            let parts: BlockList = chunk_ends.step_by(chunk).copied().collect();
            if !parts.is_empty() {
                self.index.blocks.add_parts(owner, *unit, &parts);
            }
        }
    }

    /// Queues the update of the units that have a part which the owner lacks. Call it before blocks
    /// are added, and after they are removed.
    pub(super) fn queue_units(&mut self, owner: OwnerNumber, blocks: &[EngineBlockHash]) {
        let held = &self.index.blocks;
        let Some(parts) = held.owner(owner).parts() else {
            return;
        };
        let changes_units = |part: &EngineBlockHash| {
            !held.holds(owner, *part) && parts.units_with(*part, None).next().is_some()
        };
        let changed: BlockList = blocks.iter().copied().filter(changes_units).collect();
        for part in changed {
            self.defer(Task::UpdateUnits {
                owner,
                part,
                after: None,
            });
        }
    }

    /// Places the units of a part that the owner holds, or unplaces those of one that it lacks.
    /// Begins behind the unit `after`.
    pub(super) fn update_units(
        &mut self,
        owner: OwnerNumber,
        part: EngineBlockHash,
        after: Option<EngineBlockHash>,
    ) {
        let blocks = &self.index.blocks;
        let is_held = blocks.holds(owner, part);
        let Some(parts) = blocks.owner(owner).parts() else {
            return;
        };
        let units = parts.units_with(part, after);
        let units: BlockList = units.take(STEP_BUDGET / MAX_BLOCKS_PER_UNIT).collect();
        if let Some(last) = units.last().copied()
            && parts.units_with(part, Some(last)).next().is_some()
        {
            let after = Some(last);
            self.defer(Task::UpdateUnits { owner, part, after });
        }
        for unit in units {
            *self.work_done += 1 + self.index.blocks.owner(owner).unit_parts(unit).len();
            if is_held {
                self.place_by_hash(owner, &[unit]);
            } else {
                self.unplace_unit(owner, unit);
            }
        }
    }

    fn unplace_unit(&mut self, owner: OwnerNumber, unit: EngineBlockHash) {
        let Some(at) = self.position(owner, unit) else {
            return;
        };
        let stream = &self.index.workers[self.origin.stream_number];
        let removal = Removal::new(
            self.index.blocks.tree().hash_at(at),
            self.origin.batch,
            self.origin.at_ms,
            stream.serial,
            RemovalCause::Removed,
        );
        self.index
            .journal
            .record(removal, &stream.owner(owner).tier);
        self.unplace(owner, unit, at);
    }
}
