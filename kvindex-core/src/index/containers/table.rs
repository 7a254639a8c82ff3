//! A hash table that finds numbers below 2^36 by keys that are stored elsewhere. It takes 5.5 bytes per slot.
//!
//! Slots are grouped in buckets of eight. Each slot has a tag, one byte of its key's hash, and one comparison of eight
//! bytes finds the slots that may match. If a bucket is full, a number goes to the next one with a free slot, and every
//! bucket counts the numbers that passed it. A search ends at the first bucket that no number has passed. So numbers
//! can be removed without tombstones.
//!
//! The table consists of parts of about 4,000 numbers. It grows by splitting one part after the other (linear
//! hashing), so no change moves more than two parts. Hashes have a random seed, because engines choose their keys. So
//! nothing may depend on the order of the table.

use foldhash::fast::RandomState;
use std::hash::{BuildHasher, Hash};

use crate::index::memory::vec_bytes;

const SLOTS: usize = 8;
/// Bits per number.
pub(crate) const NUMBER_BITS: u32 = 36;
/// Average number of entries per part above which the table gets another part.
const PARTITION_LEN: usize = 4096;
/// Number of keys that are read at a time.
const BATCH: usize = 64;
const ONES: u64 = 0x0101_0101_0101_0101;
const LOW_BITS: u64 = 0x7f7f_7f7f_7f7f_7f7f;

/// Eight slots. A tag of 0 marks an empty slot.
#[derive(Debug, Clone, Copy, Default)]
struct Bucket {
    tags: [u8; SLOTS],
    /// The lower 32 bits of each number.
    low: [u32; SLOTS],
    /// The upper 4 bits of each number.
    high: u32,
}

#[derive(Debug, Default)]
pub(crate) struct NumberTable {
    hasher: RandomState,
    parts: Vec<Partition>,
    len: usize,
    /// Bytes of the parts' buckets.
    bytes: usize,
}

/// A part of the table: the numbers whose hashes agree in some bits.
#[derive(Debug, Default)]
struct Partition {
    buckets: Box<[Bucket]>,
    /// For each bucket, how many numbers passed it because it was full. A count that has reached 255 stays there.
    overflows: Box<[u8]>,
    len: usize,
}

/// Returns the part that contains the numbers of `part` until that part is created.
fn split_source(part: usize) -> usize {
    part ^ 1 << part.ilog2()
}

fn tag(hash: u64) -> u8 {
    (hash as u8).max(1)
}

/// Returns a mask with the top bit of every byte of `tags` that equals `tag`.
fn match_tag(tags: [u8; SLOTS], tag: u8) -> u64 {
    let differs = u64::from_le_bytes(tags) ^ (ONES * u64::from(tag));
    !(((differs & LOW_BITS) + LOW_BITS) | differs | LOW_BITS)
}

/// Returns the slots in a mask from [`match_tag`].
fn slots(mut found: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let slot = (found != 0).then(|| found.trailing_zeros() as usize / 8);
        found &= found.wrapping_sub(1);
        slot
    })
}

impl Bucket {
    fn number(&self, slot: usize) -> u64 {
        u64::from(self.high >> (4 * slot) & 0xf) << 32 | u64::from(self.low[slot])
    }

    fn put(&mut self, slot: usize, number: u64) {
        self.low[slot] = number as u32;
        self.high = self.high & !(0xf << (4 * slot)) | ((number >> 32) as u32 & 0xf) << (4 * slot);
    }
}

impl Partition {
    /// Creates an empty part for this many numbers.
    fn with_capacity(numbers: usize) -> Self {
        let buckets = numbers * 12 / (11 * SLOTS) + 2;
        Self { buckets: vec![Bucket::default(); buckets].into(), overflows: vec![0; buckets].into(), len: 0 }
    }

    fn has_capacity(&self, more: usize) -> bool {
        (self.len + more) * 12 <= self.buckets.len() * SLOTS * 11
    }

    fn heap_bytes(&self) -> usize {
        vec_bytes::<Bucket>(self.buckets.len()) + vec_bytes::<u8>(self.overflows.len())
    }

    fn home(&self, hash: u64) -> usize {
        ((u128::from(hash) * self.buckets.len() as u128) >> 64) as usize
    }

    fn next_bucket(&self, at: usize) -> usize {
        if at + 1 == self.buckets.len() { 0 } else { at + 1 }
    }

    /// Returns the bucket and slot of a number with this hash for which `is_match` returns true.
    #[inline(always)]
    fn find(&self, hash: u64, is_match: impl Fn(u64) -> bool) -> Option<(usize, usize)> {
        let home = self.home(hash);
        match self.find_in(home, hash, &is_match) {
            None if self.overflows[home] > 0 => self.find_after(home, hash, is_match),
            found => found,
        }
    }

    #[inline(always)]
    fn find_in(&self, at: usize, hash: u64, is_match: impl Fn(u64) -> bool) -> Option<(usize, usize)> {
        let bucket = &self.buckets[at];
        let slot = slots(match_tag(bucket.tags, tag(hash))).find(|slot| is_match(bucket.number(*slot)))?;
        Some((at, slot))
    }

    #[inline(never)]
    fn find_after(&self, home: usize, hash: u64, is_match: impl Fn(u64) -> bool) -> Option<(usize, usize)> {
        let mut at = home;
        // A part always has a free slot, but numbers may have passed every bucket: stop after one round.
        for _ in 1..self.buckets.len() {
            at = self.next_bucket(at);
            let found = self.find_in(at, hash, &is_match);
            if found.is_some() || self.overflows[at] == 0 {
                return found;
            }
        }
        None
    }

    /// Adds a number that is not in the part. The part must not be full.
    fn add(&mut self, hash: u64, number: u64) {
        let mut at = self.home(hash);
        loop {
            let bucket = &mut self.buckets[at];
            let empty = match_tag(bucket.tags, 0);
            if empty != 0 {
                let slot = empty.trailing_zeros() as usize / 8;
                bucket.tags[slot] = tag(hash);
                bucket.put(slot, number);
                self.len += 1;
                return;
            }
            self.overflows[at] = self.overflows[at].saturating_add(1);
            at = self.next_bucket(at);
        }
    }

    /// Removes a number. Returns false if it is not there.
    fn remove(&mut self, hash: u64, number: u64) -> bool {
        let Some((bucket, slot)) = self.find(hash, |found| found == number) else { return false };
        self.buckets[bucket].tags[slot] = 0;
        self.len -= 1;
        let mut at = self.home(hash);
        while at != bucket {
            if self.overflows[at] < u8::MAX {
                self.overflows[at] -= 1;
            }
            at = self.next_bucket(at);
        }
        true
    }

    fn numbers(&self) -> impl Iterator<Item = u64> {
        let used = |bucket: &Bucket| !match_tag(bucket.tags, 0) & !LOW_BITS;
        self.buckets.iter().flat_map(move |bucket| slots(used(bucket)).map(|slot| bucket.number(slot)))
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

    /// Returns the part for a hash, selected by some of its bits; one bit fewer if that part does not exist yet.
    fn part_of(&self, hash: u64) -> usize {
        let mask = self.parts.len().next_power_of_two() - 1;
        let part = (hash >> 20) as usize & mask;
        if part < self.parts.len() { part } else { part & (mask >> 1) }
    }

    /// Returns the number with this key.
    #[inline]
    pub(crate) fn find<K: Copy + Eq + Hash>(&self, key: K, key_of: impl Fn(u64) -> K) -> Option<u64> {
        if self.len == 0 {
            return None;
        }
        let hash = self.hasher.hash_one(key);
        let part = &self.parts[self.part_of(hash)];
        let (bucket, slot) = part.find(hash, |number| key_of(number) == key)?;
        Some(part.buckets[bucket].number(slot))
    }

    /// Adds a number. Returns false and changes nothing if there is one with the same key.
    #[inline]
    pub(crate) fn insert<K: Copy + Eq + Hash>(
        &mut self,
        key: K,
        number: u64,
        key_of: impl Fn(u64) -> K,
    ) -> bool {
        debug_assert!(number >> NUMBER_BITS == 0, "{number}");
        if self.len >= self.parts.len() * PARTITION_LEN {
            self.split(&key_of);
        }
        let hash = self.hasher.hash_one(key);
        let at = self.part_of(hash);
        if !self.parts[at].has_capacity(1) {
            self.resize(at, 1, &key_of);
        }
        let part = &mut self.parts[at];
        let new = part.find(hash, |number| key_of(number) == key).is_none();
        if new {
            part.add(hash, number);
            self.len += 1;
        }
        new
    }

    /// Adds a part, and moves the numbers that now belong there.
    #[cold]
    fn split<K: Hash>(&mut self, key_of: &impl Fn(u64) -> K) {
        let new = self.parts.len();
        if new == 0 {
            return self.put_part(0, Partition::with_capacity(0));
        }
        let old = split_source(new);
        self.put_part(new, Partition::default());
        let (mut kept, mut moved) = (
            Partition::with_capacity(self.capacity_for(old)),
            Partition::with_capacity(self.capacity_for(new)),
        );
        self.for_each(&self.parts[old], key_of, |hash, number| {
            let part = if self.part_of(hash) == old { &mut kept } else { &mut moved };
            part.add(hash, number);
        });
        self.put_part(old, kept);
        self.put_part(new, moved);
    }

    /// Returns how many numbers a part has when it is split next, plus a margin. With `shares` equal parts, part `n` is
    /// split when there are `n + shares` parts.
    fn capacity_for(&self, part: usize) -> usize {
        let shares = self.parts.len().next_power_of_two();
        PARTITION_LEN * (part + shares) / shares * 17 / 16
    }

    /// Calls `f` for each number of a part, with its hash. Keys are far apart in memory; in a loop that only reads them,
    /// the CPU waits for many at a time.
    fn for_each<K: Hash>(&self, part: &Partition, key_of: &impl Fn(u64) -> K, mut f: impl FnMut(u64, u64)) {
        let (mut numbers, mut batch) = (part.numbers(), [(0, 0); BATCH]);
        loop {
            let filled = batch.iter_mut().zip(&mut numbers).map(|((_, number), next)| *number = next).count();
            for (hash, number) in &mut batch[..filled] {
                *hash = self.hasher.hash_one(key_of(*number));
            }
            batch[..filled].iter().for_each(|(hash, number)| f(*hash, *number));
            if filled < BATCH {
                return;
            }
        }
    }

    /// Removes the last part, and moves its numbers to the part that it was split from.
    #[cold]
    fn merge<K: Hash>(&mut self, key_of: &impl Fn(u64) -> K) {
        let Some(last) = self.parts.pop() else { return };
        self.bytes -= last.heap_bytes();
        let at = split_source(self.parts.len());
        if !self.parts[at].has_capacity(last.len) {
            self.resize(at, last.len, key_of);
        }
        let mut part = std::mem::take(&mut self.parts[at]);
        self.for_each(&last, key_of, |hash, number| part.add(hash, number));
        self.parts[at] = part;
        if self.parts.len() * 4 < self.parts.capacity() {
            self.parts.shrink_to(self.parts.len() * 2);
        }
    }

    /// Rebuilds a part for twice as many numbers as it has with `more` new ones.
    #[cold]
    fn resize<K: Hash>(&mut self, at: usize, more: usize, key_of: &impl Fn(u64) -> K) {
        let old = &self.parts[at];
        let mut part = Partition::with_capacity(2 * (old.len + more));
        self.for_each(old, key_of, |hash, number| part.add(hash, number));
        self.put_part(at, part);
    }

    fn put_part(&mut self, at: usize, part: Partition) {
        if at == self.parts.len() {
            if at == 0 {
                self.parts.reserve_exact(1);
            }
            self.parts.push(Partition::default());
        }
        self.bytes = self.bytes + part.heap_bytes() - self.parts[at].heap_bytes();
        self.parts[at] = part;
    }

    /// Removes the number with this key.
    pub(crate) fn remove<K: Copy + Hash>(&mut self, key: K, number: u64, key_of: impl Fn(u64) -> K) {
        let hash = self.hasher.hash_one(key);
        let at = self.part_of(hash);
        if !self.parts.get_mut(at).is_some_and(|part| part.remove(hash, number)) {
            return;
        }
        self.len -= 1;
        if self.len == 0 {
            (self.parts, self.bytes) = (Vec::new(), 0);
        } else if self.parts.len() > 1 {
            if self.len * 2 < self.parts.len() * PARTITION_LEN {
                self.merge(&key_of);
            }
        } else if self.len * 5 < self.parts[0].buckets.len() * SLOTS && self.parts[0].buckets.len() > 16 {
            self.resize(0, 0, &key_of);
        }
    }

    /// Replaces the number of a key.
    pub(crate) fn renumber<K: Copy + Hash>(&mut self, key: K, from: u64, to: u64) {
        let hash = self.hasher.hash_one(key);
        let at = self.part_of(hash);
        let Some(part) = self.parts.get_mut(at) else { return };
        if let Some((bucket, slot)) = part.find(hash, |found| found == from) {
            part.buckets[bucket].put(slot, to);
        }
    }

    /// Loads the buckets of these keys into the CPU cache. The reads do not depend on each other, so the CPU does many
    /// at a time.
    pub(crate) fn prefetch<K: Hash>(&self, keys: impl ExactSizeIterator<Item = K>) {
        if self.len > 0 && keys.len() > 1 {
            let tags = keys.map(|key| {
                let hash = self.hasher.hash_one(key);
                let part = &self.parts[self.part_of(hash)];
                part.buckets[part.home(hash)].tags[0]
            });
            std::hint::black_box(tags.fold(0, |all, tag| all ^ tag));
        }
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        vec_bytes::<Partition>(self.parts.capacity()) + self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use std::collections::BTreeMap;

    /// Returns keys that differ only in their high bits or only in their low bits.
    fn key_of(number: u64) -> u64 {
        if number.is_multiple_of(2) { number << 20 } else { number }
    }

    #[test]
    fn bucket_size_is_44_bytes() {
        assert_eq!(size_of::<Bucket>(), 44);
    }

    #[test]
    fn behaves_like_a_map() {
        let (mut table, mut model) = (NumberTable::default(), BTreeMap::new());
        let mut x = 3u64;
        for step in 0..400_000 {
            x = x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            // Grows first, then shrinks.
            let number = (x >> 33) % if step < 200_000 { 20_000 } else { 50 } * 3_000_017;
            let key = key_of(number);
            assert_eq!(table.find(key, key_of), model.get(&key).copied());
            if model.remove(&key).is_some() {
                table.remove(key, number, key_of);
            } else {
                assert!(table.insert(key, number, key_of));
                assert!(!table.insert(key, number, key_of));
                model.insert(key, number);
            }
            assert_eq!(table.len(), model.len());
        }
        for (key, number) in model {
            table.remove(key, number, key_of);
        }
        assert_eq!((table.len(), table.heap_bytes()), (0, 0));
    }

    #[test]
    fn single_changes_move_few_numbers() {
        const NUMBERS: u64 = 200_000;
        let (mut table, asked) = (NumberTable::default(), Cell::new(0));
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
        assert!(table.heap_bytes() < 14 * NUMBERS as usize, "{} bytes", table.heap_bytes());
        assert!((PARTITION_LEN..5 * PARTITION_LEN).contains(&most), "{most} moved by one of {NUMBERS}");
        assert!(all < 3 * NUMBERS as usize, "{all} moved by all");
        for number in 0..NUMBERS {
            table.remove(number, number, counted);
            most = most.max(asked.take());
        }
        assert!(most < 5 * PARTITION_LEN, "{most} moved by one of {NUMBERS}");
    }
}
