//! Allocates owner numbers for a stream's additional groups and non-standard tiers. An owner's
//! number selects a bit in a 64-bit *word* of a bit set.
//!
//! Each stream has four reserved owner numbers, one per standard tier. An additional owner uses the
//! same bit in a spare word, which the sixteen streams of a word share. For example, if stream 2
//! holds device blocks in two groups, its owners are bit 8 of word 0 and bit 8 of a spare word. A
//! query can thus combine the groups of sixteen streams without shifting bits.
//!
//! A fixed range of numbers for each group would need no table of spare words. But every table that
//! is indexed by owner number would then be as large as 64 groups of the largest fleet.

use std::collections::BTreeMap;

use crate::heap::{btree_bytes, vec_bytes};
use crate::tree::owner_set::{OwnerNumber, TIERS_PER_STREAM};

const STREAMS_PER_WORD: u32 = u64::BITS / TIERS_PER_STREAM;

/// Tracks the spare words: words of owner numbers that contain no stream's reserved numbers.
#[derive(Debug, Default)]
pub(super) struct SpareWords {
    /// Maps a word's index to the indices of the spare words that its streams use.
    by_word: BTreeMap<u32, Vec<u32>>,
    /// One past the index of the last spare word.
    end: u32,
}

impl SpareWords {
    /// Returns a free owner number at the same bit position as `standard`, reserving a new spare
    /// word if needed. `stream_numbers` is one past the highest stream number so far.
    pub(super) fn number_like(
        &mut self,
        standard: OwnerNumber,
        stream_numbers: u32,
        is_free: impl Fn(&OwnerNumber) -> bool,
    ) -> OwnerNumber {
        let in_word = |index: u32| OwnerNumber(index * u64::BITS + standard.0 % u64::BITS);
        let words = self.by_word.entry(standard.word().index).or_default();
        if let Some(free) = words.iter().copied().map(in_word).find(is_free) {
            return free;
        }
        let index = self.end.max(stream_numbers.div_ceil(STREAMS_PER_WORD));
        self.end = index + 1;
        words.push(index);
        in_word(index)
    }

    /// Returns the first stream number at or after `stream_numbers` that is not in a spare word.
    pub(super) fn next_stream_number(&self, stream_numbers: u32) -> u32 {
        if stream_numbers.is_multiple_of(STREAMS_PER_WORD) {
            stream_numbers.max(self.end * STREAMS_PER_WORD)
        } else {
            stream_numbers
        }
    }

    pub(super) fn heap_bytes(&self) -> usize {
        let lists = self.by_word.values();
        let list_bytes: usize = lists.map(|words| vec_bytes::<u32>(words.capacity())).sum();
        btree_bytes::<u32, Vec<u32>>(self.by_word.len()) + list_bytes
    }
}
