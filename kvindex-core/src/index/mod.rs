//! The index of one shard: a plain value that commands modify. It reads no clock, socket, random
//! source or other shard, so replicas that apply the same commands return the same results.
//!
//! From the bottom up, each module imports only earlier ones:
//!
//! 1. `engine_hashes/`, `namespaces.rs`, `blocks/`: the blocks of each owner, on top of the prefix
//!    tree.
//! 2. `workers/`: workers, their streams and owners, and the masks by which queries select them.
//! 3. This file: `Index`, which combines the blocks, the workers and the journal of recent removals
//!    (`journal.rs`).
//! 4. Operations on an index: `placement.rs`, `apply/` (commands), `eviction/`, `snapshot/`,
//!    `digest.rs`, `usage.rs` and `after_panic.rs`.

pub(crate) mod after_panic;
pub(crate) mod apply;
pub(crate) mod blocks;
pub(crate) mod checksum;
pub(crate) mod digest;
pub(crate) mod engine_hashes;
pub(crate) mod eviction;
pub(crate) mod journal;
pub(crate) mod namespaces;
pub(crate) mod outcome;
mod placement;
pub(crate) mod snapshot;
pub(crate) mod usage;
pub(crate) mod workers;

use std::sync::Arc;

use crate::hash::{EngineBlockHash, SequenceHash};
use crate::ids::{DpRank, Group, StreamId, Tier, WorkerId};
use crate::invariant::BrokenInvariant;
use crate::limits::IndexLimits;
use crate::namespace::Namespace;
use crate::tree::owner_set::{OwnerNumber, StreamNumber};
use crate::tree::run::Position;
use crate::worker::WorkerSpec;
use blocks::Blocks;
use engine_hashes::HashDomain;
use journal::Journal;
use workers::Workers;
use workers::stream::{Stream, StreamStamp};

/// The KV-cache blocks that each worker of a shard holds.
#[derive(Debug)]
pub(crate) struct Index {
    pub(crate) limits: IndexLimits,
    pub(crate) workers: Workers,
    pub(crate) blocks: Blocks,
    pub(crate) journal: Journal,
    /// Enables a deliberate bug that reapplies duplicate batches. The simulation must detect it.
    #[cfg(kvindex_mutations)]
    pub(crate) applies_again: bool,
}

/// A worker and its streams.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct WorkerStreams {
    /// The worker's description.
    pub worker: Arc<WorkerSpec>,
    /// Streams by dp rank, each with its stamp (how far its events are applied) and number of held
    /// blocks.
    pub streams: Vec<(DpRank, StreamStamp, usize)>,
}

/// A block that an owner holds.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct HeldBlock {
    /// The owner's stream.
    pub stream: StreamId,
    /// The owner's tier.
    pub tier: Tier,
    /// The owner's KV-cache group.
    pub group: Group,
    /// The engine's hash of the block.
    pub engine_hash: EngineBlockHash,
    /// The block's namespace and sequence hash; `None` if its position in a prompt is unknown.
    pub position: Option<(Namespace, SequenceHash)>,
    /// Number of physical copies.
    pub copies: u32,
}

impl WorkerStreams {
    /// Returns the number of (block, owner) entries of all streams.
    #[must_use]
    pub fn entries(&self) -> usize {
        self.streams.iter().map(|(_, _, blocks)| blocks).sum()
    }
}

impl Index {
    pub(crate) fn new(limits: IndexLimits) -> Self {
        Self {
            limits,
            workers: Workers::default(),
            blocks: Blocks::default(),
            journal: Journal::new(&limits),
            #[cfg(kvindex_mutations)]
            applies_again: false,
        }
    }

    /// Returns the number of a stream's owner, creating the owner if needed. Returns `None` if the
    /// stream has too many owners.
    pub(crate) fn open_owner(
        &mut self,
        stream_number: StreamNumber,
        tier: &Tier,
        group: Group,
    ) -> Option<OwnerNumber> {
        if let Some(owner) = self.workers[stream_number].find_owner(tier, group) {
            return Some(owner.number);
        }
        let owner_number = self.workers.open_owner(stream_number, tier, group)?;
        let Stream {
            spec,
            worker_serial,
            ..
        } = &self.workers[stream_number];
        self.blocks.open(
            owner_number,
            *worker_serial,
            HashDomain::new(&spec.tenant, &spec.model),
        );
        Some(owner_number)
    }

    /// Frees the namespaces that went out of use since the last call.
    pub(crate) fn free_namespaces(&mut self) {
        let on_freed = |freed: &Namespace| {
            self.journal
                .record_freed_scheme(freed.block_size, freed.scheme);
        };
        self.blocks.namespaces_mut().free_unused(on_freed);
    }

    /// Returns the number of (block, owner) entries of a stream.
    pub(crate) fn stream_entry_count(&self, stream: &Stream) -> usize {
        stream
            .owners
            .iter()
            .map(|owner| self.blocks.owner(owner.number).len())
            .sum()
    }

    /// Returns a worker with its streams, or `None` if it is not registered.
    pub(crate) fn worker_streams(&self, id: &WorkerId) -> Option<WorkerStreams> {
        let worker = self.workers.get(id)?;
        let streams = self.workers.streams_for(worker);
        let streams = streams.map(|stream| {
            (
                stream.id.dp_rank,
                stream.stamp,
                self.stream_entry_count(stream),
            )
        });
        Some(WorkerStreams {
            worker: Arc::clone(&worker.spec),
            streams: streams.collect(),
        })
    }

    /// Returns all workers with their streams, ordered by id. O(workers + owners), because it adds
    /// up the block counts of each stream's owners.
    pub(crate) fn all_worker_streams(&self) -> impl Iterator<Item = WorkerStreams> {
        self.workers
            .iter()
            .filter_map(|worker| self.worker_streams(&worker.spec.id))
    }

    /// Returns a worker's blocks, ordered by stream, tier, group and engine hash.
    pub(crate) fn held_blocks(&self, id: &WorkerId) -> Vec<HeldBlock> {
        let Self {
            workers, blocks, ..
        } = self;
        let describe = |at: Position| {
            (
                blocks.namespaces()[blocks.namespace_at(at)].clone(),
                blocks.tree().hash_at(at),
            )
        };
        let mut all = Vec::new();
        for stream in workers
            .get(id)
            .into_iter()
            .flat_map(|worker| workers.streams_for(worker))
        {
            for owner in &stream.owners {
                let hashes = &blocks.owner(owner.number).hashes;
                let mut held: Vec<_> = hashes.unplaced().map(|block| (block, None)).collect();
                for (start, range) in blocks.ranges(owner.number, |_| true) {
                    held.extend(
                        range
                            .iter()
                            .enumerate()
                            .map(|(i, block)| (*block, Some(start.plus(i)))),
                    );
                }
                held.sort_unstable();
                all.extend(held.into_iter().map(|(engine_hash, at)| HeldBlock {
                    stream: stream.id.clone(),
                    tier: owner.tier.clone(),
                    group: owner.group,
                    engine_hash,
                    position: at.map(describe),
                    copies: hashes.copies(engine_hash),
                }));
            }
        }
        all
    }

    /// Checks that the tree, the owners, the masks and the counters agree. Call it between two
    /// commands. O(index).
    pub(crate) fn check(&self) -> Result<(), BrokenInvariant> {
        self.blocks.check()?;
        self.workers.check()?;
        let entries: usize = self
            .workers
            .streams()
            .map(|stream| self.stream_entry_count(stream))
            .sum();
        (entries == self.blocks.entry_count())
            .then_some(())
            .ok_or_else(|| BrokenInvariant("an owner has no stream".to_owned()))
    }
}
