//! One tenant's most recent chains (the block hashes of sampled prompts), indexed by the engine
//! hash of each block.

use std::collections::VecDeque;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use kvindex_core::{EngineBlockHash, SequenceHash};
use xxhash_rust::xxh3::Xxh3;

use super::chain::{Chain, ChainSource};

/// Size of a chain without its hashes, in blocks.
const CHAIN_OVERHEAD: usize = 8;

/// A chain, with the sequence hashes used to look it up in the index. Each sequence hash covers a
/// block and all blocks before it.
#[derive(Debug)]
pub(super) struct TableChain {
    pub(super) chain: Chain,
    pub(super) sequence_hashes: Vec<SequenceHash>,
}

/// One tenant's recent chains. All its models share the table, because equal engine hashes imply
/// equal tokens in any model.
#[derive(Debug, Default)]
pub(super) struct ChainTable {
    /// The chains, oldest first.
    chains: VecDeque<Arc<TableChain>>,
    /// Maps each block's [key] to the newest chain that has the block, and to the number of hashes
    /// up to it.
    by_block: HashMap<u64, (Arc<TableChain>, usize)>,
    blocks: usize,
}

/// Returns the part of a [key] that identifies a chain's source.
fn source_digest(source: &ChainSource) -> u64 {
    let mut hasher = Xxh3::new();
    source.hash(&mut hasher);
    hasher.finish()
}

/// Returns a block's key. The same engine hash may have several sources, for example with and
/// without an adapter.
fn key(source_digest: u64, block: EngineBlockHash) -> u64 {
    source_digest ^ block.0
}

fn keys(chain: &Chain) -> impl Iterator<Item = u64> {
    let source = source_digest(&chain.source);
    chain
        .engine_hashes
        .iter()
        .map(move |block| key(source, *block))
}

impl ChainTable {
    /// Adds a chain, and drops the oldest ones while there are more than `max_blocks` blocks. O(its
    /// blocks).
    pub(super) fn insert(&mut self, chain: Chain, max_blocks: usize) {
        self.trim(max_blocks.saturating_sub(chain.len() + CHAIN_OVERHEAD));
        let mut parent = None;
        let sequence_hashes = chain.local_hashes.iter();
        let sequence_hashes = sequence_hashes
            .map(|local| *parent.insert(SequenceHash::chain(parent, *local)))
            .collect();
        let added = Arc::new(TableChain {
            chain,
            sequence_hashes,
        });
        for (key, length) in keys(&added.chain).zip(1..) {
            self.by_block.insert(key, (Arc::clone(&added), length));
        }
        self.blocks += added.chain.len() + CHAIN_OVERHEAD;
        self.chains.push_back(added);
    }

    /// Drops the oldest chains while there are more than `max_blocks` blocks.
    pub(super) fn trim(&mut self, max_blocks: usize) {
        while self.blocks > max_blocks
            && let Some(oldest) = self.chains.pop_front()
        {
            self.blocks -= oldest.chain.len() + CHAIN_OVERHEAD;
            for key in keys(&oldest.chain) {
                if let Entry::Occupied(entry) = self.by_block.entry(key)
                    && Arc::ptr_eq(&entry.get().0, &oldest)
                {
                    entry.remove();
                }
            }
        }
    }

    /// Returns a chain from `source` that contains `block`, and the number of the chain's hashes up
    /// to and including that block.
    pub(super) fn find(
        &self,
        source: &ChainSource,
        block: EngineBlockHash,
    ) -> Option<(Arc<TableChain>, usize)> {
        let (found, end) = self.by_block.get(&key(source_digest(source), block))?;
        // Verify the match, because a caller can craft a query that makes keys collide.
        let is_same = found.chain.engine_hashes[end - 1] == block && found.chain.source == *source;
        is_same.then(|| (Arc::clone(found), *end))
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.by_block.len().max(self.blocks)
    }
}

#[cfg(test)]
mod tests {
    use kvindex_core::hash::{HashScheme, LocalBlockHash};

    use super::*;
    use crate::prefix_recovery::MAX_TABLE_BLOCKS;

    fn tokens() -> ChainSource {
        ChainSource::Tokens {
            adapter: None,
            block_size: 16,
            scheme: HashScheme::default(),
        }
    }

    #[test]
    fn chain_with_a_colliding_key_is_not_found() {
        let parent = EngineBlockHash(7);
        let parent_key = key(source_digest(&tokens()), parent);
        let colliding = EngineBlockHash(parent_key ^ source_digest(&ChainSource::Caller));
        let mut table = ChainTable::default();
        table.insert(Chain::from_caller(&[colliding], 1), 100);
        assert!(table.by_block.contains_key(&parent_key));
        assert!(table.find(&tokens(), parent).is_none());
    }

    #[test]
    fn full_table_takes_less_than_40_mb() {
        const BLOCKS: usize = 5_000;
        let mut table = ChainTable::default();
        for first in (0..2 * MAX_TABLE_BLOCKS as u64).step_by(BLOCKS) {
            let chain = Chain {
                source: tokens(),
                engine_hashes: (first..).take(BLOCKS).map(EngineBlockHash).collect(),
                local_hashes: vec![LocalBlockHash(1); BLOCKS],
            };
            table.insert(chain, MAX_TABLE_BLOCKS);
        }
        // A block has three hashes.
        let bytes = table.by_block.allocation_size() + table.blocks * 3 * size_of::<u64>();
        assert!(bytes < 40_000_000, "{bytes}");
    }
}
