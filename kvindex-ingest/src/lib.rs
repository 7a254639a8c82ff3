//! Finds which LLM engine has a prompt's prefix in its KV cache, and reports whether that answer is
//! exact.
//!
//! vLLM and SGLang publish an event for each block that enters or leaves their caches. A
//! [`FleetIndex`] follows these events over ZeroMQ, fetches lost ones again, and notices restarts
//! and dead engines:
//!
//! ```no_run
//! use kvindex_ingest::{Engine, FleetIndex, Query};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let fleet = FleetIndex::new()?;
//!     let engine = Engine::new("vllm-0", "qwen", "tcp://127.0.0.1:5557");
//!     fleet.add(engine.with_replay("tcp://127.0.0.1:6590")).await?;
//!     fleet.wait_until_ready(std::time::Duration::from_secs(10)).await?;
//!
//!     let token_ids: Vec<u32> = (1..=40).collect(); // from the engine's POST /tokenize
//!     for found in fleet.find(&Query::tokens("qwen", &token_ids))? {
//!         println!("{found}"); // vllm-0/dp0: 32 tokens, live, exact
//!     }
//!     Ok(())
//! }
//! ```
//!
//! Besides this crate, the program needs `tokio` with the features `macros` and `rt-multi-thread`.
//! Building libzmq needs a C++ compiler.
//!
//! # Start the engine
//!
//! Engines publish no events by default. Start vLLM like this:
//!
//! ```sh
//! vllm serve Qwen/Qwen3-8B --kv-events-config \
//!   '{"enable_kv_cache_events": true, "publisher": "zmq", "endpoint": "tcp://*:5557", "replay_endpoint": "tcp://*:6590"}'
//! ```
//!
//! Give both ports to [`Engine`], with the engine's host in place of the `*`. SGLang has the same
//! flag; name it with [`Engine::with_kind`].
//!
//! # Get the token ids
//!
//! Queries take token ids, and this crate has no tokenizer. Ask the engine, because only it knows
//! how it applies its chat template. The field `tokens` of this call's answer has the ids:
//!
//! ```sh
//! curl 127.0.0.1:8000/tokenize -H 'content-type: application/json' \
//!   -d '{"model": "Qwen/Qwen3-8B", "messages": [{"role": "user", "content": "Hello"}]}'
//! ```
//!
//! An engine caches whole blocks, in vLLM usually of 16 tokens, and only of prompts that it has
//! computed. So the example prints 32 tokens after the engine has completed its prompt of 40, and 0
//! before.
//!
//! A match counts the tokens that are cached, not those that the engine will reuse. An engine
//! always computes a prompt's last token, so for a completely cached prompt it reports one block
//! less: for a prompt of 256 tokens, the match has 256, and vLLM reports `cached_tokens` of 240.
//!
//! # Is a match exact?
//!
//! Events can be late or lost, and engines die. Each [`TrustedMatch`] therefore has a
//! [`TrustState`] and a [reason](TrustReason):
//!
//! | state | the match | for example, because |
//! |---|---|---|
//! | [`Live`](TrustState::Live) | is right | the engine is connected, and its events are applied within a second |
//! | [`Partial`](TrustState::Partial) | may be too short | events are being applied or are lost, or the memory cap evicted blocks |
//! | [`Suspect`](TrustState::Suspect) | may be too long or too short | the engine was killed |
//! | [`Pending`](TrustState::Pending) | is empty | the engine has published nothing yet |
//!
//! Some events are ambiguous even if all of them have arrived, and the match then has a
//! [doubt](kvindex_core::Doubt). [`TrustedMatch::is_exact`] checks both the state and the doubts.
//!
//! # Engines that already run
//!
//! An engine announces a shared system prompt only once, and its replay socket keeps only recent
//! batches. If the replay no longer has that announcement, a [`FleetIndex`] recovers the missed
//! prefix from your queries: when the engine next stores a block that extends the prefix, this
//! proves that the prefix is cached. That needs no setting for SGLang, or for vLLM from 0.29 on. If
//! vLLM runs with `PYTHONHASHSEED` or another hash algorithm, call [`Engine::with_hash_profile`].
//! The engine's trust state stays `Partial`, because other blocks may still be missing.
//!
//! # Concepts
//!
//! - An **engine** is one inference server. The index calls it a **worker**.
//! - Each data-parallel **rank** of an engine has its own cache, and publishes its own **stream**
//!   of events.
//! - A **batch** has the events of one step of the engine, and a sequence number.
//! - A **replay** asks the engine for its recent batches again, after a connect or a lost batch.
//! - A **generation** is an engine's cache from one start to the next.
//!
//! # What to read next
//!
//! - [`FleetIndex`]: adding and removing engines, failures, and the memory cap.
//! - [`Ingest`] follows streams into an index that you own, or into another [`CommandSink`].
//! - [`decode`] reads the engines' messages, if you receive them yourself.
//! - [`kvindex_core`] is the index itself, without sockets or a runtime. It is re-exported here.

mod batcher;
mod budget;
mod config;
mod counters;
pub mod decode;
mod error;
mod fleet;
#[doc(hidden)]
pub mod internal;
mod limits;
mod link;
mod prefix_recovery;
mod profile_check;
mod read_tick;
mod sequencer;
mod service;
#[cfg(test)]
mod service_test;
mod sink;
mod standby;
mod status;
mod stream;
mod subscription;
mod trust;
mod warnings;
mod zeromq;

pub use config::IngestConfig;
pub use error::IngestError;
pub use fleet::{
    Engine, ExplainedMatch, FindError, FleetConfig, FleetError, FleetIndex, NotReady, UnreadyCause,
    UnreadyStream,
};
pub use sequencer::{Resume, SyncPhase};
pub use service::Ingest;
pub use sink::{CommandSink, Rejected};
pub use status::StreamStatus;
pub use subscription::Subscription;
pub use trust::{Trust, TrustReason, TrustState, TrustedMatch};
pub use warnings::{Warning, Warnings};

pub use kvindex_core;
pub use kvindex_core::{DpRank, EngineKind, Query, WorkerId, WorkerSpec};

/// Compiles the example in the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
