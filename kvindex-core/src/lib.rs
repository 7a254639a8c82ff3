//! In-process KV-cache index. For a prompt, it returns how many leading tokens each LLM engine already has in its KV
//! cache, on which tier, and why the cached prefix ends there.
//!
//! Engines publish KV events for the blocks that they cache. Register each engine, pass its batches to
//! [`KvIndex::apply_batch`], and query with [`KvIndex::find`] or [`KvIndex::explain`].
//!
//! Without the feature `replication`, the crate has no async runtime, starts no threads and reads no clock. Timestamps
//! are part of the [commands](Command), so the same commands always build the same index.
//!
//! ```
//! use kvindex_core::*;
//! let index = KvIndex::default();
//! let worker = WorkerId::new("vllm-0")?;
//! index.register(WorkerSpec::new(worker.clone(), "llama"))?;
//!
//! let hashes = vec![EngineBlockHash(11), EngineBlockHash(12)];
//! let stored = BlockStored::new(hashes, vec![1, 2, 3, 4, 5, 6, 7, 8], 4);
//! let batch = EventBatch::new(vec![KvEvent::BlockStored(stored)]);
//! index.apply_batch(&StreamId { worker, dp_rank: DpRank(0) }, BatchSeq(0), &batch)?;
//!
//! let found = index.find(&Query::tokens("llama", &[1, 2, 3, 4, 5, 6, 7, 8, 9, 10]))?;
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
//! - **Namespace**: tenant, model, LoRA adapter, block size and hash scheme. Blocks of different namespaces never
//!   match.
//! - **Hash block**: the tokens that one local hash covers. It is smaller than a block only in hybrid models whose
//!   groups have different block sizes (vLLM's `hash_block_size`).
//! - **Run**: a chain of consecutive blocks, stored together. A **segment** is a part of a run with one set of owners.
//!
//! Every [`WorkerMatch`] has a [`Coverage`] and [doubts](Doubt), which state whether it is exact. Formats:
//! [`KvIndex::snapshot`] for snapshots, [`SequenceHash`] for hashes. Limits: [`limits`].
//!
//! # Concurrency
//!
//! An index has one shard or [several](KvIndex::with_shards), each with a read-write lock and one writer at a time. A
//! query takes the read lock of one shard after the other; a query by tokens also does so before it hashes, to learn
//! the block sizes. A writer holds the write lock for about a thousand blocks.
//!
//! # Source
//!
//! - `tree/`: `PrefixTree`, the blocks and their owners. It knows a stream's tiers only as four neighbouring bits, whose
//!   blocks add up in `tree/lengths.rs`. Those of hybrid models and chunked tiers add up in `query/hybrid.rs`.
//! - `index/`: one shard, with workers, engine hashes, eviction and snapshots.
//! - `query/`: the read path. `sharded/`: [`KvIndex`] and its locks.
//!
//! # Removals, explanations and snapshots
//!
//! ```
#![doc = include_str!("../examples/embedded.rs")]
//! ```

#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod builders;
mod columns;
pub mod command;
mod containers;
mod durations;
pub mod engine;
mod event;
pub mod hash;
mod heap;
pub mod ids;
mod index;
mod inline_vec;
#[doc(hidden)]
pub mod internal;
pub mod limits;
mod mirror;
mod named_values;
mod namespace;
pub mod query;
#[cfg(feature = "replication")]
pub mod replication;
mod sharded;
mod stream_ref;
mod tree;
mod version;
mod visits;
pub mod worker;

pub use command::Command;
pub use engine::EngineKind;
pub use event::{BlockRemoved, BlockStored, EventBatch, KvEvent};
pub use hash::{EngineBlockHash, SequenceHash};
pub use ids::{BatchSeq, DpRank, StreamId, Tier, WorkerId};
pub use index::outcome::Outcome;
pub use index::workers::stream::Coverage;
pub use limits::IndexLimits;
pub use named_values::UnknownValue;
pub use query::{Doubt, Explanation, Filter, Matches, Prompt, Query, QueryError, WorkerMatch};
pub use sharded::{ApplyError, EvictError, KvIndex, RegisterError, SnapshotError};
pub use worker::WorkerSpec;

/// What an index tells about its content: workers, streams and sizes.
pub mod state {
    pub use crate::index::WorkerStreams;
    pub use crate::index::usage::IndexStats;
    pub use crate::index::workers::stream::StreamStamp;
}
