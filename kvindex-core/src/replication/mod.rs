//! Keeps the same index on several nodes, with Raft.
//!
//! A [`ReplicatedIndex`] is fed like a [`KvIndex`](crate::KvIndex), with
//! [`register`](ReplicatedIndex::register) and [`apply_batch`](ReplicatedIndex::apply_batch), at
//! any node. Every node answers queries from its own copy.
//!
//! Use it if your program receives the engines' events itself, and has its own network and its own
//! list of nodes. Otherwise run `kvindex-server`, as a program or embedded. It also follows the
//! engines, finds its peers, and replaces damaged data.
//!
//! # Example
//!
//! Three nodes index two blocks, lose their leader, and go on. This is `examples/replicated.rs`:
//!
//! ```
#![doc = include_str!("../../examples/replicated.rs")]
//! ```
//!
//! # Concepts
//!
//! A *shard* is one Raft group, with its own log and its own leader. Each worker [belongs
//! to](Replica::worker_shard) one shard, so all nodes apply the events of a stream in the same
//! order. Every node runs all shards, and so holds the whole index. A node's answer to a query can
//! be stale; call [`ReplicatedIndex::barrier`] first if it must include all acknowledged changes.
//!
//! A shard applies no entries while it writes a snapshot, for a time proportional to the blocks
//! that its workers hold. Queries continue. More shards make this pause shorter.
//!
//! # What your program supplies
//!
//! - **A tokio runtime** with timers.
//! - **An identity** for each node: a [`NodeIdentity`]. A node that has lost its data must come
//!   back under a new [`NodeId`].
//! - **A network.** A [`Transport`] sends bytes to another node. There, your server passes them to
//!   [`ReplicatedIndex::handle`] and sends the result back. This module neither encrypts nor
//!   authenticates them.
//! - **The members.** Call [`ReplicatedIndex::initialize`] once to found the cluster. A later node
//!   starts without that call, and each shard's leader [adds it](Replica::add) and [gives it a
//!   vote](Replica::set_voters).
//! - **The events**, each batch to one node. As with a plain index, unregister dead engines, and
//!   [limit the memory](ReplicatedIndex::apply).
//! - **Supervision.** Stop the node once [`Replica::failure`] returns a reason.

// Each folder does one job, and imports only from those below it:
//
// replicated_index/  the entry point for embedders
// replica/           all shards of one node
// shard/             one Raft group: proposals, reads, and the copy of a diverged shard
// snapshot/          builds, stores and imports snapshots
// protocol/          the messages between nodes
// freshness/         how far a replica lags, and whether it agrees with the others
// log_store/         the durable log
// machine/           log entries, and the trait that applies them

pub(crate) mod atomic_file;
pub(crate) mod blocking;
mod cluster_id;
pub(crate) mod counters;
pub(crate) mod freshness;
mod ids;
pub(crate) mod log_store;
pub(crate) mod machine;
pub(crate) mod open_files;
pub(crate) mod placement;
pub(crate) mod private_files;
pub(crate) mod protocol;
mod raft;
pub(crate) mod replica;
mod replicated_index;
mod settings;
pub(crate) mod shard;
pub(crate) mod snapshot;
mod start_error;
mod unreadable;

#[cfg(test)]
mod golden_test;

pub use cluster_id::ClusterId;
pub use freshness::lag_tracker::ShardLag;
pub use ids::NodeIdentity;
pub use ids::{NodeAddress, NodeId, ShardId};
pub use protocol::transport::{Transport, TransportError};
pub use replica::Replica;
pub use replicated_index::read_only::ReadOnlyIndex;
pub use replicated_index::{ReplicatedIndex, ReplicatedIndexConfig, WriteError};
pub use settings::RaftSettings;
pub use shard::status::{MemberStatus, Role, ShardStatus};
pub use shard::{ProposeError, ReadError};
pub use start_error::StartError;
