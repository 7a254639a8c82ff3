//! Decides whether an engine takes announced requests into the ledger.
//!
//! For example, a caller announces a new request at an idle engine twice a second, and ends the one before. None is
//! ever old enough to be discounted. But after three scrapes without them, the engine ignores announcements, for as
//! long as they keep coming. A real request among them appears in the metrics, which ends the doubt, and its caller
//! repeats the announcement within a second.

use std::time::Duration;

/// Number of scrapes that must lack the announced requests, without one between that shows them.
const MISSES: u32 = 3;
/// Misses are forgotten after this long without another one, and without an ignored announcement.
const MEMORY: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Announcements {
    misses: u32,
    remembered_until: Duration,
}

impl Announcements {
    /// Records a scrape that has requests which may be the announced ones.
    pub(super) fn record_shown(&mut self) {
        self.misses = 0;
    }

    pub(super) fn record_missing(&mut self, now: Duration) {
        if now >= self.remembered_until {
            self.misses = 0;
        }
        self.misses = MISSES.min(self.misses + 1);
        self.remembered_until = now + MEMORY;
    }

    pub(super) fn are_doubted(&self, now: Duration) -> bool {
        self.misses >= MISSES && now < self.remembered_until
    }

    /// Returns whether a new announcement counts. One that does not prolongs the doubt.
    pub(super) fn admit(&mut self, now: Duration) -> bool {
        let is_doubted = self.are_doubted(now);
        if is_doubted {
            self.remembered_until = now + MEMORY;
        }
        !is_doubted
    }
}
