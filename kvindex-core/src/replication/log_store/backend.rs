//! Interface of the storage engines for a node's logs.
//!
//! One backend stores the logs of all shards of a node, so that one flush makes all their writes
//! durable. It does not depend on Raft: entries and fields are opaque bytes.

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use std::fmt::Debug;
use std::path::PathBuf;

use super::super::ids::ShardId;
use super::disk_watch::DiskSpace;
use super::error::LogError;

/// Storage engine of the log.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Hash,
    Default,
    strum::Display,
    strum::EnumString,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum BackendKind {
    /// Append-only files that all shards share.
    #[default]
    Segments,
    /// The embedded database `sled`. This crate flushes the data to disk again after sled's own
    /// flush.
    Sled,
    /// Memory only: a restarted node has to rejoin.
    Memory,
}

impl BackendKind {
    /// Returns the name used in the configuration.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// A value stored for a shard in addition to its entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, strum::VariantArray)]
pub enum StateField {
    /// The node's current vote.
    Vote,
    /// Position up to which the log is known to be committed.
    Committed,
    /// Position up to which entries were removed because a snapshot contains them.
    Purged,
}

impl StateField {
    /// Returns the byte that identifies the field in keys and checksums. Never changes.
    #[must_use]
    pub fn byte(self) -> u8 {
        match self {
            Self::Vote => b'v',
            Self::Committed => b'c',
            Self::Purged => b'p',
        }
    }
}

/// A change to the log of one shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogChange {
    /// Stores an entry at an index, and replaces an existing one.
    Append {
        /// Shard of the log.
        shard: ShardId,
        /// Index of the entry.
        index: u64,
        /// The encoded entry, including its checksum.
        record: Bytes,
    },
    /// Removes entries at either end of the log.
    Remove {
        /// Shard of the log.
        shard: ShardId,
        /// First index to remove.
        first: u64,
        /// Last index to remove.
        last: u64,
    },
    /// Sets a field.
    SetField {
        /// Shard of the field.
        shard: ShardId,
        /// Field to set.
        field: StateField,
        /// The encoded value, including its checksum.
        record: Bytes,
    },
}

impl LogChange {
    /// Returns the approximate number of bytes that the change adds to a commit.
    pub(super) fn weight(&self) -> usize {
        /// Approximate cost per removed entry (key and bookkeeping), in bytes.
        const REMOVED: u64 = 32;
        match self {
            Self::Append { record, .. } | Self::SetField { record, .. } => record.len() + 64,
            Self::Remove { first, last, .. } => {
                let entries = last.saturating_sub(*first).saturating_add(1);
                usize::try_from(entries.saturating_mul(REMOVED)).unwrap_or(usize::MAX)
            }
        }
    }
}

/// Stored state of a shard's log at start.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StoredShard {
    /// Value of [`StateField::Vote`].
    pub vote: Option<Bytes>,
    /// Value of [`StateField::Committed`].
    pub committed: Option<Bytes>,
    /// Value of [`StateField::Purged`].
    pub purged: Option<Bytes>,
    /// Index of the first stored entry.
    pub first: Option<u64>,
    /// Index of the last stored entry.
    pub last: Option<u64>,
}

impl StoredShard {
    /// Returns a mutable reference to a field's value.
    pub(super) fn field_mut(&mut self, field: StateField) -> &mut Option<Bytes> {
        match field {
            StateField::Vote => &mut self.vote,
            StateField::Committed => &mut self.committed,
            StateField::Purged => &mut self.purged,
        }
    }
}

/// Stores the logs of all shards of a node.
pub trait LogBackend: Debug + Send + Sync + 'static {
    /// Applies all changes in order and flushes them. Once the future completes, they survive a
    /// power failure. A crash during a commit may store only a prefix of the changes, and may leave
    /// a removal incomplete; removals start at their last index. Calls do not overlap. After a
    /// [temporary](LogError::is_temporary) error nothing is stored, and the call may be retried.
    /// After any other error, the caller makes no further call.
    fn commit(&self, changes: Vec<LogChange>) -> BoxFuture<'_, Result<(), LogError>>;

    /// Returns the stored records from index `first` to `last` (inclusive), in order. Returns up to
    /// `max_bytes`, but at least one record.
    fn read(
        &self,
        shard: ShardId,
        first: u64,
        last: u64,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Vec<(u64, Bytes)>, LogError>>;

    /// Returns the stored state of a shard, which is empty if the shard was never written.
    fn shard(&self, shard: ShardId) -> BoxFuture<'_, Result<StoredShard, LogError>>;

    /// Checks that the log's files are still at their paths, and writes and flushes a few bytes.
    /// Returns the disk space, or `None` if the log is not on a disk. Never overlaps with a commit.
    fn probe(&self) -> BoxFuture<'_, Result<Option<DiskSpace>, LogError>> {
        ready(Ok(None)).boxed()
    }

    /// Registers a file that the log depends on, such as a snapshot. The file need not exist yet.
    /// Once `probe` has found the file, later probes fail whenever it is missing.
    fn watch_file(&self, _path: PathBuf) {}

    /// Returns the number of incomplete commits that were dropped when the log was opened.
    fn torn_writes(&self) -> u64 {
        0
    }

    /// Durably records that the last commit is complete, so that later damage to that commit is not
    /// mistaken for a torn write. This is the last call on the backend.
    fn close(&self) -> BoxFuture<'_, Result<(), LogError>>;

    /// Returns the location of the log, for messages.
    fn location(&self) -> String;
}
