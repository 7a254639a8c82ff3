//! The blocks that precede each run, so that eviction can keep a run's prefix for as long as the run.
//!
//! They are recorded as sequence hashes, not as positions: an engine may remove a prefix and store it again, and a
//! snapshot may divide it into other runs. A hash stays correct in both cases and is never updated.

use crate::hash::SequenceHash;
use crate::index::Index;
use crate::index::containers::chunked::ChunkedVec;
use crate::index::tree::Position;

/// Marks a missing ancestor.
const NONE: SequenceHash = SequenceHash(0);

/// Some blocks of the prefix before a run, nearest first:
///
/// 1. The parent of the run's first block.
/// 2. The last block before the run of a group with large blocks; without one, the first block of the parent's run.
/// 3. A block further up, in case that one is gone too.
///
/// Ordinary models need only the parent. Large blocks and chunks are held at their last hash unit, so a run that begins
/// within one can be reachable although its parent has no owner and has left the tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ancestors(pub(crate) [SequenceHash; Self::COUNT]);

impl Default for Ancestors {
    fn default() -> Self {
        Self([NONE; Self::COUNT])
    }
}

impl Ancestors {
    pub(crate) const COUNT: usize = 3;

    /// Returns an ancestor by its number; 0 is the parent.
    pub(crate) fn get(self, number: usize) -> Option<SequenceHash> {
        self.0.get(number).copied().filter(|hash| *hash != NONE)
    }
}

/// The ancestors of all runs, by run number. Kept apart from the runs, because queries do not need them.
#[derive(Debug, Default)]
pub(crate) struct AncestorTable(ChunkedVec<Ancestors>);

impl AncestorTable {
    pub(crate) fn of(&self, run: u32) -> Ancestors {
        self.0.get(run).copied().unwrap_or_default()
    }

    pub(crate) fn set(&mut self, run: u32, ancestors: Ancestors) {
        *self.0.get_or_default(run) = ancestors;
    }

    /// Records the parent of a block that is hashed by content only.
    pub(crate) fn set_parent(&mut self, run: u32, parent: SequenceHash) {
        self.0.get_or_default(run).0[0] = parent;
    }

    /// Records the last block before a run of a group with large blocks.
    pub(crate) fn set_large_block(&mut self, run: u32, block: SequenceHash) {
        let [_, second, third] = &mut self.0.get_or_default(run).0;
        if *second != block {
            *third = std::mem::replace(second, block);
        }
    }

    /// Frees the memory of all runs in the chunk of this run number. None of them may exist any more.
    pub(crate) fn free_chunk(&mut self, run: u32) {
        self.0.take_chunk(run);
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.0.heap_bytes()
    }
}

impl Index {
    /// Records the ancestors of blocks that are about to be created at `position`, if they start a run.
    pub(crate) fn record_ancestors(&mut self, position: Position, parent: Option<Position>) {
        if position.offset > 0 {
            return;
        }
        let below = |parent: Position| {
            let blocks = &self.view.tree.run(parent.run)?.blocks;
            let above = self.ancestors.of(parent.run).0[1];
            Some(Ancestors([*blocks.get(parent.offset as usize)?, *blocks.first()?, above]))
        };
        let ancestors = parent.and_then(below).unwrap_or_default();
        self.ancestors.set(position.run, ancestors);
    }
}
