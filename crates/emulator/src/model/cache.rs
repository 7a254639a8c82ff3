//! Prefix cache of a simulated engine: a fixed number of blocks, with LRU eviction of those that no
//! running request uses. As in vLLM, a finished request releases its blocks from the end to the
//! beginning, so that the least shared blocks are evicted first.

use foldhash::HashMap;
use std::collections::VecDeque;

/// Cache of one engine. A block is a number that stands for the whole prefix that ends with it.
#[derive(Debug, Default)]
pub struct BlockCache {
    capacity: usize,
    entries: HashMap<u64, BlockState>,
    /// The LRU queue of `(block, release number)`. Entries of blocks that were used again are
    /// stale, and are skipped.
    released: VecDeque<(u64, u64)>,
    releases: u64,
    /// `used` counts the blocks that running requests have reserved; `idle` counts the cached
    /// blocks that no request uses.
    used: usize,
    idle: usize,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum BlockState {
    /// Number of running requests that use the block.
    Used(u32),
    /// Sequence number of the release that made the block idle.
    Idle(u64),
}

impl BlockCache {
    /// Creates an empty cache for `capacity` blocks.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        Self {
            capacity,
            ..Self::default()
        }
    }

    /// Returns the number of leading blocks of a prompt that are cached. O(log blocks).
    #[must_use]
    pub fn prefix(&self, blocks: &[u64]) -> usize {
        blocks.partition_point(|block| self.entries.contains_key(block))
    }

    /// Caches a prompt at once, if it fits. Returns the evicted blocks in order.
    pub fn touch(&mut self, blocks: &[u64]) -> Vec<u64> {
        let stored = self.prefix(blocks);
        let Some(evicted) = self.reserve(blocks, blocks.len()) else {
            return Vec::new();
        };
        self.store(blocks, stored);
        self.release(blocks, blocks.len());
        evicted
    }

    pub(super) fn usage(&self) -> f64 {
        self.used as f64 / self.capacity as f64
    }

    /// Reserves a total of `all` blocks for a request, including the cached ones of its prompt.
    /// Returns the evicted blocks in order, or `None` without any change if there is not enough
    /// space.
    pub(super) fn reserve(&mut self, blocks: &[u64], all: usize) -> Option<Vec<u64>> {
        let cached = &blocks[..self.prefix(blocks)];
        let shared =
            cached.partition_point(|block| matches!(self.entries[block], BlockState::Used(_)));
        if self.used + all - shared > self.capacity {
            return None;
        }
        for block in cached {
            match self.entries.get_mut(block)? {
                BlockState::Used(users) => *users += 1,
                idle => *idle = BlockState::Used(1),
            }
        }
        self.used += all - shared;
        self.idle -= cached.len() - shared;
        let mut evicted = Vec::new();
        while self.used + self.idle > self.capacity {
            let (block, release) = self.released.pop_front()?;
            if self.entries.get(&block) == Some(&BlockState::Idle(release)) {
                self.entries.remove(&block);
                self.idle -= 1;
                evicted.push(block);
            }
        }
        Some(evicted)
    }

    /// Stores a prompt's blocks, skipping the first `stored`. The new blocks stay reserved. Returns
    /// their number.
    pub(super) fn store(&mut self, blocks: &[u64], stored: usize) -> usize {
        let new = blocks.get(stored..).unwrap_or_default();
        for block in new {
            assert!(
                self.entries.insert(*block, BlockState::Used(1)).is_none(),
                "block {block} is computed twice"
            );
        }
        new.len()
    }

    /// Releases a request's blocks. Those of the prompt stay cached until they are evicted.
    pub(super) fn release(&mut self, blocks: &[u64], all: usize) {
        self.used -= all - blocks.len();
        self.releases += 1;
        for block in blocks.iter().rev() {
            match self
                .entries
                .get_mut(block)
                .expect("a block in use is not evicted")
            {
                BlockState::Used(users @ 2..) => *users -= 1,
                last => {
                    *last = BlockState::Idle(self.releases);
                    self.used -= 1;
                    self.idle += 1;
                    self.released.push_back((*block, self.releases));
                }
            }
        }
        // Drop stale queue entries, which otherwise accumulate while nothing is evicted.
        if self.released.len() / 4 > self.entries.len() {
            self.released.retain(|(block, release)| {
                self.entries.get(block) == Some(&BlockState::Idle(*release))
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reference implementation: a list in eviction order, searched linearly.
    struct Naive {
        capacity: usize,
        blocks: Vec<(u64, u32)>,
        nameless: usize,
    }

    impl Naive {
        fn at(&self, block: u64) -> Option<usize> {
            self.blocks.iter().position(|(name, _)| *name == block)
        }

        fn take(&mut self, blocks: &[u64], all: usize) -> Option<Vec<u64>> {
            let held: Vec<u64> = blocks
                .iter()
                .copied()
                .take_while(|b| self.at(*b).is_some())
                .collect();
            let needed = all - held.len();
            let lasting = self
                .blocks
                .iter()
                .filter(|(name, users)| *users > 0 || held.contains(name))
                .count();
            if lasting + self.nameless + needed > self.capacity {
                return None;
            }
            for block in &held {
                let at = self.at(*block).unwrap();
                self.blocks[at].1 += 1;
            }
            let mut gone = Vec::new();
            while self.blocks.len() + self.nameless + needed > self.capacity {
                let first = self
                    .blocks
                    .iter()
                    .position(|(_, users)| *users == 0)
                    .unwrap();
                gone.push(self.blocks.remove(first).0);
            }
            self.nameless += needed;
            Some(gone)
        }

        fn name(&mut self, blocks: &[u64], taken: usize) {
            for block in &blocks[taken..] {
                self.blocks.push((*block, 1));
                self.nameless -= 1;
            }
        }

        fn release(&mut self, blocks: &[u64], all: usize) {
            self.nameless -= all - blocks.len();
            for block in blocks.iter().rev() {
                let at = self.at(*block).unwrap();
                let (name, users) = self.blocks.remove(at);
                // The last released block is evicted last.
                self.blocks.push((name, users - 1));
            }
        }
    }

    #[test]
    fn cache_matches_a_naive_list() {
        const SEEDS: usize = 40;
        let mut taken_times = 0;
        let mut evictions = 0;
        let mut refusals = 0;
        for seed in kvindex_testkit::seeds(SEEDS as u64, SEEDS as u64) {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut draw = |below: u64| random.u64(..below);
            let mut cache = BlockCache::new(24);
            let mut naive = Naive {
                capacity: 24,
                blocks: Vec::new(),
                nameless: 0,
            };
            let mut running: Vec<(Vec<u64>, usize)> = Vec::new();
            for _ in 0..400 {
                if draw(3) > 0 {
                    // Generate chains with common prefixes: a block's hash encodes its position and
                    // branch.
                    let branch = draw(4);
                    let length = 1 + draw(9);
                    let blocks: Vec<u64> = (0..length)
                        .map(|at| if at < 2 { at } else { at * 10 + branch })
                        .collect();
                    let all = blocks.len() + draw(4) as usize;
                    let held = cache.prefix(&blocks);
                    let ours = cache.reserve(&blocks, all);
                    let theirs = naive.take(&blocks, all);
                    assert_eq!(ours, theirs, "seed {seed}");
                    refusals += usize::from(ours.is_none());
                    if let Some(gone) = ours {
                        evictions += gone.len();
                        taken_times += 1;
                        assert_eq!(cache.store(&blocks, held), blocks.len() - held);
                        naive.name(&blocks, held);
                        running.push((blocks, all));
                    }
                } else if !running.is_empty() {
                    let (blocks, all) = running.remove(draw(running.len() as u64) as usize);
                    cache.release(&blocks, all);
                    naive.release(&blocks, all);
                }
                assert_eq!(
                    cache.used + cache.idle,
                    naive.blocks.len() + naive.nameless,
                    "seed {seed}"
                );
                assert!(cache.used + cache.idle <= 24, "seed {seed}");
            }
        }
        assert!(
            taken_times > 50 * SEEDS && evictions > 20 * SEEDS && refusals > 5 * SEEDS,
            "{taken_times} {evictions} {refusals}"
        );
    }

    #[test]
    fn prompts_are_evicted_from_their_end() {
        let mut cache = BlockCache::new(4);
        assert_eq!(cache.reserve(&[1, 2, 3], 3), Some(vec![]));
        cache.store(&[1, 2, 3], 0);
        assert_eq!(cache.reserve(&[9], 2), None, "only one block is free");
        cache.release(&[1, 2, 3], 3);
        assert_eq!(cache.reserve(&[9], 3), Some(vec![3, 2]));
        assert_eq!(cache.prefix(&[1, 2, 3]), 1);
    }
}
