//! Tests of directories that contain no usable log, and of how a log was closed.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::Path;
use tempfile::TempDir;

use super::backend::{BackendKind, Durability};
use super::data_dir::DataDir;
use super::error::LogError;
use super::{FjallBackend, SledBackend};

fn take(path: &Path, durability: Durability, boot: &str) -> Result<DataDir, LogError> {
    let mut dir = DataDir::open_with_boot_id(path, BackendKind::Fjall, durability, boot)?;
    dir.mark_created()?;
    Ok(dir)
}

/// Returns whether the tail may be missing when the directory is opened again.
fn may_lose_tail(durability: Durability, boot: &str, close: bool) -> bool {
    let folder = TempDir::new().unwrap();
    let mut dir = take(folder.path(), durability, "first").unwrap();
    assert!(!dir.tail_may_be_lost());
    if close {
        dir.close().unwrap();
    }
    drop(dir);
    let missing = take(folder.path(), durability, boot).unwrap().tail_may_be_lost();
    // The result persists: a third opening in the same boot as the second one must return it too.
    assert_eq!(
        take(folder.path(), durability, boot).unwrap().tail_may_be_lost(),
        missing || boot.is_empty() && !close && durability != Durability::Fsync
    );
    missing
}

#[test]
fn tail_may_be_missing_after_power_loss_without_fsync() {
    for durability in [Durability::ASYNC, Durability::Memory] {
        assert!(may_lose_tail(durability, "second", false));
        assert!(may_lose_tail(durability, "", false), "an empty boot id counts as another boot");
        assert!(!may_lose_tail(durability, "first", false), "a killed process loses nothing");
        assert!(!may_lose_tail(durability, "second", true), "the log was closed");
    }
    assert!(!may_lose_tail(Durability::Fsync, "second", false));
}

#[test]
fn changed_durability_still_reports_a_missing_tail() {
    let folder = TempDir::new().unwrap();
    drop(take(folder.path(), Durability::ASYNC, "first").unwrap());
    assert!(take(folder.path(), Durability::Fsync, "second").unwrap().tail_may_be_lost());
}

fn fjall(path: &Path) -> String {
    FjallBackend::open(path, Durability::Fsync).unwrap_err().to_string()
}

fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "\"{part}\" is not in: {text}");
    }
}

#[test]
fn directory_of_another_engine_is_refused() {
    let folder = TempDir::new().unwrap();
    drop(SledBackend::open(folder.path(), Durability::Fsync).unwrap());
    assert_contains(
        &fjall(folder.path()),
        &["written by sled", "set the log store to sled", "move this directory aside"],
    );
    let folder = TempDir::new().unwrap();
    drop(FjallBackend::open(folder.path(), Durability::Fsync).unwrap());
    let error = SledBackend::open(folder.path(), Durability::Fsync).unwrap_err().to_string();
    assert_contains(&error, &["written by fjall", "set the log store to fjall"]);
}

#[test]
fn foreign_directories_are_refused_and_not_changed() {
    let folder = TempDir::new().unwrap();
    fs::write(folder.path().join("letters"), "dear").unwrap();
    assert_contains(&fjall(folder.path()), &["not a log", "letters", "Move this directory aside"]);
    assert_eq!(fs::read(folder.path().join("letters")).unwrap(), b"dear");
    let file = folder.path().join("letters");
    assert_contains(&fjall(&file), &["cannot be used"]);
}

#[test]
fn truncated_directories_are_refused() {
    let folder = TempDir::new().unwrap();
    drop(FjallBackend::open(folder.path(), Durability::Fsync).unwrap());
    let marker = folder.path().join("log-store");
    let whole = fs::read_to_string(&marker).unwrap();
    for length in 0..whole.len() - 1 {
        fs::write(&marker, &whole[..length]).unwrap();
        assert_contains(&fjall(folder.path()), &["not a usable log", "Move this directory aside"]);
    }
    fs::write(&marker, whole.replace("format 1", "format 2")).unwrap();
    assert_contains(&fjall(folder.path()), &["has format 2"]);
    fs::write(&marker, &whole).unwrap();
    drop(FjallBackend::open(folder.path(), Durability::Fsync).unwrap());
    fs::remove_dir_all(folder.path().join("fjall")).unwrap();
    assert_contains(&fjall(folder.path()), &["the folder fjall is missing", "Move this directory aside"]);
}

#[test]
fn second_process_cannot_open_the_log() {
    let folder = TempDir::new().unwrap();
    let first = FjallBackend::open(folder.path(), Durability::Fsync).unwrap();
    assert_contains(&fjall(folder.path()), &["another process has this log open"]);
    drop(first);
    drop(FjallBackend::open(folder.path(), Durability::Fsync).unwrap());
}

/// An interrupted creation leaves no acknowledged entries, so the log is created again.
#[test]
fn interrupted_creation_is_repeated() {
    let folder = TempDir::new().unwrap();
    let dir = DataDir::open(folder.path(), BackendKind::Fjall, Durability::Fsync).unwrap();
    fs::write(dir.engine_folder().join("lock"), "").unwrap();
    drop(dir);
    drop(FjallBackend::open(folder.path(), Durability::Fsync).unwrap());
}
