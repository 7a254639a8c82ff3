//! Tests of disks that hang, and of logs whose files go away while they are open.

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kvindex_testkit::wait;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::RwLock;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::{
    BackendKind, DiskFault, DiskSpace, LogBackend, LogChange, LogError, LogStore, MemoryBackend,
    SegmentBackend, SledBackend, StoredShard, WriteMode,
};
use crate::replication::ShardId;

const SHARD: ShardId = ShardId(0);

fn entry(index: u64) -> Vec<LogChange> {
    vec![LogChange::Append {
        shard: SHARD,
        index,
        record: Bytes::from_static(b"entry"),
    }]
}

#[derive(Debug, Default)]
struct ScriptedDisk {
    memory: MemoryBackend,
    /// Commits and probes hang while the test holds this lock for writing.
    hang: RwLock<()>,
    /// Number of commits and probes that have begun.
    writes: AtomicUsize,
    lacks_descriptors: AtomicBool,
}

impl ScriptedDisk {
    async fn write(&self) {
        self.writes.fetch_add(1, Ordering::Relaxed);
        drop(self.hang.read().await);
    }
}

impl LogBackend for ScriptedDisk {
    fn commit(&self, changes: Vec<LogChange>) -> BoxFuture<'_, Result<(), LogError>> {
        self.write().then(|()| self.memory.commit(changes)).boxed()
    }

    fn probe(&self) -> BoxFuture<'_, Result<Option<DiskSpace>, LogError>> {
        self.write().map(|()| Ok(None)).boxed()
    }

    fn read(
        &self,
        shard: ShardId,
        first: u64,
        last: u64,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Vec<(u64, Bytes)>, LogError>> {
        if self.lacks_descriptors.swap(false, Ordering::Relaxed) {
            let error = LogError::NoDescriptor {
                doing: "reading the log",
                place: self.location(),
            };
            return futures_util::future::ready(Err(error)).boxed();
        }
        self.memory.read(shard, first, last, max_bytes)
    }

    fn shard(&self, shard: ShardId) -> BoxFuture<'_, Result<StoredShard, LogError>> {
        self.memory.shard(shard)
    }

    fn close(&self) -> BoxFuture<'_, Result<(), LogError>> {
        self.memory.close()
    }

    fn location(&self) -> String {
        "a scripted disk".into()
    }
}

#[tokio::test(start_paused = true)]
async fn hang_is_reported_while_it_lasts_on_an_idle_and_on_a_busy_log() {
    for entries in [0, 1] {
        let disk = Arc::new(ScriptedDisk::default());
        let store = LogStore::start(disk.clone());
        store.write(entry(0), WriteMode::Flushed).await.unwrap();
        let writes_before = disk.writes.load(Ordering::Relaxed);
        let hang = disk.hang.write().await;
        let writer = store.clone();
        let writing = tokio::spawn(async move {
            for index in 1..=entries {
                writer.write(entry(index), WriteMode::Flushed).await?;
            }
            Ok::<(), LogError>(())
        });

        sleep(Duration::from_secs(4)).await;
        assert_eq!(store.disk_fault(), None);
        sleep(Duration::from_secs(3)).await;
        assert!(matches!(store.disk_fault(), Some(DiskFault::Hangs { .. })));
        sleep(Duration::from_secs(600)).await;
        let hanging = disk.writes.load(Ordering::Relaxed) - writes_before;
        assert_eq!(hanging, 1, "probes must not accumulate");

        drop(hang);
        writing.await.unwrap().unwrap();
        wait::until("the fault ends", async || store.disk_fault().is_none()).await;
        assert_eq!(store.failure(), None);
    }
}

#[tokio::test(start_paused = true)]
async fn read_waits_for_a_descriptor() {
    let disk = Arc::new(ScriptedDisk::default());
    let store = LogStore::start(disk.clone());
    store.write(entry(0), WriteMode::Flushed).await.unwrap();
    disk.lacks_descriptors.store(true, Ordering::Relaxed);
    assert_eq!(store.read(SHARD, 0, 0, 0).await.unwrap().len(), 1);
}

fn open(kind: BackendKind, folder: &Path) -> Arc<dyn LogBackend> {
    match kind {
        BackendKind::Sled => Arc::new(SledBackend::open(folder).unwrap()),
        _ => Arc::new(SegmentBackend::open(folder).unwrap()),
    }
}

#[derive(Debug, Clone, Copy)]
enum Loss {
    Deleted,
    Renamed,
    ReplacedByAnotherLog,
}

#[tokio::test]
async fn no_commit_or_probe_succeeds_in_a_directory_that_has_gone() {
    for kind in [BackendKind::Segments, BackendKind::Sled] {
        for loss in [Loss::Deleted, Loss::Renamed, Loss::ReplacedByAnotherLog] {
            let parent = kvindex_testkit::temp_dir();
            let folder = parent.path().join("log");
            let log = open(kind, &folder);
            log.commit(entry(0)).await.unwrap();
            assert!(log.probe().await.unwrap().is_some());
            match loss {
                Loss::Deleted => fs::remove_dir_all(&folder).unwrap(),
                Loss::Renamed => fs::rename(&folder, parent.path().join("moved")).unwrap(),
                Loss::ReplacedByAnotherLog => {
                    fs::rename(&folder, parent.path().join("moved")).unwrap();
                    let other = parent.path().join("other");
                    drop(open(kind, &other));
                    fs::rename(other, &folder).unwrap();
                }
            }
            let errors = [log.commit(entry(1)).await.err(), log.probe().await.err()];
            for error in errors {
                let is_gone = matches!(error, Some(LogError::Gone { .. }));
                assert!(is_gone, "{kind}, {loss:?}: {error:?}");
            }
        }
    }
}

/// Starts a write to a log whose directory has gone, and returns once the log has noticed that.
async fn start_waiting_write(store: &LogStore, index: u64) -> JoinHandle<Result<(), LogError>> {
    let writer = store.clone();
    let writing = tokio::spawn(async move { writer.write(entry(index), WriteMode::Flushed).await });
    wait::until("the loss is noticed", async || store.disk_fault()).await;
    assert!(!writing.is_finished());
    writing
}

#[tokio::test]
async fn write_waits_for_its_directory_until_the_log_is_closed() {
    let parent = kvindex_testkit::temp_dir();
    let folder = parent.path().join("log");
    let moved = parent.path().join("moved");
    let store = LogStore::start(open(BackendKind::Segments, &folder));

    fs::rename(&folder, &moved).unwrap();
    let writing = start_waiting_write(&store, 0).await;
    fs::rename(&moved, &folder).unwrap();
    writing.await.unwrap().unwrap();
    assert_eq!(store.disk_fault(), None);

    fs::rename(&folder, &moved).unwrap();
    let writing = start_waiting_write(&store, 1).await;
    assert!(store.close().await.is_err());
    assert!(writing.await.unwrap().is_err());
}
