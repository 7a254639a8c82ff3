//! The state machine that log entries are applied to. The host application implements it for the index and all other
//! replicated state; this module decides when an entry is applied.

use bytes::Bytes;
use std::fmt::Debug;

use super::entry::Entry;
use super::ids::ShardId;
use super::version::{Version, Versions};
use crate::ids::WorkerId;

/// Position of an entry in a shard's log. The positions applied in a shard only increase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct LogPosition {
    /// Term of the leader that created the entry.
    pub term: u64,
    /// Index of the entry, from 0.
    pub index: u64,
}

/// The state of some consecutive workers of a shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Piece {
    /// Last id that the piece covers. `None` for the last piece, which also holds the state that belongs to no worker.
    pub last: Option<WorkerId>,
    /// The state, for [`StateMachine::import`].
    pub bytes: Bytes,
}

/// The ids that a [`Piece`] covers.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct WorkerRange {
    /// Exclusive lower bound, if any.
    pub after: Option<WorkerId>,
    /// Inclusive upper bound, if any.
    pub last: Option<WorkerId>,
}

impl WorkerRange {
    /// Returns true if the id is in the range.
    #[must_use]
    pub fn contains(&self, worker: &WorkerId) -> bool {
        self.after.as_ref() < Some(worker) && self.last.as_ref().is_none_or(|last| worker <= last)
    }
}

/// The replicated state of a node, shared by all its shards. Calls for different shards may be concurrent; calls for
/// one shard are sequential.
pub trait StateMachine: Debug + Send + Sync + 'static {
    /// Applies one log entry, by the rules of its version: pass that on to
    /// [`ShardWriter::apply`](crate::sharded::ShardWriter::apply).
    ///
    /// Must be deterministic: the same entries in the same order lead to the
    /// same state on every node. On the leader, the returned bytes are sent to the proposer; other nodes drop them.
    ///
    /// # Errors
    /// Returns an error if the entry cannot be decoded or applied. The shard then stops on this node, because skipping
    /// the entry would make its state differ from that of the other nodes.
    fn apply(&self, shard: ShardId, at: LogPosition, entry: Entry) -> Result<Bytes, String>;

    /// Returns the version in which new entries are written. All members must speak it.
    fn version(&self) -> Version {
        Versions::OWN.oldest
    }

    /// Exports the next workers whose ids are greater than `after`: up to `max_entries` index entries, but at least one
    /// worker. The shard applies entries between two calls.
    fn export(&self, shard: ShardId, after: Option<&WorkerId>, max_entries: usize) -> Piece;

    /// Shows a piece that will be imported. Called for all pieces of a snapshot before the first import, so that they
    /// can share work. It must not change the state; [`import`](Self::import) reports a piece that cannot be used.
    fn prepare_import(&self, _piece: &Bytes) {}

    /// Replaces all of the shard's workers in a range by those of a piece.
    ///
    /// # Errors
    /// Returns the reason if the piece cannot be used.
    fn import(&self, shard: ShardId, workers: &WorkerRange, piece: &Bytes) -> Result<(), String>;

    /// Applies only the commands for workers up to `last`, of an entry that was applied between two pieces.
    ///
    /// # Errors
    /// See [`StateMachine::apply`].
    fn replay(
        &self,
        shard: ShardId,
        at: LogPosition,
        entry: Entry,
        last: &WorkerId,
    ) -> Result<(), String>;

    /// Reports that a snapshot is imported completely. `at` is the position of its last entry.
    fn imported(&self, shard: ShardId, at: LogPosition);
}
