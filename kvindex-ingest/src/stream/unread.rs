//! Bounds the age of the batches that a stream has not read yet, by the node's own clock.
//!
//! An empty queue in libzmq proves little: it has room for a few messages, while thousands can wait
//! in the kernel, and behind a full kernel buffer at the engine. So the stream is current only at
//! moments when the kernel has no unread bytes either. It is behind from the last such moment until
//! the next one.
//!
//! After a *long* delay, one such moment is not enough. The engine may be about to refill the
//! buffer, and the batches that were read meanwhile are much older than their time of reading. So
//! that delay lasts until the stream has kept up for [`LONG_DELAY_MS`], and has applied them.
//!
//! A full buffer can also lose a segment. The engine's TCP repeats it at doubling intervals, so the
//! connection may *stall* for as long again as the buffer was full. That looks like an engine that
//! has fallen silent, so the delay then lasts until bytes arrive, or that time has passed.

use super::MAX_TICK_MS;

/// Interval between two questions to the kernel while the stream is current.
const CHECK_INTERVAL_MS: u64 = 100;
/// It exceeds the time in which an engine refills a buffer that has just been emptied, with one
/// retransmission.
const LONG_DELAY_MS: u64 = 500;
/// Fewer bytes do not fill a kernel buffer, which has 128 KiB including its overhead.
const MIN_FULL_BYTES: usize = 16 << 10;
/// Linux's longest interval between two retransmissions.
const MAX_STALL_MS: u64 = 120_000;

#[derive(Debug)]
pub(super) struct UnreadBatches {
    /// When nothing was unread for the last time.
    empty_ms: u64,
    /// Since when batches have been unread without interruption.
    unread_ms: Option<u64>,
    long_delay: Option<LongDelay>,
    /// Bytes read since the stream was last current.
    bytes: usize,
}

#[derive(Debug, Clone, Copy)]
struct LongDelay {
    since_ms: u64,
    /// When the stream emptied the kernel's buffer.
    emptied_ms: u64,
    /// Since when the stream has kept up.
    read_ms: u64,
}

impl UnreadBatches {
    pub(super) fn new(now_ms: u64) -> Self {
        Self {
            empty_ms: now_ms,
            unread_ms: None,
            long_delay: None,
            bytes: 0,
        }
    }

    /// Returns when nothing was unread for the last time.
    pub(super) fn empty_ms(&self) -> u64 {
        self.empty_ms
    }

    /// Begins a round. If the stream's task was paused, batches may have come meanwhile.
    pub(super) fn record_round(&mut self, now_ms: u64) {
        if now_ms > self.empty_ms + 2 * MAX_TICK_MS {
            self.record_unread(now_ms);
        }
    }

    pub(super) fn record_bytes(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_add(bytes);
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
        if kernel_has_more() {
            return self.record_unread(now_ms);
        }
        self.empty_ms = now_ms;
        if let Some(unread_ms) = self.unread_ms.take() {
            let (since_ms, limit_ms) = match self.long_delay {
                Some(delay) => (delay.since_ms, CHECK_INTERVAL_MS),
                None => (unread_ms, LONG_DELAY_MS),
            };
            if now_ms > unread_ms + limit_ms {
                self.long_delay = Some(LongDelay {
                    since_ms,
                    emptied_ms: now_ms,
                    read_ms: now_ms,
                });
            }
        }
        if self.long_delay.is_none() {
            self.bytes = 0;
        }
    }

    /// Prolongs a long delay while the connection may be stalled. `silence_ms` returns the time since
    /// the kernel last received bytes.
    pub(super) fn check_stall(&mut self, now_ms: u64, silence_ms: impl FnOnce() -> Option<u64>) {
        if let Some(delay) = &mut self.long_delay
            && self.bytes >= MIN_FULL_BYTES
            && let Some(silence_ms) = silence_ms()
        {
            let waited_ms = now_ms - delay.emptied_ms;
            let full_ms = silence_ms.saturating_sub(waited_ms);
            if waited_ms < full_ms.min(MAX_STALL_MS) {
                delay.read_ms = now_ms;
            }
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
            empty_ms >= delay.read_ms + LONG_DELAY_MS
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

#[cfg(test)]
mod tests {
    use super::*;

    /// The stream is paused from 0 to 10 s, and then reads `bytes`. The kernel receives bytes at
    /// `arrivals_ms`. Returns when the stream is current again.
    fn current_at_ms(bytes: usize, arrivals_ms: &[u64]) -> u64 {
        let mut unread = UnreadBatches::new(0);
        unread.record_bytes(bytes);
        let mut times = (10_000..30_000).step_by(100);
        let current = times.find(|&now_ms| {
            let last_ms = arrivals_ms.iter().rfind(|at_ms| **at_ms <= now_ms);
            unread.record_round(now_ms);
            unread.record_empty_queue(now_ms, || false);
            unread.check_stall(now_ms, || Some(now_ms - last_ms?));
            unread.record_progress(|| None);
            unread.since_ms().is_none()
        });
        current.unwrap()
    }

    #[test]
    fn silence_after_a_full_buffer_may_be_a_stall_for_as_long_again() {
        assert_eq!(current_at_ms(100_000, &[300, 10_000]), 10_500, "refilled");
        assert_eq!(current_at_ms(100_000, &[300, 13_100]), 13_500, "stalled");
        assert_eq!(current_at_ms(100_000, &[300]), 20_100, "fell silent");
        assert_eq!(current_at_ms(1_000, &[300]), 10_500, "never full");
    }
}
