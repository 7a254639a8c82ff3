//! Finds blocks in the prefix tree by their sequence hash alone, without following their prefix.
//! The tree indexes only the first block of each run, so other blocks are found by scanning the
//! runs. One scan looks for many blocks at once.

use super::run::{NamespaceId, Position, Run};
use crate::containers::Set;
use crate::containers::chunked_map::ChunkedMap;
use crate::hash::SequenceHash;

/// A search for a set of blocks, in all namespaces.
#[derive(Debug)]
pub(crate) struct BlockSearch {
    wanted: Set<SequenceHash>,
    /// Bit set of the wanted hashes, to skip most other blocks quickly.
    bits: Vec<u64>,
    found: ChunkedMap<(NamespaceId, SequenceHash), Option<Position>>,
}

impl BlockSearch {
    pub(crate) fn new(blocks: impl Iterator<Item = SequenceHash>) -> Self {
        let wanted: Set<_> = blocks.collect();
        let mut bits = vec![0; (wanted.len() * 16).next_power_of_two().max(64) / 64];
        for hash in &wanted {
            let (word, bit) = word_and_bit(*hash, bits.len());
            bits[word] |= bit;
        }
        Self {
            wanted,
            bits,
            found: ChunkedMap::default(),
        }
    }

    pub(crate) fn wants(&self, hash: SequenceHash) -> bool {
        let (word, bit) = word_and_bit(hash, self.bits.len());
        self.bits[word] & bit != 0 && self.wanted.contains(&hash)
    }

    /// Records the positions of the wanted blocks in a run, from `start` on. O(scanned blocks).
    pub(crate) fn scan(&mut self, start: Position, run: &Run) {
        for (distance, hash) in run.blocks[start.offset as usize..].iter().enumerate() {
            if self.wants(*hash) {
                *self.found.get_or_default((run.namespace, *hash)) = Some(start.plus(distance));
            }
        }
    }

    /// Returns the position at which a wanted block was last scanned.
    pub(crate) fn position(&self, namespace: NamespaceId, hash: SequenceHash) -> Option<Position> {
        *self.found.get((namespace, hash))?
    }
}

/// Returns the word and the bit of a hash in a bit set of `words` words, a power of two.
fn word_and_bit(hash: SequenceHash, words: usize) -> (usize, u64) {
    let at = hash.0 as usize & (words * 64 - 1);
    (at / 64, 1 << (at % 64))
}
