//! The two baselines: a map from each block's hash to the engines that hold the block, as in simple
//! routers.
//!
//! They need engines that all use the same hashes, and a router that can compute them. Here that
//! hash is the cheap XXH3, and events need no hashing at all.

use std::time::Duration;

use dashmap::DashMap;
use kvindex_core::Query;
use kvindex_core::hash::HashScheme;
use parking_lot::RwLock;
use rustc_hash::FxBuildHasher;

use super::{Batch, Change, Index, cpu_time, timed};
use crate::load::{BLOCK_TOKENS, Match};

/// The engines that hold a block, in ascending order.
type Holders = Vec<u32>;

fn add_holder(holders: &mut Holders, engine: u32) {
    if let Err(position) = holders.binary_search(&engine) {
        holders.insert(position, engine);
    }
}

/// Returns true if no holder is left.
fn remove_holder(holders: &mut Holders, engine: u32) -> bool {
    holders.retain(|holder| *holder != engine);
    holders.is_empty()
}

/// Looks up one block after the other, until no engine holds them all.
fn scan<H: std::ops::Deref<Target = Holders>>(
    tokens: &[u32],
    holders: impl Fn(u64) -> Option<H>,
) -> Vec<Match> {
    let hashes = Query::tokens("", tokens).block_hashes(BLOCK_TOKENS as u32, HashScheme::default());
    let mut matches = Vec::new();
    let mut remaining = Holders::new();
    let mut depth = 0;
    while let Some(holders) = hashes.get(depth).and_then(|hash| holders(hash.0)) {
        if depth == 0 {
            remaining.clone_from(&holders);
        } else if remaining != *holders {
            let ended = remaining.extract_if(.., |engine| holders.binary_search(engine).is_err());
            matches.extend(ended.map(|engine| (engine as usize, depth)));
        }
        if remaining.is_empty() {
            break;
        }
        depth += 1;
    }
    matches.extend(remaining.into_iter().map(|engine| (engine as usize, depth)));
    matches
}

/// A `DashMap`, which has a lock for each of its shards.
#[derive(Default)]
pub(super) struct HashMap(DashMap<u64, Holders, FxBuildHasher>);

impl HashMap {
    fn apply_one(&self, batch: &Batch) {
        let engine = batch.engine as u32;
        for hash in &batch.hashes {
            match batch.change {
                Change::Stored { .. } => add_holder(&mut self.0.entry(*hash).or_default(), engine),
                Change::Removed => {
                    _ = self
                        .0
                        .remove_if_mut(hash, |_, holders| remove_holder(holders, engine))
                }
            }
        }
    }
}

impl Index for HashMap {
    fn apply(&self, batches: Vec<Batch>) -> Duration {
        cpu_time(|| batches.iter().for_each(|batch| self.apply_one(batch)))
    }

    fn find(&self, tokens: &[u32]) -> (Duration, Vec<Match>) {
        timed(|| scan(tokens, |hash| self.0.get(&hash)))
    }
}

/// A `radix_trie::Trie` behind a lock.
#[derive(Default)]
pub(super) struct Trie(RwLock<radix_trie::Trie<u64, Holders>>);

impl Trie {
    fn apply_one(&self, batch: &Batch) {
        let engine = batch.engine as u32;
        let mut trie = self.0.write();
        for hash in &batch.hashes {
            match (&batch.change, trie.get_mut(hash)) {
                (Change::Stored { .. }, Some(holders)) => add_holder(holders, engine),
                (Change::Stored { .. }, None) => _ = trie.insert(*hash, vec![engine]),
                (Change::Removed, holders) => {
                    if holders.is_some_and(|holders| remove_holder(holders, engine)) {
                        trie.remove(hash);
                    }
                }
            }
        }
    }
}

impl Index for Trie {
    fn apply(&self, batches: Vec<Batch>) -> Duration {
        cpu_time(|| batches.iter().for_each(|batch| self.apply_one(batch)))
    }

    fn find(&self, tokens: &[u32]) -> (Duration, Vec<Match>) {
        timed(|| {
            let trie = self.0.read();
            scan(tokens, |hash| trie.get(&hash))
        })
    }
}
