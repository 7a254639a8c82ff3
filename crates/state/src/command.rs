//! The server's own commands in a shard's log, beside those of the index.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::change::WorkerChange;
use super::directory::DirectoryChange;

/// A change that a shard's leader proposes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum HostCommand {
    /// Changes a worker of the shard.
    Worker(WorkerChange),
    /// Changes the directory of nodes; only in shard 0.
    Directory(DirectoryChange),
    /// Makes every node record its digest (a hash) of the shard, so that replicas can be compared.
    Checkpoint,
}

/// A log entry does not decode as a command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct UnreadableCommand(String);

impl HostCommand {
    /// Encodes the command for a log entry, as msgpack. The encoding has no version of its own; the
    /// log entry's cluster version identifies it.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        // Writing into memory does not fail.
        rmp_serde::to_vec(self).unwrap_or_default().into()
    }

    /// Decodes the command from a log entry.
    ///
    /// # Errors
    /// Returns an error if the bytes are not a command.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, UnreadableCommand> {
        rmp_serde::from_slice(bytes)
            .map_err(|error| UnreadableCommand(format!("the command cannot be read: {error}")))
    }
}
