//! The state machine that log entries are applied to. The host application implements it for the index and all other
//! replicated state; this module decides when an entry is applied.

use bytes::Bytes;
use std::fmt::Debug;

use super::command::ShardCommand;
use super::ids::ShardId;

/// Position of an entry in a shard's log. The positions applied in a shard only increase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct LogPosition {
    /// Term of the leader that created the entry.
    pub term: u64,
    /// Index of the entry, from 0.
    pub index: u64,
}

/// The replicated state of a node, shared by all its shards. Calls for different shards may be concurrent; calls for
/// one shard are sequential.
pub trait StateMachine: Debug + Send + Sync + 'static {
    /// Applies the commands of one log entry. Must be deterministic: the same entries in the same order lead to the
    /// same state on every node. On the leader, the returned bytes are sent to the proposer; other nodes drop them.
    ///
    /// # Errors
    /// Returns an error if the entry cannot be decoded or applied. The shard then stops on this node, because skipping
    /// the entry would make its state differ from that of the other nodes.
    fn apply(&self, shard: ShardId, at: LogPosition, commands: Vec<ShardCommand>) -> Result<Bytes, String>;

    /// Returns the shard's state in pieces for [`StateMachine::import`]. The shard applies no entries until the last
    /// piece is taken; other shards continue.
    fn export(&self, shard: ShardId) -> Box<dyn Iterator<Item = Vec<u8>> + Send + '_>;

    /// Replaces the shard's state with exported pieces. `at` is the position of the last entry that they include.
    ///
    /// # Errors
    /// Returns the reason if the pieces cannot be used.
    fn import(&self, shard: ShardId, at: LogPosition, pieces: Vec<Bytes>) -> Result<(), String>;
}
