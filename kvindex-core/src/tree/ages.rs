//! Tracks when a store event last touched each run, which determines the eviction order. Ages are
//! kept separately from the runs, because queries do not need them.

use crate::containers::chunked::ChunkedVec;

/// A logical clock that counts stores, and its value at each run's last store. The clock wraps, so
/// a run that is untouched for 4 billion events appears young again.
#[derive(Debug, Default)]
pub(super) struct Ages {
    clock: u32,
    touched: ChunkedVec<u32>,
}

impl Ages {
    /// Advances the clock by one store.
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

    /// Frees the chunk of `touched` that contains this run number. No run number in that chunk may
    /// still be in use.
    pub(super) fn free_chunk(&mut self, run: u32) {
        self.touched.take_chunk(run);
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.touched.heap_bytes()
    }
}
