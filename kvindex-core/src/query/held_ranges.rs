//! Records which [lanes](crate::index::workers::layout::Lanes) hold which part of a prompt, as a
//! list of ranges with constant lanes. A lane is a mask bit for one tier of one engine rank, and a
//! *hash block* is the unit in which the prompt is hashed. The cost depends on the number of
//! changes along the prompt, not on blocks × lanes. For example, if lane 0 holds hash blocks 0 to
//! 99 and lane 1 holds 90 to 99, there are two ranges: `0..90` with lane 0, and `90..100` with
//! both.

use std::ops::Range;

use crate::engine::gcd;

/// Initial capacity of a range list. Sixteen streams with different prefixes and windows need about
/// this many ranges.
const USUAL_RANGES: usize = 64;

/// Contiguous ranges starting at hash block 0, each with the lanes that hold it.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct HeldRanges(Vec<LaneRange>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LaneRange {
    end: usize,
    /// The lanes that hold the range.
    held: u64,
}

/// Lanes whose hit has the same length. The hit of a lane includes the blocks on the stream's
/// faster tiers.
#[derive(Debug, Clone, Copy)]
pub(super) struct LaneLength {
    pub(super) hash_blocks: usize,
    pub(super) lanes: u64,
}

/// Sentinel for the hash blocks after the last range, which no lane holds.
const REST: LaneRange = LaneRange {
    end: usize::MAX,
    held: 0,
};

/// Rounds `position` down to a multiple of `size`. Skips the division in the common case of size 1.
#[inline]
pub(super) fn round_down(position: usize, size: usize) -> usize {
    if size <= 1 {
        position
    } else {
        position / size * size
    }
}

/// Returns the least common multiple, saturating at `usize::MAX`.
#[inline]
pub(super) fn lcm(a: usize, b: usize) -> usize {
    if a == b {
        a
    } else {
        (a / gcd(a, b).max(1)).saturating_mul(b)
    }
}

impl HeldRanges {
    /// Creates an empty list with preallocated capacity.
    pub(super) fn new() -> Self {
        Self(Vec::with_capacity(USUAL_RANGES))
    }

    /// Returns a list in which the lanes `held` hold all hash blocks before `end`.
    pub(super) fn uniform(end: usize, held: u64) -> Self {
        let mut ranges = Self::new();
        ranges.push(end, held);
        ranges
    }

    /// Returns the end of the last range that any lane holds.
    pub(super) fn held_end(&self) -> usize {
        let last = self.0.iter().rfind(|range| range.held != 0);
        last.map_or(0, |last| last.end)
    }

    /// Returns the lanes that hold the hash block which ends at `end`.
    pub(super) fn at(&self, end: usize) -> u64 {
        let at = self.0.partition_point(|range| range.end < end);
        self.0.get(at).map_or(0, |range| range.held)
    }

    /// Returns the end of the last range. Hash blocks after it are not held.
    fn end(&self) -> usize {
        self.0.last().map_or(0, |last| last.end)
    }

    /// Extends the list to `end`. The added hash blocks are held by `held`.
    #[inline(always)]
    pub(super) fn push(&mut self, end: usize, held: u64) {
        match self.0.last_mut() {
            Some(last) if end <= last.end => {}
            Some(last) if last.held == held => last.end = end,
            None if end == 0 => {}
            _ => self.0.push(LaneRange { end, held }),
        }
    }

    /// Returns the hash blocks and the lanes that hold them, for each range.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (Range<usize>, u64)> {
        let start = |i: usize| i.checked_sub(1).map_or(0, |before| self.0[before].end);
        self.0
            .iter()
            .enumerate()
            .map(move |(i, range)| (start(i)..range.end, range.held))
    }

    /// Applies `change` to the lanes of each range.
    pub(super) fn map(mut self, change: impl Fn(u64) -> u64) -> Self {
        for range in &mut self.0 {
            range.held = change(range.held);
        }
        self
    }

    /// Merges two lists. `combine` computes the lanes of each resulting range.
    pub(super) fn merge(&self, other: &Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        let mut merged = Self::new();
        let ones = self.0.as_slice();
        let others = other.0.as_slice();
        let mut in_ones: usize = 0;
        let mut in_others: usize = 0;
        while in_ones < ones.len() || in_others < others.len() {
            let one = ones.get(in_ones).copied().unwrap_or(REST);
            let other = others.get(in_others).copied().unwrap_or(REST);
            let end = one.end.min(other.end);
            merged.push(end, combine(one.held, other.held));
            in_ones += usize::from(one.end == end);
            in_others += usize::from(other.end == end);
        }
        merged
    }

    /// Returns the whole blocks of `size` hash blocks. A block is held by the lanes that hold its
    /// last hash block.
    pub(super) fn blocks(&self, size: usize) -> Self {
        let mut blocks = Self::default();
        self.0
            .iter()
            .for_each(|range| blocks.push(range.end / size * size, range.held));
        blocks
    }

    /// Returns the last hash block of each whole block of `size` hash blocks, with the lanes that
    /// hold it.
    pub(super) fn ends(self, size: usize) -> Self {
        if size == 1 {
            return self;
        }
        let mut ends = Self::default();
        for (hash_blocks, held) in self.iter().filter(|(_, held)| *held != 0) {
            for block in hash_blocks.start / size + 1..=hash_blocks.end / size {
                ends.push(block * size - 1, 0);
                ends.push(block * size, held);
            }
        }
        ends
    }

    /// Returns the greatest common divisor, in hash blocks, of the ends of all blocks (of `size`
    /// hash blocks) that `lanes` hold.
    pub(super) fn common_length(&self, lanes: u64, size: usize) -> usize {
        let held = self.iter().filter(|(_, held)| held & lanes != 0);
        let blocks =
            held.map(|(hash_blocks, _)| hash_blocks.start / size + 1..=hash_blocks.end / size);
        // Two adjacent blocks reduce the divisor to one block, so more need not be checked.
        blocks.fold(0, |common, blocks| blocks.take(2).fold(common, gcd)) * size
    }

    /// Returns the whole chunks of `size` hash blocks. A chunk is held by the lanes that hold all
    /// of it.
    pub(super) fn chunks(&self, size: usize) -> Self {
        let mut chunks = Self::default();
        let mut open = u64::MAX;
        for range in &self.0 {
            // Complete the chunk that began in an earlier range, then add the chunks inside this
            // range.
            open &= range.held;
            let whole = range.end / size * size;
            if whole > chunks.end() {
                chunks.push(chunks.end() + size, open);
                chunks.push(whole, range.held);
                open = if whole == range.end {
                    u64::MAX
                } else {
                    range.held
                };
            }
        }
        chunks
    }

    /// Returns, for each length up to `end`, the lanes that hold its last hash block, and all blocks
    /// of `block` hash blocks since the last multiple of `size`. At a multiple, these are all lanes.
    pub(super) fn unbroken_in_chunks(&self, size: usize, block: usize, end: usize) -> Self {
        let mut unbroken = Self::new();
        let mut open = u64::MAX;
        for range in self.0.iter().chain([&REST]) {
            let range_end = range.end.min(end);
            while unbroken.end() < range_end {
                let start = unbroken.end();
                let boundary = round_down(start, size) + size;
                unbroken.push(range_end.min(boundary - 1), open & range.held);
                if round_down(range_end, block) > start {
                    open &= range.held;
                }
                if range_end >= boundary {
                    open = u64::MAX;
                    unbroken.push(boundary, open);
                }
            }
        }
        unbroken
    }

    /// Makes each of `lanes` that holds a hash block also hold the earlier ones in the same block of
    /// `size` hash blocks.
    pub(super) fn with_earlier_in_block(&self, size: usize, lanes: u64) -> Self {
        let mut reversed = Vec::with_capacity(2 * self.0.len());
        // The lanes that hold a later hash block in the block that contains the range's end.
        let mut later = 0;
        for (range, held) in self.iter().rev() {
            let last_start = round_down(range.end, size);
            if last_start < range.end {
                reversed.push((range.end, held | later));
            }
            if last_start >= range.start {
                reversed.push((last_start, held));
                later = 0;
            }
            later |= held & lanes;
        }
        let mut filled = Self::new();
        for (end, held) in reversed.into_iter().rev() {
            filled.push(end, held);
        }
        filled
    }

    /// Returns the number of hash blocks in whole blocks (of `size` hash blocks) that `lane` holds
    /// before `end`.
    pub(super) fn held(&self, lane: u64, end: usize, size: usize) -> usize {
        let held = self.iter().filter(|(_, held)| held & lane != 0);
        held.map(|(hash_blocks, _)| {
            (hash_blocks.end.min(end) / size).saturating_sub(hash_blocks.start / size) * size
        })
        .sum()
    }
}
