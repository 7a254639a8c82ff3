//! The allocator of the `kvindex` program, which can also count the bytes that a value frees.

#![allow(unsafe_code)] // GlobalAlloc is an unsafe trait.

use mimalloc::MiMalloc;
use std::alloc::{GlobalAlloc, Layout};
use std::sync::atomic::{AtomicBool, AtomicIsize, Ordering::Relaxed};

/// Counting is off while times are measured, because it would slow down the indexes that allocate
/// most.
static IS_COUNTING: AtomicBool = AtomicBool::new(false);
static FREED_BYTES: AtomicIsize = AtomicIsize::new(0);

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

struct CountingAllocator;

fn count_freed(bytes: isize) {
    if IS_COUNTING.load(Relaxed) {
        FREED_BYTES.fetch_add(bytes, Relaxed);
    }
}

// SAFETY: every method passes its arguments unchanged to `MiMalloc`, which upholds the contract.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count_freed(-(layout.size() as isize));
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count_freed(-(layout.size() as isize));
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        count_freed(layout.size() as isize);
        unsafe { MiMalloc.dealloc(at, layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count_freed(layout.size() as isize - size as isize);
        unsafe { MiMalloc.realloc(at, layout, size) }
    }
}

/// Drops a value, and returns the heap bytes that this frees on all threads.
pub(crate) fn bytes_freed_by_dropping<T>(value: T) -> isize {
    FREED_BYTES.store(0, Relaxed);
    IS_COUNTING.store(true, Relaxed);
    drop(value);
    IS_COUNTING.store(false, Relaxed);
    FREED_BYTES.load(Relaxed)
}
