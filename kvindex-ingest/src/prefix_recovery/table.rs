//! One tenant's most recent chains (the block hashes of sampled prompts), indexed by the engine
//! hash of each block.

use std::collections::VecDeque;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use kvindex_core::command::StoredChain;
use kvindex_core::hash::HashScheme;
use kvindex_core::{EngineBlockHash, SequenceHash};
use xxhash_rust::xxh3::Xxh3;

use super::chain::Chain;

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

/// Returns the part of a [key] that identifies the namespace: the combination of LoRA adapter,
/// block size and hash scheme.
fn namespace_digest(adapter: Option<&str>, block_size: u32, scheme: HashScheme) -> u64 {
    let mut hasher = Xxh3::new();
    (adapter, block_size, scheme).hash(&mut hasher);
    hasher.finish()
}

/// Returns a block's key. The same engine hash may occur in several namespaces, for example with
/// and without an adapter.
fn key(namespace_digest: u64, block: EngineBlockHash) -> u64 {
    namespace_digest ^ block.0
}

fn keys(chain: &Chain) -> impl Iterator<Item = u64> {
    let namespace = namespace_digest(chain.adapter.as_deref(), chain.block_size, chain.scheme);
    chain
        .hashes
        .iter()
        .map(move |(block, _)| key(namespace, *block))
}

impl ChainTable {
    /// Adds a chain, and drops the oldest ones while there are more than `max_blocks` blocks. O(its
    /// blocks).
    pub(super) fn insert(&mut self, chain: Chain, max_blocks: usize) {
        self.trim(max_blocks.saturating_sub(chain.len()));
        let mut parent = None;
        let sequence_hashes = chain.hashes.iter();
        let sequence_hashes = sequence_hashes
            .map(|(_, local)| *parent.insert(SequenceHash::chain(parent, *local)))
            .collect();
        let added = Arc::new(TableChain {
            chain,
            sequence_hashes,
        });
        for (key, length) in keys(&added.chain).zip(1..) {
            self.by_block.insert(key, (Arc::clone(&added), length));
        }
        self.blocks += added.chain.len();
        self.chains.push_back(added);
    }

    /// Drops the oldest chains while there are more than `max_blocks` blocks.
    pub(super) fn trim(&mut self, max_blocks: usize) {
        while self.blocks > max_blocks
            && let Some(oldest) = self.chains.pop_front()
        {
            self.blocks -= oldest.chain.len();
            for key in keys(&oldest.chain) {
                if let Entry::Occupied(entry) = self.by_block.entry(key)
                    && Arc::ptr_eq(&entry.get().0, &oldest)
                {
                    entry.remove();
                }
            }
        }
    }

    /// Returns a chain that contains the parent block of the store event `child`, and the number of
    /// the chain's hashes up to and including that parent.
    pub(super) fn find_parent(&self, child: &StoredChain) -> Option<(Arc<TableChain>, usize)> {
        let parent = child.parent?;
        let namespace = namespace_digest(child.lora.as_deref(), child.block_size, child.scheme);
        let (found, end) = self.by_block.get(&key(namespace, parent))?;
        // Verify the match, because a caller can craft an adapter name that makes keys collide.
        let chain = &found.chain;
        let is_parent = chain.hashes[end - 1].0 == parent
            && chain.adapter.as_deref() == child.lora.as_deref()
            && chain.block_size == child.block_size
            && chain.scheme == child.scheme;
        is_parent.then(|| (Arc::clone(found), *end))
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.by_block.len().max(self.blocks)
    }
}

#[cfg(test)]
mod tests {
    use kvindex_core::hash::LocalBlockHash;

    use super::*;

    #[test]
    fn chain_with_a_colliding_key_is_not_found() {
        let scheme = HashScheme::default();
        let parent = EngineBlockHash(7);
        let parent_key = key(namespace_digest(None, 16, scheme), parent);
        let colliding = EngineBlockHash(parent_key ^ namespace_digest(Some("forged"), 16, scheme));
        let hashes = vec![(colliding, LocalBlockHash(1))];
        let mut table = ChainTable::default();
        table.insert(
            Chain {
                adapter: Some("forged".into()),
                block_size: 16,
                scheme,
                hashes,
            },
            100,
        );
        assert!(table.by_block.contains_key(&parent_key));

        let child = StoredChain::new(16, Vec::new().into(), Vec::new().into());
        assert!(
            table
                .find_parent(&child.with_parent(Some(parent)))
                .is_none()
        );
    }
}
