//! A piece that cannot be imported whole is refused. Extreme states are not such pieces.

use super::{Snapshot, SnapshotError};
use crate::sharded::StreamRange;
use crate::{
    BatchSeq, BlockStored, DpRank, EngineBlockHash, EventBatch, IndexLimits, KvEvent, KvIndex,
    StreamId, WorkerId, WorkerSpec,
};

fn stream(worker: &str) -> StreamId {
    StreamId {
        worker: WorkerId::new(worker).unwrap(),
        dp_rank: DpRank(0),
    }
}

/// Stores one prompt of three blocks.
fn store(index: &KvIndex, worker: &str, seq: u64) {
    let hashes = (1..=3).map(EngineBlockHash).collect();
    let stored = BlockStored::new(hashes, vec![1, 2, 3], 1);
    let batch = EventBatch::new(vec![KvEvent::BlockStored(stored)]);
    index
        .apply_batch(&stream(worker), BatchSeq(seq), &batch)
        .unwrap();
}

/// Returns an index in which each worker has applied this many batches.
fn index_with(workers: &[&str], batches: u64) -> KvIndex {
    let index = KvIndex::default();
    for worker in workers {
        index
            .register(WorkerSpec::new(stream(worker).worker, "m"))
            .unwrap();
        (0..batches).for_each(|seq| store(&index, worker, seq));
    }
    index
}

/// Returns a piece with worker `a` after two batches, changed by `change` and with a right
/// checksum.
fn piece(change: impl FnOnce(&mut Snapshot)) -> Vec<u8> {
    let mut snapshot = Snapshot::decode_one(&index_with(&["a"], 2).snapshot()).unwrap();
    change(&mut snapshot);
    snapshot.encode()
}

/// Imports a piece that covers all streams of its workers.
fn import(target: &KvIndex, piece: &[u8]) -> Result<(), SnapshotError> {
    target
        .internal()
        .import_piece(0, &StreamRange::default(), piece)
}

#[test]
fn piece_that_fails_a_check_is_refused_and_changes_nothing() {
    let changes: [fn(&mut Snapshot); 5] = [
        |snapshot| snapshot.namespaces.clear(),
        |snapshot| snapshot.blocks.truncate(1),
        |snapshot| snapshot.common[1] = snapshot.common[0],
        |snapshot| snapshot.workers[0].streams[0].owners.clear(),
        |snapshot| snapshot.workers[0].streams[0].owners[0].copies[0].1 = 0,
    ];
    for change in changes {
        let target = index_with(&["a", "b"], 1);
        let before = target.internal().digest();
        let error = import(&target, &piece(change)).unwrap_err();
        assert!(matches!(error, SnapshotError::Invalid(_)), "{error}");
        assert_eq!(target.internal().digest(), before);
    }
}

#[cfg(debug_assertions)]
#[test]
fn panic_at_any_point_of_an_import_is_an_error_and_leaves_a_usable_index() {
    let piece = piece(|_| {});
    let mut panics = 0;
    loop {
        let target = index_with(&["a", "b"], 1);
        crate::visits::inject_panics(panics + 1, 0);
        let imported = import(&target, &piece);
        crate::visits::inject_panics(0, 0);
        if imported.is_ok() {
            break;
        }
        target.internal().check_invariants().unwrap();
        let digest_of_b = target
            .internal()
            .filtered_digest(|worker| worker.as_str() == "b");
        assert_eq!(digest_of_b, index_with(&["b"], 1).internal().digest());
        assert_eq!(import(&target, &piece), Ok(()));
        assert_eq!(target.entry_count(), 6);
        panics += 1;
    }
    assert!(panics >= 5, "{panics}");
}

#[test]
fn wrong_checksum_is_damage_and_changes_nothing() {
    let mut piece = piece(|_| {});
    *piece.last_mut().unwrap() ^= 1;
    let target = index_with(&["a", "b"], 1);
    let before = target.internal().digest();
    let imported = import(&target, &piece);
    assert!(
        matches!(imported, Err(SnapshotError::Damaged(_))),
        "{imported:?}"
    );
    assert_eq!(target.internal().digest(), before);
}

#[test]
fn count_of_copies_stops_at_the_largest_that_a_snapshot_holds() {
    let piece = piece(|snapshot| snapshot.workers[0].streams[0].owners[0].copies[0].1 = u32::MAX);
    let index = KvIndex::restore(&piece, IndexLimits::default()).unwrap();
    store(&index, "a", 2);
    let restored = KvIndex::restore(&index.snapshot(), IndexLimits::default()).unwrap();
    assert_eq!(
        restored.internal().worker_blocks(&stream("a").worker)[0].copies,
        u32::MAX
    );
    assert_eq!(restored.internal().digest(), index.internal().digest());
}

/// A later release may refuse to register an engine that an earlier one has accepted.
#[test]
fn import_does_not_validate_a_registration_again() {
    let piece = piece(|snapshot| {
        let spec = &mut snapshot.workers[0].spec;
        spec.engine = crate::EngineKind::Sglang;
        spec.engine_version = Some("0.4.0".to_owned());
        assert!(spec.validate().is_err());
    });
    let target = KvIndex::default();
    assert_eq!(import(&target, &piece), Ok(()));
    assert_eq!(target.entry_count(), 3);
}
