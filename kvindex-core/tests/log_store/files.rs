//! Truncated and corrupted files: the log must return correct entries or refuse to open.

use bytes::Bytes;
use kvindex_core::internal::replication::log_store::{
    BackendKind, LogBackend, LogChange, StateField,
};
use kvindex_core::replication::ShardId;
use kvindex_testkit::wait;
use std::fs::{self, OpenOptions};
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tempfile::TempDir;

use crate::stores::{ON_DISK, append, checked_length, open};

const SHARD: ShardId = ShardId(0);
const BATCHES: u64 = 12;

/// Writes a log in batches of three entries, and leaves it as a crash during the last batch does:
/// the commit counter lacks that batch. Returns the log with the end of its file after each batch.
async fn written(kind: BackendKind, bytes: usize) -> (TempDir, Vec<u64>) {
    let folder = kvindex_testkit::temp_dir();
    let backend = open(kind, folder.path()).unwrap();
    let mut ends = Vec::new();
    let counter_file = folder.path().join("commits");
    let mut counter = Vec::new();
    for batch in 0..BATCHES {
        counter = fs::read(&counter_file).unwrap();
        let changes = (batch * 3..batch * 3 + 3)
            .map(|index| append(SHARD, index, bytes))
            .collect();
        backend.commit(changes).await.unwrap();
        ends.push(end_of_data(&log_file(kind, folder.path())));
    }
    drop(backend);
    fs::write(&counter_file, counter).unwrap();
    (folder, ends)
}

fn log_file(kind: BackendKind, folder: &Path) -> PathBuf {
    match kind {
        BackendKind::Segments => folder.join("segments/00000000000000000001.segment"),
        _ => folder.join("sled/db"),
    }
}

fn end_of_data(file: &Path) -> u64 {
    let bytes = fs::read(file).unwrap();
    bytes
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |at| at as u64 + 1)
}

/// Returns a copy of a directory, to be corrupted.
fn copy(from: &Path) -> TempDir {
    let to = kvindex_testkit::temp_dir();
    copy_into(from, to.path());
    to
}

fn copy_into(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            fs::create_dir_all(&target).unwrap();
            copy_into(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

fn zero(file: &Path, from: u64, bytes: usize) {
    let mut file = OpenOptions::new().write(true).open(file).unwrap();
    file.seek(SeekFrom::Start(from)).unwrap();
    file.write_all(&vec![0; bytes]).unwrap();
}

/// Returns the number of entries in a copy. Checks that it opens and accepts another entry.
async fn entries_of_usable(kind: BackendKind, folder: &Path, bytes: usize) -> u64 {
    let backend = opened_again(kind, folder);
    let length = checked_length(&*backend, SHARD, bytes).await.unwrap();
    backend
        .commit(vec![append(SHARD, length, bytes)])
        .await
        .unwrap();
    drop(backend);
    let backend = opened_again(kind, folder);
    assert_eq!(
        checked_length(&*backend, SHARD, bytes).await,
        Ok(length + 1)
    );
    length
}

/// The engines' threads release the files shortly after the last handle is dropped.
fn opened_again(kind: BackendKind, folder: &Path) -> Arc<dyn LogBackend> {
    wait::until_blocking(format!("{kind} has released its files"), || {
        match open(kind, folder) {
            Err(error) if error.to_string().contains("has this log open") => Err(error),
            opened => Ok(opened.unwrap()),
        }
    })
}

/// A file truncated in its last commit opens without that commit, which may not have been
/// acknowledged. A file truncated earlier is refused, or reading it reports the missing entries.
#[tokio::test]
async fn truncated_files_open_or_are_refused() {
    for kind in ON_DISK {
        let (whole, ends) = written(kind, 700).await;
        let &[.., before, last] = ends.as_slice() else {
            panic!("{ends:?}")
        };
        let edges = ends.iter().flat_map(|end| [end - 1, *end, end + 1]);
        let mut refused = 0;
        let mut opened = 0;
        for cut in edges
            .chain((0..last).step_by(1997))
            .filter(|cut| *cut <= last)
        {
            let folder = copy(whole.path());
            OpenOptions::new()
                .write(true)
                .open(log_file(kind, folder.path()))
                .unwrap()
                .set_len(cut)
                .unwrap();
            match open(kind, folder.path()) {
                Ok(backend) => {
                    drop(backend);
                    opened += 1;
                    assert!(
                        entries_of_usable(kind, folder.path(), 700).await >= (BATCHES - 1) * 3,
                        "{kind}, {cut}"
                    );
                }
                Err(error) => {
                    refused += 1;
                    assert!(error.is_damage(), "{error}");
                    assert!(
                        kind == BackendKind::Sled || cut < before,
                        "{cut} of {before}, {last}: {error}"
                    );
                }
            }
        }
        assert!(
            refused > 10 && opened > 0,
            "{kind}: {refused} refused, {opened} opened"
        );
    }
}

/// If any sector of the last batch is missing, the batch is dropped, because it was not
/// acknowledged.
#[tokio::test]
async fn incomplete_last_batch_is_dropped() {
    for bytes in [300, 16 << 10] {
        let (whole, ends) = written(BackendKind::Segments, bytes).await;
        let &[.., before, end] = ends.as_slice() else {
            panic!("{ends:?}")
        };
        let sectors = (before / 512..end.div_ceil(512)).map(|sector| (sector * 512).max(before));
        for from in sectors.step_by(if bytes > 4096 { 7 } else { 1 }) {
            let folder = copy(whole.path());
            let length = (512 - from % 512).min(end - from);
            zero(
                &log_file(BackendKind::Segments, folder.path()),
                from,
                usize::try_from(length).unwrap(),
            );
            let backend = open(BackendKind::Segments, folder.path()).unwrap();
            assert_eq!(backend.torn_writes(), 1, "sector at {from}");
            drop(backend);
            let length = entries_of_usable(BackendKind::Segments, folder.path(), bytes).await;
            assert_eq!(length, (BATCHES - 1) * 3, "sector at {from}");
        }
    }
}

/// Damage before intact entries is refused with its position.
#[tokio::test]
async fn damage_inside_a_segment_is_refused() {
    let (whole, ends) = written(BackendKind::Segments, 700).await;
    for from in (0..ends[ends.len() - 2]).step_by(211) {
        let folder = copy(whole.path());
        zero(&log_file(BackendKind::Segments, folder.path()), from, 16);
        match open(BackendKind::Segments, folder.path()) {
            // The sixteen bytes may have been zero before.
            Ok(backend) => assert_eq!(checked_length(&*backend, SHARD, 700).await, Ok(BATCHES * 3)),
            Err(error) => {
                let text = error.to_string();
                assert!(error.is_damage(), "{text}");
                assert!(text.contains("1.segment is damaged at byte"), "{text}");
            }
        }
    }
}

/// Whatever is corrupted, no wrong entry is returned, and no entry is lost without an error.
#[tokio::test]
async fn corruption_never_returns_wrong_entries() {
    for kind in ON_DISK {
        let (whole, ends) = written(kind, 700).await;
        let last = *ends.last().unwrap();
        let mut found = 0;
        for from in (0..last).step_by(1733) {
            let folder = copy(whole.path());
            let file = log_file(kind, folder.path());
            let mut bytes = fs::read(&file).unwrap();
            bytes[usize::try_from(from).unwrap()] ^= 0x41;
            fs::write(&file, bytes).unwrap();
            let Ok(backend) = open(kind, folder.path()) else {
                found += 1;
                continue;
            };
            match checked_length(&*backend, SHARD, 700).await {
                // The last commit may be missing: corruption there looks like an incomplete write.
                Ok(length) => assert!(
                    length >= (BATCHES - 1) * 3,
                    "{kind}, byte {from}: {length} entries"
                ),
                Err(text) => {
                    found += 1;
                    assert!(
                        !text.contains("wrong content"),
                        "{kind}, byte {from}: {text}"
                    );
                }
            }
        }
        assert!(found > 5, "{kind}: nothing was damaged");
    }
}

/// The second commit replaces a vote and removes an entry, so damage that only reorders commits is
/// visible too.
#[tokio::test]
async fn wrong_byte_in_a_segment_is_refused_or_harmless() {
    let kind = BackendKind::Segments;
    let vote = |term: u8| LogChange::SetField {
        shard: SHARD,
        field: StateField::Vote,
        record: Bytes::from(vec![term]),
    };
    let commits = [
        vec![vote(1), append(SHARD, 0, 1), append(SHARD, 1, 1)],
        vec![
            vote(2),
            LogChange::Remove {
                shard: SHARD,
                first: 1,
                last: 1,
            },
        ],
        // The commit counter checks only the last commit, so the second must not be the last.
        vec![LogChange::SetField {
            shard: SHARD,
            field: StateField::Committed,
            record: Bytes::from_static(b"0"),
        }],
    ];
    let whole = kvindex_testkit::temp_dir();
    let backend = open(kind, whole.path()).unwrap();
    for changes in commits {
        backend.commit(changes).await.unwrap();
    }
    let expected = backend.shard(SHARD).await.unwrap();
    backend.close().await.unwrap();
    drop(backend);
    let file = log_file(kind, whole.path());
    let intact = fs::read(&file).unwrap();
    assert_eq!(
        entries_of_usable(kind, copy(whole.path()).path(), 1).await,
        1,
        "the undamaged copy"
    );

    for (offset, wrong) in (0..intact.len()).flat_map(|offset| [(offset, 0), (offset, 0xff)]) {
        if intact[offset] == wrong {
            continue;
        }
        let folder = copy(whole.path());
        let mut bytes = intact.clone();
        bytes[offset] = wrong;
        fs::write(log_file(kind, folder.path()), bytes).unwrap();
        let case = format!("byte {offset} set to {wrong}");
        match open(kind, folder.path()) {
            Ok(backend) => {
                assert_eq!(backend.shard(SHARD).await.unwrap(), expected, "{case}");
                drop(backend);
                assert_eq!(entries_of_usable(kind, folder.path(), 1).await, 1, "{case}");
            }
            Err(error) => assert!(error.is_damage(), "{case}: {error}"),
        }
    }
}

/// Returns the contents that a file can have after a changed bit in any byte, and after any
/// truncation. Leaves out the unused space between the slots of the commit counter.
fn damaged_versions(intact: &[u8]) -> Vec<Vec<u8>> {
    let is_used = |offset: &usize| intact.len() < 4096 || offset % 4096 < 16;
    let mut versions = Vec::new();
    for offset in (0..intact.len()).filter(is_used) {
        let mut changed = intact.to_vec();
        changed[offset] ^= 1 << (offset % 8);
        versions.push(changed);
        versions.push(intact[..offset].to_vec());
    }
    versions
}

/// The log is not closed, as after a killed process. Even its last commit was acknowledged, so it
/// is not a torn write.
#[tokio::test]
async fn any_damage_to_any_file_is_reported_or_loses_nothing() {
    let kind = BackendKind::Segments;
    let whole = kvindex_testkit::temp_dir();
    let backend = open(kind, whole.path()).unwrap();
    for index in 0..2 {
        backend.commit(vec![append(SHARD, index, 1)]).await.unwrap();
    }
    drop(backend);
    for name in [
        "log-store",
        "commits",
        "segments/00000000000000000001.segment",
    ] {
        let intact = fs::read(whole.path().join(name)).unwrap();
        for content in damaged_versions(&intact) {
            let folder = copy(whole.path());
            fs::write(folder.path().join(name), &content).unwrap();
            match open(kind, folder.path()) {
                Ok(backend) => {
                    let length = checked_length(&*backend, SHARD, 1).await;
                    assert_eq!(length, Ok(2), "{name}: {content:?}");
                }
                Err(error) => assert!(error.is_damage(), "{name}: {content:?}: {error}"),
            }
        }
    }
}
