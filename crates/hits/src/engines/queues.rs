//! Finds out since when requests may be waiting in an engine's queue. Their prompts are not missing.
//!
//! Metrics show only a queue's length. But if 40 requests wait at 09:00, they have all left
//! the queue once its request counter has risen by 40. Whatever waits then has arrived after 09:00.

use crate::EngineCounters;

/// A queue that has not been empty since the watch began.
#[derive(Debug, Clone, Copy)]
pub(crate) struct QueueWatch {
    /// All requests that arrived before this time have left the queue.
    pub(crate) since_ms: u64,
    /// The next value of `since_ms`, and the count of requests at which it becomes true.
    next_ms: u64,
    next_requests: Option<u64>,
}

impl QueueWatch {
    /// Returns the watch after a scrape; `None` if the queue is empty.
    pub(crate) fn update(
        watch: Option<Self>,
        counters: EngineCounters,
        now_ms: u64,
    ) -> Option<Self> {
        if counters.waiting == 0 {
            return None;
        }
        let counted = counters.prompts.requests;
        let since_ms = match watch {
            None => now_ms,
            Some(watch) if counted.is_some() && counted >= watch.next_requests => watch.next_ms,
            Some(watch) => return Some(watch),
        };
        Some(Self {
            since_ms,
            next_ms: now_ms,
            next_requests: counted.map(|count| count.saturating_add(counters.waiting.into())),
        })
    }
}
