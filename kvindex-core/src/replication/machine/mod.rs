//! The state machine that log entries are applied to. The host application implements it for the
//! index and all other replicated state; this module decides when an entry is applied.
//!
//! Start with [`StateMachine`]. It gets each [`entry`] as a list of [`command`]s, and applies them
//! by the rules of the entry's [`version`].

pub(crate) mod command;
pub(crate) mod entry;
pub(crate) mod version;

use bytes::Bytes;
use std::fmt::Debug;

use super::ids::ShardId;
use crate::ids::StreamId;
use crate::sharded::StreamRange;
use entry::Entry;
use version::{Version, Versions};

/// An error of a [`StateMachine`]. Each implementation has its own error types.
pub type MachineError = Box<dyn std::error::Error + Send + Sync>;

/// Position of an entry in a shard's log. The positions applied in a shard only increase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct LogPosition {
    /// Term of the leader that created the entry.
    pub term: u64,
    /// Index of the entry, from 0.
    pub index: u64,
}

/// One part of a snapshot: the state of some consecutive streams of a shard, and of their workers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Piece {
    /// End of the piece's [`StreamRange`]. `None` for the last piece, which also holds the state
    /// that belongs to no worker.
    pub last: Option<StreamId>,
    /// The state, for [`StateMachine::import`].
    pub bytes: Bytes,
}

/// The replicated state of a node, shared by all its shards. Calls for different shards may be
/// concurrent; calls for one shard are sequential.
///
/// A [`ReplicatedIndex`](super::ReplicatedIndex) has its own state machine. Implement this trait
/// only to replicate other state together with an index, as `kvindex-server` does.
///
/// A snapshot consists of one or more [pieces](Piece), so that a large shard can apply entries
/// while it is exported. [`replay`](Self::replay) is never called on a machine that exports
/// everything as one piece.
pub trait StateMachine: Debug + Send + Sync + 'static {
    /// Applies one log entry. The entry's [version](Entry::version) is the cluster version in which
    /// it was written, and selects the rules for applying it.
    ///
    /// Must be deterministic: the same entries in the same order lead to the same state on every
    /// node. On the leader, the returned bytes are sent to the proposer; other nodes drop them.
    ///
    /// # Errors
    /// Returns an error if the entry cannot be decoded or applied. The shard then stops on this
    /// node, because skipping the entry would make its state differ from that of the other nodes.
    fn apply(&self, shard: ShardId, at: LogPosition, entry: Entry) -> Result<Bytes, MachineError>;

    /// Returns the cluster version, which selects how new log entries are encoded and applied. All
    /// members must support it.
    fn version(&self) -> Version {
        Versions::OWN.oldest
    }

    /// Returns the number of shards that the machine requires, or `None` if it works with any.
    /// A replica's start fails if the cluster has a different number. A
    /// machine that wraps another should forward this call.
    fn shard_count(&self) -> Option<u16> {
        None
    }

    /// Exports the next piece: one or more streams whose ids follow `after`. The shard applies no
    /// log entries during the call, so a piece should have no more than `max_entries` entries of
    /// the KV-cache index.
    fn export(&self, shard: ShardId, after: Option<&StreamId>, max_entries: usize) -> Piece;

    /// Prepares the import of a piece. Called for all pieces of a snapshot before the first import,
    /// so that they can share work. It must not change the state; [`import`](Self::import) reports
    /// a piece that cannot be used.
    fn prepare_import(&self, _piece: &Bytes) {}

    /// Replaces the shard's streams in a range, and their workers, by those of a piece.
    ///
    /// # Errors
    /// Returns the reason if the piece cannot be used.
    fn import(
        &self,
        shard: ShardId,
        streams: &StreamRange,
        piece: &Bytes,
    ) -> Result<(), MachineError>;

    /// Reapplies, during an import, a log entry that the exporting node applied between the exports
    /// of two pieces. Only the earlier pieces lack the entry's effect, so only the commands that
    /// affect those pieces are applied: commands for the streams up to `last`, and worker-level
    /// commands for the workers of these streams.
    ///
    /// # Errors
    /// See [`StateMachine::apply`].
    fn replay(
        &self,
        shard: ShardId,
        at: LogPosition,
        entry: Entry,
        last: &StreamId,
    ) -> Result<(), MachineError>;

    /// Called after the whole snapshot is imported. `at` is the position of its last entry.
    fn imported(&self, shard: ShardId, at: LogPosition);
}
