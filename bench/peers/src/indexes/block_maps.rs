//! The two baselines: a map from chained block hash to the workers that hold the block, as in simple routers. They
//! assume that all engines use the same hashes, which is not guaranteed.

use dashmap::DashMap;
use parking_lot::RwLock;
use rustc_hash::FxBuildHasher;

use super::KvIndex;
use crate::work::Credit;
use crate::work::stream::{Block, chain_of};

/// Workers that hold a block, in ascending order.
type Holders = Vec<u32>;

fn insert(holders: &mut Holders, worker: u32) {
    if let Err(at) = holders.binary_search(&worker) {
        holders.insert(at, worker);
    }
}

/// Removes a worker. Returns true if no worker is left.
fn remove(holders: &mut Holders, worker: u32) -> bool {
    if let Ok(at) = holders.binary_search(&worker) {
        holders.remove(at);
    }
    holders.is_empty()
}

/// State of a scan along a query's blocks: workers that hold all blocks so far, and the match lengths of the others.
#[derive(Default)]
struct PrefixScan {
    depth: u32,
    alive: Vec<u32>,
    credits: Vec<Credit>,
}

impl PrefixScan {
    /// Advances by one block. Returns true if any worker is left.
    fn step(&mut self, holders: &[u32]) -> bool {
        if self.depth == 0 {
            self.alive = holders.to_vec();
        } else if self.alive != holders {
            let depth = self.depth;
            let credits = &mut self.credits;
            self.alive.retain(|worker| {
                let holds = holders.binary_search(worker).is_ok();
                if !holds {
                    credits.push((*worker, depth));
                }
                holds
            });
        }
        self.depth += 1;
        !self.alive.is_empty()
    }

    fn finish(mut self) -> Vec<Credit> {
        let depth = self.depth;
        self.credits
            .extend(self.alive.iter().map(|worker| (*worker, depth)));
        self.credits
    }
}

/// A store or removal of one worker's blocks, by engine hash.
pub(crate) struct Event {
    worker: u32,
    stored: bool,
    hashes: Vec<u64>,
}

/// Code shared by the two maps.
macro_rules! block_map {
    ($name:ident) => {
        impl KvIndex for $name {
            type Event = Event;
            type Query = Vec<u64>;
            type Answer = Vec<Credit>;

            fn store(&self, worker: u32, _: u64, _: Option<u64>, blocks: &[Block]) -> Event {
                Event {
                    worker,
                    stored: true,
                    hashes: blocks.iter().map(|block| block.engine).collect(),
                }
            }
            fn remove(&self, worker: u32, _: u64, hashes: &[u64]) -> Event {
                Event {
                    worker,
                    stored: false,
                    hashes: hashes.to_vec(),
                }
            }
            fn query(&self, locals: &[u64]) -> Vec<u64> {
                chain_of(None, locals.iter().copied())
                    .iter()
                    .map(|block| block.engine)
                    .collect()
            }
            fn apply(&self, event: Event) {
                if event.stored {
                    self.add(event.worker, &event.hashes);
                } else {
                    self.take(event.worker, &event.hashes);
                }
            }
            fn find(&self, query: &Vec<u64>) -> Vec<Credit> {
                self.scan(query)
            }
            fn credits(answer: &Vec<Credit>) -> Vec<Credit> {
                let mut credits = answer.clone();
                credits.sort_unstable();
                credits
            }
        }
    };
}

/// A `DashMap`, which locks per shard.
#[derive(Default)]
pub(crate) struct Sharded(DashMap<u64, Holders, FxBuildHasher>);

impl Sharded {
    fn add(&self, worker: u32, hashes: &[u64]) {
        for hash in hashes {
            insert(&mut self.0.entry(*hash).or_default(), worker);
        }
    }

    fn take(&self, worker: u32, hashes: &[u64]) {
        for hash in hashes {
            self.0
                .remove_if_mut(hash, |_, holders| remove(holders, worker));
        }
    }

    fn scan(&self, query: &[u64]) -> Vec<Credit> {
        let mut scan = PrefixScan::default();
        for hash in query {
            let goes_on = self.0.get(hash).is_some_and(|holders| scan.step(&holders));
            if !goes_on {
                break;
            }
        }
        scan.finish()
    }
}

/// A `radix_trie::Trie` behind a lock.
#[derive(Default)]
pub(crate) struct Trie(RwLock<radix_trie::Trie<u64, Holders>>);

impl Trie {
    fn add(&self, worker: u32, hashes: &[u64]) {
        let mut trie = self.0.write();
        for hash in hashes {
            match trie.get_mut(hash) {
                Some(holders) => insert(holders, worker),
                None => drop(trie.insert(*hash, vec![worker])),
            }
        }
    }

    fn take(&self, worker: u32, hashes: &[u64]) {
        let mut trie = self.0.write();
        for hash in hashes {
            if trie
                .get_mut(hash)
                .is_some_and(|holders| remove(holders, worker))
            {
                trie.remove(hash);
            }
        }
    }

    fn scan(&self, query: &[u64]) -> Vec<Credit> {
        let trie = self.0.read();
        let mut scan = PrefixScan::default();
        for hash in query {
            let goes_on = trie.get(hash).is_some_and(|holders| scan.step(holders));
            if !goes_on {
                break;
            }
        }
        scan.finish()
    }
}

block_map!(Sharded);
block_map!(Trie);
