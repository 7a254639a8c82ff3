//! Commands in a shard's log: changes to the index, and commands that the host application defines.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::command::Command;

/// A command in a shard's log. One log entry can hold many, see
/// `ReplicaInternals::encode`.
///
/// The enum is exhaustive, because a state machine that skipped a command would differ from its
/// replicas.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ShardCommand {
    /// Changes the index, which all shards of a node share.
    Index(Command),
    /// Command of the host application, in its own encoding.
    Host(Bytes),
}

impl From<Command> for ShardCommand {
    fn from(command: Command) -> Self {
        Self::Index(command)
    }
}
