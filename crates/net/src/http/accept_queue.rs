//! Detects a standing queue of connections that wait to be accepted.
//!
//! An HTTP/1 caller that times out closes its connection, and opens a new one for its retry. The
//! kernel hands out the oldest connection first, so a listener that has fallen behind serves only
//! callers that have left, and their retries keep it behind. Closing the old connections unread
//! lets it catch up.
//!
//! A burst of new connections also makes some of them wait, but it drains by itself. So, as in
//! CoDel, connections are closed only after the delay has lasted for [`MAX_BURST`].

use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

/// A connection is *late* if it has waited longer than this to be accepted. With 300 ms, a node
/// did not recover from callers that time out after 500 ms.
const MAX_DELAY: Duration = Duration::from_millis(100);

/// The time in which a burst of connections must drain.
const MAX_BURST: Duration = Duration::from_millis(1500);

/// The queue has drained if no connection was late for this long.
const DRAINED_AFTER: Duration = Duration::from_millis(300);

/// A shorter queue is served however old it is. That costs little, and its callers may be patient.
const MIN_QUEUE_LEN: u32 = 32;

/// The recent delays of a listener's connections.
#[derive(Debug, Default)]
pub(super) struct AcceptQueue {
    /// The current run of late connections: from the arrival of the first to the accept of the last.
    late: Option<Range<Instant>>,
}

impl AcceptQueue {
    /// Records a connection that was accepted after `delay`, and returns true if it must be closed.
    /// `queue_len` returns the number of connections behind it.
    pub(super) fn is_stale(
        &mut self,
        delay: Duration,
        queue_len: impl FnOnce() -> u32,
        now: Instant,
    ) -> bool {
        if delay <= MAX_DELAY || queue_len() < MIN_QUEUE_LEN {
            return false;
        }
        let since = match &self.late {
            Some(late) if now < late.end + DRAINED_AFTER => late.start,
            _ => now.checked_sub(delay).unwrap_or(now),
        };
        self.late = Some(since..now);
        now > since + MAX_BURST
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Accepts the connections that arrived at `arrivals`, from `first_accept` on. Serving one
    /// takes 1 ms, and closing one takes no time. Returns the delay of each, or `None` if it was
    /// closed. All times are in milliseconds.
    fn accept(arrivals: &[u32], first_accept: u32) -> Vec<Option<u32>> {
        let epoch = Instant::now();
        let mut queue = AcceptQueue::default();
        let mut now = first_accept;
        let mut delays = Vec::new();
        for (number, &arrived) in arrivals.iter().enumerate() {
            now = now.max(arrived);
            let delay = now - arrived;
            let behind = arrivals.partition_point(|&other| other <= now) - number - 1;
            if queue.is_stale(delay * MS, || behind as u32, epoch + now * MS) {
                delays.push(None);
            } else {
                delays.push(Some(delay));
                now += 1;
            }
        }
        delays
    }

    #[test]
    fn repeated_bursts_lose_no_connection() {
        let arrivals: Vec<_> = (0..5000).map(|number| number / 1000 * 1400).collect();
        assert!(accept(&arrivals, 0).iter().all(Option::is_some));
    }

    #[test]
    fn a_few_connections_are_served_after_a_stall() {
        assert!(accept(&[0; 20], 60_000).iter().all(Option::is_some));
    }

    #[test]
    fn only_recent_connections_are_served_after_a_stall_and_under_overload() {
        for (per_second, stall) in [(500, 3000), (1200, 0), (3000, 0), (3000, 3000)] {
            let arrivals: Vec<_> = (0..6 * per_second)
                .map(|number| number * 1000 / per_second)
                .collect();
            let delays = accept(&arrivals, stall);
            let recent = &delays[3 * per_second as usize..5 * per_second as usize];
            let served: Vec<_> = recent.iter().flatten().collect();
            assert!(served.len() >= 2 * per_second.min(990) as usize);
            assert!(served.iter().all(|&&delay| delay <= 100), "{per_second}");
        }
    }
}
