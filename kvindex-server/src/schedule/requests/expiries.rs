//! Expiry times of requests and wait lists (one client's queued requests), so that they are removed
//! when a caller stops reporting or polling.

use std::collections::BTreeSet;
use std::time::Duration;

/// Longest normal gap between two clock reads, which happen at least every 50 ms. Any excess counts
/// as a pause of the node.
const MAX_GAP: Duration = Duration::from_millis(250);

/// The expiry time of a request or wait list, stored in its record. The default never expires.
#[derive(Debug, Default)]
pub(super) struct Expiry(Option<Duration>);

/// Orders keys by their [`Expiry`], on a clock that stops while the node is paused: callers cannot
/// reach a paused node, so their silence says nothing about them. Each call takes O(log keys).
#[derive(Debug)]
pub(super) struct Expiries<K> {
    in_order: BTreeSet<(Duration, K)>,
    last_seen: Duration,
    paused: Duration,
}

impl<K> Default for Expiries<K> {
    fn default() -> Self {
        Self {
            in_order: BTreeSet::new(),
            last_seen: Duration::ZERO,
            paused: Duration::ZERO,
        }
    }
}

impl<K: Copy + Ord> Expiries<K> {
    /// Sets a key to expire after `lifetime`, replacing its previous `expiry`.
    pub(super) fn renew(&mut self, now: Duration, key: K, expiry: &mut Expiry, lifetime: Duration) {
        self.remove(key, expiry);
        let at = self.running_time(now) + lifetime;
        self.in_order.insert((at, key));
        expiry.0 = Some(at);
    }

    pub(super) fn remove(&mut self, key: K, expiry: &mut Expiry) {
        if let Some(at) = expiry.0.take() {
            self.in_order.remove(&(at, key));
        }
    }

    /// Removes and returns the oldest expired key, if any.
    pub(super) fn pop_expired(&mut self, now: Duration) -> Option<K> {
        let running_time = self.running_time(now);
        let (at, _) = *self.in_order.first()?;
        if at > running_time {
            return None;
        }
        self.in_order.pop_first().map(|(_, key)| key)
    }

    fn running_time(&mut self, now: Duration) -> Duration {
        let gap = now.saturating_sub(self.last_seen);
        self.paused += gap.saturating_sub(MAX_GAP);
        self.last_seen += gap;
        self.last_seen - self.paused
    }
}
