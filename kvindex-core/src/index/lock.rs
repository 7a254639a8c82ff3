//! Readers-writer lock for one writer and many readers, with one lock word per processor (at most 8). A reader locks
//! one word, so readers on different processors do not slow each other down; the writer locks all words.
//!
//! With a single word, two threads answered only 1.2 times as many queries as one: a query takes a third of a
//! microsecond, and moving the word between cores takes as long. No safe lock offers this with as few words as there
//! are processors, so this module, and no other, contains `unsafe` code. Measurements:
//! `docs/decisions/0010-queries-during-writes.md`.
#![allow(unsafe_code)]

use lock_api::RawRwLock as _;
use parking_lot::RawRwLock;
use std::cell::UnsafeCell;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Maximum number of lock words. Each one adds about ten nanoseconds to a write.
const MAX_WORDS: usize = 8;
/// Number of times the writer tries to lock a word before it blocks. A blocked writer makes new readers wait.
const WRITER_SPINS: usize = 2000;
/// Number of times a reader tries to lock its word before it sleeps. Writes are short, so this is mostly enough.
const READER_SPINS: usize = 200;

/// A lock word in 128 bytes of its own, because processors fetch cache lines in pairs.
#[repr(align(128))]
struct LockWord(RawRwLock);

struct Shared<T> {
    words: Box<[LockWord]>,
    value: UnsafeCell<T>,
}

// SAFETY: the value is changed only by `WriteHandle::edit`, which holds all words exclusively. A reader refers to it
// only while it holds a word. The writer reads without a word, but there is only one writer, and its references end
// before it edits. So threads share only `&T`, which requires `T: Sync`. Any thread may drop the value, which requires
// `T: Send`.
unsafe impl<T: Send + Sync> Sync for Shared<T> {}
// SAFETY: as above.
unsafe impl<T: Send> Send for Shared<T> {}

/// The only write handle. Reads the value without locking.
pub(crate) struct WriteHandle<T>(Arc<Shared<T>>);

/// Read access for other threads.
pub(crate) struct ReadHandle<T>(Arc<Shared<T>>);

/// Read guard; blocks the writer while it is alive.
pub(crate) struct ReadGuard<'a, T> {
    word: &'a RawRwLock,
    value: &'a T,
}

impl<T> WriteHandle<T> {
    pub(crate) fn new(value: T) -> Self {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let words = (0..processors.clamp(1, MAX_WORDS)).map(|_| LockWord(RawRwLock::INIT)).collect();
        Self(Arc::new(Shared { words, value: UnsafeCell::new(value) }))
    }

    pub(crate) fn reader(&self) -> ReadHandle<T> {
        ReadHandle(Arc::clone(&self.0))
    }

    /// Changes the value. Readers wait until `change` returns.
    pub(crate) fn edit<R>(&mut self, change: impl FnOnce(&mut T) -> R) -> R {
        // Without read handles, as in a server, there is nothing to lock. The count is checked first, because
        // `get_mut` writes to a cache line that readers use.
        if Arc::strong_count(&self.0) == 1
            && let Some(shared) = Arc::get_mut(&mut self.0)
        {
            return change(shared.value.get_mut());
        }
        let guard = WriteGuard::lock(&self.0.words);
        // SAFETY: all words are held exclusively, so no reader refers to the value; there is one writer, whose own
        // references have ended, because this borrows it mutably.
        let result = change(unsafe { &mut *self.0.value.get() });
        drop(guard);
        result
    }
}

impl<T> Deref for WriteHandle<T> {
    type Target = T;
    fn deref(&self) -> &T {
        // SAFETY: only `edit` changes the value. It borrows the only writer mutably, so it cannot run while this
        // reference is alive.
        unsafe { &*self.0.value.get() }
    }
}

/// Exclusive locks on all words. Dropping it unlocks them, also during a panic.
struct WriteGuard<'a> {
    words: &'a [LockWord],
    locked: usize,
}

impl<'a> WriteGuard<'a> {
    fn lock(words: &'a [LockWord]) -> Self {
        let mut guard = Self { words, locked: 0 };
        for LockWord(word) in words {
            let mut tries = (0..WRITER_SPINS).map(|_| {
                std::hint::spin_loop();
                word.try_lock_exclusive()
            });
            if !word.try_lock_exclusive() && !tries.any(|locked| locked) {
                word.lock_exclusive();
            }
            guard.locked += 1;
        }
        guard
    }
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        for LockWord(word) in self.words.iter().take(self.locked) {
            // SAFETY: `lock` locked this word, and only this line unlocks it.
            unsafe { word.unlock_exclusive() };
        }
    }
}

impl<T> ReadHandle<T> {
    pub(crate) fn read(&self) -> ReadGuard<'_, T> {
        let LockWord(word) = &self.0.words[thread_number() % self.0.words.len()];
        let mut tries = (0..READER_SPINS).map(|_| {
            std::hint::spin_loop();
            word.try_lock_shared()
        });
        if !word.try_lock_shared() && !tries.any(|locked| locked) {
            word.lock_shared();
        }
        // SAFETY: the guard holds the word until it is dropped, and the value changes only while all words are locked.
        ReadGuard { word, value: unsafe { &*self.0.value.get() } }
    }
}

/// Returns the calling thread's number. Numbers are consecutive, so threads are spread over all words.
fn thread_number() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static OWN: usize = NEXT.fetch_add(1, Ordering::Relaxed);
    }
    OWN.with(|own| *own)
}

impl<T> Deref for ReadGuard<'_, T> {
    type Target = T;
    fn deref(&self) -> &T {
        self.value
    }
}

impl<T> Drop for ReadGuard<'_, T> {
    fn drop(&mut self) {
        // SAFETY: `read` locked this word, and only this line unlocks it.
        unsafe { self.word.unlock_shared() };
    }
}

impl<T> Clone for ReadHandle<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T: Default> Default for WriteHandle<T> {
    fn default() -> Self {
        Self::new(T::default())
    }
}

impl<T: std::fmt::Debug> std::fmt::Debug for WriteHandle<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("WriteHandle").field(&**self).finish()
    }
}

impl<T> std::fmt::Debug for ReadHandle<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReadHandle").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::panic::{AssertUnwindSafe, catch_unwind};
    use std::sync::atomic::AtomicBool;

    /// Each edit keeps two distant numbers equal, and appends to a list that is reallocated as it grows.
    #[test]
    fn readers_see_only_complete_edits() {
        let mut writer = WriteHandle::new((0u64, vec![0u64], 0u64));
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for _ in 0..3 {
                let (reader, done) = (writer.reader(), &done);
                scope.spawn(move || {
                    let mut last = 0;
                    while !done.load(Ordering::Relaxed) {
                        let look = reader.read();
                        assert!(look.0 == look.2 && look.1.last() == Some(&look.0) && look.0 >= last);
                        last = look.0;
                    }
                });
            }
            for step in 1..20_000 {
                writer.edit(|value| {
                    value.0 = step;
                    if step % 1000 == 0 {
                        value.1 = Vec::new();
                    }
                    value.1.push(step);
                    value.2 = step;
                });
                assert_eq!(writer.0.words.len(), writer.reader().0.words.len());
                assert_eq!(writer.2, step);
            }
            done.store(true, Ordering::Relaxed);
        });
    }

    #[test]
    fn panic_during_an_edit_releases_the_lock() {
        let mut writer = WriteHandle::new(1);
        let broken = catch_unwind(AssertUnwindSafe(|| writer.edit(|_| panic!("during an edit"))));
        assert!(broken.is_err());
        assert_eq!(*writer.reader().read(), 1);
        writer.edit(|value| *value = 2);
        assert_eq!(*writer.reader().read(), 2);
    }

    #[test]
    fn reader_works_after_the_writer_is_dropped() {
        let writer = WriteHandle::new(String::from("kept"));
        let reader = writer.reader().clone();
        drop(writer);
        assert_eq!(reader.read().as_str(), "kept");
    }
}
