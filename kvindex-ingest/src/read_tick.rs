//! The read tick, which synchronizes when busy streams read their sockets and propose their events
//! to the replicated log.
//!
//! An engine publishes a small batch for each step, about 30 a second. Applying one takes less time
//! than the wake-ups and the log entry around it. So a stream with a new batch waits for the next
//! tick, and each shard then writes one entry for all its streams.
//!
//! Ticks are scheduled on demand, not by a periodic timer. For example, with an interval of 50 ms:
//!
//! | a batch arrives at | it is read at | because |
//! |---:|---:|---|
//! | 1,000 ms | 1,000 ms | the last tick was long ago |
//! | 1,010 ms, 1,040 ms | 1,050 ms | that is one interval after the last tick |
//! | 1,200 ms | 1,200 ms | the last tick was long ago |
//!
//! The interval is 5 ms for each further stream, and 50 ms at most. With a fixed interval, two
//! engines would wait 50 ms to save nothing. With 1 ms for each stream, eight engines would cost a
//! cluster nearly as much as 64. There is no setting, because the number of streams decides it
//! better than an operator can. The price is that an event becomes visible, and a closed connection
//! is noticed, up to one interval later.
//!
//! A stream yields once before it proposes, so that the threads finish the reads of a tick first.
//! Otherwise a tick would be split into several log entries. A stream that would fill its socket's
//! queue does not wait for the tick, and neither does a replay.
//!
//! A tick only for proposals would not help followers, whose streams propose nothing and would
//! still wake for each batch. libzmq's own thread does wake for each message. Reading its TCP
//! sockets only on the tick would need a fork of libzmq.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::limits::QUEUED_MESSAGES;

/// The longest time between two ticks, in milliseconds.
const MAX_INTERVAL_MS: u64 = 50;
/// Time that each further stream adds to the interval, in milliseconds. With a smaller value, a
/// fleet of eight streams would write more log entries than a fleet of 64.
const INTERVAL_MS_PER_STREAM: u64 = 5;

/// The tick of all streams of an [`Ingest`](crate::Ingest).
#[derive(Debug, Default)]
pub(crate) struct ReadTick {
    interval_ms: AtomicU64,
    /// The latest tick that a stream has asked for. It may be in the future.
    latest_ms: AtomicU64,
}

impl ReadTick {
    pub(crate) fn set_stream_count(&self, streams: usize) {
        let others = streams.saturating_sub(1) as u64;
        let interval_ms = MAX_INTERVAL_MS.min(others * INTERVAL_MS_PER_STREAM);
        self.interval_ms.store(interval_ms, Ordering::Relaxed);
    }

    pub(crate) fn interval_ms(&self) -> u64 {
        self.interval_ms.load(Ordering::Relaxed)
    }

    /// Returns the time at which a stream should read a batch that arrived at `now_ms`.
    pub(crate) fn next_ms(&self, now_ms: u64) -> u64 {
        let latest_ms = self.latest_ms.load(Ordering::Relaxed);
        if now_ms < latest_ms {
            return latest_ms;
        }
        let next_ms = now_ms.max(latest_ms + self.interval_ms());
        self.latest_ms.fetch_max(next_ms, Ordering::Relaxed);
        next_ms
    }
}

/// Tracks the arrival rate of one stream's batches, to detect when they would fill the socket's
/// queue between two ticks.
#[derive(Debug, Default)]
pub(crate) struct ArrivalRate {
    /// The time by which all batches so far would have been read, at one full socket queue per
    /// interval.
    read_by_ms: u64,
}

impl ArrivalRate {
    pub(crate) fn record_batches(&mut self, count: usize, now_ms: u64) {
        let needed_ms = count as u64 * MAX_INTERVAL_MS / QUEUED_MESSAGES as u64;
        let read_by_ms = self.read_by_ms.max(now_ms) + needed_ms;
        self.read_by_ms = read_by_ms.min(now_ms + 2 * MAX_INTERVAL_MS);
    }

    pub(crate) fn is_high(&self, now_ms: u64) -> bool {
        self.read_by_ms > now_ms + MAX_INTERVAL_MS / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_wait_only_while_several_streams_are_busy() {
        let arrivals = [1000, 1010, 1040, 1050, 1051, 1200];
        for (streams, expected) in [
            (1, arrivals),
            (5, [1000, 1020, 1040, 1060, 1060, 1200]),
            (1000, [1000, 1050, 1050, 1100, 1100, 1200]),
        ] {
            let tick = ReadTick::default();
            tick.set_stream_count(streams);
            assert_eq!(arrivals.map(|now_ms| tick.next_ms(now_ms)), expected);
        }
    }

    #[test]
    fn stream_that_fills_its_queue_does_not_wait_until_it_is_slow_again() {
        let mut rate = ArrivalRate::default();
        for now_ms in (0..1000).step_by(50) {
            rate.record_batches(3, now_ms);
            assert!(!rate.is_high(now_ms), "60 batches a second");
        }
        rate.record_batches(QUEUED_MESSAGES, 1000);
        for now_ms in (1000..2000).step_by(5) {
            assert!(rate.is_high(now_ms), "200 batches a second");
            rate.record_batches(1, now_ms);
        }
        assert!(!rate.is_high(2100));
    }
}
