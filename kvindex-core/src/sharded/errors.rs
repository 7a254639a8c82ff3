//! Errors of the methods that change an index.

use crate::ids::{DpRank, StreamId, WorkerId};
use crate::limits::{
    MAX_BLOCK_SIZE, MAX_DP_RANKS, MAX_HASHINGS_PER_WORKER, MAX_NAMESPACES_PER_WORKER,
    MAX_OWNERS_PER_STREAM, MAX_PANICS_PER_GENERATION,
};
use crate::worker::InvalidWorker;

/// Error of [`KvIndex::register`](crate::KvIndex::register). The index is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RegisterError {
    /// A name is invalid, or the engine is too old.
    #[error(transparent)]
    Invalid(#[from] InvalidWorker),
    /// The worker's id is already registered with a different description (`WorkerSpec`).
    #[error(
        "worker {worker} is registered with another description; unregister it first, or use another id"
    )]
    Conflict {
        /// The id of the worker that is already registered.
        worker: WorkerId,
    },
}

/// Error of [`KvIndex::apply_batch`](crate::KvIndex::apply_batch) and
/// [`KvIndex::unregister`](crate::KvIndex::unregister).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ApplyError {
    /// The worker is not registered. The index is unchanged.
    #[error("worker {worker} is not registered; check its id, or register it first")]
    UnknownWorker {
        /// The id that the index does not know.
        worker: WorkerId,
    },
    /// The stream's rank is [`MAX_DP_RANKS`] or more. The index is unchanged.
    #[error("the rank of stream {stream} is too high; ranks must be below {MAX_DP_RANKS}")]
    RankTooHigh {
        /// The stream that the batch was passed for.
        stream: StreamId,
    },
    /// The batch states a different rank than that of its stream. Each rank has its own cache and
    /// its own batch numbers. The index is unchanged.
    #[error(
        "the batch is from rank {stated}, not from stream {stream}; pass it for the stream of its rank"
    )]
    OtherRank {
        /// The stream that the batch was passed for.
        stream: StreamId,
        /// The rank that the batch states.
        stated: DpRank,
    },
    /// Blocks exceed one of the [limits](crate::limits). The rest of the batch was applied, and the
    /// stream is [incomplete](crate::Coverage::Incomplete).
    #[error(
        "{blocks} blocks of stream {stream} were not stored; check the limits of {MAX_BLOCK_SIZE} tokens per block, \
         {MAX_OWNERS_PER_STREAM} tiers and groups per stream, {MAX_NAMESPACES_PER_WORKER} adapters and \
         {MAX_HASHINGS_PER_WORKER} block sizes per worker, and {MAX_PANICS_PER_GENERATION} panics per engine start"
    )]
    BlocksRefused {
        /// The stream that published the batch.
        stream: StreamId,
        /// Number of blocks that were not stored.
        blocks: u64,
    },
    /// An event's tokens do not form whole blocks, or form fewer blocks than the event has hashes.
    /// The batch was applied, but the index ignores these tokens, so a query by tokens may not find
    /// the event's blocks.
    #[error(
        "an event of stream {stream} has {tokens} tokens for {blocks} blocks of {block_size} tokens; pass the tokens \
         of exactly the stored blocks"
    )]
    TokenCount {
        /// The stream that published the batch.
        stream: StreamId,
        /// Number of the event's tokens.
        tokens: usize,
        /// Number of the event's block hashes.
        blocks: usize,
        /// Tokens per block, as the event states them.
        block_size: u32,
    },
}

/// Error of [`KvIndex::evict_to`](crate::KvIndex::evict_to): all blocks were evicted, and the index
/// is still too large.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the index still takes {bytes} bytes after evicting all blocks, the limit is {max_bytes}; raise the limit, \
     unregister workers, or lower journal_removals"
)]
#[non_exhaustive]
pub struct EvictError {
    /// Memory of the index after the eviction, in bytes.
    pub bytes: usize,
    /// The requested size, in bytes.
    pub max_bytes: usize,
    /// Number of entries that the call evicted.
    pub evicted: u64,
}
