//! Seeded random numbers, the only source of randomness in a run. The same seed gives the same run.

use std::ops::Range;
use std::time::Duration;

/// A range of durations in whole milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Latency {
    min_ms: u64,
    /// Exclusive maximum.
    below_ms: u64,
}

impl Latency {
    /// Creates a latency from a range of milliseconds.
    pub(crate) fn from_millis(range: Range<u64>) -> Self {
        Self {
            min_ms: range.start,
            below_ms: range.end,
        }
    }

    /// Returns a random duration in the range.
    pub(crate) fn draw(self, rng: &mut Rng) -> Duration {
        Duration::from_millis(rng.within(self.min_ms..self.below_ms))
    }
}

/// SplitMix64. Its output must never change, or recorded seeds stop reproducing their runs.
#[derive(Debug, Clone)]
pub(crate) struct Rng(u64);

impl Rng {
    /// Creates a generator from a seed.
    #[must_use]
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed ^ 0x6b76_696e_6465_7873)
    }

    /// Creates an independent generator for one purpose, so that draws elsewhere do not change its
    /// sequence.
    #[must_use]
    pub(crate) fn from_seed(seed: u64, purpose: &str) -> Self {
        Self(xxhash_rust::xxh3::xxh3_64_with_seed(
            purpose.as_bytes(),
            seed,
        ))
    }

    /// Returns the next 64 bits.
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number in `0..count`, or 0 if `count` is 0.
    pub(crate) fn below(&mut self, count: usize) -> usize {
        usize::try_from(self.next() % (count.max(1) as u64)).unwrap_or(0)
    }

    /// Returns a number in the range, or its start if the range is empty.
    pub(crate) fn within(&mut self, range: Range<u64>) -> u64 {
        range.start + self.next() % range.end.saturating_sub(range.start).max(1)
    }

    /// Returns true with a probability of `times` in 1000.
    pub(crate) fn permille(&mut self, times: u32) -> bool {
        self.next() % 1000 < u64::from(times)
    }

    /// Returns true with a probability of `times` in 100.
    pub(crate) fn percent(&mut self, times: u32) -> bool {
        self.permille(times * 10)
    }

    /// Returns a random element, or `None` if the slice is empty.
    pub(crate) fn pick<'a, T>(&mut self, all: &'a [T]) -> Option<&'a T> {
        all.get(self.below(all.len()))
    }
}
