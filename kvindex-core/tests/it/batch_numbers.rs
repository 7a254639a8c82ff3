//! Batch numbers that jump or start again.

use kvindex_core::ids::Generation;
use kvindex_core::{BatchSeq, Coverage, KvEvent, Outcome};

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
