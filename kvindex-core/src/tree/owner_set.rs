//! Owner numbers, and bit sets of owners.
//!
//! Each stream has four adjacent owner numbers, one for each standard tier, fastest first. A 64-bit
//! word therefore covers sixteen streams, and a few shifts combine the tiers of all of them. For
//! example, stream 2 has the owners 8 (device), 9 (host), 10 (disk) and 11 (external). An
//! additional owner, such as a second group on the device, uses the same bit position as the
//! stream's first owner on that tier, but in a separate word reserved for such owners.

use smallvec::SmallVec;

use crate::heap::vec_bytes;

/// Number of owner numbers per stream: one for each standard tier.
pub(crate) const TIERS_PER_STREAM: u32 = 4;
/// Mask that selects the fastest tier of every stream in a word.
pub(crate) const FIRST_TIER: u64 = 0x1111_1111_1111_1111;
/// Mask that selects the slowest tier of every stream in a word.
pub(crate) const LAST_TIER: u64 = FIRST_TIER << (TIERS_PER_STREAM - 1);

/// Dense number of a stream in its shard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct StreamNumber(pub(crate) u32);

/// Dense number of an owner in its shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct OwnerNumber(pub(crate) u32);

/// One word of a bit set, covering the owners 64·`index` to 64·`index`+63.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Word {
    pub(crate) index: u32,
    pub(crate) bits: u64,
}

/// A sparse bit set of owners, stored as its non-zero words in ascending order. Most blocks belong
/// to one stream, in which case the set does not allocate.
#[derive(Debug, PartialEq, Eq, Default)]
pub(crate) struct OwnerSet(SmallVec<[Word; 1]>);

impl StreamNumber {
    pub(crate) fn owner_on(self, tier_number: u32) -> OwnerNumber {
        OwnerNumber(self.0 * TIERS_PER_STREAM + tier_number)
    }

    /// Returns a word with the bits of all the stream's tiers set.
    pub(crate) fn word(self) -> Word {
        let Word { index, bits } = self.owner_on(0).word();
        Word {
            index,
            bits: all_tiers(bits),
        }
    }
}

impl OwnerNumber {
    pub(crate) fn stream_number(self) -> StreamNumber {
        StreamNumber(self.0 / TIERS_PER_STREAM)
    }

    pub(crate) fn word(self) -> Word {
        Word {
            index: self.0 / 64,
            bits: 1 << (self.0 % 64),
        }
    }
}

impl Word {
    pub(crate) fn owners(self) -> impl Iterator<Item = OwnerNumber> {
        let mut bits = self.bits;
        std::iter::from_fn(move || {
            let bit = (bits != 0).then(|| bits.trailing_zeros())?;
            bits &= bits - 1;
            Some(OwnerNumber(self.index * 64 + bit))
        })
    }

    /// Returns the streams that have a bit in `tier_mask`, which is [`FIRST_TIER`] shifted by a
    /// tier's number.
    pub(crate) fn stream_numbers(self, tier_mask: u64) -> impl Iterator<Item = StreamNumber> {
        Self {
            bits: self.bits & tier_mask,
            ..self
        }
        .owners()
        .map(OwnerNumber::stream_number)
    }
}

/// Returns a mask of all tiers of every stream that has at least one bit set in `bits`.
pub(crate) fn all_tiers(bits: u64) -> u64 {
    let pairs = bits | bits >> 2;
    ((pairs | pairs >> 1) & FIRST_TIER) * 0xf
}

impl Clone for OwnerSet {
    /// Copies the words in bulk. `SmallVec` would clone them one by one.
    fn clone(&self) -> Self {
        Self(SmallVec::from_slice(&self.0))
    }
}

impl OwnerSet {
    pub(crate) fn from_word(word: Word) -> Self {
        Self(SmallVec::from_buf([word]))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn words(&self) -> &[Word] {
        &self.0
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = OwnerNumber> + '_ {
        self.0.iter().flat_map(|word| word.owners())
    }

    /// Returns the position of word `index` in the list, or the position at which to insert it.
    /// O(1) if the list has no gap before that word.
    #[inline]
    fn search(&self, index: u32) -> Result<usize, usize> {
        let words = self.words();
        let Some(dense) = words
            .first()
            .and_then(|first| index.checked_sub(first.index))
        else {
            return Err(0);
        };
        match words.get(dense as usize) {
            Some(word) if word.index == index => Ok(dense as usize),
            _ => words.binary_search_by_key(&index, |word| word.index),
        }
    }

    /// Returns the bits for the owners 64·`index` to 64·`index`+63.
    #[inline]
    pub(crate) fn bits(&self, index: u32) -> u64 {
        self.search(index).map_or(0, |at| self.0[at].bits)
    }

    /// Like [`bits`](Self::bits), but looks at `position` in the list of words first, and updates
    /// it to the word's position. The owner sets of consecutive parts of a prompt usually contain
    /// the same words, so the hint avoids searching each set.
    #[inline]
    pub(crate) fn bits_near(&self, index: u32, position: &mut usize) -> u64 {
        let words = self.words();
        match words.get(*position) {
            Some(word) if word.index == index => word.bits,
            _ => {
                *position = words.partition_point(|word| word.index < index);
                let found = words.get(*position).filter(|word| word.index == index);
                found.map_or(0, |word| word.bits)
            }
        }
    }

    #[inline]
    pub(crate) fn intersects(&self, word: Word) -> bool {
        self.bits(word.index) & word.bits != 0
    }

    #[inline]
    pub(crate) fn contains(&self, owner: OwnerNumber) -> bool {
        self.intersects(owner.word())
    }

    /// Returns true if this set consists of `other` and `owner`, and `owner` is not in `other`.
    pub(crate) fn is_disjoint_union(&self, other: &Self, owner: OwnerNumber) -> bool {
        let added = owner.word();
        let without = self.0.iter().filter_map(|word| {
            let bits = if word.index == added.index {
                word.bits & !added.bits
            } else {
                word.bits
            };
            (bits != 0).then_some(Word { bits, ..*word })
        });
        self.contains(owner) && without.eq(other.0.iter().copied())
    }

    /// Adds owners. Returns true if one of them is new.
    pub(crate) fn insert(&mut self, word: Word) -> bool {
        match self.search(word.index) {
            Ok(at) => {
                let before = self.0[at].bits;
                self.0[at].bits |= word.bits;
                word.bits & !before != 0
            }
            Err(_) if word.bits == 0 => false,
            Err(at) => {
                self.0.insert(at, word);
                true
            }
        }
    }

    /// Removes owners. Returns true if one of them was a member.
    pub(crate) fn remove(&mut self, word: Word) -> bool {
        let Ok(at) = self.search(word.index) else {
            return false;
        };
        let before = self.0[at].bits;
        self.0[at].bits &= !word.bits;
        if self.0[at].bits == 0 {
            self.0.remove(at);
            if self.0.len() <= self.0.capacity() / 4 || self.0.len() == 1 {
                self.0.shrink_to_fit();
            }
        }
        before & word.bits != 0
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        if self.0.spilled() {
            vec_bytes::<Word>(self.0.capacity())
        } else {
            0
        }
    }
}

impl Extend<Word> for OwnerSet {
    fn extend<I: IntoIterator<Item = Word>>(&mut self, words: I) {
        for word in words {
            self.insert(word);
        }
    }
}

impl FromIterator<OwnerNumber> for OwnerSet {
    fn from_iter<I: IntoIterator<Item = OwnerNumber>>(owners: I) -> Self {
        let mut set = Self::default();
        set.extend(owners.into_iter().map(OwnerNumber::word));
        set
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn behaves_like_a_set_and_stays_canonical() {
        let mut set = OwnerSet::default();
        let mut model = BTreeSet::new();
        let mut x = 7u32;
        for _ in 0..4000 {
            x = x.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            let owner = OwnerNumber((x >> 16) % 40 * 23);
            let before = set.clone();
            if x >> 31 == 0 || (x >> 8).is_multiple_of(4) {
                let was_member = model.remove(&owner);
                assert_eq!(
                    (
                        set.remove(owner.word()),
                        before.is_disjoint_union(&set, owner)
                    ),
                    (was_member, was_member)
                );
            } else {
                assert_eq!(set.insert(owner.word()), model.insert(owner));
            }
            assert!(set.iter().eq(model.iter().copied()));
            assert_eq!(
                set,
                model.iter().copied().collect(),
                "equal sets have equal representations"
            );
        }
    }
}
