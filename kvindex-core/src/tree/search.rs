//! Finds blocks by sequence hash alone. The tree has a table only of the first blocks of runs, so all others are found
//! by one pass over the runs, for many blocks at once.

use super::run::{NamespaceId, Position, Run};
use crate::containers::Map;
use crate::hash::SequenceHash;

/// A search for a set of blocks.
#[derive(Debug, Default)]
pub(crate) struct BlockSearch {
    /// The blocks, each with its position once it is found.
    wanted: Map<(NamespaceId, SequenceHash), Option<Position>>,
    /// Bit set of their hashes, to skip most other blocks quickly.
    bits: Vec<u64>,
}

impl BlockSearch {
    pub(crate) fn new(blocks: impl Iterator<Item = (NamespaceId, SequenceHash)>) -> Self {
        let wanted: Map<_, _> = blocks.map(|block| (block, None)).collect();
        let mut bits = vec![0; (wanted.len() * 16).next_power_of_two().max(64) / 64];
        for (_, hash) in wanted.keys() {
            let (word, bit) = bit_of(*hash, bits.len());
            bits[word] |= bit;
        }
        Self { wanted, bits }
    }

    /// Returns true if no block is searched for.
    pub(crate) fn is_empty(&self) -> bool {
        self.wanted.is_empty()
    }

    /// Records the positions of the wanted blocks in a run. O(its blocks).
    pub(crate) fn scan(&mut self, number: u32, run: &Run) {
        for (offset, hash) in (0u32..).zip(&run.blocks) {
            let (word, bit) = bit_of(*hash, self.bits.len());
            if self.bits[word] & bit != 0
                && let Some(position) = self.wanted.get_mut(&(run.namespace, *hash))
            {
                *position = Some(Position { run: number, offset });
            }
        }
    }

    /// Returns the position of a wanted block if a scanned run contains it.
    pub(crate) fn position(&self, namespace: NamespaceId, hash: SequenceHash) -> Option<Position> {
        *self.wanted.get(&(namespace, hash))?
    }
}

/// Returns the word and the bit of a hash in a bit set of `words` words, a power of two.
fn bit_of(hash: SequenceHash, words: usize) -> (usize, u64) {
    let at = hash.0 as usize & (words * 64 - 1);
    (at / 64, 1 << (at % 64))
}
