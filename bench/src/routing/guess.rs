//! Approximate prefix tracking without engine events, as in common prefix scorers: the router keeps an LRU list of the
//! blocks that it sent to each worker. It knows its own requests at once but never sees evictions, so it assumes that
//! the engine evicts at the same pace.

use std::collections::{BTreeMap, HashMap};

/// Expected cache content of one worker.
#[derive(Debug)]
pub(super) struct EstimatedCache {
    capacity: usize,
    /// Seconds after which a block expires if it is not sent again.
    ttl_s: f64,
    last: HashMap<u64, u64>,
    /// Blocks with the time of their last use, oldest first.
    order: BTreeMap<u64, (u64, f64)>,
    clock: u64,
}

impl EstimatedCache {
    pub(super) fn new(capacity: usize, ttl_s: f64) -> Self {
        Self { capacity, ttl_s, last: HashMap::new(), order: BTreeMap::new(), clock: 0 }
    }

    /// Returns the number of leading blocks of a prompt that are expected to be cached.
    pub(super) fn prefix(&mut self, blocks: &[u64], now: f64) -> usize {
        while let Some(oldest) = self.order.first_entry()
            && now - oldest.get().1 > self.ttl_s
        {
            let (block, _) = oldest.remove();
            self.last.remove(&block);
        }
        blocks.iter().take_while(|block| self.last.contains_key(block)).count()
    }

    /// Records a prompt that was sent. Its last blocks are evicted first, as in the engine's cache.
    pub(super) fn sent(&mut self, blocks: &[u64], now: f64) {
        for block in blocks.iter().rev() {
            self.clock += 1;
            if let Some(before) = self.last.insert(*block, self.clock) {
                self.order.remove(&before);
            }
            self.order.insert(self.clock, (*block, now));
        }
        while self.order.len() > self.capacity
            && let Some((_, (block, _))) = self.order.pop_first()
        {
            self.last.remove(&block);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn least_recently_sent_and_expired_blocks_are_evicted() {
        let mut guess = EstimatedCache::new(4, 10.0);
        guess.sent(&[1, 2, 3], 0.0);
        guess.sent(&[1, 8, 9], 6.0);
        assert_eq!(guess.prefix(&[1, 2, 3], 6.0), 2, "3 was evicted by the fifth block");
        assert_eq!(guess.prefix(&[1, 2, 3], 11.0), 1, "2 has expired");
        assert_eq!(guess.prefix(&[1, 8, 9], 11.0), 3);
        assert_eq!(guess.prefix(&[1, 8, 9], 17.0), 0);
    }
}
