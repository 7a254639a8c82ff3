//! Stores the Raft logs of a node's shards until a snapshot contains their entries.
//!
//! A node has one [`LogStore`] with one [`LogBackend`]. The logs of its shards queue their writes
//! there. One task commits them together, so that all shards share one flush. The storage engine is
//! configurable.
//!
//! A log on disk is always flushed before an entry is acknowledged. Acknowledging earlier would
//! need a boot id, a mark for a clean shutdown and a second way to rejoin. After a failed write or
//! flush, every later operation fails, because the stored state is then unknown.
//!
//! A checksum is verified before a version is read, so that a flipped bit is never reported as a
//! newer format.

mod backend;
mod blocking;
mod commit_counter;
mod committer;
mod data_dir;
mod disk_watch;
mod error;
#[cfg(feature = "sled")]
mod keys;
mod memory;
mod raft_storage;
mod record;
mod segments;
mod shard_log;
#[cfg(feature = "sled")]
mod sled;
#[cfg(feature = "sled")]
mod sled_flush;
mod tail;

#[cfg(test)]
mod committer_test;
#[cfg(test)]
#[cfg(feature = "sled")]
mod data_dir_test;
#[cfg(test)]
#[cfg(feature = "sled")]
mod disk_watch_test;
#[cfg(test)]
mod record_test;
#[cfg(test)]
#[cfg(feature = "sled")]
mod shard_log_test;
#[cfg(test)]
#[cfg(feature = "sled")]
mod suite_test;

#[cfg(feature = "sled")]
pub use self::sled::SledBackend;
pub use backend::{BackendKind, LogBackend, LogChange, StateField, StoredShard};
pub use committer::{LogStore, WriteMode};
pub use data_dir::{lock_for_reading, stored_backend};
pub use disk_watch::{DiskFault, DiskSpace};
pub use error::LogError;
pub use memory::MemoryBackend;
pub use segments::SegmentBackend;
pub(crate) use shard_log::ShardLog;
