//! Replicates the index with Raft (openraft). This is the only module that uses openraft; no openraft type is part of
//! its public API.
//!
//! A *shard* is one Raft group. Each worker belongs to one shard, so the events of a stream have one order. All shards
//! of a node apply their entries to the same index, which the host application owns.

mod acked_entries;
mod agreement;
mod atomic_file;
mod cluster_id;
mod command;
mod copy;
mod counters;
mod entry;
mod envelope;
mod ids;
mod lags;
pub mod log_store;
mod machine;
mod network;
mod open_files;
mod placement;
mod progress;
mod raft;
mod recovery;
mod replica;
mod serving;
mod settings;
mod shard;
mod snapshot;
mod state;
mod status;
mod transport;
mod version;
mod wire;

#[cfg(test)]
mod golden_test;

pub use crate::sharded::StreamRange;
pub use agreement::Agreement;
pub use atomic_file::replace_file;
pub use cluster_id::ClusterId;
pub use command::ShardCommand;
pub use copy::CopyError;
pub use counters::{LogCounters, ProposalCounters};
pub use entry::{CodecError, Entry, EntryEncoder, decode, encode};
pub use envelope::{
    Envelope, ReceivedRequest, Refusal, ReplyError, ShardSender, decode_response, encode_response,
};
pub use ids::{NodeAddress, NodeId, ShardId};
pub use lags::ShardLags;
pub use machine::{LogPosition, Piece, StateMachine};
pub use open_files::max_storage_files;
pub use placement::shard_of;
pub use progress::ShardLag;
pub use recovery::StoppedReplica;
pub use replica::{NodeIdentity, Replica, ReplicaDeps, StartError};
pub use settings::RaftSettings;
pub use shard::{ProposeError, ReadError, ReadLevel};
pub use snapshot::{FileSnapshotStore, MemorySnapshotStore, SnapshotFile, SnapshotStore};
pub use status::{MemberStatus, Role, ShardStatus};
pub use transport::{Transport, TransportError};
pub use version::{Version, VersionError, Versions};
