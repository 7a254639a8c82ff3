//! The times at which silent callers lose what they hold.

use hashbrown::HashMap;
use std::collections::BTreeSet;
use std::hash::Hash;
use std::time::Duration;

/// Time passes at least every 50 ms. Whatever a gap has beyond this length is a pause of the node.
const MAX_GAP: Duration = Duration::from_millis(250);

/// A time limit for each key, on a clock that stops while the node is paused: callers cannot reach a paused node, so
/// their silence says nothing about them. Each call takes O(log keys).
#[derive(Debug)]
pub(crate) struct Expiries<K> {
    by_key: HashMap<K, Duration>,
    in_order: BTreeSet<(Duration, K)>,
    last_seen: Duration,
    paused: Duration,
}

impl<K> Default for Expiries<K> {
    fn default() -> Self {
        Self {
            by_key: HashMap::new(),
            in_order: BTreeSet::new(),
            last_seen: Duration::ZERO,
            paused: Duration::ZERO,
        }
    }
}

impl<K: Copy + Ord + Hash> Expiries<K> {
    /// Lets a key expire after `lifetime`, in place of its previous limit.
    pub(crate) fn renew(&mut self, now: Duration, key: K, lifetime: Duration) {
        let at = self.running_time(now) + lifetime;
        if let Some(before) = self.by_key.insert(key, at) {
            self.in_order.remove(&(before, key));
        }
        self.in_order.insert((at, key));
    }

    pub(crate) fn remove(&mut self, key: K) {
        if let Some(at) = self.by_key.remove(&key) {
            self.in_order.remove(&(at, key));
        }
    }

    /// Removes and returns a key whose time is over.
    pub(crate) fn pop_expired(&mut self, now: Duration) -> Option<K> {
        let running_time = self.running_time(now);
        let (at, key) = *self.in_order.first()?;
        if at > running_time {
            return None;
        }
        self.remove(key);
        Some(key)
    }

    fn running_time(&mut self, now: Duration) -> Duration {
        let gap = now.saturating_sub(self.last_seen);
        self.paused += gap.saturating_sub(MAX_GAP);
        self.last_seen += gap;
        self.last_seen - self.paused
    }
}
