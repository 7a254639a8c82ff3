//! Keeps the index below its memory cap: computes how many entries fit, and selects the blocks to evict. The eviction
//! itself is an entry in each shard's log (`cluster/eviction.rs`).

use kvindex_core::{Command, WorkerId};

use super::{Node, in_place};

impl Node {
    /// Returns the memory cap of the index in bytes; 0 for none.
    #[must_use]
    pub fn index_cap(&self) -> usize {
        self.index_cap
    }

    /// Returns the number of entries that fit below this node's cap; `None` if it does not hold more. Computed from the
    /// current memory use per entry.
    pub(crate) fn entries_to_keep(&self) -> Option<u64> {
        if self.index_cap == 0 {
            return None;
        }
        in_place(|| {
            let index = self.index.load();
            if index.bytes() <= self.index_cap {
                return None;
            }
            // 5 % below the cap, so that evictions are not needed constantly.
            let evicted = index.eviction_to_bytes(self.index_cap / 20 * 19, |_| true).values().sum::<usize>();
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
