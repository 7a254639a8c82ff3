//! Measures how much of the engines' device caches is duplicated across engines.
//!
//! Each shard has its own tree, so no counter tracks the distinct blocks of the whole index. They
//! are counted on demand: exactly in a small index, and otherwise by sampling the blocks whose hash
//! is a multiple of a stride. Sampling by hash selects the same blocks in every shard.

use std::collections::{BTreeMap, HashSet};

use super::{IndexInternals, KvIndex};
use crate::hash::SequenceHash;
use crate::ids::Tier;
use crate::index::Index;
use crate::namespace::Namespace;
use crate::tree::owner_set::OwnerSet;
use crate::tree::run::NamespaceId;

/// Approximate number of blocks to sample. Even a quarter as many keep the standard error below
/// 1 %.
const SAMPLED_BLOCKS: usize = 1 << 16;

/// Token counts of the device caches of a set of streams. Blocks whose position in a prompt is
/// unknown are excluded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CacheDuplication {
    /// Cached tokens, counted once for each stream that holds them.
    pub cached_tokens: u64,
    /// Cached tokens, counted only once however many streams hold them. An estimate in a large
    /// index.
    pub distinct_tokens: u64,
}

/// Accumulates the duplication counts across shards.
#[derive(Debug)]
struct DuplicationCounter {
    /// Sampling stride, a power of two. A block is sampled if its hash is a multiple of the stride.
    stride: u64,
    /// The sampled blocks, each with the digest of its namespace.
    sample: HashSet<(u64, SequenceHash)>,
    counts: CacheDuplication,
}

impl IndexInternals<'_> {
    /// Returns the duplication within the selected namespaces. O(blocks). Blocks writes to one
    /// shard at a time, but not queries.
    pub fn cache_duplication(self, is_selected: &dyn Fn(&Namespace) -> bool) -> CacheDuplication {
        self.index.sample_duplication(is_selected, SAMPLED_BLOCKS)
    }
}

impl KvIndex {
    fn sample_duplication(
        &self,
        is_selected: &dyn Fn(&Namespace) -> bool,
        sample_size: usize,
    ) -> CacheDuplication {
        let mut max_blocks = 0;
        for shard in &self.shards {
            let index = shard.read();
            for id in selected_namespaces(&index, is_selected).into_keys() {
                let (_, bytes) = index.blocks.tree().namespace_size(id);
                max_blocks += bytes / size_of::<SequenceHash>();
            }
        }
        let mut counter = DuplicationCounter {
            stride: (max_blocks / sample_size).next_power_of_two() as u64,
            sample: HashSet::new(),
            counts: CacheDuplication::default(),
        };
        for shard in &self.shards {
            shard.between_commands(|index| counter.add_shard(index, is_selected));
        }
        let mut counts = counter.counts;
        counts.distinct_tokens = counts.distinct_tokens.min(counts.cached_tokens);
        counts
    }
}

impl DuplicationCounter {
    fn add_shard(&mut self, index: &Index, is_selected: &dyn Fn(&Namespace) -> bool) {
        let block_sizes = selected_namespaces(index, is_selected);
        if block_sizes.is_empty() {
            return;
        }
        let device_owners = device_owners(index);
        for (_, run) in index.blocks.tree().runs() {
            let Some(&block_size) = block_sizes.get(&run.namespace()) else {
                continue;
            };
            let namespace = index.blocks.namespaces().digest(run.namespace());
            let mut start = 0;
            for segment in run.segments() {
                let blocks = &run.blocks()[start..segment.end as usize];
                start = segment.end as usize;
                let holders = shared_owners(&segment.owners, &device_owners);
                if holders > 0 {
                    self.counts.cached_tokens += holders * blocks.len() as u64 * block_size;
                    self.add_distinct(namespace, blocks, block_size);
                }
            }
        }
    }

    fn add_distinct(&mut self, namespace: u64, blocks: &[SequenceHash], block_size: u64) {
        for &hash in blocks {
            let is_sampled = hash.0 & (self.stride - 1) == 0;
            if is_sampled && self.sample.insert((namespace, hash)) {
                self.counts.distinct_tokens += self.stride * block_size;
            }
        }
    }
}

/// Returns the block size in tokens of each selected namespace in a shard.
fn selected_namespaces(
    index: &Index,
    is_selected: &dyn Fn(&Namespace) -> bool,
) -> BTreeMap<NamespaceId, u64> {
    let namespaces = index.blocks.namespaces().iter();
    namespaces
        .filter(|(_, namespace)| is_selected(namespace))
        .map(|(id, namespace)| (id, u64::from(namespace.block_size)))
        .collect()
}

/// Returns one device-tier owner for each stream. For a hybrid model, picks the group with the most
/// blocks.
fn device_owners(index: &Index) -> OwnerSet {
    let streams = index.workers.streams();
    streams
        .filter_map(|stream| {
            let owners = stream.owners.iter();
            owners
                .filter(|owner| owner.tier == Tier::Device)
                .map(|owner| owner.number)
                .max_by_key(|number| index.blocks.owner(*number).len())
        })
        .collect()
}

/// Returns the number of owners that are in both sets.
fn shared_owners(owners: &OwnerSet, others: &OwnerSet) -> u64 {
    let words = owners.words().iter();
    words
        .map(|word| u64::from((word.bits & others.bits(word.index)).count_ones()))
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        BatchSeq, BlockStored, DpRank, EngineBlockHash, EventBatch, IndexLimits, KvEvent, StreamId,
        WorkerId, WorkerSpec,
    };

    const WORKERS: u32 = 6;

    /// Builds an index in which every worker caches `shared` common tokens, followed by `own`
    /// unique tokens. Each block holds one token.
    fn fleet(shards: u16, shared: u32, own: u32) -> KvIndex {
        let index = KvIndex::with_shards(shards, IndexLimits::default());
        for number in 1..=WORKERS {
            let worker = WorkerId::new(format!("w-{number}")).unwrap();
            index
                .register(WorkerSpec::new(worker.clone(), "m"))
                .unwrap();
            let own_tokens = (0..own).map(|token| (number << 20) + token);
            let tokens: Vec<u32> = (0..shared).chain(own_tokens).collect();
            let hashes = tokens.iter().map(|token| EngineBlockHash((*token).into()));
            let on_device = BlockStored::new(hashes.collect(), tokens.clone(), 1);
            let on_host = on_device.clone().with_tier(Tier::Host);
            let batch = EventBatch::new([on_device, on_host].map(KvEvent::BlockStored).into());
            let stream = StreamId::new(worker, DpRank(0));
            index.apply_batch(&stream, BatchSeq(0), &batch).unwrap();
        }
        index
    }

    #[test]
    fn duplication_does_not_depend_on_shards_or_slower_tiers() {
        let expected = CacheDuplication {
            cached_tokens: u64::from(WORKERS) * (30 + 5),
            distinct_tokens: 30 + u64::from(WORKERS) * 5,
        };
        for shards in [1, 3, 8] {
            let index = fleet(shards, 30, 5);
            assert_eq!(
                index.internal().cache_duplication(&|_| true),
                expected,
                "{shards}"
            );
            let none = index.internal().cache_duplication(&|_| false);
            assert_eq!(none, CacheDuplication::default());
        }
    }

    #[test]
    fn sample_estimates_the_distinct_tokens() {
        let index = fleet(3, 10_000, 5_000);
        let exact = index.sample_duplication(&|_| true, usize::MAX);
        let sampled = index.sample_duplication(&|_| true, 8_000);
        assert_eq!(exact.distinct_tokens, 40_000);
        assert_eq!(sampled.cached_tokens, exact.cached_tokens);
        assert_ne!(sampled.distinct_tokens, exact.distinct_tokens);
        assert!(
            sampled.distinct_tokens.abs_diff(40_000) < 2_000,
            "{sampled:?}"
        );
    }
}
