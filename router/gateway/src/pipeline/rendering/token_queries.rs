//! Decides when to query the index with a prompt's token ids, even though the block hashes of its
//! prefix are already known.
//!
//! An index that missed events recovers prefixes from token queries. A long system prompt is
//! otherwise queried only by its hashes, and would never be recovered. Waiting for token ids delays
//! a request, so at most one request a second does so.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(in crate::pipeline) struct TokenQueries(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Sequence hash of the block that was last recorded as missing.
    missing_block: Option<u64>,
    last_query: Option<Instant>,
}

impl TokenQueries {
    /// Records the first block of a known prefix that the index lacks for the chosen engine, while
    /// that engine's trust state is `partial`.
    pub(in crate::pipeline) fn record_missing(&self, block: u64) {
        self.0.lock().missing_block = Some(block);
    }

    /// Returns true if the request with this known prefix must be queried by tokens, and counts
    /// that query.
    pub(super) fn take(&self, prefix: &[u64]) -> bool {
        let mut state = self.0.lock();
        let is_due = state
            .last_query
            .is_none_or(|last| last.elapsed() >= INTERVAL);
        if !is_due
            || !state
                .missing_block
                .is_some_and(|block| prefix.contains(&block))
        {
            return false;
        }
        state.missing_block = None;
        state.last_query = Some(Instant::now());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_missing_prefix_is_queried_and_at_most_once_a_second() {
        let queries = TokenQueries::default();
        assert!(!queries.take(&[1, 2, 3]));

        queries.record_missing(2);
        assert!(!queries.take(&[1, 7, 8]));
        assert!(queries.take(&[1, 2, 3]));

        queries.record_missing(2);
        assert!(!queries.take(&[1, 2, 3]));
        tokio::time::advance(INTERVAL).await;
        assert!(queries.take(&[1, 2, 3]));

        tokio::time::advance(INTERVAL).await;
        assert!(!queries.take(&[1, 2, 3]), "the prefix has matched since");
    }
}
