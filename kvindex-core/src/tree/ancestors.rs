//! The blocks that precede each run, so that eviction can keep a run's prefix for as long as the
//! run.
//!
//! They are recorded as sequence hashes, not as positions: an engine may remove a prefix and store
//! it again, and a snapshot may divide it into other runs. A hash stays correct in both cases and
//! is never updated.

use crate::containers::chunked::ChunkedVec;
use crate::hash::SequenceHash;

/// Marks a missing ancestor.
const NONE: SequenceHash = SequenceHash(0);

/// Selected blocks of the prefix that precedes a run, nearest first:
///
/// 1. The parent of the run's first block.
/// 2. For a KV-cache group with large blocks (blocks that span several hashes), the group's last
///    block before the run. Otherwise, the first block of the parent's run.
/// 3. An earlier block, as a fallback if the second ancestor is removed too.
///
/// Ordinary models need only the parent. A large block or offload chunk spans several hashes, and
/// is recorded only at the last one. If a run starts inside such a block, its parent may be held by
/// no engine and be removed from the tree, while queries can still reach the run.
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

    /// Returns these ancestors with `block` inserted as the second. `block` is the last block
    /// before the run in a KV-cache group with large blocks.
    pub(crate) fn with_large_block(self, block: SequenceHash) -> Self {
        let [parent, second, _] = self.0;
        if second == block {
            self
        } else {
            Self([parent, block, second])
        }
    }
}

/// The ancestors of all runs, by run number. Kept apart from the runs, because queries do not need
/// them.
#[derive(Debug, Default)]
pub(super) struct AncestorTable(ChunkedVec<Ancestors>);

impl AncestorTable {
    pub(super) fn get(&self, run: u32) -> Ancestors {
        self.0.get(run).copied().unwrap_or_default()
    }

    pub(super) fn set(&mut self, run: u32, ancestors: Ancestors) {
        *self.0.get_or_default(run) = ancestors;
    }

    /// Frees the chunk that contains this run number. The chunk must have no live runs.
    pub(super) fn free_chunk(&mut self, run: u32) {
        self.0.take_chunk(run);
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.0.heap_bytes()
    }
}
