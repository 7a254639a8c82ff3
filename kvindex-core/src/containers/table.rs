//! A hash table that maps externally stored keys to numbers below 2^40. A large table takes 6 to 7
//! bytes per number, a fifth more if numbers exceed 32 bits, and more after shrinking.
//!
//! Each slot stores a number and a tag, one byte of its key's hash. A number is in one of two
//! buckets, and either bucket can be computed from the other and the tag (partial-key cuckoo
//! hashing, Fan et al., "Cuckoo Filter", 2014). Reading a key is a cache miss, so the table grows
//! without rehashing where possible: it adds a slot to each bucket, from four up to eight.
//!
//! The table consists of parts of about 4,000 numbers. Parts are split one at a time (linear
//! hashing), so no operation moves more than two parts. Engines choose the keys and could force
//! collisions, so hashes are randomly seeded. Nothing may depend on the order of the table.

use std::hash::{BuildHasher, Hash};

use crate::containers::seeds::TableState;
use crate::heap::vec_bytes;

/// Bits per number.
pub(crate) const NUMBER_BITS: u32 = 40;
/// Slots per bucket of a new part.
const MIN_WIDTH: usize = 4;
/// Maximum number of slots per bucket. The tags of a bucket are compared as one word.
const MAX_WIDTH: usize = 8;
/// Average number of entries per part above which a part is split.
const PART_LEN: usize = 4096;
/// Number of slots whose keys are read in one batch during a rehash.
const BATCH: usize = 64;
/// Tag of an empty slot.
const EMPTY: u8 = 0;
const ONES: u64 = 0x0101_0101_0101_0101;
const LOW_BITS: u64 = 0x7f7f_7f7f_7f7f_7f7f;

#[derive(Debug, Default)]
pub(crate) struct NumberTable {
    hasher: TableState,
    parts: Vec<Part>,
    /// The smallest mask of low bits that covers all part indices.
    mask: usize,
    len: usize,
    /// Heap usage of all parts' slots in bytes.
    bytes: usize,
}

/// A partition of the table, holding the numbers whose hashes share certain bits. Its slots are
/// stored in columns.
#[derive(Debug)]
struct Part {
    buckets: usize,
    /// Slots per bucket.
    width: usize,
    /// Mask that selects a bucket's slots in a word of tags: the top bit of each of the first
    /// `width` bytes.
    slot_bits: u64,
    /// The tag of each slot, plus [`MAX_WIDTH`] bytes of padding so that a whole word can be read
    /// for the last bucket.
    tags: Box<[u8]>,
    /// The lower 32 bits of each number.
    low: Box<[u32]>,
    /// The upper 8 bits of each number; empty until a number needs them.
    high: Box<[u8]>,
    /// Heap usage of `tags`, `low` and `high` in bytes.
    bytes: usize,
}

/// Returns the index of the part that is split to create `part`.
fn split_source(part: usize) -> usize {
    part ^ 1 << part.ilog2()
}

fn tag(hash: u64) -> u8 {
    (hash as u8).max(1)
}

impl Part {
    fn new(buckets: usize, width: usize) -> Self {
        let slots = buckets * width;
        let tags = vec![EMPTY; slots + MAX_WIDTH].into();
        let low = vec![0; slots].into();
        let bytes = vec_bytes::<u8>(slots + MAX_WIDTH) + vec_bytes::<u32>(slots);
        let slot_bits = !LOW_BITS >> (64 - 8 * width);
        Self {
            buckets,
            width,
            slot_bits,
            tags,
            low,
            high: Box::default(),
            bytes,
        }
    }

    /// Creates an empty part sized for `numbers` entries. Widening its buckets can double that
    /// capacity.
    fn with_capacity(numbers: usize) -> Self {
        // Target 2.9 entries per four-slot bucket. At this load, filling the part rarely widens it.
        Self::new(numbers * 10 / 29 + 1, MIN_WIDTH)
    }

    fn number(&self, slot: usize) -> u64 {
        u64::from(self.high.get(slot).copied().unwrap_or(0)) << 32 | u64::from(self.low[slot])
    }

    /// Copies the numbers stored in the [`BATCH`] slots starting at `first` into `buffer`, and
    /// returns them. Skips empty slots.
    fn numbers_from<'b>(&self, first: usize, buffer: &'b mut [u64; BATCH]) -> &'b [u64] {
        let mut len = 0;
        for slot in first..self.low.len().min(first + BATCH) {
            buffer[len] = self.number(slot);
            len += usize::from(self.tags[slot] != EMPTY);
        }
        &buffer[..len]
    }

    #[inline(always)]
    fn put(&mut self, slot: usize, tag: u8, number: u64) {
        debug_assert!(number >> NUMBER_BITS == 0, "{number}");
        self.tags[slot] = tag;
        self.low[slot] = number as u32;
        if number >> 32 != 0 || !self.high.is_empty() {
            self.put_high(slot, (number >> 32) as u8);
        }
    }

    #[inline(never)]
    fn put_high(&mut self, slot: usize, bits: u8) {
        if self.high.is_empty() {
            self.high = vec![0; self.low.len()].into();
            self.bytes += vec_bytes::<u8>(self.high.len());
        }
        self.high[slot] = bits;
    }

    /// Returns the two buckets for a hash.
    #[inline]
    fn bucket_pair(&self, hash: u64) -> [usize; 2] {
        let first = (((hash >> 40) * self.buckets as u64) >> 24) as usize;
        [first, self.other_bucket(first, tag(hash))]
    }

    /// Returns the alternate bucket for an entry with this tag. The sum of the two bucket indices,
    /// modulo the bucket count, depends only on the tag.
    #[inline]
    fn other_bucket(&self, bucket: usize, tag: u8) -> usize {
        let sum = ((u64::from(u32::from(tag).wrapping_mul(0x9e37_79b1)) * self.buckets as u64)
            >> 32) as usize;
        sum + std::hint::select_unpredictable(bucket <= sum, 0, self.buckets) - bucket
    }

    /// Returns a mask with bit `8 * i + 7` set if slot `i` of a bucket has this tag.
    #[inline]
    fn match_tag(&self, bucket: usize, tag: u8) -> u64 {
        let tags = &self.tags[bucket * self.width..bucket * self.width + MAX_WIDTH];
        let word = tags.try_into().map_or(0, u64::from_le_bytes);
        let differs = word ^ (ONES * u64::from(tag));
        !(((differs & LOW_BITS) + LOW_BITS) | differs) & self.slot_bits
    }

    /// Returns the slots in the two buckets of `hash` whose tag matches. The flag is true for the
    /// last such slot.
    #[inline(always)]
    fn candidates(&self, hash: u64) -> impl Iterator<Item = (usize, bool)> {
        let buckets = self.bucket_pair(hash);
        // One mask for both buckets avoids a branch. Even bits belong to the first bucket, odd bits
        // to the second.
        let mut mask =
            self.match_tag(buckets[0], tag(hash)) >> 1 | self.match_tag(buckets[1], tag(hash));
        std::iter::from_fn(move || {
            let bit = (mask != 0).then(|| mask.trailing_zeros() as usize)?;
            mask &= mask - 1;
            Some((buckets[bit & 1] * self.width + bit / 8, mask == 0))
        })
    }

    /// Returns a number with this hash for which `is_match` returns true.
    #[inline(always)]
    fn find(&self, hash: u64, is_match: impl Fn(u64) -> bool) -> Option<u64> {
        self.candidates(hash)
            .map(|(slot, _)| self.number(slot))
            .find(|number| is_match(*number))
    }

    /// Returns a free slot in the buckets of a hash.
    #[inline(always)]
    fn vacancy(&self, hash: u64) -> Option<usize> {
        let buckets = self.bucket_pair(hash);
        // Buckets fill from their first slot, so taking the lowest free slot across the two buckets
        // usually selects the emptier bucket.
        let free = self.match_tag(buckets[0], EMPTY) >> 1 | self.match_tag(buckets[1], EMPTY);
        let bit = (free != 0).then(|| free.trailing_zeros() as usize)?;
        Some(buckets[bit & 1] * self.width + bit / 8)
    }

    /// Adds a number if that requires no allocation and displaces no other number. Returns false
    /// otherwise.
    #[inline(always)]
    fn try_add(&mut self, hash: u64, number: u64) -> bool {
        let fits = number >> 32 == 0 || !self.high.is_empty();
        self.vacancy(hash)
            .filter(|_| fits)
            .map(|slot| self.put(slot, tag(hash), number))
            .is_some()
    }

    /// Adds a number to one of its buckets. Returns false if the part is full.
    fn add(&mut self, hash: u64, number: u64) -> bool {
        let slot = self
            .vacancy(hash)
            .or_else(|| self.free_slot(self.bucket_pair(hash)));
        slot.map(|slot| self.put(slot, tag(hash), number)).is_some()
    }

    /// Frees a slot in one of two full buckets by moving a number to its alternate bucket, or else
    /// by widening all buckets. Returns `None` if neither is possible.
    fn free_slot(&mut self, buckets: [usize; 2]) -> Option<usize> {
        let width = self.width;
        for bucket in buckets {
            for slot in bucket * width..(bucket + 1) * width {
                let other = self.other_bucket(bucket, self.tags[slot]);
                let free = self.match_tag(other, EMPTY);
                if free != 0 {
                    self.put(
                        other * width + free.trailing_zeros() as usize / 8,
                        self.tags[slot],
                        self.number(slot),
                    );
                    return Some(slot);
                }
            }
        }
        (width < MAX_WIDTH).then(|| {
            self.widen();
            buckets[0] * self.width + width
        })
    }

    /// Appends an empty slot to each bucket.
    fn widen(&mut self) {
        fn copy<T: Copy>(from: &[T], to: &mut [T], width: usize) {
            for (from, to) in from.chunks_exact(width).zip(to.chunks_exact_mut(width + 1)) {
                // Two overlapping copies of a constant size need no call to `memcpy`.
                to[..MIN_WIDTH].copy_from_slice(&from[..MIN_WIDTH]);
                to[width - MIN_WIDTH..width].copy_from_slice(&from[width - MIN_WIDTH..]);
            }
        }
        let mut wider = Self::new(self.buckets, self.width + 1);
        if !self.high.is_empty() {
            wider.put_high(0, 0);
        }
        copy(&self.tags, &mut wider.tags, self.width);
        copy(&self.low, &mut wider.low, self.width);
        copy(&self.high, &mut wider.high, self.width);
        *self = wider;
    }
}

/// `key_of` returns the key of a number. It is called only for numbers in the table.
impl NumberTable {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the index of the part that the bits of `hash` select. Uses one bit fewer if that
    /// part does not exist yet.
    fn part_index(&self, hash: u64) -> usize {
        let part = (hash >> 8) as usize & self.mask;
        std::hint::select_unpredictable(part < self.parts.len(), part, part & (self.mask >> 1))
    }

    /// Returns the number with this key.
    #[inline]
    pub(crate) fn find<K: Copy + Eq + Hash>(
        &self,
        key: K,
        key_of: impl Fn(u64) -> K,
    ) -> Option<u64> {
        let hash = self.hasher.hash_one(key);
        let part = self.parts.get(self.part_index(hash))?;
        part.find(hash, |number| key_of(number) == key)
    }

    /// Inserts a number. Returns false and changes nothing if the key already exists.
    #[inline]
    pub(crate) fn insert<K: Copy + Eq + Hash>(
        &mut self,
        key: K,
        number: u64,
        key_of: impl Fn(u64) -> K,
    ) -> bool {
        if self.len >= self.parts.len() * PART_LEN {
            self.split(&key_of);
        }
        let hash = self.hasher.hash_one(key);
        let at = self.part_index(hash);
        let part = &mut self.parts[at];
        if part.find(hash, |number| key_of(number) == key).is_some() {
            return false;
        }
        if !part.try_add(hash, number) {
            self.add_growing(hash, number, &key_of);
        }
        self.len += 1;
        true
    }

    /// Adds a number, and enlarges its part if necessary.
    #[inline(never)]
    fn add_growing<K: Copy + Hash>(&mut self, hash: u64, number: u64, key_of: &impl Fn(u64) -> K) {
        let at = self.part_index(hash);
        while !self.change_part(at, |part| part.add(hash, number)) {
            self.rebuild(at, self.parts[at].low.len(), key_of);
        }
    }

    /// Applies `change` to a part and updates the table's byte count.
    #[inline]
    fn change_part<T>(&mut self, at: usize, change: impl FnOnce(&mut Part) -> T) -> T {
        let part = &mut self.parts[at];
        let before = part.bytes;
        let result = change(part);
        self.bytes = self.bytes + part.bytes - before;
        result
    }

    /// Reinserts the numbers of a part that was removed from the table.
    fn add_all<K: Copy + Hash>(&mut self, old: &Part, key_of: &impl Fn(u64) -> K) {
        for first in (0..old.low.len()).step_by(BATCH) {
            let mut numbers = [0; BATCH];
            let numbers = old.numbers_from(first, &mut numbers);
            let Some(number) = numbers.first() else {
                continue;
            };
            // Keys are scattered in memory. Reading them in a separate loop lets the CPU overlap
            // the cache misses.
            let mut keys = [key_of(*number); BATCH];
            for (key, number) in keys.iter_mut().zip(numbers) {
                *key = key_of(*number);
            }
            for (key, number) in keys.iter().zip(numbers) {
                let hash = self.hasher.hash_one(key);
                let at = self.part_index(hash);
                if !self.parts[at].try_add(hash, *number) {
                    self.add_growing(hash, *number, key_of);
                }
            }
        }
    }

    /// Rebuilds a part with space for `capacity` numbers.
    #[cold]
    fn rebuild<K: Copy + Hash>(&mut self, at: usize, capacity: usize, key_of: &impl Fn(u64) -> K) {
        let old = self.change_part(at, |part| {
            std::mem::replace(part, Part::with_capacity(capacity))
        });
        self.add_all(&old, key_of);
    }

    /// Adds a part, and moves the numbers that now belong there.
    #[cold]
    fn split<K: Copy + Hash>(&mut self, key_of: &impl Fn(u64) -> K) {
        if self.parts.is_empty() {
            self.parts = vec![Part::with_capacity(0)];
            self.bytes = self.parts[0].bytes;
            return;
        }
        let source = split_source(self.parts.len());
        let half = self.parts[source]
            .tags
            .iter()
            .filter(|tag| **tag != EMPTY)
            .count()
            / 2;
        let new = Part::with_capacity(half);
        self.bytes += new.bytes;
        self.parts.push(new);
        self.mask = self.parts.len().next_power_of_two() - 1;
        self.rebuild(source, half, key_of);
    }

    /// Removes the last part, and moves its numbers to the part that it was split from.
    #[cold]
    fn merge<K: Copy + Hash>(&mut self, key_of: &impl Fn(u64) -> K) {
        let Some(last) = self.parts.pop() else { return };
        self.bytes -= last.bytes;
        self.mask = self.parts.len().next_power_of_two() - 1;
        self.add_all(&last, key_of);
        if self.parts.len() * 4 < self.parts.capacity() {
            self.parts.shrink_to(self.parts.len() * 2);
        }
    }

    /// Returns the part and the slot of a number that is in the table.
    #[inline]
    fn find_slot<K: Hash>(&self, key: K, number: u64) -> Option<(usize, usize)> {
        let hash = self.hasher.hash_one(key);
        let at = self.part_index(hash);
        let part = self.parts.get(at)?;
        // The number is in the table, so the last candidate needs no comparison. That saves a cache
        // miss.
        let (slot, _) = part
            .candidates(hash)
            .find(|(slot, is_last)| *is_last || part.number(*slot) == number)?;
        debug_assert_eq!(part.number(slot), number);
        Some((at, slot))
    }

    /// Removes a number, which must be in the table with this key.
    #[inline]
    pub(crate) fn remove<K: Copy + Hash>(
        &mut self,
        key: K,
        number: u64,
        key_of: impl Fn(u64) -> K,
    ) {
        let Some((at, slot)) = self.find_slot(key, number) else {
            return;
        };
        self.parts[at].tags[slot] = EMPTY;
        self.len -= 1;
        if self.len == 0 {
            self.parts = Vec::new();
            self.mask = 0;
            self.bytes = 0;
        } else if self.parts.len() > 1 {
            if self.len * 2 < (self.parts.len() - 1) * PART_LEN {
                self.merge(&key_of);
            }
        } else if self.len.max(16) * 5 < self.parts[0].low.len() {
            self.rebuild(0, self.len, &key_of);
        }
    }

    /// Replaces a number, which must be in the table with this key.
    pub(crate) fn renumber<K: Copy + Hash>(&mut self, key: K, from: u64, to: u64) {
        if let Some((at, slot)) = self.find_slot(key, from) {
            self.change_part(at, |part| part.put(slot, part.tags[slot], to));
        }
    }

    /// Loads the buckets of these keys into the CPU cache. The reads are independent, so the CPU
    /// overlaps them.
    pub(crate) fn prefetch<K: Hash>(&self, keys: impl ExactSizeIterator<Item = K>) {
        if self.len > 0 && keys.len() > 1 {
            let tags = keys.map(|key| {
                let hash = self.hasher.hash_one(key);
                let part = &self.parts[self.part_index(hash)];
                let [first, second] = part.bucket_pair(hash);
                part.tags[first * part.width] ^ part.tags[second * part.width]
            });
            std::hint::black_box(tags.fold(0, |all, tag| all ^ tag));
        }
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        vec_bytes::<Part>(self.parts.capacity()) + self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use std::collections::BTreeMap;

    /// Returns keys that differ only in their high bits or only in their low bits.
    fn test_key(number: u64) -> u64 {
        if number.is_multiple_of(2) {
            number << 20
        } else {
            number
        }
    }

    #[test]
    fn behaves_like_a_map() {
        kvindex_testkit::print_seed();
        let mut table = NumberTable::default();
        let mut model = BTreeMap::new();
        let mut x = 3u64;
        for step in 0..400_000 {
            x = x
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            // Grow the table first, then shrink it.
            let number = (x >> 33) % if step < 200_000 { 20_000 } else { 50 } * 3_000_017;
            let key = test_key(number);
            assert_eq!(table.find(key, test_key), model.get(&key).copied());
            if model.remove(&key).is_some() {
                table.remove(key, number, test_key);
            } else {
                assert!(table.insert(key, number, test_key));
                assert!(!table.insert(key, number, test_key));
                model.insert(key, number);
            }
            assert_eq!(table.len(), model.len());
        }
        for (key, number) in model {
            table.remove(key, number, test_key);
        }
        assert_eq!((table.len(), table.heap_bytes()), (0, 0));
    }

    #[test]
    fn single_changes_move_few_numbers() {
        kvindex_testkit::print_seed();
        const NUMBERS: u64 = 200_000;
        let mut table = NumberTable::default();
        let asked = Cell::new(0);
        let counted = |number| {
            asked.set(asked.get() + 1);
            number
        };
        let mut most = 0;
        let mut all = 0;
        for number in 0..NUMBERS {
            table.insert(number, number, counted);
            most = most.max(asked.get());
            all += asked.take();
        }
        assert!(
            (PART_LEN..5 * PART_LEN).contains(&most),
            "{most} moved by one of {NUMBERS}"
        );
        assert!(all < 3 * NUMBERS as usize, "{all} moved by all");
        for number in 0..NUMBERS {
            table.remove(number, number, counted);
            most = most.max(asked.take());
        }
        assert!(most < 5 * PART_LEN, "{most} moved by one of {NUMBERS}");
    }

    /// Regression test: at 4,096 numbers, every second change split or merged the table.
    #[test]
    fn table_of_nearly_constant_size_is_not_rebuilt() {
        kvindex_testkit::print_seed();
        let mut table = NumberTable::default();
        for number in 0..5 * PART_LEN as u64 {
            table.insert(number, number, |number| number);
            let parts = table.parts.len();
            let newest = number.saturating_sub(2)..=number;
            newest
                .clone()
                .for_each(|number| table.remove(number, number, |number| number));
            assert!(
                number < 3 || table.parts.len() == parts,
                "merged at {} numbers",
                table.len()
            );
            newest.for_each(|number| assert!(table.insert(number, number, |number| number)));
        }
    }

    #[test]
    fn growing_table_takes_less_than_seven_bytes_per_number() {
        kvindex_testkit::print_seed();
        let mut table = NumberTable::default();
        for number in 0..300_000 {
            table.insert(test_key(number), number, test_key);
            let len = table.len();
            let bytes = table.heap_bytes();
            assert!(
                len < 100_000 || bytes < 7 * len,
                "{bytes} bytes for {len} numbers"
            );
        }
        assert_eq!(
            table.bytes,
            table.parts.iter().map(|part| part.bytes).sum::<usize>()
        );
    }

    #[test]
    fn numbers_can_be_replaced_by_larger_ones() {
        kvindex_testkit::print_seed();
        const LARGE: u64 = 1 << (NUMBER_BITS - 1);
        let mut table = NumberTable::default();
        let key_of = |number| number % LARGE;
        for key in 0..20_000 {
            table.insert(key, key, key_of);
            if key % 1000 == 999 {
                table.renumber(key - 500, key - 500, LARGE + key - 500);
            }
        }
        for key in 0..20_000 {
            assert_eq!(
                table.find(key, key_of),
                Some(if key % 1000 == 499 { LARGE + key } else { key })
            );
        }
    }
}
