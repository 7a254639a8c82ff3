//! Bounds the age of the batches that a stream has not read yet, by the node's own clock.
//!
//! An empty queue in libzmq proves little: it has room for a few messages, while thousands can wait
//! in the kernel, and behind a full kernel buffer at the engine. So the stream is current only at
//! moments when the kernel has no unread bytes either. It is behind from the last such moment until
//! the next one.
//!
//! After a *long* delay, one such moment is not enough. The engine may be about to refill the
//! buffer, and the batches that were read meanwhile are much older than their time of reading. So
//! that delay lasts until the stream has kept up for [`CHECK_INTERVAL_MS`], and has applied them.

use super::MAX_TICK_MS;

/// Interval between two questions to the kernel while the stream is current. It also exceeds a round
/// trip, in which an engine refills a buffer that has just been emptied.
const CHECK_INTERVAL_MS: u64 = 100;
const LONG_DELAY_MS: u64 = 500;

#[derive(Debug)]
pub(super) struct UnreadBatches {
    /// When nothing was unread for the last time.
    empty_ms: u64,
    /// Since when batches have been unread without interruption.
    unread_ms: Option<u64>,
    long_delay: Option<LongDelay>,
}

#[derive(Debug, Clone, Copy)]
struct LongDelay {
    since_ms: u64,
    /// Since when the stream has kept up.
    read_ms: u64,
}

impl UnreadBatches {
    pub(super) fn new(now_ms: u64) -> Self {
        Self {
            empty_ms: now_ms,
            unread_ms: None,
            long_delay: None,
        }
    }

    /// Returns when nothing was unread for the last time.
    pub(super) fn empty_ms(&self) -> u64 {
        self.empty_ms
    }

    /// Records that libzmq's queue is empty. Calls `kernel_has_more` only if a check is due.
    pub(super) fn record_empty_queue(
        &mut self,
        now_ms: u64,
        kernel_has_more: impl FnOnce() -> bool,
    ) {
        if self.unread_ms.is_none() && now_ms < self.empty_ms + CHECK_INTERVAL_MS {
            return;
        }
        let has_more = kernel_has_more();
        let was_paused = now_ms > self.empty_ms + 2 * MAX_TICK_MS;
        if has_more || was_paused {
            self.record_unread(now_ms);
        }
        if has_more {
            return;
        }
        self.empty_ms = now_ms;
        let Some(unread_ms) = self.unread_ms.take() else {
            return;
        };
        let (since_ms, limit_ms) = match self.long_delay {
            Some(delay) => (delay.since_ms, CHECK_INTERVAL_MS),
            None => (unread_ms, LONG_DELAY_MS),
        };
        if now_ms > unread_ms + limit_ms {
            let read_ms = now_ms;
            self.long_delay = Some(LongDelay { since_ms, read_ms });
        }
    }

    /// Records that batches are unread.
    pub(super) fn record_unread(&mut self, now_ms: u64) {
        // An idle stream checks only at each tick, and a batch would have woken it before.
        let since_ms = now_ms.min(self.empty_ms + MAX_TICK_MS);
        self.unread_ms.get_or_insert(since_ms);
    }

    /// Ends a long delay if it is over. `unapplied_ms` is when the stream has read its oldest batch
    /// that is not applied yet.
    pub(super) fn record_progress(&mut self, unapplied_ms: impl FnOnce() -> Option<u64>) {
        let empty_ms = self.empty_ms;
        self.long_delay.take_if(|delay| {
            empty_ms >= delay.read_ms + CHECK_INTERVAL_MS
                && unapplied_ms().is_none_or(|oldest_ms| oldest_ms > delay.read_ms)
        });
    }

    /// Returns since when the stream is behind.
    pub(super) fn since_ms(&self) -> Option<u64> {
        let long_ms = self.long_delay.map(|delay| delay.since_ms);
        long_ms.or(self.unread_ms)
    }

    /// Returns the longest wait before the next check.
    pub(super) fn max_wait_ms(&self) -> u64 {
        self.since_ms().map_or(u64::MAX, |_| CHECK_INTERVAL_MS)
    }
}
