//! A replica whose snapshot is lost, slow to load, or cannot be created at the moment.

use futures_util::future::BoxFuture;
use kvindex_core::internal::replication::log_store::{LogBackend, LogStore, MemoryBackend};
use kvindex_core::internal::replication::{
    MemorySnapshotStore, ReadLevel, ReplicaInternals, ReplicaParts, SnapshotFile, SnapshotStore,
};
use kvindex_core::replication::{ClusterId, NodeId, NodeIdentity, Replica, ShardId, StartError};
use kvindex_testkit::wait::{self, TIMEOUT};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::machine::{Counting, unregister};
use super::network::Wire;
use super::rig::{address, settings};

const SHARD: ShardId = ShardId(0);

async fn start(
    log: &Arc<MemoryBackend>,
    snapshots: impl SnapshotStore,
) -> Result<Replica, StartError> {
    start_shards(1, log, snapshots).await
}

async fn start_shards(
    shards: u16,
    log: &Arc<MemoryBackend>,
    snapshots: impl SnapshotStore,
) -> Result<Replica, StartError> {
    let deps = ReplicaParts {
        logs: LogStore::start(Arc::clone(log) as _),
        snapshots: Arc::new(snapshots),
        machine: Arc::new(Counting::default()),
        transport: Arc::new(Wire {
            wires: Arc::default(),
            own: address(1).peer,
        }),
    }
    .into_deps();
    let identity = NodeIdentity {
        cluster: ClusterId(7),
        node: NodeId(1),
        shards,
    };
    ReplicaInternals::start(identity, settings(1), deps).await
}

/// Runs a cluster of one until a snapshot has replaced the beginning of its log.
async fn write_snapshot(log: &Arc<MemoryBackend>, snapshots: impl SnapshotStore) {
    let replica = start(log, snapshots).await.unwrap();
    let voters = BTreeMap::from([(NodeId(1), address(1))]);
    replica.internal().initialize(&voters).await.unwrap();
    let leading = replica
        .internal()
        .barrier([SHARD], ReadLevel::Linearizable, TIMEOUT);
    leading.await.unwrap();
    for number in 0..20 {
        let entry = replica
            .internal()
            .encode(&unregister(&format!("w{number}")))
            .unwrap();
        let proposed = replica.internal().propose_as_leader(SHARD, entry, TIMEOUT);
        proposed.await.unwrap();
    }
    replica.internal().snapshot(SHARD).await.unwrap();
    wait::until("the log is purged", async || {
        log.shard(SHARD).await.unwrap().purged
    })
    .await;
    assert_eq!(replica.failure(), None);
    replica.internal().shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn missing_snapshot_is_damage() {
    let log = Arc::default();
    let snapshots = MemorySnapshotStore::default();
    write_snapshot(&log, snapshots.clone()).await;

    let started = start(&log, MemorySnapshotStore::default()).await;
    let error = started.unwrap_err();
    assert!(matches!(error, StartError::Damaged(_)), "{error}");
    assert!(error.to_string().contains("snapshot of shard 0 is missing"));
    start(&log, snapshots).await.unwrap();
}

/// A store that has no descriptor for its first file.
#[derive(Debug, Default)]
struct ExhaustedOnce {
    store: MemorySnapshotStore,
    has_failed: AtomicBool,
}

impl SnapshotStore for ExhaustedOnce {
    fn create(&self, shard: ShardId) -> BoxFuture<'_, io::Result<Arc<dyn SnapshotFile>>> {
        if self.has_failed.swap(true, Ordering::Relaxed) {
            return self.store.create(shard);
        }
        Box::pin(async { Err(io::Error::from_raw_os_error(libc::EMFILE)) })
    }

    fn load(&self, shard: ShardId) -> BoxFuture<'_, io::Result<Option<Arc<dyn SnapshotFile>>>> {
        self.store.load(shard)
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_waits_for_a_descriptor() {
    write_snapshot(&Arc::default(), ExhaustedOnce::default()).await;
}

/// Loads no shard's snapshot until all shards have asked for theirs.
#[derive(Debug)]
struct LoadsTogether(tokio::sync::Barrier);

impl SnapshotStore for LoadsTogether {
    fn create(&self, _: ShardId) -> BoxFuture<'_, io::Result<Arc<dyn SnapshotFile>>> {
        unreachable!("an empty shard writes no snapshot")
    }

    fn load(&self, _: ShardId) -> BoxFuture<'_, io::Result<Option<Arc<dyn SnapshotFile>>>> {
        Box::pin(async move {
            self.0.wait().await;
            Ok(None)
        })
    }
}

#[tokio::test]
async fn shards_load_concurrently() {
    let shards = 4;
    let snapshots = LoadsTogether(tokio::sync::Barrier::new(shards.into()));
    let log = Arc::default();
    let starting = start_shards(shards, &log, snapshots);
    let started = wait::within_timeout("all shards load", starting).await;
    started.unwrap().internal().shutdown().await;
}
