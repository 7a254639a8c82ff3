//! Offload tiers, and repeated announcements that are not new copies: ambiguities in the events,
//! and the doubts that report them.

use kvindex_core::engine::{ClearPolicy, EngineProfile, GroupKind, HiddenIdentity};
use kvindex_core::ids::Group;
use kvindex_core::{
    BlockStored, Command, Doubt, EngineKind, Filter, IndexLimits, KvEvent, KvIndex, Query, Tier,
    WorkerId, WorkerMatch, WorkerSpec,
};

use crate::rig::{Feed, MODEL, Rig, ask, engine_hash, on_host, removed, stored, tokens};

fn worker(change: impl FnOnce(&mut WorkerSpec)) -> Rig {
    let rig = Rig::new(&[]);
    let mut spec = WorkerSpec::new(WorkerId::new("a").unwrap(), MODEL);
    change(&mut spec);
    rig.index.feed(&Command::register(spec));
    rig
}

/// Returns an event of an engine whose events show everything that its hashes cover.
fn store(path: &[u8], from: usize) -> KvEvent {
    KvEvent::BlockStored(stored("a", path, from).with_carries_extra_keys(true))
}

/// Returns an event with an engine hash and no tokens, as sent by vLLM's offloading connector by
/// default.
fn placeholder(path: &[u8]) -> KvEvent {
    KvEvent::BlockStored(
        BlockStored::default()
            .with_block_hashes(vec![engine_hash("a", path)])
            .with_tier(Tier::Host),
    )
}

fn on_tier(rig: &Rig, path: &[u8], tier: &str) -> WorkerMatch {
    let tokens = tokens(path);
    let filter = Filter::default().with_tier(Some(tier));
    let query = Query::tokens(MODEL, &tokens).with_filter(filter);
    rig.index.find(&query).unwrap().workers.remove(0)
}

#[test]
fn placeholder_gets_the_position_of_its_device_copy() {
    for placeholders_first in [false, true] {
        let mut rig = worker(|_| {});
        let mut events = vec![
            vec![store(b"xyz", 0)],
            vec![placeholder(b"xy"), placeholder(b"x")],
        ];
        if placeholders_first {
            events.reverse();
        }
        rig.send("a", events.remove(0));
        if placeholders_first {
            assert!(
                ask(&rig.index, b"xyz")[0]
                    .doubts
                    .contains(Doubt::UnplacedBlocks)
            );
        }
        rig.send("a", events.remove(0));
        rig.index.internal().check_invariants().unwrap();
        let found = on_tier(&rig, b"xyz", "host");
        assert_eq!((found.matched_blocks, found.doubts.is_empty()), (2, true));
        // The host copy stays when the device copy is removed.
        for path in [&b"xyz"[..], b"xy", b"x"] {
            rig.send("a", vec![KvEvent::BlockRemoved(removed("a", path))]);
        }
        assert_eq!(on_tier(&rig, b"xyz", "host").matched_blocks, 2);
        assert_eq!(on_tier(&rig, b"xyz", "device").matched_blocks, 0);
    }
}

#[test]
fn offloaded_blocks_are_placed_in_any_order() {
    let mut rig = worker(|_| {});
    rig.send("a", vec![store(b"xyz", 0)]);
    // An offload job announces its blocks one by one in arbitrary order. All of them are on the
    // device already.
    let outcome = rig.send(
        "a",
        [3, 1, 2]
            .map(|end| on_host(store(&b"xyz"[..end], end - 1)))
            .to_vec(),
    );
    assert_eq!(outcome.orphaned, 0);
    assert_eq!(on_tier(&rig, b"xyz", "host").matched_blocks, 3);
}

#[test]
fn only_complete_chunks_match() {
    // The chunk size is learned from events that always list two blocks, or registered.
    for registered in [None, Some(2)] {
        let mut rig = worker(|spec| spec.offload_chunk = registered);
        rig.send(
            "a",
            vec![
                store(b"xyzwv", 0),
                on_host(store(b"xy", 0)),
                on_host(store(b"xyzw", 2)),
            ],
        );
        assert_eq!(on_tier(&rig, b"xyzwv", "host").matched_blocks, 4);
        assert_eq!(
            on_tier(&rig, b"xyz", "host").matched_blocks,
            2,
            "an incomplete chunk does not match"
        );
        assert_eq!(on_tier(&rig, b"xyz", "device").matched_blocks, 3);
        let both = &ask(&rig.index, b"xyz")[0];
        let tiers: Vec<(usize, usize)> = both
            .tiers
            .iter()
            .map(|t| (t.blocks, t.prefix_blocks))
            .collect();
        assert_eq!(tiers, [(3, 3), (2, 3)]);
        rig.send(
            "a",
            vec![on_host(KvEvent::BlockRemoved(removed("a", b"xyz")))],
        );
        assert_eq!(on_tier(&rig, b"xyzwv", "host").matched_blocks, 2);
    }
    let mut rig = worker(|_| {});
    rig.send(
        "a",
        vec![
            store(b"xyz", 0),
            on_host(store(b"xy", 0)),
            on_host(store(b"xyz", 2)),
        ],
    );
    assert_eq!(
        on_tier(&rig, b"xyz", "host").matched_blocks,
        3,
        "single blocks are not a chunk"
    );
}

#[test]
fn clear_event_adds_doubt_about_offload_tiers() {
    for (policy, left) in [
        (ClearPolicy::Device, 2),
        (ClearPolicy::DeviceAndHost, 0),
        (ClearPolicy::AllTiers, 0),
    ] {
        let mut rig = worker(|spec| spec.cleared = policy);
        rig.send("a", vec![store(b"xy", 0), on_host(store(b"xy", 0))]);
        assert!(ask(&rig.index, b"xy")[0].doubts.is_empty());
        let profile = EngineProfile::default().with_cleared(policy);
        rig.send_as("a", vec![KvEvent::AllBlocksCleared], &profile);
        let found = &ask(&rig.index, b"xy")[0];
        assert_eq!(
            (
                found.matched_blocks,
                found.doubts.contains(Doubt::SilentClear)
            ),
            (left, true),
            "{policy:?}"
        );
        let device = on_tier(&rig, b"xy", "device");
        assert_eq!(
            (device.matched_blocks, device.doubts.is_empty()),
            (0, true),
            "the device is cleared"
        );
        let restored = KvIndex::restore(&rig.index.snapshot(), IndexLimits::default()).unwrap();
        assert_eq!(&ask(&restored, b"xy")[0], found);
        rig.restart("a", 1);
        rig.send("a", vec![store(b"x", 0)]);
        assert!(
            ask(&rig.index, b"x")[0].doubts.is_empty(),
            "the new generation has no doubt"
        );
    }
}

#[test]
fn default_clear_reaches_device_and_host_but_no_other_tier() {
    let on = |tier: Tier| KvEvent::BlockStored(stored("a", b"xy", 0).with_tier(tier));
    for tier in [Tier::Disk, Tier::External] {
        let mut rig = worker(|_| {});
        rig.send(
            "a",
            vec![on(Tier::Device), on(Tier::Host), on(tier.clone())],
        );
        rig.send("a", vec![KvEvent::AllBlocksCleared]);
        let left = ["device", "host", tier.name()];
        assert_eq!(
            left.map(|name| on_tier(&rig, b"xy", name).matched_blocks),
            [0, 0, 2]
        );
    }
}

#[test]
fn default_clear_adds_no_doubt_to_device_matches_without_a_host_tier() {
    let mut rig = worker(|_| {});
    let in_store = KvEvent::BlockStored(stored("a", b"z", 0).with_tier(Tier::External));
    rig.send(
        "a",
        vec![in_store, KvEvent::AllBlocksCleared, store(b"xy", 0)],
    );
    let has_doubt = |path: &[u8]| ask(&rig.index, path)[0].doubts.contains(Doubt::SilentClear);
    assert_eq!([has_doubt(b"xy"), has_doubt(b"z")], [false, true]);
}

/// Sends the events of one request in report mode `full`: its hit is announced again, followed by
/// its new blocks.
fn reported(rig: &mut Rig, hit: &[u8], path: &[u8]) {
    rig.send("a", vec![store(hit, 0), store(path, hit.len())]);
}

#[test]
fn repeated_hits_add_a_doubt_and_count_as_copies() {
    let mut rig = worker(|_| {});
    rig.send("a", vec![store(b"xy", 0)]);
    reported(&mut rig, b"xy", b"xyz");
    assert!(
        ask(&rig.index, b"xy")[0].doubts.is_empty(),
        "one pair may be a coincidence"
    );
    reported(&mut rig, b"xy", b"xyw");
    reported(&mut rig, b"xy", b"xyu");
    reported(&mut rig, b"xyw", b"xywv");
    assert!(
        ask(&rig.index, b"xy")[0]
            .doubts
            .contains(Doubt::RepeatedReports)
    );
    let restored = KvIndex::restore(&rig.index.snapshot(), IndexLimits::default()).unwrap();
    assert_eq!(restored.internal().digest(), rig.index.internal().digest());
    // The same events can announce real copies, so each needs its removal.
    let evict = || KvEvent::BlockRemoved(removed("a", b"xy"));
    rig.send("a", vec![evict(); 4]);
    assert_eq!(ask(&rig.index, b"xy")[0].matched_blocks, 2);
    rig.send("a", vec![evict()]);
    assert_eq!(ask(&rig.index, b"xy")[0].matched_blocks, 1);
    rig.send("a", vec![KvEvent::AllBlocksCleared]);
    assert!(
        ask(&rig.index, b"xy")[0].doubts.is_empty(),
        "a clear removes the doubt"
    );
}

/// A Mamba hybrid computes a document again if it has no state at its end. The next step continues
/// the prompt, and may share the batch.
#[test]
fn recomputed_document_is_not_taken_for_a_reported_hit() {
    let step = |path: &[u8], from: usize| {
        let full = stored("a", path, from).with_carries_extra_keys(true);
        let state = full.clone().with_block_hashes(vec![engine_hash("a", path)]);
        [
            full.with_kind(Some(GroupKind::Full)),
            state.with_group(Group(1)).with_kind(Some(GroupKind::Mamba)),
        ]
        .map(KvEvent::BlockStored)
    };
    let mut rig = worker(|_| {});
    for name in b'a'..b'h' {
        let document = [name, b'x'];
        let first_question = [name, b'x', b'1'];
        let second_question = [name, b'x', b'2'];
        rig.send("a", step(&first_question, 0).into());
        rig.send(
            "a",
            [step(&document, 0), step(&second_question, 2)].concat(),
        );
        // The first question is evicted, with its copy of the document.
        let evicted = [&first_question[..], &document, &document[..1]];
        rig.send(
            "a",
            evicted
                .map(|path| KvEvent::BlockRemoved(removed("a", path)))
                .into(),
        );
        let found = &ask(&rig.index, &[name, b'x', b'3'])[0];
        assert_eq!((found.matched_blocks, found.doubts.is_empty()), (2, true));
    }
}

#[test]
fn copies_of_an_ordinary_engine_are_counted() {
    let mut rig = worker(|_| {});
    rig.send("a", vec![store(b"xy", 0)]);
    for _ in 0..8 {
        // A request that must not read the cache stores everything again in one event.
        rig.send("a", vec![store(b"xy", 0)]);
    }
    for _ in 0..8 {
        rig.send("a", vec![KvEvent::BlockRemoved(removed("a", b"x"))]);
    }
    let found = &ask(&rig.index, b"xy")[0];
    assert_eq!((found.matched_blocks, found.doubts.is_empty()), (2, true));
}

#[test]
fn hidden_identity_adds_doubt_unless_declared_unused() {
    let cases: [(EngineKind, &str, Option<&str>, bool); 6] = [
        (EngineKind::Vllm, "0.33.0", None, false),
        (EngineKind::Vllm, "0.33.0", Some("ad"), true),
        (EngineKind::Vllm, "0.30.0", Some("ad"), false),
        (EngineKind::Vllm, "0.16.0", None, true),
        (EngineKind::Sglang, "0.5.23", None, true),
        (EngineKind::Sglang, "0.5.6", None, true),
    ];
    for (engine, version, lora, doubted) in cases {
        for hidden in [HiddenIdentity::Possible, HiddenIdentity::Unused] {
            let mut rig = worker(|spec| {
                spec.engine = engine;
                spec.engine_version = Some(version.into());
                spec.hidden_identity = hidden;
            });
            let parsed = WorkerSpec::new(WorkerId::new("a").unwrap(), MODEL)
                .with_engine_version(Some(version.into()));
            let profile = EngineProfile::default()
                .with_kind(engine)
                .with_version(parsed.version());
            let mut event = stored("a", b"xy", 0);
            event.carries_extra_keys = version >= "0.17" && engine == EngineKind::Vllm;
            event.lora_name = lora.map(Into::into);
            rig.send_as("a", vec![KvEvent::BlockStored(event)], &profile);
            let tokens = tokens(b"xy");
            let query = Query::tokens(MODEL, &tokens).with_lora(lora);
            let found = rig.index.find(&query).unwrap().workers.remove(0);
            assert_eq!(found.matched_blocks, 2);
            let expected = doubted && hidden == HiddenIdentity::Possible;
            assert_eq!(
                found.doubts.contains(Doubt::HiddenIdentity),
                expected,
                "{engine:?} {version} {lora:?}"
            );
        }
    }
}
