//! Persistent storage of a node: a data directory, or none.

use std::fmt::Debug;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kvindex_core::internal::replication::log_store::{
    BackendKind, LogBackend, LogError, MemoryBackend, SegmentBackend, SledBackend,
};
use kvindex_core::internal::replication::{
    FileSnapshotStore, MemorySnapshotStore, SnapshotStore, create_folder, make_private,
    make_tree_private, replace_file,
};
use kvindex_core::replication::ShardId;

use super::identity::{self, IdentityError, NodeRecord};

pub(super) const LOG: &str = "log";
pub(super) const SNAPSHOTS: &str = "snapshots";
/// File that describes damage detected at runtime. It is inside the log directory, so that it is
/// moved or deleted with the log.
const DAMAGE_NOTE: &str = "log/damaged";
/// Name prefix of the numbered folders to which a node moves its old data when it joins under a new
/// id.
const ASIDE_PREFIX: &str = "aside-";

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
    Snapshots(#[from] io::Error),
}

/// Persistent storage of a node.
pub trait NodeStorage: Debug + Send + Sync + 'static {
    /// Returns the node's identity; `None` before it belongs to a cluster.
    ///
    /// # Errors
    /// Returns an error if the identity cannot be read or is malformed.
    fn load(&self) -> Result<Option<NodeRecord>, IdentityError>;

    /// Stores the identity of a node that was just assigned its id and has no log yet. Moves the
    /// data of an earlier id aside. A crash during the call leaves either the earlier identity or
    /// the new one.
    ///
    /// # Errors
    /// Returns an error if the earlier data cannot be moved, or the identity cannot be written.
    fn create(&self, record: &NodeRecord) -> Result<(), IdentityError> {
        self.store(record)
    }

    /// Replaces the stored identity, and keeps the data. It is durable when this returns.
    ///
    /// # Errors
    /// Returns an error if the identity cannot be written.
    fn store(&self, record: &NodeRecord) -> Result<(), IdentityError>;

    /// Returns damage that opening the data would not detect: a missing log, or damage recorded by
    /// [`note_damage`](Self::note_damage).
    fn known_damage(&self) -> Option<String> {
        None
    }

    /// Records for the next start that the log is damaged or incomplete.
    ///
    /// # Errors
    /// Returns an error if the note cannot be written.
    fn note_damage(&self, _damage: &LogError) -> io::Result<()> {
        Ok(())
    }

    /// Returns true if the stored data persists across restarts.
    fn survives_restart(&self) -> bool {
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
}

/// Storage of a node without a data directory. Its log does not survive a restart, so its id must
/// not either.
#[derive(Debug)]
pub struct InMemory;

impl NodeStorage for InMemory {
    fn survives_restart(&self) -> bool {
        false
    }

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

impl DataDirectory {
    fn unusable(&self, source: io::Error) -> IdentityError {
        IdentityError::Unusable {
            path: self.path.clone(),
            source,
        }
    }

    /// Returns the paths outside the log that the next start needs.
    fn files_beside_the_log(&self) -> Result<Vec<PathBuf>, IdentityError> {
        let stored = identity::load_for_recovery(&self.path)?;
        let shards = stored.map_or(0, |identity| identity.shards);
        let snapshots = self.path.join(SNAPSHOTS);
        let mut files = vec![self.path.join(identity::FILE), snapshots.clone()];
        for shard in (0..shards).map(ShardId) {
            files.push(FileSnapshotStore::file_in(&snapshots, shard));
        }
        Ok(files)
    }

    /// Takes the permissions of other users from the directory; the log and the snapshots do that
    /// for their own files. A directory that also has other files, such as `/tmp`, keeps its mode.
    fn make_private(&self) -> io::Result<()> {
        let mut has_other_files = false;
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            let name = entry.file_name();
            let name = name.to_string_lossy();
            if name.starts_with(identity::FILE) || name.starts_with(ASIDE_PREFIX) {
                make_tree_private(&entry.path())?;
            } else {
                has_other_files |= ![LOG, SNAPSHOTS, "lost+found"].contains(&&*name);
            }
        }
        if has_other_files {
            return Ok(());
        }
        make_private(&self.path)
    }

    /// Returns the numbers of the `aside-N` folders in ascending order.
    fn aside_numbers(&self) -> io::Result<Vec<u64>> {
        let mut numbers = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let name = entry?.file_name();
            let number = name
                .to_str()
                .and_then(|name| name.strip_prefix(ASIDE_PREFIX));
            numbers.extend(number.and_then(|number| number.parse::<u64>().ok()));
        }
        numbers.sort_unstable();
        Ok(numbers)
    }

    fn aside(&self, number: u64) -> PathBuf {
        self.path.join(format!("{ASIDE_PREFIX}{number}"))
    }

    /// Moves log and snapshots to a new `aside-N`. The identity file is copied instead, because a
    /// node that crashed and restarted without one could create a new, empty cluster.
    fn move_aside(&self) -> io::Result<PathBuf> {
        let last = self.aside_numbers()?.pop().unwrap_or(0);
        let aside = self.aside(last.saturating_add(1));
        create_folder(&aside)?;
        fs::copy(self.path.join(identity::FILE), aside.join(identity::FILE))?;
        // Move the log first: after a crash, a missing log indicates that the remaining data is
        // incomplete.
        for part in [LOG, SNAPSHOTS] {
            let from = self.path.join(part);
            if from.try_exists()? {
                fs::rename(from, aside.join(part))?;
                fs::File::open(&self.path)?.sync_all()?;
            }
        }
        Ok(aside)
    }

    /// Deletes all `aside-N` folders except the newest, which is kept for diagnosing the damage.
    fn delete_older_asides(&self) -> io::Result<()> {
        let mut older = self.aside_numbers()?;
        older.pop();
        for number in older {
            let aside = self.aside(number);
            fs::remove_dir_all(&aside)?;
            tracing::info!(path = %aside.display(), "deleted data that was moved aside earlier");
        }
        Ok(())
    }
}

/// Deletes the note of [`NodeStorage::note_damage`] from a data directory, if there is one.
pub(crate) fn delete_damage_note(directory: &Path) -> io::Result<()> {
    match fs::remove_file(directory.join(DAMAGE_NOTE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

fn has_files(folder: &Path) -> bool {
    fs::read_dir(folder).is_ok_and(|mut entries| entries.next().is_some())
}

impl NodeStorage for DataDirectory {
    fn load(&self) -> Result<Option<NodeRecord>, IdentityError> {
        let record = identity::load(&self.path, self.shards)?;
        let has_data = || has_files(&self.path.join(LOG)) || has_files(&self.path.join(SNAPSHOTS));
        if record.is_none() && has_data() {
            return Err(IdentityError::Missing {
                path: self.path.clone(),
            });
        }
        Ok(record)
    }

    fn create(&self, record: &NodeRecord) -> Result<(), IdentityError> {
        if let Some(earlier) = self.load()? {
            if earlier.identity == record.identity {
                return Ok(());
            }
            let aside = self.move_aside().map_err(|error| self.unusable(error))?;
            tracing::warn!(
                old = %earlier.identity.node,
                new = %record.identity.node,
                aside = %aside.display(),
                "joined as a new node; moved the earlier data aside"
            );
        }
        identity::store_without_log(&self.path, record)
    }

    fn store(&self, record: &NodeRecord) -> Result<(), IdentityError> {
        identity::store(&self.path, record)
    }

    fn known_damage(&self) -> Option<String> {
        let note = self.path.join(DAMAGE_NOTE);
        if let Ok(damage) = fs::read(&note) {
            let damage = String::from_utf8_lossy(&damage);
            return Some(format!("{damage} (noted in {})", note.display()));
        }
        // Check only whether the log is missing. Opening it reports any other error.
        let marker = self.path.join(LOG).join("log-store");
        let is_missing = matches!(marker.try_exists(), Ok(false));
        if is_missing && !identity::awaits_log(&self.path) {
            return Some(format!(
                "the log is missing: there is no {}",
                marker.display()
            ));
        }
        None
    }

    fn note_damage(&self, damage: &LogError) -> io::Result<()> {
        replace_file(&self.path.join(DAMAGE_NOTE), |file| {
            file.write_all(damage.to_string().as_bytes())
        })
    }

    fn logs(&self) -> Result<Arc<dyn LogBackend>, StorageError> {
        let folder = self.path.join(LOG);
        let log: Arc<dyn LogBackend> = match self.backend {
            BackendKind::Segments => Arc::new(SegmentBackend::open(&folder)?),
            BackendKind::Sled => Arc::new(SledBackend::open(&folder)?),
            BackendKind::Memory => unreachable!("cluster.log_store names a store on disk"),
        };
        identity::confirm_log(&self.path)?;
        self.make_private().map_err(|error| self.unusable(error))?;
        for file in self.files_beside_the_log()? {
            log.watch_file(file);
        }
        if let Err(error) = self.delete_older_asides() {
            tracing::warn!(%error, "cannot delete older aside-N folders; delete them by hand");
        }
        Ok(log)
    }

    fn snapshots(&self) -> Result<Arc<dyn SnapshotStore>, StorageError> {
        let folder = self.path.join(SNAPSHOTS);
        Ok(Arc::new(FileSnapshotStore::open(&folder)?))
    }
}
