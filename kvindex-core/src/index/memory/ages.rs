//! When stored events last touched each run, which determines the order of eviction. Kept apart from the runs, because
//! queries do not need it, and updates then need no lock.

use crate::index::containers::chunked::ChunkedVec;

/// Counts stored events, and keeps the count of the last one for each run. The counter wraps: a run that was not
/// touched by 4 billion events looks young once.
#[derive(Debug, Default)]
pub(crate) struct Ages {
    clock: u32,
    touched: ChunkedVec<u32>,
}

impl Ages {
    /// Starts another stored event.
    pub(crate) fn tick(&mut self) {
        self.clock = self.clock.wrapping_add(1);
    }

    /// Records that the current event stores blocks into this run.
    pub(crate) fn touch(&mut self, run: u32) {
        *self.touched.get_or_default(run) = self.clock;
    }

    /// Sets the age of a run, in stored events.
    pub(crate) fn set_age(&mut self, run: u32, age: u32) {
        *self.touched.get_or_default(run) = self.clock.wrapping_sub(age);
    }

    /// Returns the number of stored events since the run was last touched.
    pub(crate) fn age(&self, run: u32) -> u32 {
        self.clock.wrapping_sub(self.touched.get(run).copied().unwrap_or(0))
    }

    /// Frees the memory of all runs in the chunk of this run number. None of them may exist any more.
    pub(crate) fn free_chunk(&mut self, run: u32) {
        self.touched.take_chunk(run);
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.touched.heap_bytes()
    }
}
