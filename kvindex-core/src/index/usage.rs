//! Counts and memory use of an index. Computing the figures reads no blocks, because every change
//! updates running byte totals, so it takes O(workers + owners + namespaces).

use std::collections::{BTreeMap, BTreeSet};

use super::Index;
use super::engine_hashes::{EngineHashes, HashDomain};
use super::workers::stream::{Chunk, Stream};
use crate::heap::allocated;
use crate::ids::Tier;

/// Counts and memory use of an index, from [`KvIndex::stats`](crate::KvIndex::stats).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct IndexStats {
    /// Registered workers.
    pub workers: usize,
    /// Event streams of these workers.
    pub streams: usize,
    /// (Block, owner) entries.
    pub entries: usize,
    /// Blocks at known positions. A block counts once in each shard that has it.
    pub blocks: usize,
    /// Chains of consecutive blocks, in which the index stores these blocks.
    pub runs: usize,
    /// Blocks that wait for an unknown parent.
    pub orphans: usize,
    /// Namespaces in use: distinct combinations of tenant, model, LoRA adapter, block size and hash
    /// scheme.
    pub namespaces: usize,
    /// Memory in bytes, accurate to a few per cent.
    pub bytes: usize,
}

/// Memory use of an index, by tenant.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Usage {
    /// Total memory in bytes; the same as [`IndexStats::bytes`]. The sum of `overhead` and
    /// the tenants' bytes.
    pub bytes: usize,
    /// Bytes that belong to no tenant: the journal of recent removals, and unused capacity of
    /// tables.
    pub overhead: usize,
    /// Memory use by tenant, ordered by name.
    pub tenants: Vec<TenantUsage>,
}

/// Memory use of one tenant.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TenantUsage {
    /// Name of the tenant.
    pub tenant: String,
    /// (Block, owner) entries of its workers.
    pub entries: usize,
    /// Bytes of the tenant's block chains, and of its workers' data.
    pub bytes: usize,
}

/// What a stream holds on one tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TierSize {
    /// (Block, owner) entries of all KV-cache groups.
    pub blocks: usize,
    /// Tokens of the group that has the most. The groups of a hybrid model cache the same tokens.
    pub tokens: u64,
}

/// Returns the size of each tier on which a stream has an owner. O(its owners).
pub(crate) fn tier_sizes(index: &Index, stream: &Stream) -> BTreeMap<Tier, TierSize> {
    let mut sizes = BTreeMap::<Tier, TierSize>::new();
    for owner in &stream.owners {
        let block_size = match stream.groups.block_size(owner.group) {
            0 => stream.block_size(),
            size => size,
        };
        let entry_tokens = match stream.owner_chunk(owner) {
            Chunk::Block | Chunk::AllListed(_) | Chunk::Unclear => u64::from(block_size),
            Chunk::LastListed(blocks) => u64::from(blocks) * u64::from(block_size),
            Chunk::Tokens(tokens) => u64::from(tokens),
        };
        let entries = index.blocks.owner(owner.number).len();
        let size = sizes.entry(owner.tier.clone()).or_default();
        size.blocks += entries;
        size.tokens = size.tokens.max(entry_tokens.saturating_mul(entries as u64));
    }
    sizes
}

/// Adds a shard's counts to `stats`. Skips namespaces, because the same one can occur in several
/// shards.
pub(crate) fn add_stats(index: &Index, stats: &mut IndexStats) {
    let (runs, blocks) = index.blocks.tree().counts();
    let owners = index.workers.streams().flat_map(|stream| &stream.owners);
    stats.workers += index.workers.iter().len();
    stats.streams += index.workers.streams().count();
    stats.entries += index.blocks.entry_count();
    stats.blocks += blocks;
    stats.runs += runs;
    stats.orphans += owners
        .map(|owner| index.blocks.owner(owner.number).orphans.len())
        .sum::<usize>();
    stats.bytes += bytes(index);
}

/// Returns the memory of a shard, in bytes.
pub(crate) fn bytes(index: &Index) -> usize {
    size_of::<Index>()
        + index.blocks.heap_bytes()
        + index.workers.heap_bytes()
        + allocated(index.journal.heap_bytes())
}

/// Returns the entry count and the memory in bytes of each tenant in a shard.
pub(crate) fn tenant_totals(index: &Index) -> BTreeMap<&str, (usize, usize)> {
    let Index {
        workers, blocks, ..
    } = index;
    let mut tenants = BTreeMap::<&str, (usize, usize)>::new();
    let mut domains = BTreeSet::new();
    for (id, namespace) in blocks.namespaces().iter() {
        let (runs, bytes) = blocks.tree().namespace_size(id);
        tenants.entry(&namespace.tenant).or_default().1 += bytes + runs * EngineHashes::RUN_BYTES;
        domains.insert((&*namespace.tenant, &*namespace.model));
    }
    for (tenant, model) in domains {
        tenants.entry(tenant).or_default().1 += blocks
            .engine_hashes()
            .domain_bytes(HashDomain::new(tenant, model));
    }
    for worker in workers.iter() {
        let (entries, bytes) = tenants.entry(&worker.spec.tenant).or_default();
        *bytes += worker.heap_bytes();
        for stream in workers.streams_for(worker) {
            *bytes += size_of_val(stream) + stream.heap_bytes();
        }
        for owner in workers
            .streams_for(worker)
            .flat_map(|stream| &stream.owners)
        {
            *entries += blocks.owner(owner.number).len();
            *bytes += blocks.owner_bytes(owner.number);
        }
    }
    tenants
}
