//! Decides whether the ledger (the scheduler's record of requests in flight) accepts
//! *announcements* for an engine. An announcement is a caller's report of a request that it placed
//! without this scheduler.
//!
//! For example, a caller falsely announces a new request at an idle engine twice a second, and ends
//! the previous one. None is ever old enough to be checked individually against the engine's
//! metrics. But after three scrapes that do not show them, the ledger ignores announcements for
//! this engine for as long as they keep coming. A real request appears in the metrics, which
//! restores trust, and its caller repeats the announcement within a second.

use std::time::Duration;

/// Announcements are ignored once this many scrapes miss the announced requests, with none in
/// between that shows them.
const MISSES: u32 = 3;
/// The miss count expires after this long without a miss or an ignored announcement.
const MISS_TTL: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Announcements {
    misses: u32,
    remembered_until: Duration,
}

impl Announcements {
    /// Records a scrape that shows requests which may be the announced ones.
    pub(super) fn record_shown(&mut self) {
        self.misses = 0;
    }

    pub(super) fn record_missing(&mut self, now: Duration) {
        if now >= self.remembered_until {
            self.misses = 0;
        }
        self.misses = MISSES.min(self.misses + 1);
        self.remembered_until = now + MISS_TTL;
    }

    pub(super) fn are_doubted(&self, now: Duration) -> bool {
        self.misses >= MISSES && now < self.remembered_until
    }

    /// Returns whether to accept a new announcement. A rejection extends the period in which
    /// announcements are ignored.
    pub(super) fn try_acquire(&mut self, now: Duration) -> bool {
        let is_doubted = self.are_doubted(now);
        if is_doubted {
            self.remembered_until = now + MISS_TTL;
        }
        !is_doubted
    }
}
