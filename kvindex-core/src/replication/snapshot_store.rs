//! Storage for the latest snapshot of each shard. On disk, a snapshot is one file, which is replaced atomically.

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use super::atomic_file::replace_file;
use super::ids::ShardId;

/// Stores one snapshot per shard.
pub trait SnapshotStore: Debug + Send + Sync + 'static {
    /// Replaces the shard's snapshot. The new one is durable when the future completes.
    fn save(&self, shard: ShardId, bytes: Bytes) -> BoxFuture<'_, io::Result<()>>;

    /// Returns the shard's latest snapshot, or `None` if there is none.
    fn load(&self, shard: ShardId) -> BoxFuture<'_, io::Result<Option<Bytes>>>;
}

/// Stores snapshots as files `shard-N.snapshot` in one directory.
#[derive(Debug, Clone)]
pub struct FileSnapshotStore {
    folder: PathBuf,
}

impl FileSnapshotStore {
    /// Opens the store in `folder`, and creates the directory if it does not exist.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be created.
    pub fn open(folder: &Path) -> io::Result<Self> {
        fs::create_dir_all(folder)?;
        Ok(Self { folder: folder.to_path_buf() })
    }

    /// Returns the path of a shard's snapshot file.
    #[must_use]
    pub fn file(&self, shard: ShardId) -> PathBuf {
        self.folder.join(format!("shard-{}.snapshot", shard.0))
    }
}

impl SnapshotStore for FileSnapshotStore {
    fn save(&self, shard: ShardId, bytes: Bytes) -> BoxFuture<'_, io::Result<()>> {
        let path = self.file(shard);
        blocking(move || replace_file(&path, |file| file.write_all(&bytes))).boxed()
    }

    fn load(&self, shard: ShardId) -> BoxFuture<'_, io::Result<Option<Bytes>>> {
        let path = self.file(shard);
        blocking(move || match fs::read(path) {
            Ok(bytes) => Ok(Some(Bytes::from(bytes))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        })
        .boxed()
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|panic| Err(io::Error::other(panic)))
}

/// Stores snapshots in memory, for nodes without persistent storage and for tests.
#[derive(Debug, Default)]
pub struct MemorySnapshotStore {
    snapshots: Mutex<BTreeMap<ShardId, Bytes>>,
}

impl SnapshotStore for MemorySnapshotStore {
    fn save(&self, shard: ShardId, bytes: Bytes) -> BoxFuture<'_, io::Result<()>> {
        if let Ok(mut stored) = self.snapshots.lock() {
            stored.insert(shard, bytes);
        }
        futures_util::future::ready(Ok(())).boxed()
    }

    fn load(&self, shard: ShardId) -> BoxFuture<'_, io::Result<Option<Bytes>>> {
        let stored = self.snapshots.lock().ok().and_then(|stored| stored.get(&shard).cloned());
        futures_util::future::ready(Ok(stored)).boxed()
    }
}
