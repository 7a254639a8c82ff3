//! The consecutive removals of a batch are applied as one list, range by range. That must change
//! nothing but the time.

use kvindex_core::command::Change;
use kvindex_core::engine::EngineProfile;
use kvindex_core::ids::Group;
use kvindex_core::{EventBatch, KvEvent, StreamHasher};
use proptest::collection::vec;
use proptest::prelude::*;

use crate::rig::{Rig, on_host, placed, removed, stored};

const WORKERS: [&str; 2] = ["a", "b"];
const PATH: &[u8] = b"abcdefghijklmnopqrstuvwx";

/// Returns the events that store or remove a part of [`PATH`]. Overlapping parts leave copies and
/// holes.
fn edit() -> impl Strategy<Value = Vec<KvEvent>> {
    let part =
        (0..PATH.len(), 0..PATH.len()).prop_map(|(one, other)| one.min(other)..one.max(other) + 1);
    (part, 0..5, prop::bool::weighted(0.2)).prop_map(|(part, kind, is_on_host)| {
        // All workers use the same hashes, so their blocks are in the shared table, which has the
        // ranges.
        let removals = part
            .clone()
            .map(|last| KvEvent::BlockRemoved(removed("any", &PATH[..=last])));
        let events: Vec<_> = match kind {
            0 => removals.collect(),
            1 => removals.rev().collect(),
            2 => vec![KvEvent::BlockStored(stored("any", &PATH[..part.end], 0))],
            _ => vec![KvEvent::BlockStored(stored(
                "any",
                &PATH[..part.end],
                part.start,
            ))],
        };
        if is_on_host {
            events.into_iter().map(on_host).collect()
        } else {
            events
        }
    })
}

/// Returns each held block with its worker, tier and copies.
fn content(rig: &Rig) -> Vec<String> {
    let mut blocks: Vec<_> = placed(&rig.index)
        .map(|block| format!("{block:?}"))
        .collect();
    blocks.sort();
    blocks
}

proptest! {
    #![proptest_config(kvindex_testkit::cases(200, 50_000))]

    #[test]
    fn batch_leaves_the_same_blocks_as_its_events_one_by_one(batches in vec((0..WORKERS.len(), vec(edit(), 1..4)), 1..12)) {
        let mut joined = Rig::new(&WORKERS);
        let mut one_by_one = Rig::new(&WORKERS);
        for (worker, edits) in batches {
            // A store that only repeats blocks means something else if its batch continues it, so
            // stores stay alone.
            for events in edits.concat().chunk_by(|one, next| is_removal(one) && is_removal(next)) {
                let outcome = joined.send(WORKERS[worker], events.to_vec());
                let mut counts = [0, 0];
                for event in events {
                    let single = one_by_one.send(WORKERS[worker], vec![event.clone()]);
                    counts[0] += single.removed;
                    counts[1] += single.removed_unknown;
                }
                prop_assert_eq!([outcome.removed, outcome.removed_unknown], counts);
            }
            prop_assert_eq!(content(&joined), content(&one_by_one));
        }
    }
}

fn is_removal(event: &KvEvent) -> bool {
    matches!(event, KvEvent::BlockRemoved(_))
}

#[test]
fn only_neighbours_in_the_same_tier_and_group_are_joined() {
    let removal = || KvEvent::BlockRemoved(removed("a", b"a"));
    let in_other_group = KvEvent::BlockRemoved(removed("a", b"a").with_group(Group(1)));
    let store = KvEvent::BlockStored(stored("a", b"a", 0));
    let events = vec![
        removal(),
        removal(),
        removal(),
        store,
        removal(),
        in_other_group,
        removal(),
        on_host(removal()),
        on_host(removal()),
    ];
    let changes = StreamHasher::new(EngineProfile::default()).hash(&EventBatch::new(events));
    let removed_blocks = changes.iter().map(|change| match change {
        Change::Removed { hashes, .. } => hashes.len(),
        _ => 0,
    });
    assert_eq!(removed_blocks.collect::<Vec<_>>(), [3, 0, 1, 1, 1, 2]);
}
