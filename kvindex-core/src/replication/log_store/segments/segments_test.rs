//! Tests of logs with many small segments: deletion of old ones, and missing or damaged files.

use bytes::Bytes;
use proptest::prelude::*;
use std::fs;
use std::path::Path;
use strum::VariantArray;
use tempfile::TempDir;

use super::files::name;
use super::{SPARE_SEGMENTS, SegmentBackend, SegmentLog};
use crate::replication::ShardId;
use crate::replication::log_store::{LogBackend, LogChange, LogError, MemoryBackend, StateField};

const SEGMENT_BYTES: u64 = 1000;
const IDLE: ShardId = ShardId(0);
const BUSY: ShardId = ShardId(1);

fn open(folder: &Path) -> Result<SegmentBackend, LogError> {
    SegmentBackend::with_segment_bytes(folder, SEGMENT_BYTES)
}

fn append(shard: ShardId, index: u64) -> LogChange {
    LogChange::Append {
        shard,
        index,
        record: Bytes::from(vec![index as u8; 200]),
    }
}

fn disk_bytes(log: &SegmentLog) -> u64 {
    let segments = log.files.list().unwrap().into_iter();
    segments
        .map(|segment| fs::metadata(log.files.path(segment)).unwrap().len())
        .sum()
}

async fn assert_same(backend: &SegmentBackend, model: &MemoryBackend) {
    for shard in [IDLE, BUSY] {
        assert_eq!(backend.shard(shard).await, model.shard(shard).await);
        for (first, last, max_bytes) in [(0, u64::MAX, usize::MAX), (2, 9, 300), (5, 4, 300)] {
            let found = backend.read(shard, first, last, max_bytes).await;
            assert_eq!(found, model.read(shard, first, last, max_bytes).await);
        }
    }
}

#[tokio::test]
async fn idle_shard_does_not_keep_old_segments() {
    let folder = kvindex_testkit::temp_dir();
    let model = MemoryBackend::default();
    let backend = open(folder.path()).unwrap();
    let vote = LogChange::SetField {
        shard: IDLE,
        field: StateField::Vote,
        record: Bytes::from_static(b"vote"),
    };
    let busy = (1..200).map(|index| {
        vec![
            append(BUSY, index),
            LogChange::Remove {
                shard: BUSY,
                first: 0,
                last: index - 1,
            },
        ]
    });
    for changes in [vec![vote, append(IDLE, 0)]].into_iter().chain(busy) {
        model.commit(changes.clone()).await.unwrap();
        backend.commit(changes).await.unwrap();
        assert!(disk_bytes(&backend.log) < (SPARE_SEGMENTS + 2) * SEGMENT_BYTES);
    }
    assert_same(&backend, &model).await;
    drop(backend);
    assert_same(&open(folder.path()).unwrap(), &model).await;
}

/// Writes a log of several segments that are all needed. Returns it with their numbers.
async fn several_segments() -> (TempDir, Vec<u64>) {
    let folder = kvindex_testkit::temp_dir();
    let backend = open(folder.path()).unwrap();
    for index in 0..15 {
        backend.commit(vec![append(BUSY, index)]).await.unwrap();
    }
    let segments = backend.log.files.list().unwrap();
    assert_eq!(segments, [1, 5, 9, 13]);
    (folder, segments)
}

#[tokio::test]
async fn missing_or_shortened_segment_is_damage() {
    let (folder, segments) = several_segments().await;
    for segment in segments {
        let path = folder.path().join("segments").join(name(segment));
        let intact = fs::read(&path).unwrap();
        fs::remove_file(&path).unwrap();
        assert!(
            open(folder.path()).unwrap_err().is_damage(),
            "segment {segment} is missing"
        );
        // With 259 bytes, the file ends exactly after its first frame.
        for length in [0, 100, 259] {
            fs::write(&path, &intact[..length]).unwrap();
            assert!(
                open(folder.path()).unwrap_err().is_damage(),
                "segment {segment} has {length} bytes"
            );
        }
        fs::write(&path, intact).unwrap();
        drop(open(folder.path()).unwrap());
    }
}

#[tokio::test]
async fn segment_that_disappears_while_the_log_is_open_is_reported() {
    let (folder, segments) = several_segments().await;
    let backend = open(folder.path()).unwrap();
    fs::remove_file(backend.log.files.path(segments[0])).unwrap();
    assert_eq!(backend.read(BUSY, 0, 0, 0).await.unwrap().len(), 1);
    let error = backend.probe().await.unwrap_err();
    assert!(matches!(error, LogError::Gone { .. }), "{error}");
    drop(backend);
    assert!(open(folder.path()).unwrap_err().is_damage());
}

#[tokio::test]
async fn segment_that_is_truncated_while_the_log_is_open_is_damage() {
    let (folder, segments) = several_segments().await;
    let backend = open(folder.path()).unwrap();
    fs::write(backend.log.files.path(segments[3]), "").unwrap();
    let error = backend.commit(vec![append(BUSY, 15)]).await.unwrap_err();
    assert!(error.is_damage(), "{error}");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn long_log_keeps_a_bounded_number_of_files_open() {
    use crate::replication::open_files::MAX_OPEN_SEGMENTS;

    let folder = kvindex_testkit::temp_dir();
    let backend = SegmentBackend::with_segment_bytes(folder.path(), 1).unwrap();
    let entries = MAX_OPEN_SEGMENTS + 8;
    for index in 0..entries as u64 {
        backend.commit(vec![append(BUSY, index)]).await.unwrap();
    }
    let read = backend.read(BUSY, 0, u64::MAX, usize::MAX).await.unwrap();
    assert_eq!(read.len(), entries);

    let log_folder = folder.path().canonicalize().unwrap();
    let descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten();
    let open_segments = descriptors
        .filter_map(|descriptor| fs::read_link(descriptor.path()).ok())
        .filter(|file| file.starts_with(&log_folder) && file.extension().is_some());
    assert_eq!(open_segments.count(), MAX_OPEN_SEGMENTS);
}

/// A crash can occur after a segment is created and before its first frame is written.
#[tokio::test]
async fn empty_last_segment_is_continued() {
    let (folder, _) = several_segments().await;
    fs::write(folder.path().join("segments").join(name(16)), "").unwrap();
    open(folder.path())
        .unwrap()
        .commit(vec![append(BUSY, 15)])
        .await
        .unwrap();
    let entries = open(folder.path())
        .unwrap()
        .read(BUSY, 0, 99, usize::MAX)
        .await
        .unwrap();
    assert_eq!(entries.len(), 16);
}

/// A crash can occur after a commit has copied the live records of a segment and before it has
/// deleted the file.
#[tokio::test]
async fn segment_that_was_not_deleted_brings_no_entry_back() {
    let (folder, _) = several_segments().await;
    let backend = open(folder.path()).unwrap();
    let oldest = backend.log.files.path(1);
    let content = fs::read(&oldest).unwrap();
    backend
        .commit(vec![LogChange::Remove {
            shard: BUSY,
            first: 0,
            last: 5,
        }])
        .await
        .unwrap();
    backend.commit(vec![append(BUSY, 15)]).await.unwrap();
    drop(backend);
    assert!(!oldest.exists());
    fs::write(&oldest, content).unwrap();
    let backend = open(folder.path()).unwrap();
    assert_eq!(backend.shard(BUSY).await.unwrap().first, Some(6));
    backend.commit(vec![append(BUSY, 16)]).await.unwrap();
    assert!(!oldest.exists());
}

fn change() -> impl Strategy<Value = LogChange> {
    let shard = || prop_oneof![1 => Just(IDLE), 9 => Just(BUSY)];
    let record = || proptest::collection::vec(any::<u8>(), 0..400).prop_map(Bytes::from);
    let field = proptest::sample::select(StateField::VARIANTS.to_vec());
    prop_oneof![
        3 => (shard(), 0..12u64, record()).prop_map(|(shard, index, record)| LogChange::Append { shard, index, record }),
        1 => (shard(), 0..12u64, 0..6u64).prop_map(|(shard, first, more)| LogChange::Remove { shard, first, last: first + more }),
        1 => (shard(), field, record()).prop_map(|(shard, field, record)| LogChange::SetField { shard, field, record }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..kvindex_testkit::cases(8, 200) })]
    #[test]
    fn small_segments_follow_the_model(
        commits in proptest::collection::vec((proptest::collection::vec(change(), 1..6), 0..10), 60),
    ) {
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let folder = kvindex_testkit::temp_dir();
            let model = MemoryBackend::default();
            let mut backend = open(folder.path()).unwrap();
            for (changes, reopen) in commits {
                model.commit(changes.clone()).await.unwrap();
                backend.commit(changes).await.unwrap();
                if reopen == 0 {
                    drop(backend);
                    backend = open(folder.path()).unwrap();
                }
                assert_same(&backend, &model).await;
            }
        });
    }
}
