//! Batch numbers that jump, repeat or start again.

use kvindex_core::ids::Generation;
use kvindex_core::{
    BatchSeq, BlockRemoved, Coverage, EngineBlockHash, EventBatch, KvEvent, Outcome, Tier,
};

use crate::rig::{Rig, publish, stored, stream};

fn store(rig: &Rig, seq: u64, path: &[u8]) -> Outcome {
    publish(
        &rig.index,
        "a",
        seq,
        vec![KvEvent::BlockStored(stored("a", path, 0))],
    )
}

#[test]
fn jump_drops_the_blocks_and_makes_matches_incomplete() {
    let rig = Rig::new(&["a"]);
    store(&rig, 0, b"xy");
    assert_eq!(rig.ask("xy")[0].stream.coverage, Coverage::Complete);
    let outcome = store(&rig, 2, b"pqr");
    assert_eq!((outcome.jumps, outcome.dropped, outcome.stored), (1, 2, 3));
    assert_eq!((rig.hit("a", "xy"), rig.hit("a", "pqr")), (0, 3));
    let stamp = rig.ask("pqr")[0].stream;
    assert_eq!(
        (stamp.coverage, stamp.applied),
        (Coverage::Incomplete, Some(BatchSeq(2)))
    );
}

#[test]
fn restart_at_zero_drops_the_old_blocks() {
    let rig = Rig::new(&["a"]);
    store(&rig, 0, b"xy");
    store(&rig, 1, b"z");
    assert_eq!(store(&rig, 0, b"pqr").dropped, 3);
    assert_eq!(["xy", "z", "pqr"].map(|path| rig.hit("a", path)), [0, 0, 3]);
    let stamp = rig.index.stream(&stream("a")).unwrap();
    assert_eq!(
        (stamp.generation, stamp.coverage),
        (Generation(1), Coverage::Complete)
    );
}

/// Returns batches that differ from each other in one respect.
fn similar_batches() -> Vec<EventBatch> {
    let block = || stored("a", b"p", 0);
    let other_tokens = stored("a", b"q", 0).token_ids;
    let removal = |hash| BlockRemoved::new(vec![EngineBlockHash(hash)]);
    let events = [
        KvEvent::BlockStored(block()),
        KvEvent::BlockStored(block().with_token_ids(other_tokens)),
        KvEvent::BlockStored(block().with_block_hashes(vec![EngineBlockHash(7)])),
        KvEvent::BlockStored(block().with_parent(Some(EngineBlockHash(7)))),
        KvEvent::BlockStored(block().with_tier(Tier::Host)),
        KvEvent::BlockStored(block().with_lora_name(Some("sql".into()))),
        KvEvent::BlockRemoved(removal(7)),
        KvEvent::BlockRemoved(removal(8)),
        KvEvent::BlockRemoved(removal(7).with_tier(Tier::Host)),
        KvEvent::AllBlocksCleared,
    ];
    let mut batches = events.map(|event| EventBatch::new(vec![event])).to_vec();
    batches.push(EventBatch::default());
    batches.push(EventBatch::default().with_engine_time_ms(1));
    batches.push(EventBatch::default().with_has_unreadable_events(true));
    batches
}

/// Regression test: a retry of the last batch dropped all blocks of its stream.
#[test]
fn last_number_is_a_duplicate_only_with_the_same_content() {
    let batches = similar_batches();
    for first in &batches {
        for second in &batches {
            let rig = Rig::new(&["a"]);
            store(&rig, 0, b"xy");
            let apply = |batch| rig.index.apply_batch(&stream("a"), BatchSeq(1), batch);
            apply(first).unwrap();
            let before = rig.index.internal().digest();
            let outcome = apply(second).unwrap();
            if first == second {
                assert_eq!(outcome.duplicates, 1, "{first:?}: {outcome:?}");
                assert_eq!(rig.index.internal().digest(), before, "{first:?}");
            } else {
                let stamp = rig.index.stream(&stream("a")).unwrap();
                assert_eq!(stamp.generation, Generation(1), "{first:?}, {second:?}");
                assert_eq!(rig.hit("a", "xy"), 0);
            }
        }
    }
}
