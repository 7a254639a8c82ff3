//! The dependencies of a replica: storage, state machine and transport.

use std::fs;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::replication::atomic_file::replace_file;
use crate::replication::ids::NodeIdentity;
use crate::replication::log_store::{LogBackend, LogStore, MemoryBackend, SegmentBackend};
use crate::replication::machine::StateMachine;
use crate::replication::protocol::transport::Transport;
use crate::replication::snapshot::{FileSnapshotStore, MemorySnapshotStore, SnapshotStore};
use crate::replication::start_error::StartError;

/// Storage, state machine and transport for `ReplicaInternals::start`.
#[derive(Debug)]
pub struct ReplicaDeps {
    pub(crate) parts: ReplicaParts,
    /// Path of the file that records which node owns the stored data. `None` for in-memory stores,
    /// or if the host application checks the identity itself.
    identity_file: Option<PathBuf>,
}

impl ReplicaDeps {
    /// Keeps the log and the snapshots in memory.
    ///
    /// The node then forgets its votes and entries when it stops, so each start needs a new
    /// [`NodeId`](crate::replication::NodeId).
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    #[must_use]
    pub fn in_memory(machine: Arc<dyn StateMachine>, transport: Arc<dyn Transport>) -> Self {
        let parts = ReplicaParts {
            logs: LogStore::start(Arc::new(MemoryBackend::default())),
            snapshots: Arc::new(MemorySnapshotStore::default()),
            machine,
            transport,
        };
        parts.into_deps()
    }

    /// Keeps the log and the snapshots in the folders `log` and `snapshots` of `directory`, and
    /// creates them if they are missing. An entry is flushed to the disk before the node
    /// acknowledges it.
    ///
    /// `machine` must be empty, because the start restores it from these files. The first start
    /// writes its [`NodeIdentity`] to the file `identity`, and a later start with another one
    /// fails. This call reads the whole log, and blocks the thread meanwhile.
    ///
    /// # Errors
    /// Returns [`StartError::Damaged`] if the log is damaged, and [`StartError::Other`] if the
    /// directory cannot be used, for example because another replica has it open.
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
            .map_err(|error| StartError::from_log_error(&error))?;
        let folder = directory.join("snapshots");
        let snapshots = FileSnapshotStore::open(&folder).map_err(|error| {
            StartError::Other(format!("{} cannot be used: {error}", folder.display()))
        })?;
        log.watch_file(folder);
        Ok(Self {
            parts: ReplicaParts {
                logs: LogStore::start(Arc::new(log)),
                snapshots: Arc::new(snapshots),
                machine,
                transport,
            },
            identity_file: Some(directory.join("identity")),
        })
    }

    /// Checks that the state machine's shard count and the stored data match the node's identity.
    pub(crate) fn check(&self, identity: NodeIdentity) -> Result<(), StartError> {
        if let Some(shards) = self.parts.machine.shard_count()
            && shards != identity.shards
        {
            return Err(StartError::Other(format!(
                "the state machine has {shards} shards and the cluster {}; create the index with as many as the cluster",
                identity.shards
            )));
        }
        match &self.identity_file {
            Some(path) => claim_directory(path, identity),
            None => Ok(()),
        }
    }
}

/// Writes the identity file, or verifies it if it exists. A node that started with another node's
/// votes, or with a different shard count, would lose acknowledged entries.
fn claim_directory(path: &Path, identity: NodeIdentity) -> Result<(), StartError> {
    let own = format!(
        "node {} of cluster {:x} with {} shards",
        identity.node.0, identity.cluster.0, identity.shards
    );
    let unusable = |error: std::io::Error| {
        StartError::Other(format!("{} cannot be used: {error}", path.display()))
    };
    match fs::read_to_string(path) {
        Ok(stored) if stored.trim_end() == own => Ok(()),
        Ok(stored) => Err(StartError::Other(format!(
            "{} says that the directory belongs to {}, not to {own}; start with that identity, or use an empty directory",
            path.display(),
            stored.trim_end()
        ))),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            replace_file(path, |file| writeln!(file, "{own}")).map_err(unusable)
        }
        Err(error) => Err(unusable(error)),
    }
}

/// The content of [`ReplicaDeps`], for a host application that has its own log and snapshot stores.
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
    /// Converts the parts into the `ReplicaDeps` needed to start a replica.
    #[must_use]
    pub fn into_deps(self) -> ReplicaDeps {
        ReplicaDeps {
            parts: self,
            identity_file: None,
        }
    }
}
