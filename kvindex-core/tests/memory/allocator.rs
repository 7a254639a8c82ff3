//! An allocator that counts, for each thread, the bytes currently allocated, including the system
//! allocator's overhead, and the bytes allocated and freed in total. Per thread, because tests run
//! in parallel.

#![allow(unsafe_code)] // GlobalAlloc is an unsafe trait; every call goes straight to the system allocator.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    static LIVE: Cell<isize> = const { Cell::new(0) };
    static TRAFFIC: Cell<Traffic> = const { Cell::new(Traffic { allocated: 0, freed: 0 }) };
}

/// Bytes that a thread allocated and freed.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Traffic {
    pub(crate) allocated: usize,
    pub(crate) freed: usize,
}

struct Counting;

#[global_allocator]
static COUNTING: Counting = Counting;

/// Returns the number of bytes that an allocation takes from the system.
fn size(at: *mut u8, asked: usize) -> isize {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // SAFETY: `at` was allocated by the system allocator and not freed yet.
    let size = unsafe { libc::malloc_usable_size(at.cast()) } + 8;
    #[cfg(not(all(target_os = "linux", target_env = "gnu")))]
    let size = (asked + 8).next_multiple_of(16).max(32);
    let _ = (at, asked);
    size as isize
}

fn count(bytes: isize) {
    // Fails only while the thread exits, when nothing is measured.
    let _ = LIVE.try_with(|live| live.set(live.get() + bytes));
    let _ = TRAFFIC.try_with(|cell| {
        let mut traffic = cell.get();
        if bytes > 0 {
            traffic.allocated += bytes.unsigned_abs();
        } else {
            traffic.freed += bytes.unsigned_abs();
        }
        cell.set(traffic);
    });
}

// SAFETY: every method hands its arguments unchanged to `System`, which upholds the contract.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the same contract.
        let at = unsafe { System.alloc(layout) };
        count(size(at, layout.size()));
        at
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the same contract.
        let at = unsafe { System.alloc_zeroed(layout) };
        count(size(at, layout.size()));
        at
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        count(-size(at, layout.size()));
        // SAFETY: the caller upholds the same contract.
        unsafe { System.dealloc(at, layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, new: usize) -> *mut u8 {
        let before = size(at, layout.size());
        // SAFETY: the caller upholds the same contract.
        let at = unsafe { System.realloc(at, layout, new) };
        count(-before);
        count(size(at, new));
        at
    }
}

/// Returns the number of bytes that this thread allocated and freed since the last call.
pub(crate) fn take_traffic() -> Traffic {
    TRAFFIC.with(Cell::take)
}

/// Returns the number of bytes that this thread currently has allocated.
pub(crate) fn live() -> isize {
    LIVE.with(Cell::get)
}
