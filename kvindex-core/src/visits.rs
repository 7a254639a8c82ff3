//! Counts how many runs and owners the current thread has accessed, in builds with debug
//! assertions. Tests use the count to check that the work done under one write lock of the index
//! does not grow with the size of the index. They can also inject a panic into an access.

use std::cell::Cell;

thread_local! {
    static VISITS: Cell<u64> = const { Cell::new(0) };
    /// The access count when the current write lock was acquired, and the maximum number of
    /// accesses under one lock.
    static PER_LOCK: Cell<(u64, u64)> = const { Cell::new((0, 0)) };
    /// The access count at which the next injected panic occurs, and the interval between later
    /// panics.
    static PANIC_AT: Cell<(u64, u64)> = const { Cell::new((0, 0)) };
}

/// Counts one access to a run or an owner.
#[inline]
pub(crate) fn count() {
    if cfg!(debug_assertions) {
        VISITS.set(VISITS.get() + 1);
        let (next, period) = PANIC_AT.get();
        if VISITS.get() == next {
            PANIC_AT.set((next + period, period));
            panic!("injected panic");
        }
    }
}

/// Records that the thread acquired a write lock.
pub(crate) fn on_lock() {
    if cfg!(debug_assertions) {
        PER_LOCK.set((VISITS.get(), PER_LOCK.get().1));
    }
}

/// Records that the thread is about to release its write lock.
pub(crate) fn on_unlock() {
    if cfg!(debug_assertions) {
        let (locked_at, most) = PER_LOCK.get();
        PER_LOCK.set((locked_at, most.max(VISITS.get() - locked_at)));
    }
}

/// Returns the number of runs and owners accessed so far; 0 without debug assertions.
#[must_use]
pub fn total() -> u64 {
    VISITS.get()
}

/// Returns the most runs and owners accessed under one write lock since the last call; 0 without
/// debug assertions.
#[must_use]
pub fn take_most_per_lock() -> u64 {
    PER_LOCK.take().1
}

/// Makes the current thread panic at its `first` access from now, and then at every `period`-th
/// one. 0 means never.
#[cfg(debug_assertions)]
pub fn inject_panics(first: u64, period: u64) {
    PANIC_AT.set((VISITS.get() + first, period));
}
