//! The replicated state of a node: the index, the registered workers, and the directory of nodes.
//!
//! **The state is a function of its log entries.** It reads no clock, and knows no statistics or
//! metrics, so replicas that apply equal entries have equal digests. Everything else that a node
//! derives from the entries is the job of an [`Observer`], which cannot change the state.
//!
//! ```text
//! entry ─▶ Machine::apply ─┬─▶ directory
//!                          └─▶ State: registry, index ─▶ Observer ─▶ watchers, statistics, metrics
//! ```
//!
//! Start with `machine.rs`. `change.rs` has the rules for workers, `writer.rs` applies commands to
//! a shard of the index, and `pieces.rs` imports snapshots.

mod block_sizes;
mod change;
mod checkpoints;
mod command;
mod directory;
mod machine;
mod observer;
#[cfg(test)]
mod observer_test;
mod pieces;
mod registry;
mod store;
mod stream_counts;
mod writer;

pub use change::{AppliedEntry, ChangeAnswer, IfDifferent, WorkerChange};
pub use checkpoints::{Checkpoint, Checkpoints};
pub use command::{HostCommand, UnreadableCommand};
pub use directory::{Directory, DirectoryAnswer, DirectoryChange, KnownNode, MemberCommand};
pub use machine::{DIRECTORY_SHARD, Machine};
pub use observer::{Event, Observer};
pub use registry::{Registered, RegisteredWorker, Registry, WorkerAddresses, WorkerOrigin};
pub use store::State;
pub use stream_counts::StreamCounts;
