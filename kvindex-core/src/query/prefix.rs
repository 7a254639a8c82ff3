//! Measures the prefix that each owner holds. The segments of a prompt are read in order, and an owner drops out at the
//! first one that it lacks. Owners are bits of a word, so that many are compared at once.

use crate::index::{OwnerSet, OwnerSlot, bits};

/// Words of owner bits processed at once: one cache line.
const CHUNK: usize = 8;

/// Receives the length of each owner's prefix.
pub(super) trait LengthSink {
    /// Records the owners in word `i` of a bit set. `blocks` is the length of their prefix.
    fn add(&mut self, i: usize, owners: u64, blocks: u32);
}

/// The owners that hold all blocks so far, as a bit set.
#[derive(Debug, Default)]
pub(crate) struct RemainingOwners {
    words: Vec<u64>,
    /// Index of the first word.
    base: usize,
}

impl RemainingOwners {
    /// Starts with a bit set whose first word has index `base`.
    pub(super) fn start(&mut self, base: usize, words: impl IntoIterator<Item = u64>) {
        self.base = base;
        self.words.clear();
        self.words.extend(words);
    }

    pub(super) fn words(&self) -> &[u64] {
        &self.words
    }

    pub(super) fn count(&self) -> usize {
        self.words.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// Removes the owners for which `stays` returns false.
    pub(super) fn retain(&mut self, stays: impl Fn(OwnerSlot) -> bool) {
        for (i, word) in (self.base..).zip(&mut self.words) {
            for slot in bits(i, *word).filter(|slot| !stays(*slot)) {
                *word &= !(1 << (slot.0 % 64));
            }
        }
    }

    /// Ends the prefix of the owners that are not in `owners` at `depth`. Returns true if any owner remains.
    #[inline]
    pub(super) fn keep(&mut self, owners: &OwnerSet, depth: usize, lengths: &mut impl LengthSink) -> bool {
        let blocks = u32::try_from(depth).unwrap_or(u32::MAX);
        match self.words.as_mut_slice() {
            [word] => {
                end_prefixes(
                    self.base,
                    std::slice::from_mut(word),
                    &[owners.word(self.base)],
                    blocks,
                    lengths,
                );
                *word != 0
            }
            _ => self.keep_wide(owners, blocks, lengths),
        }
    }

    /// [`Self::keep`] for several words. A separate function, so that small fleets do not pay for it.
    #[inline(never)]
    fn keep_wide(&mut self, owners: &OwnerSet, blocks: u32, lengths: &mut impl LengthSink) -> bool {
        let (first, words) = owners.words();
        let Some(words) = self.base.checked_sub(first).and_then(|i| words.get(i..i + self.words.len()))
        else {
            return self.narrow(owners, blocks, lengths);
        };
        let (chunks, rest) = self.words.as_chunks_mut::<CHUNK>();
        let (stay_chunks, stay_rest) = words.as_chunks::<CHUNK>();
        let (mut left, mut i) = (0, self.base);
        for (chunk, stay) in chunks.iter_mut().zip(stay_chunks) {
            let gone = (0..CHUNK).fold(0, |gone, i| gone | chunk[i] & !stay[i]);
            if gone != 0 {
                end_prefixes(i, chunk, stay, blocks, lengths);
            }
            left |= chunk.iter().fold(0, |left, word| left | word);
            i += CHUNK;
        }
        end_prefixes(i, rest, stay_rest, blocks, lengths);
        left |= rest.iter().fold(0, |left, word| left | word);
        left != 0
    }

    /// [`Self::keep`] for sets that start or end at different words. Drops empty words at both ends.
    fn narrow(&mut self, owners: &OwnerSet, blocks: u32, lengths: &mut impl LengthSink) -> bool {
        for (i, word) in (self.base..).zip(&mut self.words) {
            end_prefixes(i, std::slice::from_mut(word), &[owners.word(i)], blocks, lengths);
        }
        while self.words.pop_if(|word| *word == 0).is_some() {}
        let empty = self.words.iter().take_while(|word| **word == 0).count();
        self.words.drain(..empty);
        self.base += empty;
        !self.words.is_empty()
    }
}

/// Records the owners that are in `words` but not in `stay`, and removes them from `words`. `i` is the index of the
/// first word. Always inlined: called once per segment, with a word count known at compile time.
#[inline(always)]
fn end_prefixes(i: usize, words: &mut [u64], stay: &[u64], blocks: u32, lengths: &mut impl LengthSink) {
    for (i, (word, stay)) in (i..).zip(words.iter_mut().zip(stay)) {
        let gone = *word & !stay;
        if gone != 0 {
            *word &= stay;
            lengths.add(i, gone, blocks);
        }
    }
}
