//! An index of the KV caches of LLM inference engines. Give it a prompt, and it returns how many
//! leading tokens each engine has already cached. A router can then send the request to the engine
//! that has the least to compute.
//!
//! The index learns this from the KV events that vLLM and SGLang publish. This crate is only the
//! index: it opens no socket and decodes no message.
//!
//! **To follow real engines, start with `FleetIndex` in
//! [`kvindex-ingest`](https://docs.rs/kvindex-ingest).** It connects to them, fetches lost events,
//! limits the memory, and reports how far each match can be trusted. Use [`KvIndex`] directly if
//! your program receives the events itself. Both take the same [`Query`].
//!
//! # Example
//!
//! Register an engine, apply its events, and look up a prompt:
//!
//! ```
//! use kvindex_core::{
//!     BatchSeq, BlockStored, DpRank, EngineBlockHash, EventBatch, KvEvent, KvIndex, Query, StreamId,
//!     WorkerId, WorkerSpec,
//! };
//!
//! let index = KvIndex::default();
//! let worker = WorkerId::new("vllm-0")?;
//! index.register(WorkerSpec::new(worker.clone(), "llama"))?;
//!
//! // The engine's first batch of events: it has cached two blocks of four tokens.
//! let hashes = vec![EngineBlockHash(11), EngineBlockHash(12)];
//! let stored = BlockStored::new(hashes, vec![1, 2, 3, 4, 5, 6, 7, 8], 4);
//! let batch = EventBatch::new(vec![KvEvent::BlockStored(stored)]);
//! index.apply_batch(&StreamId::new(worker, DpRank(0)), BatchSeq(0), &batch)?;
//!
//! let matches = index.find(&Query::tokens("llama", &[1, 2, 3, 4, 5, 6, 7, 8, 9, 10]))?;
//! let best = &matches.workers[0];
//! assert_eq!(best.worker.id.as_str(), "vllm-0");
//! assert_eq!(best.matched_tokens, 8);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Concepts
//!
//! - A **worker** is one engine, as [registered](WorkerSpec) in the index. Each of its
//!   data-parallel ranks has its own cache, and publishes a **stream** of numbered [batches of
//!   events](EventBatch). Most workers have only rank 0. The index returns one match for each
//!   stream.
//! - A **generation** is an engine's cache from one start to the next.
//! - A **block** is the unit in which an engine caches, often 16 tokens. A block can be reused only
//!   if all tokens before it are equal too, so a **match** is always a prefix of the prompt, in
//!   whole blocks.
//! - A [**tier**](Tier) is where a block is stored: on the device, in host memory, on disk, or in a
//!   shared store.
//! - A **hybrid model** has layers with different caching rules, such as sliding windows. The
//!   engine caches them in several **groups**. A match is the longest prefix that all groups can
//!   serve.
//! - An **entry** records that one **owner** holds one block. An owner is a combination of stream,
//!   tier and group.
//! - Blocks match only within one **namespace**: the same tenant, model, LoRA adapter and block
//!   size, hashed in the same way.
//!
//! The crate has no tokenizer. Get a request's token ids from the engine, for example from vLLM's
//! `POST /tokenize`, because a chat template changes them.
//!
//! # Batches, restarts and gaps
//!
//! Pass every batch to `KvIndex::apply_batch` in order, also the empty ones, with the engine's
//! sequence number and timestamp. The index infers restarts and lost batches from the numbers, and
//! then drops the stream's blocks, because the engine may have removed them. So matches may be too
//! short, but never too long. After lost batches, the stream's coverage is incomplete until the
//! engine restarts or clears all its tiers.
//!
//! Numbers cannot show two cases. An older batch that is repeated looks like a restart. A restart
//! is missed if the first batch that you receive after it has exactly the next number. For these
//! cases, and for replays, use `KvIndex::apply` with a `Command`:
//!
//! - `Events` names its generation, and ignores batches that were applied already. A jump in the
//!   numbers is a gap here too.
//! - `NewGeneration` reports a restart that you have detected.
//! - `Gap` with `GapPolicy::KeepAsSuspect`, applied before the next batch, keeps the blocks.
//!   Matches may then be too long, and their coverage is `Suspect`.
//!
//! # `top_k` and lengths
//!
//! `KvIndex::find` returns two views of the streams that the query selects:
//!
//! - `workers` has a row for each of the best `top_k` streams, with tiers, coverage and doubts.
//!   Without `top_k`, every stream gets a row, so set it for large fleets.
//! - `lengths` has the matched tokens of all streams, whatever `top_k` is. `iter` counts all tiers,
//!   and `up_to` one tier and the faster ones. With `stamp_lengths` in the query, `stamped` adds
//!   the coverage and the doubts of each stream.
//!
//! With `with_top_k(0)`, only lengths are computed.
//!
//! # When a match is exact
//!
//! A match equals the engine's cache, as of the last batch that you applied, if:
//!
//! - a batch of its stream has been applied,
//! - its [`Coverage`] is complete, so the index has lost no batches or blocks, and
//! - it has no [`Doubt`], so the engine's events were not ambiguous.
//!
//! [`WorkerMatch::is_exact_as_of_last_batch`] checks all three. The index cannot know what has
//! happened since that batch: if an engine dies, its blocks still match until you
//! [unregister](KvIndex::unregister) it. `kvindex-ingest` watches the connections, and adds that
//! knowledge to each match as a trust state.
//!
//! If a match is shorter than you expect, [`KvIndex::explain`] says where it ends and why.
//! [`KvIndex::no_match`] finds mistakes in the query, such as an unknown model.
//!
//! # Memory
//!
//! In a large fleet, an entry takes about 30 bytes. The index drops a block when the engine does,
//! so it grows with the engines' caches, and it has no limit of its own. To set one, call
//! [`KvIndex::evict_to`] regularly. The streams that lose blocks then have an incomplete coverage.
//!
//! [`KvIndex::snapshot`] saves the index as bytes, and [`KvIndex::restore`] reads them.
//!
//! # Threads
//!
//! All methods take `&self`, so threads can share an index in an [`Arc`](std::sync::Arc). Queries
//! run in parallel. A large change does not hold them up, because it is applied in steps of about a
//! thousand blocks, with queries between.
//!
//! Changes run one at a time in each *shard*, and by default there is one. If one thread cannot
//! apply all your events, create [several shards](KvIndex::with_shards).
//!
//! Each worker belongs to one shard, and shards are changed in parallel. A query reads one shard
//! after the other, so its answer does not show one moment across shards. Each shard also adds to
//! the time of a query, and stores common prefixes once more. An export stops the changes of one
//! shard at a time, and no queries.
//!
//! All models in an index share its locks. If many threads query different models, you can create
//! one index for each model.
//!
//! # Features
//!
//! No feature is on by default. The crate then needs no async runtime and starts no threads.
//!
//! - `replication` adds the module of that name. Its `ReplicatedIndex` keeps the same index on
//!   several nodes with Raft. It needs tokio.
//! - `sled` is for `kvindex-server`, which can keep its log in sled. It adds no public item.
//!
//! # What to read next
//!
//! - [`query`]: adapters, salts, images, filters, and how to read the result.
//! - [`KvEvent`] and [`KvIndex::apply_batch`]: stores, removals, lost batches and restarts.
//! - [`worker`]: how to describe an engine to the index.
//! - [`command`]: for programs that replay lost batches, or detect restarts themselves.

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
mod hash_unit;
mod heap;
pub mod ids;
mod index;
mod inline_vec;
#[doc(hidden)]
pub mod internal;
mod invariant;
pub mod limits;
mod mirror;
mod named_values;
mod namespace;
pub mod query;
#[cfg(feature = "replication")]
pub mod replication;
mod role;
mod sharded;
mod stream_ref;
mod tree;
mod version;
mod visits;
pub mod worker;

pub use command::Command;
pub use engine::EngineKind;
pub use event::{BlockRemoved, BlockStored, EventBatch, KvEvent, StreamHasher};
pub use hash::{EngineBlockHash, SequenceHash};
pub use ids::{BatchSeq, DpRank, StreamId, Tier, WorkerId};
pub use index::outcome::Outcome;
pub use index::workers::stream::Coverage;
pub use limits::IndexLimits;
pub use named_values::UnknownValue;
pub use query::{Doubt, Explanation, Filter, Matches, Prompt, Query, QueryError, WorkerMatch};
pub use sharded::{ApplyError, EvictError, KvIndex, RegisterError, SnapshotError};
pub use worker::WorkerSpec;

/// What an index reports about its content: workers, streams, counts and memory.
pub mod state {
    pub use crate::index::WorkerStreams;
    pub use crate::index::usage::IndexStats;
    pub use crate::index::workers::stream::StreamStamp;
}

/// Runs the example of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

/// Runs the example program, so that its assertions are checked.
///
/// ```
#[doc = include_str!("../examples/embedded.rs")]
/// ```
#[cfg(doctest)]
struct EmbeddedExample;
