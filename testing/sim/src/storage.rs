//! Simulated persistent storage of a node, as the server requires it: identity record, log and
//! snapshots.

use kvindex_core::internal::replication::SnapshotStore;
use kvindex_core::internal::replication::log_store::LogBackend;
use kvindex_server::cluster::{self, IdentityError, NodeRecord, StorageError};
use std::io;
use std::sync::Arc;

use crate::disk::OpenDisk;
use crate::invariants::Checker;

/// Storage as opened by one process.
#[derive(Debug)]
pub(crate) struct SimStorage {
    /// The disk as opened by this process.
    pub disk: Arc<OpenDisk>,
    /// Receives every node id that is stored.
    pub checker: Arc<Checker>,
}

impl SimStorage {
    fn unusable(&self, why: &str) -> IdentityError {
        IdentityError::Unusable {
            path: self.disk.place().into(),
            source: io::Error::other(why.to_owned()),
        }
    }
}

impl cluster::NodeStorage for SimStorage {
    fn load(&self) -> Result<Option<NodeRecord>, IdentityError> {
        Ok(self.disk.record())
    }

    fn store(&self, record: &NodeRecord) -> Result<(), IdentityError> {
        let incarnation = self
            .disk
            .store_record(record)
            .map_err(|why| self.unusable(why))?;
        self.checker
            .id_stored(self.disk.process.node, incarnation, record.identity.node);
        Ok(())
    }

    fn create(&self, record: &NodeRecord) -> Result<(), IdentityError> {
        let earlier = self.disk.record();
        if earlier.is_some_and(|earlier| earlier.identity != record.identity) {
            self.disk.put_aside().map_err(|why| self.unusable(why))?;
        }
        self.store(record)
    }

    fn known_damage(&self) -> Option<String> {
        (!self.disk.has_log()).then(|| "the log is missing".into())
    }

    fn survives_restart(&self) -> bool {
        !self.disk.disk.is_doomed()
    }

    fn logs(&self) -> Result<Arc<dyn LogBackend>, StorageError> {
        self.disk.open_log().map_err(|why| self.unusable(why))?;
        Ok(Arc::clone(&self.disk) as _)
    }

    fn snapshots(&self) -> Result<Arc<dyn SnapshotStore>, StorageError> {
        Ok(Arc::clone(&self.disk) as _)
    }
}
