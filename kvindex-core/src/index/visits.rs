//! Counts how many runs and owners the current thread has accessed, in builds with debug assertions. Tests check the
//! count of every step, so that no step does work that grows with the index. They can also make an access panic.

use std::cell::Cell;

thread_local! {
    static VISITS: Cell<u64> = const { Cell::new(0) };
    /// Count at which the next injected panic occurs, and the distance to the one after it.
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

/// Returns the number of runs and owners accessed so far; 0 without debug assertions.
#[doc(hidden)]
#[must_use]
pub fn visits() -> u64 {
    VISITS.get()
}

/// Makes the current thread panic at its `first` access from now, and then at every `period`-th one. 0 means never.
#[cfg(debug_assertions)]
#[doc(hidden)]
pub fn inject_panics(first: u64, period: u64) {
    PANIC_AT.set((VISITS.get() + first, period));
}
