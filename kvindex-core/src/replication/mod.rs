//! Keeps the same index on several nodes, with Raft.
//!
//! **Most users do not need this module.** `kvindex-server` is a complete node that is built on it. It finds its peers,
//! follows the engines, moves leaders, and replaces damaged data. Run it as a program, or embed it with
//! `kvindex_server::App`. Use this module only if your program must hold a replica itself, and has its own network and
//! its own list of nodes.
//!
//! # Example
//!
//! A cluster of one node, in memory:
//!
//! ```
//! use std::collections::BTreeMap;
//! use std::pin::Pin;
//! use std::sync::Arc;
//! use std::time::Duration;
//!
//! use bytes::Bytes;
//! use kvindex_core::replication::{
//!     ClusterId, IndexMachine, NodeAddress, NodeId, NodeIdentity, RaftSettings, ReadLevel, Replica,
//!     ReplicaDeps, Transport, TransportError,
//! };
//! use kvindex_core::{Command, KvIndex, WorkerId, WorkerSpec};
//!
//! /// A single node calls no other. A real transport passes the request to `Replica::handle` at `address`.
//! #[derive(Debug)]
//! struct NoNetwork;
//!
//! impl Transport for NoNetwork {
//!     fn call<'a>(
//!         &'a self,
//!         address: &'a str,
//!         _request: Bytes,
//!         _timeout: Duration,
//!     ) -> Pin<Box<dyn Future<Output = Result<Bytes, TransportError>> + Send + 'a>> {
//!         let error = TransportError::Unreachable { address: address.into(), reason: "no network".into() };
//!         Box::pin(std::future::ready(Err(error)))
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let index = Arc::new(KvIndex::default());
//! let machine = Arc::new(IndexMachine::new(Arc::clone(&index)));
//! let deps = ReplicaDeps::in_memory(machine, Arc::new(NoNetwork));
//! let identity = NodeIdentity { cluster: ClusterId(7), node: NodeId(1), shards: index.shard_count() };
//! let replica = Replica::start(identity, RaftSettings::default(), deps).await?;
//!
//! // Found the cluster, with this node as its only voter.
//! let address = NodeAddress { peer: "node-1:7000".into(), public: "node-1:8000".into() };
//! replica.initialize(&BTreeMap::from([(identity.node, address)])).await?;
//!
//! // A linearizable barrier also waits until the shard has a leader.
//! let worker = WorkerId::new("vllm-0")?;
//! let shard = replica.shard_of(&worker);
//! let timeout = Duration::from_secs(60);
//! replica.barrier([shard], ReadLevel::Linearizable, timeout).await?;
//!
//! // Changes go through the log. Reads go straight to the index.
//! let register = Command::register(WorkerSpec::new(worker.clone(), "llama"));
//! let entry = replica.encode(&[register.into()])?;
//! let (_, failure) = replica.propose_as_leader(shard, entry, timeout).await?;
//! assert!(failure.is_empty(), "the index says here why it has ignored a command");
//! assert!(index.worker(&worker).is_some());
//!
//! replica.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! # Concepts
//!
//! A *shard* is one Raft group, with its own log and its own leader. Each worker [belongs to](Replica::shard_of) one
//! shard, so the events of a stream have one order. A [`Replica`] runs all shards on one node, and applies their logs
//! to that node's index. Every node therefore holds the whole index, and answers queries from its own memory. Such an
//! answer can be stale; call [`Replica::barrier`] first if it must include all acknowledged changes.
//!
//! # What your program supplies
//!
//! - **A tokio runtime** with timers.
//! - **An identity** for each node: a [`NodeIdentity`]. Store it with the node's data. A node that has lost its data
//!   must come back under a new [`NodeId`].
//! - **A state machine**, to which the log is applied. [`IndexMachine`] is the one for an index. Implement
//!   [`StateMachine`] to replicate other state too.
//! - **A network.** A [`Transport`] sends bytes to another node. There, your server passes them to [`Replica::handle`]
//!   and sends the result back. This module neither encrypts nor authenticates them.
//! - **A place for the log**: [memory](ReplicaDeps::in_memory) or [a directory](ReplicaDeps::on_disk). Keep
//!   [`Replica::compact_logs`] running, or the log grows without a limit.
//! - **The members.** Call [`Replica::initialize`] once to found the cluster. A later node starts without that call,
//!   and each shard's leader [adds it](Replica::add) and [gives it a vote](Replica::set_voters).
//! - **The changes.** Send each [`Command`](crate::Command) to the node that leads its shard, and
//!   [propose](Replica::propose_as_leader) it there. `kvindex-ingest` turns an engine's events into commands, and hands
//!   them to your `CommandSink`. Never change a replicated index directly, because it would then differ from the others.
//! - **Supervision.** Stop the node once [`Replica::failure`] returns a reason.

mod acked_entries;
pub(crate) mod agreement;
pub(crate) mod atomic_file;
mod cluster_id;
mod command;
pub(crate) mod copy;
pub(crate) mod counters;
pub(crate) mod deps;
pub(crate) mod entry;
pub(crate) mod envelope;
mod ids;
mod index_machine;
pub(crate) mod lags;
pub(crate) mod log_store;
mod machine;
mod network;
pub(crate) mod open_files;
pub(crate) mod placement;
mod progress;
mod raft;
pub(crate) mod recovery;
mod replica;
pub(crate) mod replica_internals;
mod serving;
mod settings;
mod shard;
pub(crate) mod snapshot;
mod state;
mod status;
mod transport;
pub(crate) mod version;
mod wire;

#[cfg(test)]
mod golden_test;

pub use crate::index::snapshot::pieces::StreamRange;
pub use crate::version::Version;
pub use cluster_id::ClusterId;
pub use command::ShardCommand;
pub use deps::ReplicaDeps;
pub use entry::{CodecError, Entry};
pub use ids::{NodeAddress, NodeId, ShardId};
pub use index_machine::IndexMachine;
pub use machine::{LogPosition, Piece, StateMachine};
pub use progress::ShardLag;
pub use replica::{NodeIdentity, Replica, StartError};
pub use settings::RaftSettings;
pub use shard::{ProposeError, ReadError, ReadLevel};
pub use status::{MemberStatus, Role, ShardStatus};
pub use transport::{Transport, TransportError};
pub use version::VersionError;
