//! Compares persisted and transmitted formats with golden files, so that they cannot change
//! unnoticed. A new format version gets a new file.

use kvindex_core::command::EvictedBlocks;
use kvindex_core::engine::GroupKind;
use kvindex_core::ids::{Generation, Group, Registration};
use kvindex_core::{
    BatchSeq, BlockStored, Command, Coverage, EngineBlockHash, EventBatch, IndexLimits, KvEvent,
    KvIndex, Tier,
};

use crate::rig::{Feed, Rig, ask, removed, state, stored, stream};

fn history() -> (Rig, Vec<Command>) {
    let mut rig = Rig::new(&["a", "b"]);
    let mut commands = Vec::new();
    let events = [
        ("a", KvEvent::BlockStored(stored("a", b"xyz", 0))),
        ("b", KvEvent::BlockStored(stored("b", b"xyw", 0))),
        ("a", KvEvent::BlockStored(stored("a", b"xyz", 0))),
        ("a", KvEvent::BlockRemoved(removed("a", b"xy"))),
        ("b", KvEvent::BlockStored(stored("b", b"qrs", 1))),
        ("b", KvEvent::AllBlocksCleared),
        ("b", KvEvent::BlockStored(stored("b", b"pqr", 1))),
    ];
    for (worker, event) in events {
        let command = rig.next_batch(worker, vec![event]);
        rig.index.feed(&command);
        commands.push(command);
    }
    (rig, commands)
}

/// Compares with the golden file. Set `KVINDEX_WRITE_GOLDEN=1` to write the file of a new version.
pub(crate) fn golden(name: &str, bytes: &[u8]) {
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/golden")
        .join(name);
    if std::env::var_os("KVINDEX_WRITE_GOLDEN").is_some() {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, bytes).unwrap();
    }
    let kept = std::fs::read(&path).unwrap();
    assert!(
        kept == bytes,
        "{name} changed: {} bytes kept, {} now",
        kept.len(),
        bytes.len()
    );
}

#[test]
fn snapshot_version_1() {
    let (rig, _) = history();
    golden("snapshot-v1.bin", &rig.index.snapshot());
    let kept = std::fs::read(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/golden/snapshot-v1.bin"
    ))
    .unwrap();
    let restored = KvIndex::restore(&kept, IndexLimits::default()).unwrap();
    assert_eq!(state(&restored), state(&rig.index));
    assert_eq!(restored.snapshot(), kept);
    assert_eq!(ask(&restored, b"xyz"), ask(&rig.index, b"xyz"));
}

#[test]
fn commands_version_1() {
    let (rig, commands) = history();
    let bytes = rmp_serde::to_vec(&commands).unwrap();
    golden("commands-v1.bin", &bytes);
    let read: Vec<Command> = rmp_serde::from_slice(&bytes).unwrap();
    assert_eq!(read, commands);
    let again = Rig::new(&["a", "b"]);
    for command in &read {
        again.index.feed(command);
    }
    assert_eq!(
        again.index.internal().digest(),
        rig.index.internal().digest()
    );
}

#[test]
fn evict_command_version_1() {
    let command = Command::Evict(
        EvictedBlocks::new(
            stream("a"),
            Generation(3),
            Tier::Host,
            Group(1),
            vec![EngineBlockHash(0x1122), EngineBlockHash(7)],
        )
        .with_at_ms(5)
        .with_registration(Registration(0)),
    );
    let bytes = rmp_serde::to_vec(&command).unwrap();
    golden("evict-v1.bin", &bytes);
    assert_eq!(rmp_serde::from_slice::<Command>(&bytes).unwrap(), command);
}

/// 16 bytes per block and little overhead, because consensus replicates these bytes.
#[test]
fn stored_run_takes_16_bytes_per_block() {
    let mut rig = Rig::new(&["a"]);
    let path = vec![b'x'; 1000];
    let command = rig.next_batch("a", vec![KvEvent::BlockStored(stored("a", &path, 0))]);
    let bytes = rmp_serde::to_vec(&command).unwrap();
    assert!(bytes.len() < 16 * 1000 + 100, "{} bytes", bytes.len());
}

#[test]
fn newer_and_foreign_snapshots_have_different_errors() {
    let (rig, _) = history();
    let mut bytes = rig.index.snapshot();
    bytes[8] = 9;
    let newer = KvIndex::restore(&bytes, IndexLimits::default()).unwrap_err();
    assert!(
        newer.to_string().contains("has format version 9"),
        "{newer}"
    );
    let foreign = KvIndex::restore(
        b"PK\x03\x04 something else altogether",
        IndexLimits::default(),
    )
    .unwrap_err();
    assert_eq!(foreign.to_string(), "not a kvindex snapshot");
}

/// Logs before version 1 can make a stream incomplete, by their hash unit. That rule must not apply
/// to a batch of version 1, in whatever order its groups first appear.
#[test]
fn no_order_of_hybrid_groups_looks_like_a_log_before_version_1() {
    let kinds = [GroupKind::Full, GroupKind::SlidingWindow, GroupKind::Mamba];
    let shapes: Vec<(GroupKind, u32)> = kinds
        .into_iter()
        .flat_map(|kind| [8, 16, 32].map(|size| (kind, size)))
        .collect();
    let event = |group: u32, (kind, size): (GroupKind, u32)| {
        let ends = (size..=64).step_by(size as usize);
        let hashes = ends.map(|end| EngineBlockHash(end.into())).collect();
        let window = (kind == GroupKind::SlidingWindow).then_some(16);
        let stored = BlockStored::new(hashes, (0..64).collect(), size)
            .with_group(Group(group.try_into().unwrap()))
            .with_kind(Some(kind))
            .with_sliding_window(window);
        KvEvent::BlockStored(stored)
    };
    for layout in 0..shapes.len().pow(4) {
        let shape = |group: u32| shapes[layout / shapes.len().pow(group) % shapes.len()];
        let rig = Rig::new(&["a"]);
        for (seq, groups) in [(0, [0, 1]), (1, [2, 3])] {
            let batch = EventBatch::new(groups.map(|group| event(group, shape(group))).into());
            rig.index
                .apply_batch(&stream("a"), BatchSeq(seq), &batch)
                .unwrap();
        }
        let coverage = rig.index.stream(&stream("a")).unwrap().coverage;
        assert_eq!(
            coverage,
            Coverage::Complete,
            "{:?}",
            [0, 1, 2, 3].map(shape)
        );
    }
}

/// The file has the same history, in the layout before version 1.
#[test]
fn snapshot_before_version_1() {
    let kept = include_bytes!("../golden/snapshot-v0.bin");
    let restored = KvIndex::restore(kept, IndexLimits::default()).unwrap();
    let (rig, _) = history();
    assert_eq!(restored.entry_count(), rig.index.entry_count());
    for worker in ["a", "b"].map(|name| stream(name).worker) {
        let blocks = |index: &KvIndex| index.internal().worker_blocks(&worker);
        assert_eq!(blocks(&restored), blocks(&rig.index));
    }
    assert_eq!(ask(&restored, b"xyz")[0].matched_blocks, 3);
}
