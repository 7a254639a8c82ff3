//! Snapshots of an engine, which replace a stream's blocks on the device and in host memory.

use kvindex_core::command::{Batch, GapPolicy, SnapshotPart};
use kvindex_core::engine::EngineProfile;
use kvindex_core::ids::{Generation, Registration};
use kvindex_core::internal::SnapshotNeed;
use kvindex_core::{
    BatchSeq, Command, Coverage, EventBatch, IndexLimits, KvEvent, KvIndex, StreamHasher, Tier,
};

use crate::rig::{Feed, Rig, evict, stored, stream};

const CURSOR: BatchSeq = BatchSeq(9);

fn on(tier: Tier, path: &str) -> KvEvent {
    KvEvent::BlockStored(stored("w", path.as_bytes(), 0).with_tier(tier))
}

fn part(number: u32, is_last: bool, events: Vec<KvEvent>) -> Command {
    let changes = StreamHasher::new(EngineProfile::default()).hash(&EventBatch::new(events));
    let part = SnapshotPart::new(
        stream("w"),
        Generation(0),
        number,
        Batch::new(CURSOR, changes),
    );
    Command::Snapshot(part.with_is_last(is_last).with_payload_digest(Some(7)))
}

fn parts() -> [Command; 3] {
    [
        part(0, false, vec![on(Tier::Device, "ab")]),
        part(1, false, vec![on(Tier::Host, "cd")]),
        part(2, true, vec![on(Tier::Device, "ef")]),
    ]
}

/// Returns an index that has applied a batch with these events, and lost the others up to the cursor.
fn after_gap(policy: GapPolicy, events: Vec<KvEvent>) -> Rig {
    let mut rig = Rig::new(&["w"]);
    _ = rig.send("w", events);
    rig.index.feed(&Command::Gap {
        stream: stream("w"),
        generation: Generation(0),
        first: BatchSeq(1),
        last: CURSOR,
        policy,
        at_ms: 0,
        registration: Registration::default(),
    });
    rig
}

fn condition(rig: &Rig) -> (Coverage, Option<SnapshotNeed>) {
    let coverage = rig.index.stream(&stream("w")).unwrap().coverage;
    (coverage, rig.index.internal().snapshot_need(&stream("w")))
}

fn hits(rig: &Rig) -> [usize; 4] {
    ["ab", "cd", "ef", "xy"].map(|path| rig.hit("w", path))
}

#[test]
fn stream_is_complete_only_with_the_last_part_also_if_it_is_copied_between_parts() {
    for policy in [GapPolicy::Purge, GapPolicy::KeepAsSuspect] {
        let mut rig = after_gap(policy, vec![on(Tier::Device, "xy"), on(Tier::Host, "xy")]);
        for part in parts() {
            assert_eq!(condition(&rig).1, Some(SnapshotNeed::MissedEvents));
            assert_ne!(condition(&rig).0, Coverage::Complete);
            rig.index.feed(&part);
            let copy = KvIndex::restore(&rig.index.snapshot(), IndexLimits::default()).unwrap();
            assert_eq!(copy.internal().digest(), rig.index.internal().digest());
            rig.index = copy;
        }
        assert_eq!(
            (condition(&rig), hits(&rig)),
            ((Coverage::Complete, None), [2, 2, 2, 0])
        );
        let stamp = rig.index.stream(&stream("w")).unwrap();
        assert_eq!(
            (stamp.payload_digest, stamp.has_hidden_blocks),
            (Some(7), false)
        );
    }
}

#[test]
fn parts_out_of_order_add_no_copy_and_complete_nothing() {
    let parts = parts();
    for (order, coverage) in [
        (&[0, 2][..], Coverage::Incomplete),
        (&[1, 2], Coverage::Incomplete),
        (&[0, 1, 1, 0, 1, 2, 2], Coverage::Complete),
    ] {
        let mut rig = after_gap(GapPolicy::Purge, Vec::new());
        order
            .iter()
            .for_each(|at: &usize| rig.index.feed(&parts[*at]));
        assert_eq!(condition(&rig).0, coverage, "{order:?}");
        _ = rig.remove("w", "a");
        _ = rig.remove("w", "e");
        assert_eq!([rig.hit("w", "ab"), rig.hit("w", "ef")], [0, 0]);
    }
    let mut rig = after_gap(GapPolicy::Purge, Vec::new());
    _ = rig.store("w", "xy", 0);
    parts.iter().for_each(|part| rig.index.feed(part));
    assert_eq!(hits(&rig), [0, 0, 0, 2], "the stream is past the cursor");
}

#[test]
fn eviction_during_a_snapshot_counts_as_dropped_blocks() {
    for (before_eviction, evicted) in [(1, 1), (2, 4)] {
        let rig = after_gap(GapPolicy::Purge, Vec::new());
        for (at, part) in parts().iter().enumerate() {
            if at == before_eviction {
                assert!(evict(&rig.index, evicted).evicted > 0);
            }
            rig.index.feed(part);
        }
        assert_eq!(
            condition(&rig),
            (Coverage::Incomplete, Some(SnapshotNeed::DroppedBlocks))
        );
    }
}

#[test]
fn storage_keeps_its_blocks_and_its_mark() {
    for (policy, coverage, kept) in [
        (GapPolicy::KeepAsSuspect, Coverage::Suspect, 2),
        (GapPolicy::Purge, Coverage::Incomplete, 0),
    ] {
        let rig = after_gap(policy, vec![on(Tier::Disk, "xy")]);
        parts().iter().for_each(|part| rig.index.feed(part));
        assert_eq!(
            (condition(&rig), hits(&rig)),
            ((coverage, None), [2, 2, 2, kept])
        );
    }
    let mut rig = after_gap(GapPolicy::Purge, Vec::new());
    parts().iter().for_each(|part| rig.index.feed(part));
    _ = rig.send("w", vec![on(Tier::Disk, "xy")]);
    assert_eq!(
        condition(&rig),
        (Coverage::Incomplete, None),
        "storage that shows only later"
    );
}

#[cfg(feature = "replication")]
#[test]
fn only_entries_of_version_3_hold_a_part() {
    use kvindex_core::internal::Version;
    use kvindex_core::internal::replication::{ShardCommand, decode, encode};

    let commands = parts().map(ShardCommand::Index);
    assert!(encode(Version::TWO, &commands).is_err());
    let entry = encode(Version::THREE, &commands).unwrap();
    assert_eq!(decode(&entry).unwrap().commands, commands);
}
