//! A unit of a window with small blocks counts only while the engine holds all its parts.

use kvindex_core::command::{Batch, EvictedBlocks, StreamEvents};
use kvindex_core::engine::GroupKind;
use kvindex_core::ids::{Generation, Group};
use kvindex_core::internal::{Version, visits};
use kvindex_core::query::Reason;
use kvindex_core::{
    BatchSeq, BlockRemoved, BlockStored, Command, EngineBlockHash, EventBatch, IndexLimits,
    KvEvent, KvIndex, Query, Tier,
};

use crate::formats::golden;
use crate::rig::{Feed, MODEL, spec, state, stream};
use crate::small_blocks::{Engine, LARGE, SMALL, hash, prompt};

const END: u32 = 5 * LARGE;
/// The end of the window's oldest small block.
const OLDEST: u32 = 3 * LARGE + SMALL;

fn removed(prompt: &[u32], end: u32) -> KvEvent {
    KvEvent::BlockRemoved(BlockRemoved::new(vec![hash(prompt, end)]))
}

fn window_event(
    engine: &Engine,
    prompt: &[u32],
    size: u32,
    range: [u32; 3],
    window: u32,
) -> KvEvent {
    let event = engine.event(prompt, size, range);
    let event = event.with_kind(Some(GroupKind::SlidingWindow));
    KvEvent::BlockStored(event.with_sliding_window(Some(window)))
}

/// Returns an engine with a window of two units, which has served the returned prompt.
fn served() -> (Engine, Vec<u32>) {
    let mut engine = Engine::with_window(2 * LARGE, 0);
    let prompt = prompt(1, END);
    engine.serve(&prompt);
    assert_eq!(engine.find(&prompt).matched_blocks, 5);
    (engine, prompt)
}

/// Returns a prompt that diverges from `other` after `shared` tokens.
fn branch(other: &[u32], shared: u32, number: u32) -> Vec<u32> {
    let mut tokens = prompt(number, other.len() as u32);
    tokens[..shared as usize].copy_from_slice(&other[..shared as usize]);
    tokens
}

fn restart_from_snapshot(engine: &mut Engine) {
    let restored = KvIndex::restore(&engine.index.snapshot(), IndexLimits::default()).unwrap();
    assert_eq!(state(&restored), state(&engine.index));
    engine.index = restored;
}

#[test]
fn every_evicted_part_ends_the_match_until_it_is_stored_again() {
    for part in [OLDEST, END - SMALL] {
        let (mut engine, prompt) = served();
        restart_from_snapshot(&mut engine);
        engine.send(vec![removed(&prompt, part)]);
        assert_eq!(engine.find(&prompt).matched_blocks, 0);

        restart_from_snapshot(&mut engine);
        engine.serve(&branch(&prompt, END - SMALL, 2));
        assert_eq!(engine.find(&prompt).matched_blocks, 5);
    }
}

#[test]
fn part_counts_until_its_last_copy_is_removed() {
    let (mut engine, prompt) = served();
    engine.serve(&branch(&prompt, END - SMALL, 2));
    for expected in [5, 0] {
        engine.send(vec![removed(&prompt, END - SMALL)]);
        assert_eq!(engine.find(&prompt).matched_blocks, expected);
    }
}

#[test]
fn explain_names_the_missing_part() {
    let (mut engine, prompt) = served();
    engine.send(vec![removed(&prompt, OLDEST)]);
    restart_from_snapshot(&mut engine);
    let explained = engine
        .index
        .explain(&Query::tokens(MODEL, &prompt))
        .unwrap();
    let Reason::GroupLacks { group, need } = &explained.workers[0].reason else {
        panic!("{explained:?}");
    };
    assert_eq!(*group, Group(0));
    assert!(need.contains("4 tokens from token 24 on"), "{need}");
}

#[test]
fn work_does_not_grow_with_the_units_that_share_a_part() {
    const PROMPTS: u32 = 20_000;
    let engine = Engine::with_window(LARGE, 0);
    let mut seq = 0;
    // `Engine::send` checks the whole index.
    let mut visits_of = |events| {
        let before = visits::total();
        let batch = EventBatch::new(events);
        _ = engine
            .index
            .apply_batch(&stream("a"), BatchSeq(seq), &batch)
            .unwrap();
        seq += 1;
        visits::total() - before
    };
    let system = prompt(0, LARGE);
    let prompts: Vec<_> = (1..=PROMPTS)
        .map(|number| branch(&system, SMALL, number))
        .collect();
    let serve = |prompt: &Vec<u32>| {
        visits_of(vec![
            engine.small(prompt, LARGE),
            engine.full(prompt, LARGE, 0, LARGE),
        ])
    };
    let costs: Vec<u64> = prompts.iter().map(serve).collect();
    assert!(
        costs[costs.len() - 1] <= 2 * costs[1],
        "{} and {:?}",
        costs[1],
        costs.last()
    );

    let matching = || {
        prompts
            .iter()
            .filter(|it| engine.find(it).matched_blocks == 1)
            .count()
    };
    assert_eq!(matching(), prompts.len());
    _ = visits::take_most_per_lock();
    let copies = vec![hash(&system, SMALL); prompts.len()];
    visits_of(vec![KvEvent::BlockRemoved(BlockRemoved::new(copies))]);
    let most = visits::take_most_per_lock();
    assert!(most < u64::from(PROMPTS), "{most} visits in one step");
    assert_eq!(matching(), 0);
    visits_of(vec![engine.small(&system, LARGE)]);
    assert_eq!(matching(), prompts.len());
    engine.index.internal().check_invariants().unwrap();
}

/// The index stores such an event in slices, which do not end with units.
#[test]
fn long_event_is_cut_into_the_same_units() {
    const UNIT: u32 = 3 * SMALL;
    const TOKENS: u32 = 800 * UNIT;
    let prompt = prompt(1, TOKENS);
    for unit in [340, 342, 343, 683, 800] {
        let mut engine = Engine::with_window(UNIT, 0);
        let window = window_event(&engine, &prompt, SMALL, [0, 0, TOKENS], UNIT);
        engine.send(vec![window, engine.full(&prompt, UNIT, 0, TOKENS)]);
        engine.send(vec![removed(&prompt, unit * UNIT - 2 * SMALL)]);
        let found = engine.find(&prompt[..(unit * UNIT) as usize]);
        assert_eq!(found.matched_blocks, unit as usize - 1);
    }
}

/// The hash of a prompt's last block waits for its lookahead token.
#[test]
fn unit_that_is_split_between_events_has_all_its_parts() {
    const UNIT: u32 = 4 * SMALL;
    let prompt = prompt(1, 2 * UNIT + 1);
    for split in [UNIT + SMALL, 2 * UNIT - SMALL] {
        for evicted in (SMALL..2 * UNIT).step_by(SMALL as usize) {
            let mut engine = Engine::with_window(2 * UNIT, 1);
            for (start, end, unit) in [(0, split, 0), (split, 2 * UNIT, UNIT)] {
                let window = window_event(&engine, &prompt, SMALL, [start, start, end], 2 * UNIT);
                engine.send(vec![window, engine.full(&prompt, UNIT, unit, unit + UNIT)]);
                restart_from_snapshot(&mut engine);
            }
            assert_eq!(engine.find(&prompt).matched_blocks, 2);
            engine.send(vec![removed(&prompt, evicted)]);
            let expected = usize::from(evicted > UNIT);
            assert_eq!(
                engine.find(&prompt).matched_blocks,
                expected,
                "{split}, {evicted}"
            );
        }
    }
}

#[test]
fn group_that_lists_an_incomplete_unit_has_a_doubt_in_place_of_parts() {
    let mut engine = Engine::with_window(2 * LARGE, 0);
    let first = prompt(2, END);
    let drafter = window_event(&engine, &first, SMALL, [0, OLDEST, END], 2 * LARGE);
    engine.send(vec![drafter, engine.full(&first, LARGE, 0, END)]);
    restart_from_snapshot(&mut engine);
    let prompt = prompt(1, END);
    engine.serve(&prompt);
    engine.send(vec![removed(&prompt, OLDEST)]);
    let found = engine.find(&prompt);
    assert_eq!(found.matched_blocks, 5);
    assert!(found.doubts.contains(kvindex_core::Doubt::HiddenStates));
}

/// Returns the tokens that match after the device has evicted the prompt, and the host the chunk
/// that ends at `evicted`.
fn host_match(chunk: u32, evicted: u32) -> usize {
    const BLOCK: u32 = LARGE / 4;
    let mut engine = Engine::with_window(LARGE, 0);
    engine.index.feed(&Command::register(
        spec("a").with_offload_chunk(Some(chunk)),
    ));
    let prompt = prompt(1, 2 * LARGE);
    let window = window_event(&engine, &prompt, BLOCK, [0, LARGE, 2 * LARGE], LARGE);
    engine.send(vec![window, engine.full(&prompt, LARGE, 0, 2 * LARGE)]);
    let on_host = |group, end| {
        let placeholder = BlockStored::new(vec![hash(&prompt, end)], Vec::new(), 0);
        KvEvent::BlockStored(placeholder.with_tier(Tier::Host).with_group(Group(group)))
    };
    let chunk_ends = |size: u32| (size * chunk..=2 * LARGE).step_by((size * chunk) as usize);
    let window_chunks = chunk_ends(BLOCK)
        .filter(|end| *end > LARGE)
        .map(|end| on_host(0, end));
    engine.send(
        window_chunks
            .chain(chunk_ends(LARGE).map(|end| on_host(1, end)))
            .collect(),
    );
    let on_device = BlockRemoved::new(vec![hash(&prompt, 2 * LARGE)]);
    let from_host = BlockRemoved::new(vec![hash(&prompt, evicted)]).with_tier(Tier::Host);
    let events = [on_device.clone().with_group(Group(1)), on_device, from_host];
    engine.send(events.map(KvEvent::BlockRemoved).into());
    engine.find(&prompt).matched_tokens
}

#[test]
fn host_needs_the_chunks_of_a_unit() {
    let all = 2 * LARGE as usize;
    assert_eq!([1, LARGE + 2].map(|end| host_match(1, end)), [all, 0]);
    assert_eq!(
        [LARGE + 2, LARGE + 4].map(|end| host_match(2, end)),
        [all, 0]
    );
}

#[test]
fn part_that_only_the_index_evicts_leaves_its_unit() {
    let (mut engine, prompt) = served();
    let parts: Vec<EngineBlockHash> = vec![hash(&prompt, OLDEST)];
    let evicted = EvictedBlocks::new(stream("a"), Generation(0), Tier::Device, Group(0), parts);
    engine.index.feed(&Command::Evict(evicted));
    restart_from_snapshot(&mut engine);
    assert_eq!(engine.find(&prompt).matched_blocks, 5);
    engine.send(vec![removed(&prompt, OLDEST)]);
    assert_eq!(engine.find(&prompt).matched_blocks, 0);
}

#[test]
fn unit_of_version_1_has_no_parts_until_it_is_stored_again() {
    let mut engine = Engine::with_window(2 * LARGE, 0);
    let prompt = prompt(1, END);
    let events = vec![
        engine.small(&prompt, END),
        engine.full(&prompt, LARGE, 0, END),
    ];
    let mut hasher = engine
        .index
        .stream_hasher(&stream("a"), Generation(0))
        .unwrap();
    let batch = Batch::new(BatchSeq(0), hasher.hash(&EventBatch::new(events)));
    let command = Command::Events(StreamEvents::new(
        stream("a"),
        Generation(0),
        [batch].into(),
    ));
    _ = engine
        .index
        .internal()
        .writer(0)
        .apply(&command, Version(1), None);
    engine.next_seq = 1;
    assert_eq!(engine.index.snapshot()[8], 1);
    engine.send(vec![removed(&prompt, OLDEST)]);
    assert_eq!(engine.find(&prompt).matched_blocks, 5);

    engine.serve(&prompt);
    engine.send(vec![removed(&prompt, OLDEST)]);
    assert_eq!(engine.find(&prompt).matched_blocks, 0);
    assert_eq!(engine.index.snapshot()[8], 2);
}

#[test]
fn snapshot_and_digest_of_parts_version_2() {
    let (mut engine, prompt) = served();
    engine.send(vec![removed(&prompt, OLDEST)]);
    golden("snapshot-parts-v2.bin", &engine.index.snapshot());
    golden(
        "digest-parts-v2.bin",
        &engine.index.internal().digest().to_le_bytes(),
    );
}
