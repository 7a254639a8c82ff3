//! The log keeps working while its process has no file descriptor left.

use kvindex_core::internal::replication::log_store::{LogBackend, LogChange, SegmentBackend};
use kvindex_core::internal::replication::{FileSnapshotStore, SnapshotStore};
use kvindex_core::replication::ShardId;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::process::Command;

use crate::stores::append;

const CHILD: &str = "KVINDEX_DESCRIPTORS_CHILD";
const SHARD: ShardId = ShardId(0);
/// An entry of this size fills a segment.
const SEGMENT_BYTES: usize = 16 << 20;

/// The limit of descriptors belongs to the process, so the checks run in one of their own.
#[test]
fn log_works_without_a_free_descriptor() {
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "descriptors::child", "--ignored"])
        .env(CHILD, "1")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("1 passed"), "{text}");
}

#[tokio::test]
#[ignore = "a child process of the test above"]
async fn child() {
    if std::env::var_os(CHILD).is_none() {
        return;
    }
    let folder = kvindex_testkit::temp_dir();
    let log_folder = folder.path().join("log");
    let log = SegmentBackend::open(&log_folder).unwrap();
    let snapshots = FileSnapshotStore::open(&folder.path().join("snapshots")).unwrap();
    let snapshot = snapshots.create(SHARD).await.unwrap();
    let filling = LogChange::Append {
        shard: SHARD,
        index: 0,
        record: vec![0; SEGMENT_BYTES].into(),
    };
    log.commit(vec![filling]).await.unwrap();

    let limit = getrlimit(Resource::Nofile);
    let exhausted = Rlimit {
        current: Some(0),
        maximum: limit.maximum,
    };
    setrlimit(Resource::Nofile, exhausted).unwrap();
    log.commit(vec![append(SHARD, 1, 10)]).await.unwrap();
    assert_eq!(log.read(SHARD, 1, 1, 0).await.unwrap().len(), 1);
    log.probe().await.unwrap();
    snapshot.commit().await.unwrap();

    setrlimit(Resource::Nofile, limit).unwrap();
    log.commit(vec![append(SHARD, 2, 10)]).await.unwrap();
    let segments = std::fs::read_dir(log_folder.join("segments")).unwrap();
    assert_eq!(segments.count(), 2, "the next segment begins late");
    drop(log);
    let log = SegmentBackend::open(&log_folder).unwrap();
    assert_eq!(log.shard(SHARD).await.unwrap().last, Some(2));
}
