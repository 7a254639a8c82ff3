//! Replicas whose blocks or streams differ have different digests, even if all counts are equal.

use kvindex_core::command::{Command, GapPolicy};
use kvindex_core::ids::{Generation, Registration};
use kvindex_core::{
    BatchSeq, BlockRemoved, BlockStored, EngineBlockHash, EventBatch, KvEvent, KvIndex, Tier,
};
use std::collections::BTreeMap;

use crate::rig::{Feed, Rig, spec, stream};

/// Returns the store of two blocks with two tokens each.
fn store(hashes: [u64; 2], tokens: [u32; 4]) -> BlockStored {
    BlockStored::new(hashes.map(EngineBlockHash).into(), tokens.into(), 2)
}

fn usual() -> BlockStored {
    store([11, 12], [1, 2, 3, 4])
}

fn changed(change: impl FnOnce(&mut BlockStored)) -> BlockStored {
    let mut stored = usual();
    change(&mut stored);
    stored
}

fn digest(stores: &[BlockStored], removed: Option<u64>) -> u64 {
    let stores = stores.iter().cloned().map(KvEvent::BlockStored);
    let removal = removed.map(|hash| BlockRemoved::new(vec![EngineBlockHash(hash)]));
    let batch = EventBatch::new(stores.chain(removal.map(KvEvent::BlockRemoved)).collect());
    let index = KvIndex::default();
    index.register(spec("a")).unwrap();
    index
        .apply_batch(&stream("a"), BatchSeq(0), &batch)
        .unwrap();
    // The digest includes a hash of the last batch, which would differ without any help from the
    // blocks.
    index
        .apply_batch(&stream("a"), BatchSeq(1), &EventBatch::new(Vec::new()))
        .unwrap();
    index.internal().digest()
}

#[test]
fn each_difference_between_blocks_changes_the_digest() {
    let on_tier = |tier| changed(|stored| stored.tier = tier);
    let with_adapter = |name: &str| changed(|stored| stored.lora_name = Some(name.into()));
    let orphan = |parent| changed(|stored| stored.parent = Some(EngineBlockHash(parent)));
    let mut names = BTreeMap::new();
    for (name, stores, removed) in [
        ("usual", vec![usual()], None),
        ("token", vec![store([11, 12], [1, 2, 3, 5])], None),
        ("engine hash", vec![store([11, 13], [1, 2, 3, 4])], None),
        ("swapped hashes", vec![store([12, 11], [1, 2, 3, 4])], None),
        ("host tier", vec![on_tier(Tier::Host)], None),
        ("disk tier", vec![on_tier(Tier::Disk)], None),
        ("adapter", vec![with_adapter("x")], None),
        ("other adapter", vec![with_adapter("y")], None),
        ("unknown parent", vec![orphan(7)], None),
        ("other unknown parent", vec![orphan(8)], None),
        ("first removed", vec![usual()], Some(11)),
        ("second removed", vec![usual()], Some(12)),
        ("two copies", vec![usual(), usual()], None),
        ("two copies of the first", vec![usual(), usual()], Some(12)),
        ("two copies of the second", vec![usual(), usual()], Some(11)),
    ] {
        let found = digest(&stores, removed);
        assert_eq!(found, digest(&stores, removed), "{name}");
        assert_eq!(names.insert(found, name), None, "same digest as {name}");
    }
}

#[test]
fn position_and_coverage_of_a_stream_change_the_digest() {
    let after_gap = |generation, last, policy| {
        let mut rig = Rig::new(&["a"]);
        rig.restart("a", generation);
        rig.index.feed(&Command::Gap {
            stream: stream("a"),
            generation: Generation(generation),
            first: BatchSeq(0),
            last: BatchSeq(last),
            policy,
            at_ms: 0,
            registration: Registration(0),
        });
        rig.index.internal().digest()
    };
    let usual = after_gap(1, 5, GapPolicy::Purge);
    assert_ne!(usual, after_gap(2, 5, GapPolicy::Purge), "generation");
    assert_ne!(usual, after_gap(1, 6, GapPolicy::Purge), "last batch");
    assert_ne!(usual, after_gap(1, 5, GapPolicy::KeepAsSuspect), "coverage");
}
