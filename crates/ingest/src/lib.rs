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
mod counters;
pub mod decode;
mod error;
pub mod limits;
pub mod link;
mod profile_check;
pub mod sequencer;
mod service;
mod sink;
pub mod standby;
mod status;
mod stream;
mod subscription;
mod warnings;
mod zeromq;

pub use counters::{Counter, Gauge, IngestCounters};
pub use error::IngestError;
pub use profile_check::HashCheck;
pub use sequencer::Resume;
pub use service::{Ingest, IngestConfig, StartMode};
pub use sink::{CommandSink, Rejected};
pub use standby::SETTLED_MS;
pub use status::{Reception, StreamStatus, StreamStatuses};
pub use subscription::Subscription;
pub use warnings::{Warning, Warnings};
