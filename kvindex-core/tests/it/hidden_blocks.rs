//! How long missed events hide a stream's blocks.

use kvindex_core::command::{Change, EvictedBlocks, GapPolicy};
use kvindex_core::ids::{Generation, Group, Registration};
use kvindex_core::internal::Version;
use kvindex_core::limits::IndexLimits;
use kvindex_core::{BatchSeq, BlockRemoved, Command, Coverage, KvEvent, KvIndex, Tier};

use crate::formats::golden;
use crate::rig::{Feed, Rig, engine_hash, state, stored, stream};

const MINUTE_MS: u64 = 60_000;

fn lose_batches(rig: &Rig) {
    let applied = rig.index.stream(&stream("a")).and_then(|it| it.applied);
    let first = applied.map_or(0, |seq| seq.0 + 1);
    rig.index.feed(&Command::Gap {
        stream: stream("a"),
        generation: Generation(0),
        first: BatchSeq(first),
        last: BatchSeq(first + 9),
        policy: GapPolicy::Purge,
        at_ms: rig.now_ms,
        registration: Registration(0),
    });
}

fn joined_late() -> Rig {
    let mut rig = Rig::new(&["a"]);
    lose_batches(&rig);
    rig.store("a", "abc", 0);
    rig
}

/// Also checks that a snapshot keeps the answer.
fn is_hidden(rig: &Rig) -> bool {
    let stamp = rig.index.stream(&stream("a")).unwrap();
    let restored = KvIndex::restore(&rig.index.snapshot(), IndexLimits::default()).unwrap();
    assert_eq!(restored.stream(&stream("a")), Some(stamp));
    assert_eq!(state(&restored), state(&rig.index));
    stamp.has_hidden_blocks
}

fn is_hidden_after(rig: &mut Rig, pause_ms: u64) -> bool {
    rig.now_ms += pause_ms;
    rig.send("a", Vec::new());
    is_hidden(rig)
}

#[test]
fn each_gap_hides_blocks_for_three_minutes() {
    let mut rig = joined_late();
    assert!(is_hidden_after(&mut rig, 2 * MINUTE_MS));
    for _ in 0..2 {
        lose_batches(&rig);
        assert!(is_hidden(&rig));
        assert!(is_hidden_after(&mut rig, 0));
        assert!(is_hidden_after(&mut rig, 2 * MINUTE_MS));
        assert!(!is_hidden_after(&mut rig, MINUTE_MS));
    }
    let stamp = rig.index.stream(&stream("a")).unwrap();
    assert_eq!(stamp.coverage, Coverage::Incomplete);
}

#[test]
fn unreadable_event_counts_as_a_gap() {
    let mut rig = joined_late();
    assert!(!is_hidden_after(&mut rig, 3 * MINUTE_MS));
    let Command::Events(mut events) = rig.next_batch("a", Vec::new()) else {
        unreachable!()
    };
    events.batches[0].changes.push(Change::Unreadable);
    rig.index.feed(&Command::Events(events));
    assert!(is_hidden(&rig));
}

#[test]
fn stream_without_a_gap_hides_nothing() {
    let mut rig = joined_late();
    rig.restart("a", 1);
    assert!(!is_hidden(&rig));
    assert!(!is_hidden_after(&mut rig, 0));
}

#[test]
fn clear_ends_the_time_if_it_leaves_no_block() {
    for (tier, stays_hidden) in [(Tier::Host, false), (Tier::Disk, true)] {
        let mut rig = joined_late();
        let offloaded = stored("a", b"abc", 0).with_tier(tier.clone());
        rig.send("a", vec![KvEvent::BlockStored(offloaded)]);
        rig.send("a", vec![KvEvent::AllBlocksCleared]);
        assert_eq!(is_hidden(&rig), stays_hidden, "{tier}");
        assert_eq!(is_hidden_after(&mut rig, 0), stays_hidden, "{tier}");
        lose_batches(&rig);
        assert!(is_hidden_after(&mut rig, 0), "{tier}");
    }
}

#[test]
fn clear_by_an_operator_ends_the_time() {
    let mut rig = joined_late();
    rig.index.feed(&Command::Clear {
        stream: stream("a"),
        at_ms: rig.now_ms,
    });
    assert!(!is_hidden(&rig));
    assert!(!is_hidden_after(&mut rig, 0));
}

#[test]
fn blocks_stay_hidden_while_the_engine_extends_an_unknown_prefix() {
    let announce_prefix = KvEvent::BlockStored(stored("a", b"sys", 0));
    let evict = KvEvent::BlockRemoved(BlockRemoved::new(vec![engine_hash("a", b"sysx")]));
    for remedy in [announce_prefix, evict] {
        let mut rig = joined_late();
        rig.store("a", "sysx", 3);
        assert!(is_hidden_after(&mut rig, 60 * MINUTE_MS));
        rig.send("a", vec![remedy]);
        assert!(!is_hidden(&rig));
        // Another prefix from before the gap comes into use.
        rig.store("a", "docx", 3);
        assert!(is_hidden(&rig));
    }
}

#[test]
fn unplaced_blocks_on_the_host_count_too() {
    let mut rig = joined_late();
    let offloaded = stored("a", b"sysx", 3).with_tier(Tier::Host);
    rig.send("a", vec![KvEvent::BlockStored(offloaded)]);
    assert!(is_hidden_after(&mut rig, 60 * MINUTE_MS));
}

#[test]
fn eviction_by_the_index_counts_as_a_gap() {
    let mut rig = Rig::new(&["a"]);
    rig.store("a", "abc", 0);
    let hashes = vec![engine_hash("a", b"abc")];
    let evicted = EvictedBlocks::new(stream("a"), Generation(0), Tier::Device, Group(0), hashes);
    rig.index
        .feed(&Command::Evict(evicted.with_at_ms(rig.now_ms)));
    assert!(is_hidden(&rig));
    assert!(is_hidden_after(&mut rig, 2 * MINUTE_MS));
    assert!(!is_hidden_after(&mut rig, MINUTE_MS));
}

#[test]
fn eviction_calls_for_a_recovery_only_from_version_3_on() {
    for (version, needs_recovery) in [(Version::TWO, false), (Version::THREE, true)] {
        let mut rig = Rig::new(&["a"]);
        rig.store("a", "abc", 0);
        let hashes = vec![engine_hash("a", b"abc")];
        let evicted =
            EvictedBlocks::new(stream("a"), Generation(0), Tier::Device, Group(0), hashes);
        rig.apply_in(version, &Command::Evict(evicted));
        let sampled = rig.index.internal().sampled_stream(&stream("a"));
        let is_sampled = sampled.is_some_and(|sampled| sampled.has_missed_events);
        assert_eq!(is_sampled, needs_recovery, "{version}");
    }
}

#[test]
fn few_unplaced_blocks_hide_nothing() {
    let mut rig = joined_late();
    rig.store("a", "sysx", 3);
    rig.store("a", &"k".repeat(40), 0);
    assert!(!is_hidden_after(&mut rig, 3 * MINUTE_MS));
}

#[test]
fn version_1_keeps_blocks_hidden_and_writes_its_own_snapshots() {
    let snapshot_version = |rig: &Rig| rig.index.snapshot()[8];
    let mut rig = Rig::new(&["a"]);
    lose_batches(&rig);
    for events in [Vec::new(), vec![KvEvent::AllBlocksCleared]] {
        rig.now_ms += 10 * MINUTE_MS;
        let command = rig.next_batch("a", events);
        rig.apply_in(Version(1), &command);
        assert!(is_hidden(&rig));
    }
    let before = rig.index.internal().digest();
    assert_eq!(snapshot_version(&rig), 1);

    // The time begins with the first entry of version 2.
    assert!(is_hidden_after(&mut rig, 0));
    assert!(!is_hidden_after(&mut rig, 3 * MINUTE_MS));
    assert_ne!(rig.index.internal().digest(), before);
    assert_eq!(snapshot_version(&rig), 2);
}

#[test]
fn snapshot_and_digest_version_2() {
    let rig = joined_late();
    let digest = rig.index.internal().digest().to_le_bytes();
    golden("snapshot-v2.bin", &rig.index.snapshot());
    golden("digest-v2.bin", &digest);
}
