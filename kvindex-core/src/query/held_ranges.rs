//! Records which of up to 64 groups hold which part of a prompt, as a list of ranges with constant groups. The cost
//! depends on the number of changes along the prompt, not on blocks × groups. For example, if group 0 holds hash blocks
//! 0 to 99 and group 1 holds 90 to 99, there are two ranges: `0..90` with group 0, and `90..100` with both.

use std::ops::Range;

use crate::engine::gcd;

/// Adjacent ranges from hash block 0 on. Neighbours are held by different groups.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct HeldRanges(Vec<GroupRange>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct GroupRange {
    end: usize,
    /// Bit set of the groups that hold the range.
    held: u64,
}

impl HeldRanges {
    /// Returns the end of the last range. Hash blocks after it are not held.
    pub(super) fn end(&self) -> usize {
        self.0.last().map_or(0, |last| last.end)
    }

    /// Extends the list to `end`. The added hash blocks are held by `held`.
    pub(super) fn push(&mut self, end: usize, held: u64) {
        match self.0.last_mut() {
            Some(last) if end <= last.end => {}
            Some(last) if last.held == held => last.end = end,
            None if end == 0 => {}
            _ => self.0.push(GroupRange { end, held }),
        }
    }

    /// Returns the hash blocks and the groups that hold them, for each range.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (Range<usize>, u64)> {
        let start = |i: usize| i.checked_sub(1).map_or(0, |before| self.0[before].end);
        self.0
            .iter()
            .enumerate()
            .map(move |(i, range)| (start(i)..range.end, range.held))
    }

    /// Merges two lists. `combine` computes the groups of each resulting range.
    pub(super) fn merge(&self, other: &Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        let mut merged = Self::default();
        let mut one = self.0.iter();
        let mut two = other.0.iter();
        let mut a = one.next();
        let mut b = two.next();
        while a.is_some() || b.is_some() {
            let end = a
                .into_iter()
                .chain(b)
                .map(|range| range.end)
                .min()
                .unwrap_or(0);
            merged.push(
                end,
                combine(a.map_or(0, |a| a.held), b.map_or(0, |b| b.held)),
            );
            a = a.filter(|a| a.end > end).or_else(|| one.next());
            b = b.filter(|b| b.end > end).or_else(|| two.next());
        }
        merged
    }

    /// Returns the whole blocks of `size` hash blocks. A block is held by the groups that hold its last hash block.
    pub(super) fn blocks(&self, size: usize) -> Self {
        let mut blocks = Self::default();
        self.0
            .iter()
            .for_each(|range| blocks.push(range.end / size * size, range.held));
        blocks
    }

    /// Returns the last hash block of each whole block of `size` hash blocks, with the groups that hold it.
    pub(super) fn ends(&self, size: usize) -> Self {
        if size == 1 {
            return self.clone();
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

    /// Returns the greatest common divisor, in hash blocks, of the ends of all blocks (of `size` hash blocks) that
    /// `groups` hold.
    pub(super) fn common_length(&self, groups: u64, size: usize) -> usize {
        let held = self.iter().filter(|(_, held)| held & groups != 0);
        let blocks =
            held.map(|(hash_blocks, _)| hash_blocks.start / size + 1..=hash_blocks.end / size);
        // Two adjacent blocks reduce the divisor to one block, so more need not be checked.
        blocks.fold(0, |common, blocks| blocks.take(2).fold(common, gcd)) * size
    }

    /// Returns the whole chunks of `size` hash blocks. A chunk is held by the groups that hold all of it.
    pub(super) fn chunks(&self, size: usize) -> Self {
        let mut chunks = Self::default();
        let mut open = u64::MAX;
        for range in &self.0 {
            // First the chunk that began in an earlier range, then the chunks inside this range.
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

    /// Returns the number of hash blocks in whole blocks (of `size` hash blocks) that `group` holds before `end`.
    pub(super) fn held(&self, group: u64, end: usize, size: usize) -> usize {
        let held = self.iter().filter(|(_, held)| held & group != 0);
        held.map(|(hash_blocks, _)| {
            (hash_blocks.end.min(end) / size).saturating_sub(hash_blocks.start / size) * size
        })
        .sum()
    }
}
