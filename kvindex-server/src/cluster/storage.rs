//! Persistent storage of a node: a data directory, or none.

use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::Arc;

use kvindex_core::replication::log_store::{
    BackendKind, LogBackend, LogError, MemoryBackend, SegmentBackend, SledBackend,
};
use kvindex_core::replication::{FileSnapshotStore, MemorySnapshotStore, SnapshotStore};

use super::identity::{self, IdentityError, NodeRecord};

/// Reason why a node's storage cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// The identity file cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The log cannot be used.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The snapshot directory cannot be used.
    #[error("snapshots: {0}")]
    Snapshots(#[from] std::io::Error),
}

/// Persistent storage of a node.
pub trait NodeStorage: Debug + Send + Sync + 'static {
    /// Returns the node's identity; `None` before it belongs to a cluster.
    ///
    /// # Errors
    /// Returns an error if the identity cannot be read or is malformed.
    fn load(&self) -> Result<Option<NodeRecord>, IdentityError>;

    /// Stores the identity. It is durable when this returns.
    ///
    /// # Errors
    /// Returns an error if the identity cannot be written.
    fn store(&self, record: &NodeRecord) -> Result<(), IdentityError>;

    /// Returns true if there is a log, as on every member. Without its log a node does not know its earlier votes, so
    /// it must not use its old id.
    fn has_log(&self) -> bool {
        true
    }

    /// Opens the log.
    ///
    /// # Errors
    /// Returns an error if the log cannot be opened.
    fn logs(&self) -> Result<Arc<dyn LogBackend>, StorageError>;

    /// Opens the snapshot store.
    ///
    /// # Errors
    /// Returns an error if the snapshot store cannot be opened.
    fn snapshots(&self) -> Result<Arc<dyn SnapshotStore>, StorageError>;

    /// Moves all data aside, because it is damaged or incomplete, and returns the new location. The node then joins as
    /// a new one.
    ///
    /// # Errors
    /// Returns an error if the data cannot be moved.
    fn move_aside(&self) -> Result<String, StorageError>;
}

/// Storage of a node without a data directory. Its log does not survive a restart, so its id must not either.
#[derive(Debug)]
pub struct InMemory;

impl NodeStorage for InMemory {
    fn load(&self) -> Result<Option<NodeRecord>, IdentityError> {
        Ok(None)
    }

    fn store(&self, _: &NodeRecord) -> Result<(), IdentityError> {
        Ok(())
    }

    fn logs(&self) -> Result<Arc<dyn LogBackend>, StorageError> {
        Ok(Arc::new(MemoryBackend::default()))
    }

    fn snapshots(&self) -> Result<Arc<dyn SnapshotStore>, StorageError> {
        Ok(Arc::new(MemorySnapshotStore::default()))
    }

    fn move_aside(&self) -> Result<String, StorageError> {
        Ok("nowhere: the data was in memory".into())
    }
}

/// A data directory: `node.json`, `log/`, `snapshots/`.
#[derive(Debug)]
pub struct DataDirectory {
    /// Path of the directory.
    pub path: PathBuf,
    /// Storage engine of the log.
    pub backend: BackendKind,
    /// Configured number of shards, if any.
    pub shards: Option<u16>,
}

impl NodeStorage for DataDirectory {
    fn load(&self) -> Result<Option<NodeRecord>, IdentityError> {
        let record = identity::load(&self.path, self.shards)?;
        if record.is_none() && self.has_log() {
            return Err(IdentityError::Missing {
                path: self.path.clone(),
            });
        }
        Ok(record)
    }

    fn has_log(&self) -> bool {
        self.path.join("log").join("log-store").exists()
    }

    fn store(&self, record: &NodeRecord) -> Result<(), IdentityError> {
        identity::store(&self.path, record)
    }

    fn logs(&self) -> Result<Arc<dyn LogBackend>, StorageError> {
        let folder = self.path.join("log");
        Ok(match self.backend {
            BackendKind::Segments => Arc::new(SegmentBackend::open(&folder)?),
            BackendKind::Sled => Arc::new(SledBackend::open(&folder)?),
            BackendKind::Memory => unreachable!("cluster.log_store names a store on disk"),
        })
    }

    fn snapshots(&self) -> Result<Arc<dyn SnapshotStore>, StorageError> {
        Ok(Arc::new(FileSnapshotStore::open(
            &self.path.join("snapshots"),
        )?))
    }

    fn move_aside(&self) -> Result<String, StorageError> {
        let mut number = 1;
        let aside = loop {
            let aside = self.path.join(format!("aside-{number}"));
            if !aside.exists() {
                break aside;
            }
            number += 1;
        };
        std::fs::create_dir_all(&aside)?;
        for part in ["node.json", "log", "snapshots"] {
            let from = self.path.join(part);
            if from.exists() {
                std::fs::rename(from, aside.join(part))?;
            }
        }
        Ok(aside.display().to_string())
    }
}
