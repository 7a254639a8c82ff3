//! Fast path for the ordinary removal: consecutive blocks that are held by shared hashes in one copy each are removed
//! together. Engines evict chains from their ends, block by block, so most events contain a single such range.

use crate::hash::EngineBlockHash;
use crate::ids::{Group, Tier};
use crate::index::apply::BatchApplier;
use crate::index::journal::{Removal, RemovalCause};
use crate::index::outcome::ChangeEvent;
use crate::index::tree::owner_set::OwnerSlot;
use crate::index::tree::{NamespaceId, Position};

/// Consecutive blocks of one run, in the order in which an event lists them.
#[derive(Debug, Clone, Copy)]
struct BlockRange {
    first: Position,
    n: usize,
    /// True if the last block is listed first.
    backwards: bool,
}

impl BlockRange {
    fn start(self) -> Position {
        let back = if self.backwards { self.n as u32 - 1 } else { 0 };
        Position { run: self.first.run, offset: self.first.offset - back }
    }

    fn offsets(self) -> impl Iterator<Item = u32> {
        let first = self.first.offset;
        (0..self.n as u32).map(move |i| if self.backwards { first - i } else { first + i })
    }
}

impl BatchApplier<'_> {
    /// Removes as many of `hashes` as form one range of blocks held by shared hashes in one copy each. Returns their
    /// number; 0 if the first block needs the general path.
    pub(crate) fn remove_range(
        &mut self,
        slot: OwnerSlot,
        hashes: &[EngineBlockHash],
        (tier, group): (&Tier, Group),
    ) -> usize {
        let Some(range) = self.removable_range(slot, hashes) else { return 0 };
        let index = &mut *self.index;
        let (Some(stream), Some(run)) =
            (index.registry.stream_mut(self.stream), index.view.tree.run(range.first.run))
        else {
            return 0;
        };
        let (batch, at_ms) = (self.batch, self.at_ms);
        let namespace_id = index.has_listeners.then_some(NamespaceId(run.namespace_id));
        let namespace = namespace_id.and_then(|id| index.view.namespaces.get(id));
        for (offset, engine_hash) in range.offsets().zip(hashes) {
            stream.report_mode.record_removal(group, *engine_hash);
            let block = run.blocks[offset as usize];
            index
                .journal
                .record(Removal::new((block, batch, at_ms), stream.serial, RemovalCause::Removed), tier);
            if let Some(namespace) = namespace {
                let stream = &stream.id;
                (self.on_change)(ChangeEvent::Removed { stream, batch, tier, group, namespace, block });
            }
        }
        if let Some(owner) = index.registry.owner_mut(slot) {
            debug_assert!(
                !owner.blocks.holds_any_private(&hashes[..range.n]),
                "a hash is both shared and private"
            );
            owner.blocks.remove_shared(range.n);
            owner.last_removed = Some(range.start());
        }
        index.entries -= range.n;
        self.outcome.removed += range.n as u64;
        index.release_range(range.start(), range.n, slot);
        range.n
    }

    /// Returns the longest range that `hashes` start with, if the owner holds all of it by shared hashes in one copy
    /// each.
    fn removable_range(&self, slot: OwnerSlot, hashes: &[EngineBlockHash]) -> Option<BlockRange> {
        let index = &*self.index;
        let owner = index.registry.owner(slot)?;
        if !owner.blocks.can_remove_ranges() {
            return None;
        }
        let block = *hashes.first()?;
        // The next block to be removed is mostly the one before the last removed one, so no search is needed.
        let before =
            owner.last_removed.and_then(|at| Some(Position { offset: at.offset.checked_sub(1)?, ..at }));
        let before = before.filter(|at| index.shared_hashes.hash_at(*at) == Some(block));
        let first = before.or_else(|| index.shared_hashes.find(owner.domain, block))?;
        if index.shared_hashes.is_private(first.run, slot) || !index.view.tree.holds(first, slot) {
            return None;
        }
        if hashes.len() == 1 {
            return Some(BlockRange { first, n: 1, backwards: false });
        }
        let back = index.shared_hashes.match_len_back(first, hashes);
        let n = if back > 1 { back } else { index.shared_hashes.match_len(owner.domain, first, hashes) };
        let range = BlockRange { first, n, backwards: back > 1 };
        let start = range.start();
        let (end, held) = index.view.tree.uniform_until(start, n, slot);
        (held && end as usize == start.offset as usize + n).then_some(range)
    }
}
