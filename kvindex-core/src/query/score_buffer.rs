//! Buffer for the scores of a search, filled from its end. Owners with short prefixes are recorded first, so the result
//! is sorted, best first, without a sorting step.

use super::prefix::LengthSink;
use super::score::{Score, StreamSlot};
use crate::index::bits;

/// Scores recorded by the current search.
pub(super) struct ScoreBuffer<'a> {
    /// Valid from index `first` on. Earlier entries are left over from previous queries.
    pub(super) scores: &'a mut Vec<Score>,
    pub(super) first: usize,
    /// Stream number of each owner.
    pub(super) streams: &'a [u32],
}

impl ScoreBuffer<'_> {
    /// Makes sure that `more` scores can be added.
    pub(super) fn reserve(&mut self, more: usize) {
        if let Some(missing) = more.checked_sub(self.first).filter(|missing| *missing > 0) {
            let blank = Score { stream: StreamSlot(0), blocks: 0 };
            self.scores.splice(..0, std::iter::repeat_n(blank, missing));
            self.first += missing;
        }
    }
}

impl LengthSink for ScoreBuffer<'_> {
    #[inline]
    fn add(&mut self, i: usize, owners: u64, blocks: u32) {
        let free = self.scores.get_mut(..self.first).unwrap_or_default();
        let start = owners.trailing_zeros() as usize;
        let run = owners >> (start % 64);
        if run > u64::from(u8::MAX) && run & run.wrapping_add(1) == 0 {
            // Consecutive owners, as when every worker holds the prompt: copied without testing single bits.
            let from = i * 64 + start;
            let to = from + run.trailing_ones() as usize;
            let streams = self.streams.get(from..to).unwrap_or_default();
            let (_, out) = free.split_at_mut(free.len().saturating_sub(streams.len()));
            copy(out, streams, blocks);
            self.first -= streams.len();
            return;
        }
        let mut written = 0;
        for (score, slot) in free.iter_mut().rev().zip(bits(i, owners)) {
            let stream = StreamSlot(self.streams.get(slot.index()).copied().unwrap_or(u32::MAX));
            *score = Score { stream, blocks };
            written += 1;
        }
        self.first -= written;
    }
}

/// Not inlined: the compiler vectorises the loop only if it can see that the slices do not overlap.
#[inline(never)]
fn copy(out: &mut [Score], streams: &[u32], blocks: u32) {
    for (score, stream) in out.iter_mut().zip(streams) {
        *score = Score { stream: StreamSlot(*stream), blocks };
    }
}
