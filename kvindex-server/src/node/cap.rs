//! Keeps the index below its memory cap: computes how many entries fit, and selects the blocks to evict. A single node
//! evicts them directly, after each change. In a cluster the eviction is replicated (`cluster/eviction.rs`).

use parking_lot::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use kvindex_core::{Command, WorkerId};

use super::{Node, unix_ms};
use crate::config::Config;

/// Maximum time between two measurements of the index. Its size also changes while the number of entries does not.
const EVERY: Duration = Duration::from_secs(1);
/// Maximum number of eviction rounds before the next commands are applied. The rest is evicted after the next
/// measurement.
const ROUNDS: usize = 4;

#[derive(Debug)]
pub(super) struct Cap {
    /// Cap in bytes; 0 for none.
    bytes: usize,
    /// True for a single node, which evicts by itself.
    alone: bool,
    next: Mutex<Next>,
}

/// Conditions for the next measurement. One of them is enough.
#[derive(Debug)]
struct Next {
    /// Measure when the index has this many entries.
    entries: usize,
    /// Measure at this time.
    at: Instant,
}

impl Cap {
    pub(super) fn new(config: &Config) -> Self {
        let next = Mutex::new(Next { entries: 0, at: Instant::now() });
        Self { bytes: config.limits.index_bytes, alone: config.cluster.is_none(), next }
    }

    /// Returns the target size of an eviction: 5 % below the cap, so that evictions are not needed constantly.
    fn enough(&self) -> usize {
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
    pub(super) fn keep_below_cap(&self) {
        if self.cap.bytes == 0 || !self.cap.alone {
            return;
        }
        // Another thread is already evicting.
        let Some(mut next) = self.cap.next.try_lock() else { return };
        if self.index.read().reader().entry_count() < next.entries && Instant::now() < next.at {
            return;
        }
        for _ in 0..ROUNDS {
            let Some(keep) = self.max_entries() else { break };
            if keep == 0 {
                let (bytes, cap) = (self.stats().bytes, self.cap.bytes);
                tracing::warn!(
                    bytes,
                    cap,
                    "evicting all blocks: even an empty index exceeds limits.max_index; raise it"
                );
            }
            let commands = self.plan_eviction(keep, usize::MAX, |_| true);
            let mut changes = self.lock_changes();
            for command in &commands {
                self.apply_one(command);
                MutexGuard::bump(&mut changes);
            }
        }
        let entries = self.index.read().reader().entry_count();
        *next = Next { entries: entries + entries / 64 + 256, at: Instant::now() + EVERY };
    }

    /// Returns the number of entries that fit below this node's cap; `None` if it does not hold more. Computed from the
    /// current memory use per entry.
    pub(crate) fn max_entries(&self) -> Option<u64> {
        if self.cap.bytes == 0 {
            return None;
        }
        self.look(|index| {
            let reader = index.reader();
            if reader.bytes() <= self.cap.bytes {
                return None;
            }
            let evicted = reader.eviction_to_bytes(self.cap.enough(), |_| true).values().sum::<usize>();
            let left = reader.entry_count().saturating_sub(evicted);
            (evicted > 0).then(|| u64::try_from(left).unwrap_or(u64::MAX))
        })
    }

    /// Returns commands that evict blocks of the workers selected by `filter`, so that the index keeps `keep` entries.
    /// Evicts at most `max_evicted` entries.
    pub(crate) fn plan_eviction(
        &self,
        keep: u64,
        at_once: usize,
        of: impl Fn(&WorkerId) -> bool,
    ) -> Vec<Command> {
        self.look(|index| {
            let reader = index.reader();
            let entries = reader.entry_count();
            let keep = usize::try_from(keep).unwrap_or(usize::MAX).max(entries.saturating_sub(at_once));
            let eviction_budget = reader.eviction_to_entries(keep, &of);
            if eviction_budget.is_empty() {
                Vec::new()
            } else {
                reader.plan_eviction(&eviction_budget, unix_ms(), of)
            }
        })
    }
}
