//! One rule per test: copies, gaps in chains, orphans, engine hashes, generations, lost batches,
//! limits.

use kvindex_core::command::GapPolicy;
use kvindex_core::engine::{ClearPolicy, EngineProfile};
use kvindex_core::ids::{Generation, Registration};
use kvindex_core::query::Tokens;
use kvindex_core::{
    BlockStored, Command, Coverage, EngineBlockHash, IndexLimits, KvEvent, KvIndex, Prompt, Query,
    QueryError, SequenceHash, WorkerId, WorkerSpec,
};

use crate::rig::{Feed, MODEL, Rig, engine_hash, stored, stream, tokens};

#[test]
fn physical_copies_are_counted() {
    let mut rig = Rig::new(&["a"]);
    rig.store("a", "xyz", 0);
    rig.store("a", "xyz", 0);
    rig.remove("a", "x");
    assert_eq!(
        rig.hit("a", "xyz"),
        3,
        "one of two copies of the first block is left"
    );
    rig.remove("a", "x");
    assert_eq!(rig.hit("a", "xyz"), 0);
    assert_eq!(rig.remove("a", "x").removed_unknown, 1);
}

#[test]
fn removal_affects_only_one_worker() {
    let mut rig = Rig::new(&["a", "b"]);
    rig.store("a", "xyz", 0);
    rig.store("b", "xyz", 0);
    rig.remove("a", "xy");
    assert_eq!((rig.hit("a", "xyz"), rig.hit("b", "xyz")), (1, 3));
}

#[test]
fn refilled_gap_restores_the_whole_prefix() {
    let mut rig = Rig::new(&["a", "b"]);
    rig.store("a", "abcdefghij", 0);
    rig.store("b", "abcdefghij", 0);
    rig.remove("a", "abcd");
    assert_eq!(
        (rig.hit("a", "abcdefghij"), rig.hit("b", "abcdefghij")),
        (3, 10)
    );
    rig.send("a", vec![KvEvent::BlockStored(one(b"abcd"))]);
    assert_eq!(rig.hit("a", "abcdefghij"), 10);
}

fn one(path: &[u8]) -> BlockStored {
    stored("a", path, path.len() - 1)
}

#[test]
fn children_may_arrive_before_their_parents() {
    let mut rig = Rig::new(&["a"]);
    assert_eq!(rig.store("a", "wxyz", 2).orphaned, 2);
    assert_eq!(rig.store("a", "wx", 1).orphaned, 1);
    assert_eq!(rig.hit("a", "wxyz"), 0);
    let outcome = rig.store("a", "w", 0);
    assert_eq!(outcome.joined, 3);
    assert_eq!(rig.hit("a", "wxyz"), 4);
    assert_eq!(rig.index.stats().orphans, 0);
}

#[test]
fn a_removed_orphan_is_not_joined() {
    let mut rig = Rig::new(&["a"]);
    rig.store("a", "xyz", 2);
    rig.remove("a", "xyz");
    rig.store("a", "xy", 0);
    assert_eq!(rig.hit("a", "xyz"), 2);
    rig.index.internal().check_invariants().unwrap();
}

#[test]
fn block_is_held_until_all_its_hashes_are_removed() {
    let mut rig = Rig::new(&["a"]);
    rig.store("a", "xy", 0);
    let mut other = stored("a", b"xy", 0);
    other.block_hashes = vec![EngineBlockHash(1), EngineBlockHash(2)];
    rig.send("a", vec![KvEvent::BlockStored(other)]);
    rig.remove("a", "x");
    assert_eq!(
        rig.hit("a", "xy"),
        2,
        "the other engine hash still holds it"
    );
    let gone = kvindex_core::BlockRemoved::new(vec![EngineBlockHash(1)]);
    rig.send("a", vec![KvEvent::BlockRemoved(gone)]);
    assert_eq!(rig.hit("a", "xy"), 0);
    rig.index.internal().check_invariants().unwrap();
}

#[test]
fn blocks_without_tokens_are_known_by_engine_hash_only() {
    let mut rig = Rig::new(&["a"]);
    let placeholder = stored("a", b"x", 0)
        .with_token_ids(vec![])
        .with_block_size(0);
    rig.send("a", vec![KvEvent::BlockStored(placeholder)]);
    assert_eq!(rig.hit("a", "x"), 0);
    assert_eq!(rig.index.stats().entries, 1);
    rig.store("a", "x", 0);
    assert_eq!(rig.hit("a", "x"), 1, "placed when the tokens arrive");
    rig.remove("a", "x");
    assert_eq!(rig.hit("a", "x"), 1, "two copies were announced");
}

#[test]
fn a_new_generation_clears_and_an_old_one_is_ignored() {
    let mut rig = Rig::new(&["a"]);
    rig.store("a", "xy", 0);
    let late = rig.next_batch("a", vec![KvEvent::BlockStored(stored("a", b"xyz", 0))]);
    assert_eq!(rig.restart("a", 1).generations, 1);
    assert_eq!(rig.hit("a", "xy"), 0);
    assert_eq!(rig.index.apply(&late).stale, 1);
    let stamp = rig.index.stream(&stream("a")).unwrap();
    assert_eq!(
        (stamp.generation, stamp.applied, stamp.coverage),
        (Generation(1), None, Coverage::Complete)
    );
}

#[test]
fn clearing_all_tiers_after_a_gap_restores_complete_coverage() {
    for (policy, left, coverage) in [
        (GapPolicy::Purge, 0, Coverage::Incomplete),
        (GapPolicy::KeepAsSuspect, 2, Coverage::Suspect),
    ] {
        let mut rig = Rig::new(&["a"]);
        rig.store("a", "xy", 0);
        let gap = Command::Gap {
            stream: stream("a"),
            generation: Generation(0),
            first: kvindex_core::BatchSeq(1),
            last: kvindex_core::BatchSeq(4),
            policy,
            at_ms: 5,
            registration: Registration::default(),
        };
        rig.index.feed(&gap);
        assert_eq!(rig.hit("a", "xy"), left);
        assert_eq!(rig.ask("xy")[0].stream.coverage, coverage);
        assert_eq!(
            rig.ask("xy")[0].stream.applied,
            Some(kvindex_core::BatchSeq(4))
        );
        rig.send("a", vec![KvEvent::AllBlocksCleared]);
        assert_eq!(
            rig.ask("xy")[0].stream.coverage,
            Coverage::Incomplete,
            "other tiers may lack blocks"
        );
        let profile = EngineProfile::default().with_cleared(ClearPolicy::AllTiers);
        rig.send_as("a", vec![KvEvent::AllBlocksCleared], &profile);
        assert_eq!(rig.ask("xy")[0].stream.coverage, Coverage::Complete);
        rig.send("a", vec![KvEvent::AllBlocksCleared]);
        assert_eq!(
            rig.ask("xy")[0].stream.coverage,
            Coverage::Complete,
            "nothing was missed since"
        );
    }
}

/// Regression test: lost batches had stored blocks in host memory, which a clear of the device does
/// not remove. The stream was reported as complete although matches were too short.
#[test]
fn device_clear_after_a_gap_leaves_coverage_incomplete() {
    let mut rig = Rig::new(&["a"]);
    rig.store("a", "x", 0);
    rig.index.feed(&Command::Gap {
        stream: stream("a"),
        generation: Generation(0),
        first: kvindex_core::BatchSeq(1),
        last: kvindex_core::BatchSeq(1),
        policy: GapPolicy::Purge,
        at_ms: 5,
        registration: Registration(0),
    });
    // An imported or restored stream must report the same coverage.
    let shared = KvIndex::default();
    shared
        .import(&rig.index.export(&[WorkerId::new("a").unwrap()]))
        .unwrap();
    let restored = KvIndex::restore(&rig.index.snapshot(), IndexLimits::default()).unwrap();
    let twins = [shared, restored].map(|index| Rig {
        index,
        now_ms: rig.now_ms,
    });
    for mut rig in [rig].into_iter().chain(twins) {
        rig.send("a", vec![KvEvent::AllBlocksCleared]);
        assert_eq!(rig.ask("x")[0].stream.coverage, Coverage::Incomplete);
        rig.restart("a", 1);
        rig.send("a", vec![KvEvent::AllBlocksCleared]);
        assert_eq!(
            rig.ask("x")[0].stream.coverage,
            Coverage::Complete,
            "the new generation lost nothing"
        );
    }
}

#[test]
fn excess_orphans_are_stored_but_not_joined() {
    let limits = IndexLimits::default().with_max_orphans_per_owner(2);
    let mut rig = Rig {
        index: KvIndex::new(limits),
        now_ms: 0,
    };
    rig.index.feed(&Command::register(WorkerSpec::new(
        WorkerId::new("a").unwrap(),
        MODEL,
    )));
    let outcome = rig.store("a", "vwxyz", 1);
    assert_eq!((outcome.orphaned, outcome.unjoinable), (2, 2));
    rig.store("a", "v", 0);
    assert_eq!(rig.hit("a", "vwxyz"), 3);
    rig.index.internal().check_invariants().unwrap();
}

#[test]
fn unknown_workers_are_ignored_and_counted() {
    let mut rig = Rig::new(&[]);
    assert_eq!(rig.store("nobody", "x", 0).unknown_worker, 1);
    let gone = Command::Unregister {
        worker: WorkerId::new("nobody").unwrap(),
    };
    assert_eq!(rig.index.apply(&gone), kvindex_core::Outcome::default());
}

#[test]
fn queries_match_only_their_own_namespace() {
    let mut rig = Rig::new(&["a"]);
    rig.store("a", "xy", 0);
    let tokens = tokens(b"xy");
    let base = Query::tokens(MODEL, &tokens);
    let hit = |query: &Query<'_>| {
        let found = rig.index.find(query).unwrap();
        found.workers.iter().map(|w| w.matched_blocks).max()
    };
    assert_eq!(hit(&base), Some(2));
    assert_eq!(hit(&base.clone().with_lora(Some("l"))), Some(0));
    assert_eq!(hit(&base.clone().with_model("n")), None);
    assert_eq!(hit(&base.clone().with_tenant("t")), None);
    assert_eq!(hit(&base.clone().with_block_size(Some(4))), Some(0));
}

#[test]
fn all_prompt_forms_give_the_same_match() {
    let mut rig = Rig::new(&["a"]);
    rig.store("a", "xyz", 0);
    let ids = tokens(b"xyw");
    let packed: Vec<u8> = ids.iter().flat_map(|t| t.to_le_bytes()).collect();
    let mut before = None;
    let mut hasher = kvindex_core::hash::BlockHasher::new();
    let sequence: Vec<SequenceHash> = ids
        .chunks(2)
        .map(|block| {
            before = Some(SequenceHash::chain(before, hasher.local(block, &[])));
            before.unwrap()
        })
        .collect();
    let engine: Vec<_> = (1..=3).map(|n| engine_hash("a", &b"xyw"[..n])).collect();
    let base = Query::tokens(MODEL, &ids).with_block_size(Some(2));
    let le = Prompt::tokens(Tokens::LeBytes(&packed), None, &[]);
    for prompt in [
        base.prompt,
        le,
        Prompt::SequenceHashes(&sequence),
        Prompt::EngineHashes(&engine),
    ] {
        let query = base.clone().with_prompt(prompt);
        let found = rig.index.find(&query).unwrap();
        assert_eq!(
            (found.prompt_tokens, found.workers[0].matched_tokens),
            (6, 4),
            "{prompt:?}"
        );
    }
}

#[test]
fn invalid_queries_return_specific_errors() {
    let index = KvIndex::default();
    let base = Query::tokens(MODEL, &[]);
    let refused = |query: &Query<'_>| index.find(query).unwrap_err();
    let hashes = base
        .clone()
        .with_prompt(Prompt::SequenceHashes(&[SequenceHash(1)]));
    assert_eq!(refused(&hashes), QueryError::NoBlockSize);
    assert_eq!(
        refused(&base.clone().with_block_size(Some(0))),
        QueryError::BlockSize(0)
    );
    let torn = Prompt::tokens(Tokens::LeBytes(&[1, 2, 3]), None, &[]);
    assert_eq!(
        refused(&base.clone().with_prompt(torn)),
        QueryError::MisalignedTokens(3)
    );
    let long = vec![0u8; (kvindex_core::limits::MAX_PROMPT_TOKENS + 1) * 4];
    let long = Prompt::tokens(Tokens::LeBytes(&long), None, &[]);
    assert!(
        refused(&base.with_prompt(long))
            .to_string()
            .contains("the limit is")
    );
}

/// Chains longer than a run, with branches in the middle and repeated stores, stay complete.
#[test]
fn chains_longer_than_a_run_match_completely() {
    let mut rig = Rig::new(&["a", "b"]);
    let long: String = (0..10_000)
        .map(|i| if i % 3 == 0 { 'x' } else { 'y' })
        .collect();
    let branch = format!("{}zz", &long[..5000]);
    rig.store("a", &long, 0);
    rig.store("b", &branch, 0);
    assert_eq!((rig.hit("a", &long), rig.hit("b", &long)), (10_000, 5000));
    assert_eq!((rig.hit("a", &branch), rig.hit("b", &branch)), (5000, 5002));
    rig.remove("a", &long[..4096]);
    assert_eq!(rig.hit("a", &long), 4095);
    rig.store("a", &long[..4096], 4095);
    assert_eq!(rig.hit("a", &long), 10_000);
    rig.index.internal().check_invariants().unwrap();
}

/// Regression test: an offloaded block arrived before its parent, which was then stored on the
/// device.
#[test]
fn a_block_on_host_finds_its_parent_on_the_device() {
    let mut rig = Rig::new(&["a"]);
    let child = crate::rig::on_host(KvEvent::BlockStored(one(b"xy")));
    rig.send("a", vec![child]);
    rig.store("a", "x", 0);
    assert_eq!(rig.hit("a", "xy"), 2);
}

#[test]
fn number_of_tiers_per_stream_is_limited() {
    let mut rig = Rig::new(&["a"]);
    let mut refused = 0;
    for i in 0..300 {
        let tier = kvindex_core::Tier::Other(format!("tier-{i}"));
        let event = stored("a", b"x", 0).with_tier(tier);
        refused += rig.send("a", vec![KvEvent::BlockStored(event)]).refused;
    }
    assert_eq!(
        refused,
        300 - kvindex_core::limits::MAX_OWNERS_PER_STREAM as u64
    );
    assert_eq!(rig.ask("x")[0].stream.coverage, Coverage::Incomplete);
}

/// Regression test: the second position of a repeated engine hash had an owner, but no engine hash.
#[test]
fn repeated_engine_hash_in_one_event_can_be_removed() {
    let mut rig = Rig::new(&["a", "b"]);
    let twice = stored("a", b"xxy", 0).with_block_hashes(vec![
        EngineBlockHash(7),
        EngineBlockHash(7),
        EngineBlockHash(9),
    ]);
    rig.send("a", vec![KvEvent::BlockStored(twice)]);
    rig.index.internal().check_invariants().unwrap();
    let hashes = vec![EngineBlockHash(7), EngineBlockHash(7), EngineBlockHash(9)];
    let gone = kvindex_core::BlockRemoved::new(hashes);
    rig.send("a", vec![KvEvent::BlockRemoved(gone)]);
    let stats = rig.index.stats();
    assert_eq!((stats.entries, stats.blocks), (0, 0));
    rig.index.feed(&Command::Unregister {
        worker: WorkerId::new("a").unwrap(),
    });
    rig.store("b", "x", 0);
    assert_eq!(rig.hit("b", "xxy"), 1);
}

/// Regression test: an orphan that was announced again with a known position also remained an
/// orphan.
#[test]
fn orphan_stored_again_with_known_position_is_joined() {
    let mut rig = Rig::new(&["a"]);
    let orphan = stored("a", b"x", 0).with_parent(Some(EngineBlockHash(99)));
    rig.send("a", vec![KvEvent::BlockStored(orphan)]);
    rig.store("a", "x", 0);
    rig.index.internal().check_invariants().unwrap();
    assert_eq!((rig.hit("a", "x"), rig.index.stats().orphans), (1, 0));
    KvIndex::restore(&rig.index.snapshot(), IndexLimits::default()).unwrap();
}

/// Regression test: a block was placed in the namespace of its parent instead of its own.
#[test]
fn parent_in_another_namespace_is_ignored() {
    let mut rig = Rig::new(&["a"]);
    rig.store("a", "x", 0);
    let child = one(b"xy").with_lora_name(Some("l".into()));
    rig.send("a", vec![KvEvent::BlockStored(child)]);
    assert_eq!(rig.hit("a", "xy"), 1);
    rig.index.internal().check_invariants().unwrap();
}

#[test]
fn an_unreadable_event_makes_the_stream_suspect_until_a_clear() {
    let mut rig = Rig::new(&["a"]);
    rig.store("a", "x", 0);
    let mut command = rig.next_batch("a", vec![]);
    if let Command::Events(events) = &mut command {
        events.batches[0]
            .changes
            .push(kvindex_core::command::Change::Unreadable);
    }
    rig.index.feed(&command);
    assert_eq!(
        (rig.hit("a", "x"), rig.ask("x")[0].stream.coverage),
        (1, Coverage::Suspect)
    );
    rig.send("a", vec![KvEvent::AllBlocksCleared]);
    assert_eq!(
        rig.ask("x")[0].stream.coverage,
        Coverage::Incomplete,
        "no block is held in error any more"
    );
}

/// Regression test: a clear of the device does not remove blocks in host memory that an earlier gap
/// hid.
#[test]
fn device_clear_keeps_other_tiers_incomplete() {
    let mut rig = Rig::new(&["a"]);
    rig.send(
        "a",
        vec![crate::rig::on_host(KvEvent::BlockStored(stored(
            "a", b"x", 0,
        )))],
    );
    let gap = Command::Gap {
        stream: stream("a"),
        generation: Generation(0),
        first: kvindex_core::BatchSeq(1),
        last: kvindex_core::BatchSeq(1),
        policy: GapPolicy::Purge,
        at_ms: 5,
        registration: Registration::default(),
    };
    rig.index.feed(&gap);
    // A restored index must report the same coverage as the original.
    let restored = KvIndex::restore(&rig.index.snapshot(), IndexLimits::default()).unwrap();
    let mut restored = Rig {
        index: restored,
        now_ms: rig.now_ms,
    };
    for rig in [&mut rig, &mut restored] {
        rig.send("a", vec![KvEvent::AllBlocksCleared]);
        assert_eq!(rig.ask("x")[0].stream.coverage, Coverage::Incomplete);
    }
}

#[test]
fn number_of_block_sizes_is_limited_per_worker() {
    let mut rig = Rig::new(&["a", "b"]);
    for (name, sizes) in [("a", 1..=100), ("b", 101..=200)] {
        let events = sizes.map(|size: u8| {
            let token_ids = vec![1; size.into()];
            KvEvent::BlockStored(
                stored(name, &[size], 0)
                    .with_block_size(size.into())
                    .with_token_ids(token_ids),
            )
        });
        assert_eq!(rig.send(name, events.collect()).refused, 100 - 64);
    }
}

/// Regression test: a chain continued below a repeated engine hash with the hashes of another
/// chain, so that a run contained a block that did not follow the previous one.
#[test]
fn chain_continues_at_the_position_of_a_repeated_hash() {
    let mut rig = Rig::new(&["a"]);
    rig.store("a", "xy", 0);
    let mut repeats = stored("a", b"xzw", 0);
    repeats.block_hashes[1] = engine_hash("a", b"xy");
    rig.send("a", vec![KvEvent::BlockStored(repeats)]);
    assert_eq!((rig.hit("a", "xzw"), rig.hit("a", "xyw")), (1, 3));
    rig.index.internal().check_invariants().unwrap();
}
