//! Follows the KV events of vLLM and SGLang over ZeroMQ, and turns them into ordered commands for a
//! [`KvIndex`](kvindex_core::KvIndex). Each batch is applied exactly once, across lost messages and engine restarts.
//!
//! ```no_run
#![doc = include_str!("../examples/follow.rs")]
//! ```
//!
//! Each stream is one tokio task. Its loop is in `stream/mod.rs`, and has a file for each step:
//!
//! ```text
//! receive.rs           sequence.rs              effects.rs                  mod.rs
//! link ─▶ backlog ─▶   sequencer: in order ─▶   decode, hash, batch up ─▶   CommandSink::propose().await
//!   ▲                      │
//!   └── replay request ────┘
//! ```
//!
//! `zeromq` has the sockets behind a [`link`]. `budget` and `zeromq/watchdog` limit the memory of all this.

mod batcher;
mod budget;
mod config;
mod counters;
pub mod decode;
mod error;
#[doc(hidden)]
pub mod internal;
mod limits;
mod link;
mod profile_check;
mod sequencer;
mod service;
#[cfg(test)]
mod service_test;
mod sink;
mod standby;
mod status;
mod stream;
mod subscription;
mod warnings;
mod zeromq;

pub use config::IngestConfig;
pub use error::IngestError;
pub use sequencer::{Resume, SyncPhase};
pub use service::Ingest;
pub use sink::{CommandSink, Rejected};
pub use status::StreamStatus;
pub use subscription::Subscription;
pub use warnings::{Warning, Warnings};
