//! Regression tests, each named after the rule that it checks.

use std::collections::BTreeSet;

use kvindex_core::command::{Batch, Change, StoredChain, StreamEvents};
use kvindex_core::engine::{ClearPolicy, EngineProfile, GroupKind, GroupSpec, HiddenIdentity};
use kvindex_core::hash::{ExtraKey, LocalBlockHash};
use kvindex_core::ids::{Generation, Group};
use kvindex_core::internal::ChangeEvent;
use kvindex_core::query::{Reason, Tokens};
use kvindex_core::{
    BatchSeq, BlockStored, Command, Doubt, EngineBlockHash, IndexLimits, KvEvent, KvIndex, Outcome,
    Prompt, Query, Tier, WorkerId, WorkerMatch, WorkerSpec,
};

use crate::rig::{
    BLOCK, Feed, MODEL, Rig, ask, engine_hash, on_host, placed, removed, state, stored, stream,
    tokens,
};

fn spec(change: impl FnOnce(&mut WorkerSpec)) -> Command {
    let mut spec = WorkerSpec::new(WorkerId::new("a").unwrap(), MODEL);
    change(&mut spec);
    Command::register(spec)
}

fn worker(change: impl FnOnce(&mut WorkerSpec)) -> Rig {
    let rig = Rig::new(&[]);
    rig.index.feed(&spec(change));
    rig
}

/// Returns a rig with a worker whose offload tiers store single blocks.
fn offloading() -> Rig {
    worker(|spec| spec.offload_chunk = Some(1))
}

/// Returns an event of an engine whose events show everything that its hashes cover.
fn blocks(path: &[u8], from: usize) -> BlockStored {
    stored("a", path, from).with_carries_extra_keys(true)
}

fn store(path: &[u8], from: usize) -> KvEvent {
    KvEvent::BlockStored(blocks(path, from))
}

fn evict(path: &[u8]) -> KvEvent {
    KvEvent::BlockRemoved(removed("a", path))
}

fn restored(index: &KvIndex) -> KvIndex {
    KvIndex::restore(&index.snapshot(), IndexLimits::default()).unwrap()
}

fn by_tokens(index: &KvIndex, path: &[u8]) -> WorkerMatch {
    index.internal().check_invariants().unwrap();
    ask(index, path).remove(0)
}

fn by_names(index: &KvIndex, names: &[EngineBlockHash], size: u32) -> WorkerMatch {
    let prompt = Prompt::EngineHashes(names);
    let query = Query::new(MODEL, prompt).with_block_size(Some(size));
    index.find(&query).unwrap().workers.remove(0)
}

/// Returns the match by the engine's own hashes.
fn by_engine(index: &KvIndex, path: &[u8]) -> usize {
    let names: Vec<EngineBlockHash> = (1..=path.len())
        .map(|end| engine_hash("a", &path[..end]))
        .collect();
    by_names(index, &names, BLOCK).matched_blocks
}

fn with_salt(index: &KvIndex, path: &[u8], salt: &str) -> WorkerMatch {
    let tokens = tokens(path);
    let prompt = Prompt::tokens(Tokens::Ids(&tokens), Some(salt), &[]);
    let query = Query::tokens(MODEL, &tokens).with_prompt(prompt);
    index.find(&query).unwrap().workers.remove(0)
}

fn doubts(found: &WorkerMatch) -> Vec<Doubt> {
    found.doubts.iter().collect()
}

#[test]
fn offloaded_block_keeps_the_salt_of_its_device_copy() {
    let mut rig = worker(|spec| {
        spec.engine_version = Some("0.33.0".into());
        spec.offload_chunk = Some(1);
    });
    let salted = vec![vec![ExtraKey::Text("s".into())], vec![]];
    // Events of offload connectors have tokens, but never extra keys.
    let events = [KvEvent::BlockStored(
        blocks(b"xy", 0).with_extra_keys(salted),
    )];
    let offloaded = [store(b"x", 0), store(b"xy", 1)].map(on_host);
    rig.send("a", events.into_iter().chain(offloaded).collect());
    for _ in 0..2 {
        let plain = by_tokens(&rig.index, b"xy");
        let salted = with_salt(&rig.index, b"xy", "s");
        assert_eq!((plain.matched_blocks, salted.matched_blocks), (0, 2));
        assert!(plain.doubts.is_empty() && salted.doubts.is_empty());
        // Check again after the blocks were removed from device memory.
        rig.send("a", vec![evict(b"xy"), evict(b"x")]);
    }
}

#[test]
fn offloaded_block_placed_by_tokens_alone_adds_doubt() {
    let mut rig = offloading();
    rig.send("a", vec![on_host(store(b"xy", 0))]);
    let found = by_tokens(&rig.index, b"xy");
    assert_eq!(
        (found.matched_blocks, doubts(&found)),
        (2, vec![Doubt::HiddenIdentity])
    );
}

#[test]
fn only_a_position_from_the_device_is_a_parent_for_device_blocks() {
    let mut rig = offloading();
    let without_parent = KvEvent::BlockStored(blocks(b"xy", 1).with_parent(None));
    rig.send("a", vec![on_host(without_parent)]);
    rig.send(
        "a",
        vec![store(b"v", 0), on_host(store(b"v", 0)), evict(b"v")],
    );
    rig.index = restored(&rig.index);
    rig.send("a", vec![store(b"xyz", 2), store(b"vw", 1)]);
    assert_eq!(by_tokens(&rig.index, b"vw").matched_blocks, 2);
    assert_eq!(
        by_tokens(&rig.index, b"yz").matched_blocks,
        1,
        "only the host's claim"
    );

    rig.send("a", vec![store(b"xy", 0)]);
    assert_eq!(by_tokens(&rig.index, b"xyz").matched_blocks, 3);
    assert_eq!(by_tokens(&rig.index, b"yz").matched_blocks, 0);
}

#[test]
fn offloaded_child_of_a_parent_with_extra_keys_is_unplaced() {
    let mut rig = offloading();
    let ahead = blocks(b"x", 0).with_lookahead(vec![vec![9]]);
    rig.send(
        "a",
        vec![KvEvent::BlockStored(ahead), on_host(store(b"xy", 1))],
    );
    let found = by_tokens(&rig.index, b"xy");
    assert_eq!(
        (found.matched_blocks, doubts(&found)),
        (0, vec![Doubt::UnplacedBlocks])
    );
    assert_eq!(by_engine(&rig.index, b"xy"), 2);
}

#[test]
fn device_event_of_a_parent_applies_to_offloaded_children() {
    let mut rig = offloading();
    // The disk copy is placed by its tokens. The device event then shows that the hash covers more
    // than them.
    let ahead = blocks(b"x", 0).with_lookahead(vec![vec![9]]);
    let on_disk = blocks(b"x", 0).with_tier(Tier::Disk);
    rig.send(
        "a",
        vec![
            KvEvent::BlockStored(on_disk),
            KvEvent::BlockStored(ahead),
            on_host(store(b"xy", 1)),
        ],
    );
    let found = by_tokens(&rig.index, b"xy");
    assert_eq!(
        (found.matched_blocks, doubts(&found)),
        (0, vec![Doubt::UnplacedBlocks])
    );
    assert_eq!(by_engine(&rig.index, b"xy"), 2);
}

#[test]
fn window_needs_at_least_the_last_block() {
    for (window, known) in [(0, false), (1, true)] {
        let mut rig = worker(|_| {});
        let kind = Some(GroupKind::SlidingWindow);
        let event = blocks(b"z", 0)
            .with_kind(kind)
            .with_sliding_window(Some(window));
        rig.send("a", vec![KvEvent::BlockStored(event)]);
        let found = by_tokens(&rig.index, b"xyx");
        assert_eq!(
            (found.matched_blocks, by_engine(&rig.index, b"xyx")),
            (0, 0),
            "window {window}"
        );
        assert_eq!(
            found.doubts.contains(Doubt::UnknownGroups),
            !known,
            "window {window}"
        );
        assert_eq!(
            by_tokens(&rig.index, b"z").matched_blocks,
            1,
            "window {window}"
        );
    }
}

#[test]
fn wrong_registered_block_size_does_not_hide_blocks() {
    let mut rig = worker(|_| {});
    let event = blocks(b"xy", 0)
        .with_block_size(2 * BLOCK)
        .with_block_hashes(vec![engine_hash("a", b"xy")]);
    rig.send("a", vec![KvEvent::BlockStored(event)]);
    assert_eq!(by_tokens(&rig.index, b"xy").matched_tokens, 4);
    let bad = GroupSpec::new(Group(0), GroupKind::Mamba, BLOCK);
    rig.index.feed(&spec(|spec| spec.groups = vec![bad]));
    let found = by_tokens(&rig.index, b"xy");
    assert_eq!((found.matched_tokens, doubts(&found)), (4, vec![]));
    assert_eq!(by_engine(&rig.index, b"xy"), 2);
}

#[test]
fn group_kind_of_an_empty_event_applies_to_existing_chains() {
    // Longer than a run, so that the walk must skip a run that was removed completely.
    let path: Vec<u8> = (0..5000).map(|i| b'a' + (i % 23) as u8).collect();
    let mut rig = worker(|_| {});
    rig.send("a", vec![store(&path, 0)]);
    rig.send("a", (1..=4096).map(|end| evict(&path[..end])).collect());
    assert_eq!(by_tokens(&rig.index, &path).matched_blocks, 0);
    let kind = Some(GroupKind::SlidingWindow);
    let sliding_window = Some(5);
    let empty = blocks(b"x", 0)
        .with_block_hashes(Vec::new())
        .with_kind(kind)
        .with_sliding_window(sliding_window);
    rig.send("a", vec![KvEvent::BlockStored(empty)]);
    assert_eq!(
        (
            by_tokens(&rig.index, &path).matched_blocks,
            by_engine(&rig.index, &path)
        ),
        (5000, 5000)
    );
    assert_eq!(ask(&restored(&rig.index), &path), ask(&rig.index, &path));
}

#[test]
fn match_shortened_by_a_guessed_chunk_adds_doubt() {
    for (registered, expected) in [
        (None, (0, vec![Doubt::GuessedChunk])),
        (Some(3), (0, vec![])),
    ] {
        let mut rig = worker(|spec| {
            spec.offload_chunk = registered;
            spec.hidden_identity = HiddenIdentity::Unused;
        });
        rig.send("a", vec![on_host(store(b"xyz", 0))]);
        let found = by_tokens(&rig.index, b"xyw");
        assert_eq!((found.matched_blocks, doubts(&found)), expected);
        assert!(
            by_tokens(&rig.index, b"xyz").doubts.is_empty(),
            "the chunk is complete"
        );
    }
}

#[test]
fn group_announced_only_by_placeholders_counts() {
    let mut rig = offloading();
    let hold = |path| {
        let block_hashes = vec![engine_hash("a", path)];
        let event = BlockStored::default()
            .with_block_hashes(block_hashes)
            .with_group(Group(1));
        on_host(KvEvent::BlockStored(event))
    };
    rig.send(
        "a",
        vec![
            store(b"xy", 0),
            on_host(store(b"x", 0)),
            hold(b"xy"),
            hold(b"x"),
            evict(b"xy"),
        ],
    );
    let found = by_tokens(&rig.index, b"xy");
    assert_eq!(
        (found.matched_blocks, by_engine(&rig.index, b"xy")),
        (1, 1),
        "group 0 has one block"
    );
    assert_eq!(doubts(&found), [Doubt::UnknownGroups]);
}

#[test]
fn tier_with_larger_blocks_does_not_shorten_matches() {
    let mut rig = offloading();
    let block_hashes = vec![engine_hash("a", b"xy"), engine_hash("a", b"xyzw")];
    let large = blocks(b"xyzw", 0)
        .with_block_size(2 * BLOCK)
        .with_block_hashes(block_hashes);
    rig.send("a", vec![store(b"xyzw", 0)]);
    rig.send("a", vec![on_host(KvEvent::BlockStored(large))]);
    assert_eq!(
        (
            by_tokens(&rig.index, b"xyzw").matched_blocks,
            by_engine(&rig.index, b"xyzw")
        ),
        (4, 4)
    );
    let state = blocks(b"xyzw", 0)
        .with_group(Group(1))
        .with_kind(Some(GroupKind::Mamba))
        .with_block_hashes(vec![engine_hash("a", b"xyzw")]);
    rig.send("a", vec![KvEvent::BlockStored(state)]);
    assert_eq!(
        (
            by_tokens(&rig.index, b"xyzw").matched_blocks,
            by_engine(&rig.index, b"xyzw")
        ),
        (4, 4)
    );
}

#[test]
fn event_with_another_block_size_keeps_existing_matches() {
    let mut rig = worker(|_| {});
    rig.send("a", vec![store(b"xyxy", 0)]);
    let block_hashes = vec![EngineBlockHash(5)];
    let other = blocks(b"zz", 0)
        .with_block_size(2 * BLOCK)
        .with_block_hashes(block_hashes);
    rig.send("a", vec![KvEvent::BlockStored(other)]);
    let old = by_tokens(&rig.index, b"xyxy");
    let new = by_tokens(&rig.index, b"zz");
    assert_eq!((old.matched_tokens, old.block_size), (8, BLOCK));
    assert_eq!((new.matched_tokens, new.block_size), (4, 2 * BLOCK));
    assert_eq!(
        by_names(&rig.index, &[EngineBlockHash(5)], 2 * BLOCK).matched_blocks,
        1
    );
}

#[test]
fn no_silent_clear_doubt_if_the_device_holds_the_match() {
    let mut rig = worker(|spec| spec.cleared = ClearPolicy::Device);
    let profile = EngineProfile::default().with_cleared(ClearPolicy::Device);
    rig.send_as(
        "a",
        vec![
            store(b"x", 0),
            on_host(store(b"x", 0)),
            KvEvent::AllBlocksCleared,
        ],
        &profile,
    );
    assert!(
        by_tokens(&rig.index, b"x")
            .doubts
            .contains(Doubt::SilentClear)
    );
    rig.send("a", vec![on_host(evict(b"x")), store(b"xy", 0)]);
    let found = by_tokens(&rig.index, b"xy");
    assert_eq!((found.matched_blocks, doubts(&found)), (2, vec![]));
}

/// Sends one run of a one-unit chain for each (group, units per block).
fn send_runs(rig: &mut Rig, strides: &[u32]) -> Outcome {
    let run = |(group, hashes_per_block): (u16, &u32)| {
        Change::Stored(
            StoredChain::new(
                1,
                vec![EngineBlockHash(1)].into(),
                vec![LocalBlockHash(1)].into(),
            )
            .with_hashes_per_block(*hashes_per_block)
            .with_group(Group(group)),
        )
    };
    let batch = Batch::new(BatchSeq(0), (0..).zip(strides).map(run).collect());
    let events = StreamEvents::new(stream("a"), Generation(0), vec![batch].into()).with_at_ms(1);
    rig.index.apply(&Command::Events(events))
}

#[test]
fn groups_without_a_common_boundary_match_nothing() {
    let names = [EngineBlockHash(1); 5000];
    // The least common multiple of the first set exceeds 64 bits. That of the second set would wrap
    // around to 0.
    let primes = [4093, 4091, 4079, 4073, 4057, 4051, 4049];
    let wrapping = [1_896_708_011, 1_715_386_105, 3_110_759_427, 2_958_137_563];
    for (strides, refused) in [(&primes[..], 0), (&wrapping[..], 4)] {
        let mut rig = worker(|_| {});
        assert_eq!(send_runs(&mut rig, strides).refused, refused, "{strides:?}");
        assert_eq!(
            by_tokens(&rig.index, &[1; 2500]).matched_blocks,
            0,
            "{strides:?}"
        );
        assert_eq!(
            by_names(&rig.index, &names, 1).matched_blocks,
            0,
            "{strides:?}"
        );
    }
}

#[test]
fn order_of_joined_orphans_survives_a_snapshot() {
    let mut states = Vec::new();
    for [first, second] in [[b"xz", b"xy"], [b"xy", b"xz"]] {
        let mut rig = worker(|_| {});
        rig.send("a", vec![store(first, 1), store(second, 1)]);
        let mut twin = Rig {
            index: restored(&rig.index),
            now_ms: rig.now_ms,
        };
        for rig in [&mut rig, &mut twin] {
            assert_eq!(rig.send("a", vec![store(b"x", 0)]).joined, 2);
            states.push(state(&rig.index));
        }
    }
    assert!(states.iter().all(|other| *other == states[0]));
}

#[test]
fn explain_names_only_a_group_with_missing_blocks() {
    let mut rig = worker(|_| {});
    let event = |group, kind, sliding_window, n| {
        let group = Group(group);
        let kind = Some(kind);
        KvEvent::BlockStored(
            blocks(&b"xyz"[..n], 0)
                .with_group(group)
                .with_kind(kind)
                .with_sliding_window(sliding_window),
        )
    };
    let window = event(1, GroupKind::SlidingWindow, Some(5), 3);
    rig.send(
        "a",
        vec![
            event(0, GroupKind::Full, None, 3),
            window,
            event(2, GroupKind::Mamba, None, 1),
        ],
    );
    let tokens = tokens(b"xyz");
    let query = Query::tokens(MODEL, &tokens);
    let explained = rig.index.explain(&query).unwrap().workers.remove(0);
    assert_eq!(explained.broke_at, Some(1));
    let need = "the state at a boundary (mamba)".to_owned();
    assert_eq!(
        explained.reason,
        Reason::GroupLacks {
            group: Group(2),
            need
        }
    );
}

#[test]
fn change_events_report_one_position_per_engine_hash() {
    let mut rig = worker(|_| {});
    let twice = blocks(b"xy", 0).with_block_hashes(vec![EngineBlockHash(1); 2]);
    let command = rig.next_batch("a", vec![KvEvent::BlockStored(twice)]);
    let mut seen = BTreeSet::new();
    rig.index
        .internal()
        .apply_observed(&command, &mut |notice| match notice {
            ChangeEvent::Stored { blocks, .. } => seen.extend(blocks.iter().map(|block| block.0)),
            ChangeEvent::Removed { block, .. } => assert!(seen.remove(&block.0)),
            _ => {}
        });
    let held: BTreeSet<u64> = placed(&rig.index).map(|block| block.hash.0).collect();
    assert_eq!((seen.len(), seen), (1, held));
}

#[test]
fn engine_hash_in_two_namespaces_keeps_its_position() {
    // The adapter's chain continues a block of the other namespace, or an unknown one.
    for parent in [engine_hash("a", b"x"), EngineBlockHash(77)] {
        let lora_name = Some("adapter".to_owned());
        let adapted = blocks(b"xyz", 1)
            .with_lora_name(lora_name)
            .with_parent(Some(parent));
        for (order, held) in [
            ([store(b"xyz", 0), KvEvent::BlockStored(adapted.clone())], 3),
            ([KvEvent::BlockStored(adapted), store(b"x", 0)], 1),
        ] {
            let mut rig = worker(|_| {});
            rig.send("a", order.to_vec());
            assert_eq!(by_tokens(&rig.index, b"xyz").matched_blocks, held);
            assert_eq!(
                restored(&rig.index).internal().digest(),
                rig.index.internal().digest()
            );
        }
    }
}

#[test]
fn unproven_hashes_are_not_missing_if_the_real_prefix_is_known() {
    let mut rig = worker(|_| {});
    // The parent of block `ab` was never announced, so that block has no position.
    rig.send("a", vec![store(b"xy", 0), store(b"ab", 1)]);
    let child = StoredChain::new(
        BLOCK,
        vec![EngineBlockHash(1)].into(),
        vec![LocalBlockHash(1)].into(),
    );
    let unproven = EngineBlockHash(77);
    let missing_before = |path: &[u8]| {
        let prefix = [unproven, engine_hash("a", path)];
        let index = rig.index.internal();
        index.missing_engine_hashes(&stream("a"), &child, &prefix)
    };
    assert_eq!(missing_before(b"xy"), []);
    assert_eq!(missing_before(b"ab"), [unproven]);
}
