//! Tests of group commit: which requests wait for a flush, and the effect of a failure.

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kvindex_testkit::wait;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, RaftLogReader};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::super::ids::{NodeId, ShardId};
use super::super::raft::{LogEntry, LogId, Vote};
use super::{
    LogBackend, LogChange, LogError, LogStore, MemoryBackend, StateField, StoredShard, WriteMode,
};

fn blank(index: u64) -> LogEntry {
    LogEntry {
        log_id: LogId::new_term_index(1, index),
        payload: EntryPayload::Blank,
    }
}

/// After the first failure there are no more writes, and every call returns that failure.
#[tokio::test]
async fn first_failure_stops_the_store() {
    let backend = FailsOnce::default();
    let store = LogStore::start(Arc::new(backend));
    let mut log = store.shard_log(ShardId(0)).await.unwrap();
    let failed = store
        .write(vec![commit_field()], WriteMode::Flushed)
        .await
        .unwrap_err();
    assert!(matches!(failed, LogError::Engine { .. }));
    assert_eq!(
        store.write(vec![commit_field()], WriteMode::Flushed).await,
        Err(failed.clone())
    );
    assert!(log.append(vec![blank(0)], IOFlushed::noop()).await.is_err());
    assert!(log.try_get_log_entries(..).await.is_err());
    assert!(log.save_vote(&Vote::new(1, NodeId(1))).await.is_err());
    assert_eq!(store.close().await, Err(failed.clone()));
    assert_eq!(store.failure(), Some(failed));
}

#[tokio::test]
async fn vote_is_answered_only_after_it_is_stored() {
    let store = LogStore::start(Arc::new(FailsOnce::default()));
    let mut log = store.shard_log(ShardId(0)).await.unwrap();
    let saved = log.save_vote(&Vote::new(1, NodeId(1))).await;
    assert!(saved.unwrap_err().to_string().contains("no space"));
}

#[tokio::test]
async fn panic_of_the_writing_task_is_a_failure() {
    let store = LogStore::start(Arc::new(FailsOnce {
        panics: true,
        ..FailsOnce::default()
    }));
    store
        .write(vec![commit_field()], WriteMode::Flushed)
        .await
        .unwrap_err();
    assert_eq!(store.failure(), Some(LogError::Panicked));
}

/// Regression test: after a failure, an expired timer stayed set, and the writer task looped
/// without a pause.
#[test]
fn failed_log_does_not_busy_loop() {
    let thread = std::thread::spawn(|| {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap()
            .block_on(async {
                let store = LogStore::start(Arc::new(FailsOnce::default()));
                store
                    .write(vec![commit_field()], WriteMode::Lazy)
                    .await
                    .unwrap();
                store.fail(&LogError::Panicked);
                // A paused clock advances only while all tasks are idle.
                tokio::time::sleep(Duration::from_secs(10)).await;
            });
    });
    wait::until_blocking("the writer task is idle", || thread.is_finished());
    thread.join().unwrap();
}

fn commit_field() -> LogChange {
    LogChange::SetField {
        shard: ShardId(0),
        field: StateField::Committed,
        record: Bytes::new(),
    }
}

/// A backend that fails its first write and would accept the next one.
#[derive(Debug, Default)]
struct FailsOnce {
    memory: MemoryBackend,
    failed: AtomicBool,
    /// Whether it fails by a panic.
    panics: bool,
}

impl LogBackend for FailsOnce {
    fn commit(&self, changes: Vec<LogChange>) -> BoxFuture<'_, Result<(), LogError>> {
        if self.failed.swap(true, Ordering::Relaxed) {
            return self.memory.commit(changes);
        }
        assert!(!self.panics, "a bug");
        let error = LogError::Engine {
            doing: "writing",
            place: self.location(),
            why: "no space".into(),
        };
        futures_util::future::ready(Err(error)).boxed()
    }

    fn read(
        &self,
        shard: ShardId,
        first: u64,
        last: u64,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Vec<(u64, Bytes)>, LogError>> {
        self.memory.read(shard, first, last, max_bytes)
    }

    fn shard(&self, shard: ShardId) -> BoxFuture<'_, Result<StoredShard, LogError>> {
        self.memory.shard(shard)
    }

    fn close(&self) -> BoxFuture<'_, Result<(), LogError>> {
        self.memory.close()
    }

    fn location(&self) -> String {
        "a failing disk".into()
    }
}

/// A backend that takes 10 ms of virtual time. Records the number of changes of each commit.
#[derive(Debug, Clone, Default)]
struct Slow {
    memory: MemoryBackend,
    commits: Arc<Mutex<Vec<usize>>>,
    /// The changes of all commits, in order.
    changes: Arc<Mutex<Vec<LogChange>>>,
}

impl LogBackend for Slow {
    fn commit(&self, changes: Vec<LogChange>) -> BoxFuture<'_, Result<(), LogError>> {
        async move {
            self.commits.lock().push(changes.len());
            self.changes.lock().extend_from_slice(&changes);
            tokio::time::sleep(Duration::from_millis(10)).await;
            self.memory.commit(changes).await
        }
        .boxed()
    }

    fn read(
        &self,
        shard: ShardId,
        first: u64,
        last: u64,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Vec<(u64, Bytes)>, LogError>> {
        self.memory.read(shard, first, last, max_bytes)
    }

    fn shard(&self, shard: ShardId) -> BoxFuture<'_, Result<StoredShard, LogError>> {
        self.memory.shard(shard)
    }

    fn close(&self) -> BoxFuture<'_, Result<(), LogError>> {
        self.memory.close()
    }

    fn location(&self) -> String {
        "a slow disk".into()
    }
}

fn append(shard: u16) -> Vec<LogChange> {
    vec![LogChange::Append {
        shard: ShardId(shard),
        index: 0,
        record: Bytes::new(),
    }]
}

/// Writes that several shards queue during a commit share the next one.
#[tokio::test(start_paused = true)]
async fn shards_share_a_flush() {
    let disk = Slow::default();
    let store = LogStore::start(Arc::new(disk.clone()));
    let shards = (0..9).map(|shard| {
        let store = store.clone();
        async move {
            store
                .write(append(shard), WriteMode::Flushed)
                .await
                .unwrap();
        }
    });
    futures_util::future::join_all(shards).await;
    let sizes: usize = disk.commits.lock().iter().sum();
    assert_eq!(sizes, 9);
    assert!(disk.commits.lock().len() <= 2);
}

/// A lazy field is written with the next commit, or alone if there is none. Only the latest value
/// is written.
#[tokio::test(start_paused = true)]
async fn lazy_fields_are_written_with_the_next_commit() {
    let disk = Slow::default();
    let store = LogStore::start(Arc::new(disk.clone()));
    for _ in 0..5 {
        store
            .write(vec![commit_field()], WriteMode::Lazy)
            .await
            .unwrap();
    }
    assert!(disk.commits.lock().is_empty());
    store.write(append(0), WriteMode::Flushed).await.unwrap();
    assert_eq!(*disk.commits.lock(), [2]);
    store
        .write(vec![commit_field()], WriteMode::Lazy)
        .await
        .unwrap();
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(*disk.commits.lock(), [2, 1]);
}

/// Requests queued before the store is closed are written; later ones are rejected.
#[tokio::test(start_paused = true)]
async fn closing_writes_queued_requests() {
    let disk = Slow::default();
    let store = LogStore::start(Arc::new(disk.clone()));
    let early = store.write(append(0), WriteMode::Flushed);
    let (early, closed) = tokio::join!(early, store.close());
    assert_eq!((early, closed), (Ok(()), Ok(())));
    assert_eq!(*disk.commits.lock(), [1]);
    assert_eq!(
        store.write(append(1), WriteMode::Flushed).await,
        Err(LogError::Closed)
    );
}

#[tokio::test(start_paused = true)]
async fn crash_at_any_step_of_a_purge_keeps_all_entries_after_the_purge_position() {
    let backend = Slow::default();
    let store = LogStore::start(Arc::new(backend.clone()));
    let mut log = store.shard_log(ShardId(0)).await.unwrap();
    log.append((0..10).map(blank), IOFlushed::noop())
        .await
        .unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let appended = backend.changes.lock().len();
    log.purge(blank(5).log_id).await.unwrap();
    store.close().await.unwrap();

    let changes = backend.changes.lock().clone();
    for stored in appended..=changes.len() {
        let disk = MemoryBackend::default();
        disk.commit(changes[..stored].to_vec()).await.unwrap();
        let store = LogStore::start(Arc::new(disk));
        let mut log = store.shard_log(ShardId(0)).await.unwrap();
        let purged = log.get_log_state().await.unwrap().last_purged_log_id;
        let first = purged.map_or(0, |purged| purged.index + 1);
        let entries = log.try_get_log_entries(..).await.unwrap();
        assert_eq!(entries.len() as u64, 10 - first, "after {stored} changes");
    }
}
