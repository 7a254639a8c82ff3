//! When stores last touched each run, which determines the order of eviction. Kept apart from the runs, because
//! queries do not need it.

use crate::containers::chunked::ChunkedVec;

/// Counts stores, and keeps the count of the last one for each run. The counter wraps: a run that was not
/// touched by 4 billion events looks young once.
#[derive(Debug, Default)]
pub(super) struct Ages {
    clock: u32,
    touched: ChunkedVec<u32>,
}

impl Ages {
    /// Starts another store.
    pub(super) fn tick(&mut self) {
        self.clock = self.clock.wrapping_add(1);
    }

    /// Sets the age of a run, in stores.
    pub(super) fn set_age(&mut self, run: u32, age: u32) {
        *self.touched.get_or_default(run) = self.clock.wrapping_sub(age);
    }

    /// Returns the number of stores since the run was last touched.
    pub(super) fn age(&self, run: u32) -> u32 {
        self.clock
            .wrapping_sub(self.touched.get(run).copied().unwrap_or(0))
    }

    /// Frees the memory of all runs in the chunk of this run number. None of them may exist any more.
    pub(super) fn free_chunk(&mut self, run: u32) {
        self.touched.take_chunk(run);
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.touched.heap_bytes()
    }
}
