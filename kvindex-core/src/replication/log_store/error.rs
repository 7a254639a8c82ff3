//! Errors of the log store. The remedy for a damaged log depends on the node's cluster, so the
//! application that embeds this crate adds the remedy to the message.

use std::io;
use std::path::PathBuf;
use thiserror::Error;

use super::super::ids::{NodeId, ShardId};
use super::super::unreadable::REMEDY;

/// Why the log cannot be read or written. After a failed write the node must stop: the state on
/// disk is unknown, and a second flush may succeed although the first one lost data.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum LogError {
    /// A stored entry or state field is damaged.
    #[error("{shard}, {what}, in {place} is damaged: {why}")]
    Damaged {
        /// Shard of the log.
        shard: ShardId,
        /// The damaged entry or state field.
        what: String,
        /// Directory of the log.
        place: String,
        /// Cause of the error.
        why: String,
    },
    /// An entry has a right checksum, but cannot be decoded.
    #[error("{what}, in {place}, cannot be decoded: {why}. {REMEDY}")]
    Unreadable {
        /// The shard and the entry.
        what: String,
        /// Directory of the log.
        place: String,
        /// Cause of the error.
        why: String,
    },
    /// Written by a newer version of the program.
    #[error(
        "{shard}, {what}, in {place} has version {found}, this program reads up to {known}: upgrade this node"
    )]
    Newer {
        /// Shard of the log.
        shard: ShardId,
        /// The entry or state field.
        what: String,
        /// Directory of the log.
        place: String,
        /// Format version that was found.
        found: u8,
        /// Highest supported format version.
        known: u8,
    },
    /// Entries are missing in the middle of the log.
    #[error("{shard}: entry {missing} is missing from the log in {place}")]
    Hole {
        /// Shard of the log.
        shard: ShardId,
        /// Index of the first missing entry.
        missing: u64,
        /// Directory of the log.
        place: String,
    },
    /// The directory cannot be opened.
    #[error("{}: {why}", path.display())]
    Directory {
        /// Path of the directory.
        path: PathBuf,
        /// Cause and remedy.
        why: String,
    },
    /// Another process has locked the directory.
    #[error("{}: another process has this log open: stop it, or give this node its own directory", path.display())]
    InUse {
        /// Path of the directory.
        path: PathBuf,
    },
    /// The files of the log are damaged.
    #[error("{}: {why}", path.display())]
    Broken {
        /// Directory of the log.
        path: PathBuf,
        /// Description of the damage, with the file.
        why: String,
    },
    /// The log lacks entries that this node had acknowledged to a leader, although the remaining
    /// content is intact.
    #[error(
        "{shard}: the log in {place} lacks entry {had}, which this node acknowledged to {leader}: the log is an old \
         copy, or a power failure destroyed its end"
    )]
    LogLoss {
        /// Shard of the log.
        shard: ShardId,
        /// Leader that detected the loss.
        leader: NodeId,
        /// Index of the last acknowledged entry.
        had: u64,
        /// Directory of the log.
        place: String,
    },
    /// A file of the open log is no longer at its path.
    #[error("{why}")]
    Gone {
        /// The file, and what was found in its place.
        why: String,
    },
    /// A file cannot be opened, because there is no file descriptor left.
    #[error("{doing} failed in {place}: too many open files; raise the limit (`ulimit -n`)")]
    NoDescriptor {
        /// Operation that failed.
        doing: &'static str,
        /// Directory of the log.
        place: String,
    },
    /// The storage engine failed.
    #[error("{doing} failed in {place}: {why}")]
    Engine {
        /// Operation that failed.
        doing: &'static str,
        /// Directory of the log.
        place: String,
        /// Error message of the engine.
        why: String,
    },
    /// An entry to append does not follow the last one.
    #[error("{shard}: entry {found} cannot follow entry {last}")]
    NotNext {
        /// Shard of the log.
        shard: ShardId,
        /// Index of the entry to append.
        found: u64,
        /// Index of the last entry.
        last: u64,
    },
    /// The task that writes the log panicked.
    #[error("the task that writes the log panicked; this is a bug, restart the node and report it")]
    Panicked,
    /// The log was closed.
    #[error("the log is closed")]
    Closed,
}

impl LogError {
    /// Returns whether the log is damaged or lacks acknowledged entries. The node must not use this
    /// log again. Other errors, such as a full disk, may be gone at the next start.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::Damaged { .. } | Self::Hole { .. } | Self::Broken { .. } | Self::LogLoss { .. }
        )
    }

    /// Returns whether the operation changed nothing and may succeed if retried.
    #[must_use]
    pub fn is_temporary(&self) -> bool {
        matches!(self, Self::Gone { .. } | Self::NoDescriptor { .. })
    }
}

/// Returns whether an error of a storage engine is caused by damaged files, and not by a disk that
/// is full, missing or inaccessible.
pub(super) fn indicates_damage(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData | io::ErrorKind::NotFound
    )
}

impl From<LogError> for io::Error {
    fn from(error: LogError) -> Self {
        let kind = match &error {
            LogError::Damaged { .. }
            | LogError::Unreadable { .. }
            | LogError::Newer { .. }
            | LogError::Hole { .. }
            | LogError::Broken { .. }
            | LogError::LogLoss { .. } => io::ErrorKind::InvalidData,
            LogError::NotNext { .. } => io::ErrorKind::InvalidInput,
            LogError::Directory { .. }
            | LogError::Gone { .. }
            | LogError::NoDescriptor { .. }
            | LogError::InUse { .. }
            | LogError::Engine { .. }
            | LogError::Panicked
            | LogError::Closed => io::ErrorKind::Other,
        };
        Self::new(kind, error)
    }
}
