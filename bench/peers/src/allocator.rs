//! Counting allocator. Live bytes are exact, unlike resident memory.

#![allow(unsafe_code)] // GlobalAlloc is an unsafe trait, malloc_trim a C function; both only pass on to the system.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed};

static COUNTING: AtomicBool = AtomicBool::new(false);
static LIVE: AtomicI64 = AtomicI64::new(0);
static ALLOCATIONS: AtomicU64 = AtomicU64::new(0);

/// The system allocator; counts live bytes while enabled.
pub(crate) struct Counting;

fn count(bytes: i64) {
    if COUNTING.load(Relaxed) {
        LIVE.fetch_add(bytes, Relaxed);
        ALLOCATIONS.fetch_add((bytes > 0).into(), Relaxed);
    }
}

// SAFETY: every method passes its arguments unchanged to `System`, which upholds the contract.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as i64);
        // SAFETY: the caller's promises are passed on.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as i64);
        // SAFETY: the caller's promises are passed on.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        count(-(layout.size() as i64));
        // SAFETY: the caller's promises are passed on.
        unsafe { System.dealloc(at, layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(size as i64 - layout.size() as i64);
        // SAFETY: the caller's promises are passed on.
        unsafe { System.realloc(at, layout, size) }
    }
}

/// Resets the count to zero and starts counting.
pub(crate) fn start_counting() {
    LIVE.store(0, Relaxed);
    COUNTING.store(true, Relaxed);
}

/// Returns the result of `work`, and how often any thread allocated meanwhile.
pub(crate) fn count_allocations<T>(work: impl FnOnce() -> T) -> (T, u64) {
    ALLOCATIONS.store(0, Relaxed);
    let was_counting = COUNTING.swap(true, Relaxed);
    let result = work();
    COUNTING.store(was_counting, Relaxed);
    (result, ALLOCATIONS.load(Relaxed))
}

/// Returns the bytes allocated since [`start_counting`] and not freed.
pub(crate) fn live() -> i64 {
    LIVE.load(Relaxed)
}

/// Returns freed memory to the operating system, so that resident memory covers only used and fragmented memory.
pub(crate) fn trim() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // SAFETY: takes no pointer and may be called at any time from any thread.
    unsafe {
        libc::malloc_trim(0);
    }
}
