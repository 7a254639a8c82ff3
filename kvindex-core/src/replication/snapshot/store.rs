//! Interface to the storage of snapshots, and its implementation in memory.

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::sync::Arc;

use crate::replication::ShardId;

/// Stores one snapshot per shard.
pub trait SnapshotStore: Debug + Send + Sync + 'static {
    /// Creates an empty, temporary file. It is discarded if it is dropped without a commit.
    fn create(&self, shard: ShardId) -> BoxFuture<'_, io::Result<Arc<dyn SnapshotFile>>>;

    /// Returns the file that was committed last, or `None` if there is none.
    fn load(&self, shard: ShardId) -> BoxFuture<'_, io::Result<Option<Arc<dyn SnapshotFile>>>>;
}

/// The bytes of one snapshot. They stay readable after another snapshot has replaced this one.
pub trait SnapshotFile: Debug + Send + Sync + 'static {
    /// Returns the size in bytes.
    fn size(&self) -> u64;

    /// Reads exactly `len` bytes.
    fn read(&self, offset: u64, len: usize) -> BoxFuture<'_, io::Result<Bytes>>;

    /// Appends bytes. Must not be called after the commit, or concurrently.
    fn append(&self, bytes: Bytes) -> BoxFuture<'_, io::Result<()>>;

    /// Atomically makes this file the shard's snapshot. It is durable when the future completes.
    fn commit(&self) -> BoxFuture<'_, io::Result<()>>;
}

type FileContent = Arc<Mutex<Vec<u8>>>;

/// Stores snapshots in memory, for nodes without persistent storage and for tests.
#[derive(Debug, Default, Clone)]
pub struct MemorySnapshotStore {
    committed: Arc<Mutex<BTreeMap<ShardId, FileContent>>>,
}

impl MemorySnapshotStore {
    fn file(&self, shard: ShardId, content: FileContent) -> Arc<dyn SnapshotFile> {
        Arc::new(MemoryFile {
            store: self.clone(),
            shard,
            content,
        })
    }
}

impl SnapshotStore for MemorySnapshotStore {
    fn create(&self, shard: ShardId) -> BoxFuture<'_, io::Result<Arc<dyn SnapshotFile>>> {
        ready(Ok(self.file(shard, FileContent::default()))).boxed()
    }

    fn load(&self, shard: ShardId) -> BoxFuture<'_, io::Result<Option<Arc<dyn SnapshotFile>>>> {
        let content = self.committed.lock().get(&shard).cloned();
        ready(Ok(content.map(|content| self.file(shard, content)))).boxed()
    }
}

#[derive(Debug)]
struct MemoryFile {
    store: MemorySnapshotStore,
    shard: ShardId,
    content: FileContent,
}

impl SnapshotFile for MemoryFile {
    fn size(&self) -> u64 {
        self.content.lock().len() as u64
    }

    fn read(&self, offset: u64, len: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        let content = self.content.lock();
        let part = content
            .get(offset as usize..)
            .and_then(|rest| rest.get(..len));
        ready(
            part.map(Bytes::copy_from_slice)
                .ok_or_else(|| io::ErrorKind::UnexpectedEof.into()),
        )
        .boxed()
    }

    fn append(&self, bytes: Bytes) -> BoxFuture<'_, io::Result<()>> {
        self.content.lock().extend_from_slice(&bytes);
        ready(Ok(())).boxed()
    }

    fn commit(&self) -> BoxFuture<'_, io::Result<()>> {
        self.store
            .committed
            .lock()
            .insert(self.shard, Arc::clone(&self.content));
        ready(Ok(())).boxed()
    }
}
