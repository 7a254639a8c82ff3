//! Counters of log writes and proposals since the node was started, for metrics.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::durations::Durations;

/// Commits to a node's log store, all shards together.
#[derive(Debug, Default)]
pub struct LogCounters {
    /// Duration of each commit, including the flush if there was one.
    pub commits: Durations,
    bytes: AtomicU64,
    /// Incomplete commits that were dropped when the log was opened.
    pub torn_writes: u64,
}

impl LogCounters {
    pub(super) fn new(torn_writes: u64) -> Self {
        Self {
            torn_writes,
            ..Self::default()
        }
    }

    pub(super) fn committed(&self, bytes: usize, took: Duration) {
        self.commits.record(took);
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Returns the approximate number of bytes written.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }
}

/// Entries that this node has proposed as leader.
#[derive(Debug, Default)]
pub struct ProposalCounters {
    /// Time from proposing an entry to applying it on this node.
    pub applied: Durations,
    failed: AtomicU64,
}

impl ProposalCounters {
    pub(super) fn record_applied(&self, took: Duration) {
        self.applied.record(took);
    }

    pub(super) fn record_failed(&self) {
        self.failed.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of entries that were rejected or whose outcome is unknown.
    #[must_use]
    pub fn failed(&self) -> u64 {
        self.failed.load(Ordering::Relaxed)
    }
}
