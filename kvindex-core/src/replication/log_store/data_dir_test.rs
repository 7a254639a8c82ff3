//! Tests of directories that contain no usable log.

use std::fs;
use std::path::Path;

use super::backend::BackendKind;
use super::data_dir::{DataDir, with_checksum};
use super::{SegmentBackend, SledBackend};

fn open_error(path: &Path) -> String {
    SegmentBackend::open(path).unwrap_err().to_string()
}

fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "\"{part}\" is not in: {text}");
    }
}

fn assert_damaged(path: &Path, reason: &str) {
    let error = SegmentBackend::open(path).unwrap_err();
    assert!(error.is_damage(), "{error}");
    assert_contains(&error.to_string(), &[reason]);
}

#[test]
fn directory_of_another_engine_is_refused() {
    let folder = kvindex_testkit::temp_dir();
    drop(SledBackend::open(folder.path()).unwrap());
    assert_contains(
        &open_error(folder.path()),
        &[
            "written by sled",
            "set the log store to sled",
            "move this directory aside",
        ],
    );
    let folder = kvindex_testkit::temp_dir();
    drop(SegmentBackend::open(folder.path()).unwrap());
    let error = SledBackend::open(folder.path()).unwrap_err().to_string();
    assert_contains(
        &error,
        &["written by segments", "set the log store to segments"],
    );
}

#[test]
fn foreign_directories_are_refused_and_not_changed() {
    let folder = kvindex_testkit::temp_dir();
    fs::write(folder.path().join("letters"), "dear").unwrap();
    assert_contains(
        &open_error(folder.path()),
        &["not a log", "letters", "Move this directory aside"],
    );
    assert_eq!(fs::read(folder.path().join("letters")).unwrap(), b"dear");
    let file = folder.path().join("letters");
    assert_contains(&open_error(&file), &["cannot be used"]);
}

#[test]
fn truncated_directories_are_refused() {
    let folder = kvindex_testkit::temp_dir();
    drop(SegmentBackend::open(folder.path()).unwrap());
    let marker = folder.path().join("log-store");
    let whole = fs::read_to_string(&marker).unwrap();
    for length in 0..whole.len() - 1 {
        fs::write(&marker, &whole[..length]).unwrap();
        assert_damaged(folder.path(), "log-store is damaged");
    }
    fs::write(&marker, whole.replace("format 1", "format 2")).unwrap();
    assert_damaged(folder.path(), "log-store is damaged");
    fs::write(&marker, with_checksum("kvindex log store\nformat 2\n")).unwrap();
    assert!(!SegmentBackend::open(folder.path()).unwrap_err().is_damage());
    assert_contains(&open_error(folder.path()), &["has format 2"]);
    fs::write(&marker, &whole).unwrap();
    drop(SegmentBackend::open(folder.path()).unwrap());
    fs::remove_dir_all(folder.path().join("segments")).unwrap();
    assert_damaged(folder.path(), "the folder segments is missing");
}

#[test]
fn second_process_cannot_open_the_log() {
    let folder = kvindex_testkit::temp_dir();
    let first = SegmentBackend::open(folder.path()).unwrap();
    assert_contains(
        &open_error(folder.path()),
        &["another process has this log open"],
    );
    drop(first);
    drop(SegmentBackend::open(folder.path()).unwrap());
}

/// An interrupted creation leaves no acknowledged entries, so the log is created again.
#[test]
fn interrupted_creation_is_repeated() {
    let folder = kvindex_testkit::temp_dir();
    let dir = DataDir::open(folder.path(), BackendKind::Segments).unwrap();
    fs::write(dir.engine_folder().join("lock"), "").unwrap();
    drop(dir);
    drop(SegmentBackend::open(folder.path()).unwrap());
}

#[test]
fn log_stays_locked_without_its_lock_file() {
    let folder = kvindex_testkit::temp_dir();
    let _first = SegmentBackend::open(folder.path()).unwrap();
    fs::remove_file(folder.path().join("lock")).unwrap();
    assert_contains(
        &open_error(folder.path()),
        &["another process has this log open"],
    );
}
