//! Result of applying a command: counts for metrics, and change events for subscribers.

use serde::{Deserialize, Serialize};

use crate::hash::SequenceHash;
use crate::ids::{BatchSeq, Generation, Group, StreamId, Tier, WorkerId};
use crate::namespace::Namespace;

/// Counts of what a batch, a command or an eviction has changed or ignored. Add outcomes up with
/// `+=`, for example for metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Outcome {
    /// Batches applied.
    pub batches: u64,
    /// Batches ignored because they had been applied before.
    pub duplicates: u64,
    /// Jumps in the batch numbers that no [`Command::Gap`](crate::Command::Gap) announced. Each is
    /// treated as a gap.
    pub jumps: u64,
    /// Commands ignored because they belong to an older generation, that is, to the cache from
    /// before an engine restart.
    pub stale: u64,
    /// Commands ignored because their worker is not registered.
    pub unknown_worker: u64,
    /// Commands ignored because they were made for another registration of their worker.
    pub other_registration: u64,
    /// Registrations refused because the engine is too old.
    pub unsupported_engine: u64,
    /// New generations started.
    pub generations: u64,
    /// Blocks that their owner did not hold before.
    pub stored: u64,
    /// Further copies of blocks that their owner already held.
    pub copies: u64,
    /// Blocks whose last copy was removed.
    pub removed: u64,
    /// Removals of blocks that the owner did not hold. Normal if the subscription began after the
    /// engine's start.
    pub removed_unknown: u64,
    /// Blocks stored below an unknown parent. They are kept by engine hash until the parent is
    /// stored.
    pub orphaned: u64,
    /// Blocks whose position in a prompt became known after they were stored: their parent arrived,
    /// or the stream stored the same engine hash with a known position.
    pub joined: u64,
    /// Blocks with an unknown parent that cannot wait for it, because too many of the owner's
    /// blocks are already waiting.
    pub unjoinable: u64,
    /// Blocks not stored because of a limit on namespaces, on owners, on the block size, or on the
    /// number of panics that the stream has caused.
    pub refused: u64,
    /// Blocks dropped by cleared caches, new generations, lost batches and unregistered workers.
    pub dropped: u64,
    /// (Block, owner) entries evicted by [`Command::Evict`](crate::Command::Evict).
    pub evicted: u64,
}

impl std::ops::AddAssign for Outcome {
    fn add_assign(&mut self, other: Self) {
        self.batches += other.batches;
        self.duplicates += other.duplicates;
        self.jumps += other.jumps;
        self.stale += other.stale;
        self.unknown_worker += other.unknown_worker;
        self.other_registration += other.other_registration;
        self.unsupported_engine += other.unsupported_engine;
        self.generations += other.generations;
        self.stored += other.stored;
        self.copies += other.copies;
        self.removed += other.removed;
        self.removed_unknown += other.removed_unknown;
        self.orphaned += other.orphaned;
        self.joined += other.joined;
        self.unjoinable += other.unjoinable;
        self.refused += other.refused;
        self.dropped += other.dropped;
        self.evicted += other.evicted;
    }
}

/// A normalised change of the index, for subscribers. A block is stored when its owner first holds
/// it at a known position, and removed when the owner no longer does. Further copies are not
/// reported.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum ChangeEvent<'a> {
    /// An owner now holds consecutive blocks.
    Stored {
        /// The owner's stream.
        stream: &'a StreamId,
        /// Batch that caused the change.
        batch: BatchSeq,
        /// The owner's tier.
        tier: &'a Tier,
        /// The owner's KV-cache group.
        group: Group,
        /// Namespace of the blocks.
        namespace: &'a Namespace,
        /// Sequence hashes of the blocks, first to last.
        blocks: &'a [SequenceHash],
        /// Sequence hashes of some of the blocks that directly precede `blocks` in the prompt,
        /// first to last; may be empty.
        before: &'a [SequenceHash],
    },
    /// An owner no longer holds a block.
    Removed {
        /// The owner's stream.
        stream: &'a StreamId,
        /// Batch that caused the change.
        batch: BatchSeq,
        /// The owner's tier.
        tier: &'a Tier,
        /// The owner's KV-cache group.
        group: Group,
        /// Namespace of the block.
        namespace: &'a Namespace,
        /// Sequence hash of the block.
        block: SequenceHash,
    },
    /// All blocks of a stream were dropped, on one tier or on all.
    Cleared {
        /// The stream.
        stream: &'a StreamId,
        /// The tier; `None` for all tiers.
        tier: Option<&'a Tier>,
        /// Number of dropped blocks.
        blocks: u64,
    },
    /// Batches of a stream were lost.
    Gap {
        /// The stream.
        stream: &'a StreamId,
        /// First lost batch.
        first: BatchSeq,
        /// Last lost batch.
        last: BatchSeq,
    },
    /// The engine started with a new cache.
    Generation {
        /// The stream.
        stream: &'a StreamId,
        /// The new generation.
        generation: Generation,
    },
    /// A worker was registered, or its description was replaced.
    Registered {
        /// The worker's id.
        worker: &'a WorkerId,
    },
    /// A worker was unregistered.
    Unregistered {
        /// The worker's id.
        worker: &'a WorkerId,
    },
}
