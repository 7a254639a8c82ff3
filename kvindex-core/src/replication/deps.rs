//! What a replica runs on: storage, state machine and transport.

use std::path::Path;
use std::sync::Arc;

use super::log_store::{LogBackend, LogStore, MemoryBackend, SegmentBackend};
use super::machine::StateMachine;
use super::replica::StartError;
use super::snapshot::{FileSnapshotStore, MemorySnapshotStore, SnapshotStore};
use super::transport::Transport;

/// Storage, state machine and transport for [`Replica::start`](super::Replica::start).
#[derive(Debug)]
pub struct ReplicaDeps(pub(super) ReplicaParts);

impl ReplicaDeps {
    /// Keeps the log and the snapshots in memory.
    ///
    /// The node then forgets its votes and entries when it stops, so each start needs a new
    /// [`NodeId`](super::NodeId). The [module's page](super) has an example.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    #[must_use]
    pub fn in_memory(machine: Arc<dyn StateMachine>, transport: Arc<dyn Transport>) -> Self {
        Self(ReplicaParts {
            logs: LogStore::start(Arc::new(MemoryBackend::default())),
            snapshots: Arc::new(MemorySnapshotStore::default()),
            machine,
            transport,
        })
    }

    /// Keeps the log and the snapshots in the folders `log` and `snapshots` of `directory`, and creates them if they
    /// are missing. An entry is flushed to the disk before the node acknowledges it.
    ///
    /// `machine` must be empty, because the start restores it from these files. The directory does not contain the
    /// [`NodeIdentity`](super::NodeIdentity): pass the same one to every start. This call reads the whole log, and
    /// blocks the thread meanwhile.
    ///
    /// # Errors
    /// Returns [`StartError::Damaged`] if the log is damaged, and [`StartError::Other`] if the directory cannot be
    /// used, for example because another replica has it open.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub fn on_disk(
        directory: &Path,
        machine: Arc<dyn StateMachine>,
        transport: Arc<dyn Transport>,
    ) -> Result<Self, StartError> {
        // The log is opened first, because its lock also protects the snapshots.
        let log = SegmentBackend::open(&directory.join("log"))
            .map_err(|error| StartError::of_log(&error))?;
        let folder = directory.join("snapshots");
        let snapshots = FileSnapshotStore::open(&folder).map_err(|error| {
            StartError::Other(format!("{} cannot be used: {error}", folder.display()))
        })?;
        log.watch_file(folder);
        Ok(Self(ReplicaParts {
            logs: LogStore::start(Arc::new(log)),
            snapshots: Arc::new(snapshots),
            machine,
            transport,
        }))
    }
}

/// The content of [`ReplicaDeps`], for a host that has its own stores.
#[derive(Debug)]
pub struct ReplicaParts {
    /// Storage for logs and votes.
    pub logs: LogStore,
    /// Storage for snapshots.
    pub snapshots: Arc<dyn SnapshotStore>,
    /// State machine that entries are applied to.
    pub machine: Arc<dyn StateMachine>,
    /// Sends requests to other nodes.
    pub transport: Arc<dyn Transport>,
}

impl ReplicaParts {
    /// Returns the parts in the form that a replica starts with.
    #[must_use]
    pub fn into_deps(self) -> ReplicaDeps {
        ReplicaDeps(self)
    }
}
