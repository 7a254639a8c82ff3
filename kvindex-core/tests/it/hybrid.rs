//! Hybrid models: effects of single events of several KV-cache groups. For random events see
//! `layouts.rs`.

use kvindex_core::engine::GroupKind;
use kvindex_core::hash::BlockHasher;
use kvindex_core::ids::Group;
use kvindex_core::{
    BlockStored, Doubt, IndexLimits, KvEvent, KvIndex, Query, SequenceHash, Tier, WorkerMatch,
};

use crate::rig::{
    BLOCK, MODEL, Rig, ask, by_hashes, compare_lengths, engine_hash, find_checked, host_tokens,
    tokens,
};

fn one(
    group: u16,
    kind: Option<GroupKind>,
    path: &[u8],
    ends: &[usize],
    units: usize,
) -> BlockStored {
    BlockStored::new(
        ends.iter()
            .map(|end| engine_hash("a", &path[..*end]))
            .collect(),
        tokens(&path[..units]),
        BLOCK,
    )
    .with_group(Group(group))
    .with_kind(kind)
}

fn only(rig: &Rig, path: &[u8]) -> WorkerMatch {
    ask(&rig.index, path).remove(0)
}

#[test]
fn group_without_blocks_prevents_a_match() {
    let mut rig = Rig::new(&["a"]);
    let full = one(0, Some(GroupKind::Full), b"xyz", &[1, 2, 3], 3);
    let window =
        one(1, Some(GroupKind::SlidingWindow), b"xyz", &[], 3).with_sliding_window(Some(5));
    rig.send(
        "a",
        vec![KvEvent::BlockStored(full), KvEvent::BlockStored(window)],
    );
    assert_eq!(only(&rig, b"xyz").matched_blocks, 0);
}

#[test]
fn peer_can_pull_only_what_all_groups_have_on_the_host() {
    let mut rig = Rig::new(&["a"]);
    let full = |end: usize| one(0, Some(GroupKind::Full), b"xyz", &[1, 2, 3][..end], end);
    let window = |end: usize| {
        one(
            1,
            Some(GroupKind::SlidingWindow),
            b"xyz",
            &[1, 2, 3][..end],
            end,
        )
        .with_sliding_window(Some(5))
    };
    let mut blocks_on_host_after = |events: Vec<BlockStored>| {
        rig.send("a", events.into_iter().map(KvEvent::BlockStored).collect());
        host_tokens(&rig.index, &Query::tokens(MODEL, &tokens(b"xyz")), "a") / BLOCK as usize
    };
    assert_eq!(blocks_on_host_after(vec![full(3), window(3)]), 0);
    assert_eq!(blocks_on_host_after(vec![full(3).with_tier(Tier::Host)]), 0);
    assert_eq!(
        blocks_on_host_after(vec![window(2).with_tier(Tier::Host)]),
        2
    );
    assert_eq!(
        blocks_on_host_after(vec![window(3).with_tier(Tier::Host)]),
        3
    );
}

#[test]
fn group_of_unknown_kind_needs_every_block_and_adds_doubt() {
    let mut rig = Rig::new(&["a"]);
    let groups = [
        one(0, None, b"xyz", &[1, 2, 3], 3),
        one(1, None, b"xyz", &[1, 2], 2),
    ];
    rig.send("a", groups.into_iter().map(KvEvent::BlockStored).collect());
    let found = only(&rig, b"xyz");
    assert_eq!(found.matched_blocks, 2);
    assert!(found.doubts.contains(Doubt::UnknownGroups));
}

#[test]
fn single_window_group_matches_across_gaps() {
    let mut rig = Rig::new(&["a"]);
    let path = b"xyzxyz";
    let all = one(
        0,
        Some(GroupKind::SlidingWindow),
        path,
        &[1, 2, 3, 4, 5, 6],
        6,
    );
    rig.send(
        "a",
        vec![KvEvent::BlockStored(all.with_sliding_window(Some(5)))],
    );
    for end in [1, 2, 3] {
        rig.remove("a", std::str::from_utf8(&path[..end]).unwrap());
    }
    assert_eq!(
        only(&rig, path).matched_blocks,
        6,
        "the window reaches back two blocks"
    );
    compare_lengths(&rig.index, path);
    assert_eq!(only(&rig, &path[..4]).matched_blocks, 0);
    let restored = KvIndex::restore(&rig.index.snapshot(), IndexLimits::default()).unwrap();
    assert_eq!(ask(&restored, path)[0].matched_blocks, 6);
}

#[test]
fn groups_with_different_block_sizes_match_across_batches() {
    let mut rig = Rig::new(&["a"]);
    let coarse = BlockStored::new(vec![engine_hash("a", b"xy")], tokens(b"xy"), 2 * BLOCK)
        .with_kind(Some(GroupKind::Full));
    rig.send("a", vec![KvEvent::BlockStored(coarse)]);
    assert_eq!(only(&rig, b"xy").matched_tokens, 4);
    // A group with smaller blocks is announced later.
    rig.send(
        "a",
        vec![KvEvent::BlockStored(one(
            1,
            Some(GroupKind::Mamba),
            b"xy",
            &[1],
            1,
        ))],
    );
    rig.index.internal().check_invariants().unwrap();
    assert_eq!(
        only(&rig, b"xy").matched_tokens,
        2,
        "the block serves the state inside it"
    );
    rig.send(
        "a",
        vec![KvEvent::BlockStored(one(
            1,
            Some(GroupKind::Mamba),
            b"xy",
            &[1, 2],
            2,
        ))],
    );
    let found = only(&rig, b"xy");
    assert_eq!((found.block_size, found.matched_tokens), (BLOCK, 4));
}

#[test]
fn hashes_of_large_blocks_match_when_a_group_has_smaller_ones() {
    let mut rig = Rig::new(&["a"]);
    let large =
        |group| one(group, Some(GroupKind::Full), b"xy", &[2], 2).with_block_size(2 * BLOCK);
    rig.send(
        "a",
        vec![
            KvEvent::BlockStored(large(0)),
            KvEvent::BlockStored(large(1)),
        ],
    );
    rig.send(
        "a",
        vec![KvEvent::BlockStored(one(
            1,
            Some(GroupKind::Full),
            b"z",
            &[1],
            1,
        ))],
    );
    let hashes = [SequenceHash::chain(
        None,
        BlockHasher::new().local(&tokens(b"xy"), &[]),
    )];
    let found = find_checked(&rig.index, &by_hashes(&hashes, 2 * BLOCK));
    assert_eq!(
        found
            .lengths
            .iter()
            .map(|(_, tokens)| tokens)
            .collect::<Vec<_>>(),
        [2 * BLOCK as usize]
    );
}

#[test]
fn explain_names_the_group_that_ends_the_match() {
    let mut rig = Rig::new(&["a"]);
    let full = one(0, Some(GroupKind::Full), b"xyz", &[1, 2, 3], 3);
    let state = one(1, Some(GroupKind::Mamba), b"xyz", &[1], 1);
    rig.send(
        "a",
        vec![KvEvent::BlockStored(full), KvEvent::BlockStored(state)],
    );
    let tokens = tokens(b"xyz");
    let why = rig.index.explain(&Query::tokens(MODEL, &tokens)).unwrap();
    assert_eq!(why.workers[0].broke_at, Some(1));
    let reason = why.workers[0].reason.to_string();
    assert_eq!(
        reason,
        "KV-cache group 1 lacks the data for a longer match: the state at a boundary (mamba)"
    );
    // If the full-attention group's block is missing too, that is the reported reason.
    rig.remove("a", "xy");
    let why = rig.index.explain(&Query::tokens(MODEL, &tokens)).unwrap();
    assert!(
        why.workers[0]
            .reason
            .to_string()
            .starts_with("removed from device"),
        "{:?}",
        why.workers[0]
    );
}
