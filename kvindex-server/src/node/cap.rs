//! Keeps the index below its memory cap: computes how many entries fit, and selects the blocks to evict. A single node
//! evicts them directly, after each change. In a cluster the eviction is replicated (`cluster/eviction.rs`).

use parking_lot::Mutex;
use std::time::{Duration, Instant};

use kvindex_core::{Command, WorkerId};

use super::{Node, in_place, unix_ms};
use crate::config::Config;

/// Maximum time between two measurements of the index. Its size also changes while the number of entries does not.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of eviction rounds before the next commands are applied. The rest is evicted after the next
/// measurement.
const MAX_EVICTION_ROUNDS: usize = 4;

#[derive(Debug)]
pub(super) struct MemoryCap {
    /// Cap in bytes; 0 for none.
    bytes: usize,
    /// True for a single node, which evicts by itself.
    is_single_node: bool,
    next_check: Mutex<NextCapCheck>,
}

/// Conditions for the next measurement. One of them is enough.
#[derive(Debug)]
struct NextCapCheck {
    /// Measure when the index has this many entries.
    entries: usize,
    /// Measure at this time.
    at: Instant,
}

impl MemoryCap {
    pub(super) fn new(config: &Config) -> Self {
        let next = Mutex::new(NextCapCheck { entries: 0, at: Instant::now() });
        Self { bytes: config.limits.index_bytes, is_single_node: config.cluster.is_none(), next_check: next }
    }

    /// Returns the target size of an eviction: 5 % below the cap, so that evictions are not needed constantly.
    fn eviction_target(&self) -> usize {
        self.bytes / 20 * 19
    }
}

impl Node {
    /// Returns the memory cap of the index in bytes; 0 for none.
    #[must_use]
    pub fn index_cap(&self) -> usize {
        self.cap.bytes
    }

    /// Evicts blocks if the index is above the cap. Does nothing in a cluster.
    pub(super) fn enforce_cap(&self) {
        if self.cap.bytes == 0 || !self.cap.is_single_node {
            return;
        }
        // Another thread is already evicting.
        let Some(mut next) = self.cap.next_check.try_lock() else { return };
        if self.entry_count() < next.entries && Instant::now() < next.at {
            return;
        }
        for _ in 0..MAX_EVICTION_ROUNDS {
            let Some(keep) = self.entries_to_keep() else { break };
            if keep == 0 {
                let (bytes, cap) = (self.stats().bytes, self.cap.bytes);
                tracing::warn!(
                    bytes,
                    cap,
                    "evicting all blocks: even an empty index exceeds limits.max_index; raise it"
                );
            }
            let commands = self.plan_eviction(keep, usize::MAX, unix_ms(), |_| true);
            self.apply_without_cap(&commands);
        }
        let entries = self.entry_count();
        *next = NextCapCheck { entries: entries + entries / 64 + 256, at: Instant::now() + CHECK_INTERVAL };
    }

    /// Returns the number of entries that fit below this node's cap; `None` if it does not hold more. Computed from the
    /// current memory use per entry.
    pub(crate) fn entries_to_keep(&self) -> Option<u64> {
        if self.cap.bytes == 0 {
            return None;
        }
        in_place(|| {
            let index = self.index.load();
            if index.bytes() <= self.cap.bytes {
                return None;
            }
            let evicted =
                index.eviction_to_bytes(self.cap.eviction_target(), |_| true).values().sum::<usize>();
            let left = index.entry_count().saturating_sub(evicted);
            (evicted > 0).then(|| u64::try_from(left).unwrap_or(u64::MAX))
        })
    }

    /// Returns commands that evict blocks of the workers selected by `filter`, so that the index keeps `keep` entries.
    /// Evicts at most `max_evicted` entries.
    pub(crate) fn plan_eviction(
        &self,
        keep: u64,
        max_evicted: usize,
        now_ms: u64,
        filter: impl Fn(&WorkerId) -> bool,
    ) -> Vec<Command> {
        in_place(|| {
            let index = self.index.load();
            let entries = index.entry_count();
            let keep = usize::try_from(keep).unwrap_or(usize::MAX).max(entries.saturating_sub(max_evicted));
            let eviction_budget = index.eviction_to_entries(keep, &filter);
            if eviction_budget.is_empty() {
                Vec::new()
            } else {
                index.plan_eviction(&eviction_budget, now_ms, filter)
            }
        })
    }
}
