//! Shows whether the index is near the cap of any node, as far as this one knows. A stream then
//! fetches no snapshot to restore evicted blocks, because that would only evict others.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvindex_core::KvIndex;
use kvindex_ingest::internal::is_near_cap;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Time for which another node's request to evict shows its cap. That node may get a higher one.
const OTHER_CAP_TIME: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub(crate) struct Headroom {
    /// False until the first check.
    is_below_own_cap: AtomicBool,
    /// When another node last asked this one to evict, and the index's entries then. That node may
    /// have a lower cap.
    other_cap: Mutex<Option<(Instant, usize)>>,
}

impl Headroom {
    /// Records the index's size, and this node's cap. A cap of 0 is none.
    pub(crate) fn record_size(&self, bytes: usize, cap: usize) {
        let is_below = cap == 0 || !is_near_cap(bytes, cap);
        self.is_below_own_cap.store(is_below, Ordering::Relaxed);
    }

    /// Records that another node has reached its cap with this many entries.
    pub(crate) fn record_other_cap(&self, entries: usize) {
        *self.other_cap.lock() = Some((Instant::now(), entries));
    }

    /// O(shards).
    pub(super) fn is_near_cap(&self, index: &KvIndex) -> bool {
        let other_cap = *self.other_cap.lock();
        let other_cap = other_cap.filter(|(at, _)| at.elapsed() < OTHER_CAP_TIME);
        !self.is_below_own_cap.load(Ordering::Relaxed)
            || other_cap.is_some_and(|(_, entries)| is_near_cap(index.entry_count(), entries))
    }
}
