//! In-process KV-cache index. For a prompt, it returns how many leading tokens each LLM engine already has in its KV
//! cache, on which tier, and why the cached prefix ends there.
//!
//! Engines publish KV events for the blocks that they cache. To use the index:
//!
//! - Hash an [`EventBatch`] with [`EventBatch::seal`]. The result contains no token ids.
//! - Wrap the result in a [`Command`] and pass it to [`Index::apply`].
//! - Query with [`find_matches`] or [`explain`].
//!
//! Without the feature `replication`, the crate has no async runtime, starts no threads and reads no clock. Timestamps
//! are part of the commands, so the same commands always build the same index.
//!
//! ```
//! use kvindex_core::*;
//! let mut index = Index::default();
//! let worker = WorkerId::new("vllm-0")?;
//! index.apply(&Command::register(WorkerSpec::new(worker.clone(), "llama")));
//!
//! let stored = BlockStored {
//!     block_hashes: vec![EngineBlockHash(11), EngineBlockHash(12)],
//!     token_ids: vec![1, 2, 3, 4, 5, 6, 7, 8],
//!     block_size: 4,
//!     ..BlockStored::default()
//! };
//! let batch = EventBatch { events: vec![KvEvent::BlockStored(stored)], ..EventBatch::default() };
//! index.apply(&Command::Events(StreamEvents {
//!     stream: StreamId { worker, dp_rank: DpRank(0) },
//!     generation: Generation(0),
//!     at_ms: 0,
//!     payload_digest: None,
//!     registration: Registration::default(),
//!     batches: vec![Batch {
//!         seq: BatchSeq(0),
//!         changes: batch.seal(&EngineProfile::default(), &mut BlockHasher::new()),
//!     }].into(),
//! }));
//!
//! let prompt = [1, 2, 3, 4, 5, 6, 7, 8, 9, 10];
//! let query = Query::tokens("llama", &prompt);
//! let found = find_matches(&index.reader(), &query, &mut Scratch::default())?;
//! assert_eq!(found.workers[0].matched_tokens, 8);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Concepts
//!
//! - **Worker**: one inference engine. Each of its data-parallel **ranks** publishes a **stream** of event batches.
//! - **Generation**: the time from one engine start to the next. A new generation starts with an empty cache.
//! - **Block**: the KV tensors of a fixed number of tokens. Each engine identifies its blocks by its own **engine
//!   hash**.
//! - **Local hash**: hash of one block's tokens. **Sequence hash**: hash of a block and all blocks before it, so it
//!   identifies a whole prefix.
//! - **Tier**: the storage that holds a block: device, host, disk. **Group**: the layers of a hybrid model that share
//!   one caching rule, such as the sliding-window layers.
//! - **Owner**: one combination of worker, rank, tier and group. The index records which owners hold each block.
//!   A **plain** stream has one owner, on the device, and needs every block for a hit.
//! - **Namespace**: tenant, model, LoRA adapter, block size and hash scheme. Blocks of different namespaces never
//!   match.
//! - **Run**: a chain of consecutive blocks, stored together. A **segment** is a part of a run with one set of owners.
//!
//! Every match carries its [`Coverage`] and [`Doubts`], which state whether it is exact. Formats: [`Index::snapshot`]
//! for snapshots, [`SequenceHash`] for hashes. Limits: [`limits`].
//!
//! # Concurrency
//!
//! An index has one writer. Other threads can query it in two ways:
//!
//! - Put it behind a read-write lock and apply commands with [`Index::step`], as a kvindex node does. A query then waits
//!   for at most one step of about a thousand blocks.
//! - Use a [`Scorer`], which waits only for the edit of one run, but returns only lengths, and only for plain streams.
//!
//! # Removals, explanations and snapshots
//!
//! ```
#![doc = include_str!("../examples/embedded.rs")]
//! ```

mod columns;
mod command;
mod durations;
mod engine;
mod event;
mod hash;
mod ids;
mod index;
pub mod limits;
pub mod mirror;
mod query;
#[cfg(feature = "replication")]
pub mod replication;
mod worker;

pub use columns::Column;
pub use command::{
    Batch, Batches, Change, Changes, Command, ForgottenBlocks, GapPolicy, StoredRun, StreamEvents,
};
pub use durations::{DurationCounts, Durations};
pub use engine::{ClearPolicy, EngineKind, EngineProfile, GroupKind, GroupSpec, HiddenIdentity};
pub use event::{BlockRemoved, BlockStored, EventBatch, KvEvent};
pub use hash::{
    BlockHasher, EngineBlockHash, ExtraKey, HASH_SEED, LocalBlockHash, SequenceHash, local_hash_of_le_bytes,
};
pub use ids::{
    BatchSeq, DpRank, Generation, Group, NameError, Registration, StreamId, StreamRef, Tier, WorkerId,
    check_name,
};
#[cfg(debug_assertions)]
#[doc(hidden)]
pub use index::inject_panics;
#[doc(hidden)]
pub use index::visits;
pub use index::{
    ChangeEvent, Coverage, EvictionBudget, Import, Index, IndexReader, IndexStats, Outcome, Progress,
    SnapshotError, StreamStamp, TenantUsage, Usage, WorkerRef, WorkerStreams,
};
pub use limits::IndexLimits;
pub use query::{
    Candidates, Doubt, Doubts, Explanation, Filter, HeldPrefix, Matches, NoMatch, PreparedQuery, Prompt,
    PromptItem, Query, QueryCost, QueryError, Reason, Score, ScoreQuery, Scorer, Scratch, StreamSlot,
    TierMatch, Tokens, WorkerExplanation, WorkerMatch, explain, find_matches, score,
};
pub use worker::{
    CopyPolicy, DEFAULT_TENANT, HashScheme, ItemForm, Namespace, PodRef, WorkerSpec, parse_version,
};

/// Compiles and runs the example in `docs/embedding.md`.
#[cfg(doctest)]
#[doc = include_str!("../../docs/embedding.md")]
struct Embedding;
