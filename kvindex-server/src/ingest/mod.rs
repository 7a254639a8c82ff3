//! Ingest of engine events. `subscriber` reads frames from ZeroMQ sockets, `decode` parses them, `sequencer` orders
//! them exactly once across losses and restarts (`replay` fetches missing batches), and `batcher` builds commands for
//! the index. `standby` buffers the events of streams that another node leads. `budget` and `watchdog` limit the
//! memory of all this.
//! Invariant: no module here depends on the index, the API or replication.

mod batcher;
mod budget;
mod contexts;
mod counters;
pub mod decode;
pub mod limits;
mod opening;
mod profile_check;
mod replay;
mod resolver;
pub mod sequencer;
mod service;
pub mod standby;
mod status;
mod subscriber;
mod supervisor;
#[cfg(test)]
mod supervisor_test;
mod warnings;
mod watchdog;

pub use batcher::{Batcher, RegisteredStream};
pub use counters::{Counter, IngestCounters};
pub use opening::IngestError;
pub use profile_check::HashCheck;
pub use sequencer::Resume;
pub use service::{
    FallbackFn, Handle, IngestConfig, IngestHooks, Ingester, IsFreshFn, LaneFn, PositionFn, RejectedCommands,
    Sink, StartMode, Subscription, start,
};
#[cfg(test)]
pub(crate) use standby::SETTLED_MS;
pub use status::StreamStatus;
pub use subscriber::SinkCompletion;
pub use warnings::{Warning, Warnings};
