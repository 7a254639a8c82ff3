//! The parts of [`crate::replication`] that only the server, the simulation and tests need.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::replication::{MemberStatus, NodeAddress, NodeId, Role, ShardId, ShardLag, ShardStatus};

pub use crate::replication::atomic_file::{create_folder, replace_file};
pub use crate::replication::blocking::run_blocking;
pub use crate::replication::counters::{LogCounters, ProposalCounters};
pub use crate::replication::freshness::agreement::Agreement;
pub use crate::replication::freshness::lags::ShardLags;
pub use crate::replication::machine::command::ShardCommand;
pub use crate::replication::machine::entry::{CodecError, Entry, EntryEncoder, decode, encode};
pub use crate::replication::machine::version::{VersionError, Versions};
pub use crate::replication::machine::{LogPosition, MachineError, Piece, StateMachine};
pub use crate::replication::open_files::max_storage_files;
pub use crate::replication::placement::worker_shard;
pub use crate::replication::private_files::{make_private, make_tree_private};
pub use crate::replication::protocol::envelope::{
    Envelope, ReceivedRequest, Refusal, ReplyError, ShardSender, decode_response, encode_response,
    is_refusal,
};
pub use crate::replication::replica::deps::{ReplicaDeps, ReplicaParts};
pub use crate::replication::replica::internals::ReplicaInternals;
pub use crate::replication::replica::lost_quorum::StoppedReplica;
pub use crate::replication::shard::ReadLevel;
pub use crate::replication::shard::copy::CopyError;
pub use crate::replication::snapshot::{
    FileSnapshotStore, MemorySnapshotStore, SnapshotFile, SnapshotStore,
};

/// The store of a node's logs, and its storage engines.
pub mod log_store {
    #[cfg(feature = "sled")]
    pub use crate::replication::log_store::SledBackend;
    pub use crate::replication::log_store::{
        BackendKind, DiskFault, DiskSpace, LogBackend, LogChange, LogError, LogStore,
        MemoryBackend, SegmentBackend, StateField, StoredShard, WriteMode, lock_for_reading,
        stored_backend,
    };
}

/// Returns the status of a leader that has applied its log up to the index `last`, and has no
/// members yet. For tests.
#[must_use]
pub fn leader_status(shard: ShardId, leader: NodeId, last: u64) -> ShardStatus {
    ShardStatus {
        shard,
        role: Role::Leader,
        leader: Some(leader),
        term: 1,
        lag: ShardLag {
            applied: Some(last),
            entries: 0,
            age: Some(Duration::ZERO),
        },
        last: Some(last),
        snapshot: None,
        members: BTreeMap::new(),
        changing_voters: false,
        members_committed: true,
        stopped: None,
    }
}

/// Returns the status of a learner that has the log up to the index `matched`. For tests.
#[must_use]
pub fn learner_status(matched: u64, silent_for: Duration) -> MemberStatus {
    MemberStatus {
        address: NodeAddress::default(),
        voter: false,
        matched: Some(matched),
        silent_for: Some(silent_for),
    }
}
