//! Tests of a data directory: a damaged identity, interrupted changes, and data that is moved
//! aside.

use std::fs;
use tempfile::TempDir;

use kvindex_core::internal::replication::log_store::{BackendKind, LogError};
use kvindex_core::replication::{ClusterId, NodeAddress, NodeId, NodeIdentity};

use super::identity::{IdentityError, NodeRecord};
use super::storage::{DataDirectory, NodeStorage};
use kvindex_state::KnownNode;

fn directory(folder: &TempDir) -> DataDirectory {
    DataDirectory {
        path: folder.path().to_owned(),
        backend: BackendKind::Segments,
        shards: None,
    }
}

fn record(node: u64) -> NodeRecord {
    NodeRecord {
        identity: NodeIdentity {
            cluster: ClusterId(0xabc),
            node: NodeId(node),
            shards: 4,
        },
        founders: Default::default(),
    }
}

fn join_as(storage: &DataDirectory, node: u64) {
    storage.create(&record(node)).unwrap();
    storage.logs().unwrap();
    storage.snapshots().unwrap();
}

#[test]
fn identity_file_version_1() {
    let folder = kvindex_testkit::temp_dir();
    let storage = directory(&folder);
    let founder = KnownNode {
        address: NodeAddress {
            peer: "node-2:9591".into(),
            public: "node-2:9590".into(),
        },
        nonce: 7,
        voter: true,
    };
    let mut founding = record(2);
    founding.founders.insert(NodeId(2), founder);
    storage.create(&founding).unwrap();
    let written = fs::read(folder.path().join("node.json")).unwrap();
    assert_eq!(written, crate::golden::file("node-v1.json", &written));
    assert_eq!(storage.load().unwrap(), Some(founding));
}

#[test]
fn every_changed_bit_and_truncation_of_the_identity_is_damage_or_harmless() {
    let folder = kvindex_testkit::temp_dir();
    let storage = directory(&folder);
    join_as(&storage, 2);
    let file = folder.path().join("node.json");
    let intact = fs::read(&file).unwrap();
    let check = |bytes: &[u8]| {
        fs::write(&file, bytes).unwrap();
        let text = String::from_utf8_lossy(bytes);
        match storage.load() {
            Ok(loaded) => assert_eq!(loaded, Some(record(2)), "{text}"),
            Err(IdentityError::Malformed { .. }) => {}
            Err(other) => panic!("{other}: {text}"),
        }
    };
    for offset in 0..intact.len() {
        check(&intact[..offset]);
        for bit in 0..8 {
            let mut changed = intact.clone();
            changed[offset] ^= 1 << bit;
            check(&changed);
        }
    }
}

#[test]
fn log_is_missing_only_if_it_has_existed() {
    let folder = kvindex_testkit::temp_dir();
    let storage = directory(&folder);
    storage.create(&record(1)).unwrap();
    // The process may be killed here.
    assert_eq!(storage.load().unwrap(), Some(record(1)));
    assert_eq!(storage.known_damage(), None);

    storage.logs().unwrap();
    assert_eq!(storage.known_damage(), None);
    fs::remove_dir_all(folder.path().join("log")).unwrap();
    let damage = storage.known_damage().unwrap();
    assert!(damage.contains("the log is missing"), "{damage}");
}

#[tokio::test]
async fn probe_notices_every_file_that_the_next_start_would_miss() {
    let folder = kvindex_testkit::temp_dir();
    let storage = directory(&folder);
    storage.create(&record(1)).unwrap();
    let log = storage.logs().unwrap();
    storage.snapshots().unwrap();
    fs::write(folder.path().join("snapshots/shard-3.snapshot"), "").unwrap();
    let moved = folder.path().join("moved");
    for name in [
        "node.json",
        "snapshots",
        "snapshots/shard-3.snapshot",
        "log/log-store",
        "log/commits",
        "log/segments/00000000000000000001.segment",
    ] {
        log.probe().await.unwrap();
        let file = folder.path().join(name);
        fs::rename(&file, &moved).unwrap();
        let probed = log.probe().await;
        let is_gone = matches!(probed, Err(LogError::Gone { .. }));
        assert!(is_gone, "{name}: {probed:?}");
        fs::rename(&moved, &file).unwrap();
    }
}

#[test]
fn only_the_newest_aside_folder_is_kept() {
    let folder = kvindex_testkit::temp_dir();
    let storage = directory(&folder);
    for node in 1..=4 {
        join_as(&storage, node);
    }
    // A repeated join has the same id, and moves nothing.
    join_as(&storage, 4);
    let entries = fs::read_dir(folder.path()).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names, ["aside-3", "log", "node.json", "snapshots"]);
    let aside = DataDirectory {
        path: folder.path().join("aside-3"),
        ..directory(&folder)
    };
    assert_eq!(aside.load().unwrap(), Some(record(3)));
    assert_eq!(aside.known_damage(), None);
}

#[test]
fn failed_write_of_the_identity_is_reported() {
    let folder = kvindex_testkit::temp_dir();
    let storage = directory(&folder);
    // A folder in the place of the temporary file fails the write, also for root.
    let blocking_folder = folder.path().join("node.json.tmp");
    fs::create_dir(&blocking_folder).unwrap();
    storage.create(&record(2)).unwrap_err();
    fs::remove_dir(&blocking_folder).unwrap();
    storage.create(&record(2)).unwrap();

    fs::create_dir(&blocking_folder).unwrap();
    storage.store(&record(3)).unwrap_err();
    storage
        .logs()
        .expect_err("the identity must record that the log exists");
    assert_eq!(storage.load().unwrap(), Some(record(2)));
}
