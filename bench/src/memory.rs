//! Live bytes of an index according to a counting allocator, compared with the index's own estimate.

#![allow(unsafe_code)] // GlobalAlloc is an unsafe trait; every call goes straight to the allocator.

use std::alloc::{GlobalAlloc, Layout};
use std::sync::atomic::{AtomicUsize, Ordering};

use kvindex_bench_output::Results;
use kvindex_core::Command;
use kvindex_demo::recording::Recording;
use mimalloc::MiMalloc;

use crate::ingest::{commands, decode_all, empty_index, hash_all, workers};

static LIVE: AtomicUsize = AtomicUsize::new(0);

/// The allocator of the `kvindex` binary, with a count of live bytes.
pub(crate) struct Counting;

// SAFETY: every method passes its arguments unchanged to `MiMalloc`, which upholds the contract.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        LIVE.fetch_add(layout.size(), Ordering::Relaxed);
        // SAFETY: the caller's promises are passed on.
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        LIVE.fetch_add(layout.size(), Ordering::Relaxed);
        // SAFETY: the caller's promises are passed on.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        LIVE.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: the caller's promises are passed on.
        unsafe { MiMalloc.dealloc(at, layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        LIVE.fetch_add(new_size, Ordering::Relaxed);
        LIVE.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: the caller's promises are passed on.
        unsafe { MiMalloc.realloc(at, layout, new_size) }
    }
}

/// Counts the memory used by a recording's blocks after applying only its stores, and the memory left after all workers
/// are removed.
pub(crate) fn run(results: &mut Results, recording: &Recording) -> anyhow::Result<()> {
    let workers = workers(recording)?;
    let hashed = hash_all(recording, &workers, &decode_all(recording)?);
    let stores = hashed.into_iter().map(|changes| {
        changes
            .into_iter()
            .filter(|change| matches!(change, kvindex_core::command::Change::Stored(_)))
            .collect()
    });
    let commands = commands(recording, &workers, stores.collect());
    let index = empty_index(&workers);
    let before = LIVE.load(Ordering::Relaxed);
    for command in &commands {
        index.apply(command);
    }
    let live = LIVE.load(Ordering::Relaxed).saturating_sub(before);
    let stats = index.stats();
    for (spec, _) in &workers {
        index.apply(&Command::Unregister {
            worker: spec.id.clone(),
        });
    }
    let left = LIVE.load(Ordering::Relaxed).saturating_sub(before);
    results
        .row("memory")
        .set("entries", stats.entries)
        .set("owners", stats.streams)
        .set("distinct blocks", stats.blocks)
        .set("runs", stats.runs)
        .set("live, B", live)
        .set("estimated by the index, B", stats.bytes)
        .set("live, B/entry", live as f64 / stats.entries.max(1) as f64)
        .set("left without workers, B", left);
    Ok(())
}
