//! A snapshot that cannot be stored must not count as stored, wherever it comes from.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvindex_core::internal::replication::log_store::LogBackend;
use kvindex_core::internal::replication::{MemorySnapshotStore, SnapshotFile, SnapshotStore};
use kvindex_core::replication::{NodeId, ShardId};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

use super::machine::word;
use super::rig::{Rig, address};

const SHARD: ShardId = ShardId(0);
const ERROR: &str = "the disk is full";

/// A store or file whose commits fail.
#[derive(Debug)]
struct Full<T: ?Sized>(Arc<T>);

impl SnapshotStore for Full<MemorySnapshotStore> {
    fn create(&self, shard: ShardId) -> BoxFuture<'_, io::Result<Arc<dyn SnapshotFile>>> {
        Box::pin(async move { Ok(Arc::new(Full(self.0.create(shard).await?)) as _) })
    }

    fn load(&self, shard: ShardId) -> BoxFuture<'_, io::Result<Option<Arc<dyn SnapshotFile>>>> {
        self.0.load(shard)
    }
}

impl SnapshotFile for Full<dyn SnapshotFile> {
    fn size(&self) -> u64 {
        self.0.size()
    }

    fn read(&self, offset: u64, len: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        self.0.read(offset, len)
    }

    fn append(&self, bytes: Bytes) -> BoxFuture<'_, io::Result<()>> {
        self.0.append(bytes)
    }

    fn commit(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async { Err(io::Error::other(ERROR)) })
    }
}

/// Returns a cluster whose node 3 is stopped, and has missed 20 entries.
async fn cluster() -> Rig {
    let mut rig = Rig::found(3, 1).await;
    rig.make_leader(SHARD, 1).await;
    rig.stop(3).await;
    for _ in 0..20 {
        rig.propose(SHARD, &word("x")).await;
    }
    rig
}

async fn start_with_a_full_disk(rig: &mut Rig) {
    let snapshots = Full::<MemorySnapshotStore>(Arc::default());
    rig.start_with(3, &address(3).peer, Arc::new(snapshots))
        .await;
}

async fn assert_fails_and_keeps_its_log(rig: &Rig) {
    sleep(Duration::from_secs(10)).await;
    let status = rig.replica(3).shard_status(SHARD).unwrap();
    let stopped = status.stopped.expect("the shard has stopped");
    assert!(stopped.contains(ERROR), "{stopped}");
    let log = rig.disks[&3].backend.shard(SHARD).await.unwrap();
    assert_eq!(log.purged, None);
}

#[tokio::test]
async fn own_snapshot_replaces_no_entry() {
    let mut rig = cluster().await;
    start_with_a_full_disk(&mut rig).await;
    rig.until_all_have(0, &["x"; 20]).await;
    rig.replica(3).internal().snapshot(SHARD).await.unwrap();
    assert_fails_and_keeps_its_log(&rig).await;
}

#[tokio::test]
async fn leaders_snapshot_replaces_no_entry() {
    let mut rig = cluster().await;
    rig.replica(1).internal().snapshot(SHARD).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    start_with_a_full_disk(&mut rig).await;
    assert_fails_and_keeps_its_log(&rig).await;
}

#[tokio::test]
async fn copy_fails() {
    let mut rig = cluster().await;
    start_with_a_full_disk(&mut rig).await;
    rig.until_all_have(0, &["x"; 20]).await;
    let copy = rig.replica(3).internal().copy_shard(SHARD, NodeId(2));
    let error = copy.await.unwrap_err().to_string();
    assert!(error.contains(ERROR), "{error}");
}
