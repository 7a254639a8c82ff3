//! What is recovered, what must not be, and what it may cost.

use std::sync::Arc;
use std::time::Duration;

use kvindex_core::engine::{GroupKind, GroupSpec, Release};
use kvindex_core::ids::Group;
use kvindex_core::internal::mirror::HashProfile;
use kvindex_core::{BlockStored, Command, Coverage, Doubt, KvEvent, Tier, WorkerId};

use super::rig_test::{ADAPTER_PATH, BLOCK, Request, Rig, vllm};
use super::sample::TOKENS_PER_SECOND;
use super::{MAX_TABLE_BLOCKS, PrefixRecovery};

fn late_rig() -> Rig {
    Rig::new(vllm("0.36.0")).joined_late()
}

/// Samples a request of three blocks, lets the engine store the last one, and returns the matched
/// blocks.
fn matched_after_serving(rig: &mut Rig, request: &Request) -> usize {
    rig.sample(request);
    rig.apply([request.stored(2..3)]);
    rig.matched(request)
}

fn in_group(stored: BlockStored, group: u16, kind: GroupKind) -> KvEvent {
    let window = (kind == GroupKind::SlidingWindow).then_some(BLOCK as u32 + 1);
    KvEvent::BlockStored(
        stored
            .with_group(Group(group))
            .with_kind(Some(kind))
            .with_sliding_window(window),
    )
}

#[test]
fn stored_child_recovers_its_sampled_prefix_once() {
    let mut rig = late_rig();
    assert_eq!(matched_after_serving(&mut rig, &Request::new("abc")), 3);
    assert_eq!(rig.matched(&Request::new("abx")), 2);
    assert_eq!(rig.apply([Request::new("abx").stored(2..3)]), 0);
    assert_eq!(rig.matched(&Request::new("abx")), 3);
    assert_ne!(
        rig.index.stream(&rig.stream()).unwrap().coverage,
        Coverage::Complete
    );
}

#[test]
fn recovered_prefix_places_earlier_orphans() {
    let mut rig = late_rig();
    let earlier = Request::new("abxy");
    rig.apply([earlier.stored(2..4)]);
    assert_eq!(rig.matched(&earlier), 0);
    matched_after_serving(&mut rig, &Request::new("abc"));
    assert_eq!(rig.matched(&earlier), 4);
}

#[test]
fn recovered_blocks_are_removed_by_their_engine_hashes() {
    let mut rig = late_rig();
    let request = Request::new("abc");
    matched_after_serving(&mut rig, &request);
    rig.apply([request.removed(1)]);
    assert_eq!(rig.matched(&request), 1);
}

#[test]
fn salted_prefix_is_recovered_only_for_its_salt() {
    let mut rig = late_rig();
    let salted = Request {
        salt: Some("team-a"),
        ..Request::new("abc")
    };
    rig.sample(&Request::new("abc"));
    assert_eq!(matched_after_serving(&mut rig, &salted), 3);
    assert_eq!(rig.matched(&Request::new("abc")), 0);
}

#[test]
fn query_with_an_empty_salt_does_not_displace_the_unsalted_prefix() {
    let mut rig = late_rig();
    let unsalted = Request::new("abc");
    rig.sample(&Request {
        salt: Some(""),
        ..unsalted.clone()
    });
    rig.apply([unsalted.stored(2..3)]);
    assert_eq!(rig.matched(&unsalted), 3);
}

#[test]
fn adapter_is_recovered_if_its_path_is_known() {
    let mut rig = late_rig();
    let request = Request {
        adapter: Some("sql"),
        ..Request::new("abc")
    };
    assert_eq!(matched_after_serving(&mut rig, &request), 0);
    rig.settings.adapter_path = Some(ADAPTER_PATH.into());
    assert_eq!(matched_after_serving(&mut rig, &request), 3);
    assert_eq!(rig.matched(&Request::new("abc")), 0);
}

#[test]
fn private_seed_is_recovered_only_if_it_is_registered() {
    let mut rig = late_rig();
    let profile = HashProfile::parse("sha256", Some("4711"), None, rig.worker.version()).unwrap();
    let request = Request {
        profile,
        ..Request::new("abc")
    };
    assert_eq!(matched_after_serving(&mut rig, &request), 0);
    rig.settings.profile = Some(profile);
    assert_eq!(matched_after_serving(&mut rig, &request), 3);
}

#[test]
fn known_hash_settings_are_used_and_the_others_are_guessed() {
    for (algorithm, seed, knows_algorithm, knows_seed) in [
        ("xxhash_cbor", Some("42"), true, true),
        ("sha256", Some("123"), false, true),
        ("sha256_cbor", Some("42"), false, true),
        ("sha256", Some("0"), true, false),
        ("sha256_cbor", None, true, false),
    ] {
        let mut rig = late_rig();
        if knows_algorithm {
            rig.settings.algorithm = Some(algorithm.into());
        }
        if knows_seed {
            rig.settings.seed = seed.map(Into::into);
        }
        let profile = HashProfile::parse(algorithm, seed, None, rig.worker.version()).unwrap();
        let request = Request {
            profile,
            ..Request::new("abc")
        };
        assert_eq!(
            matched_after_serving(&mut rig, &request),
            3,
            "{algorithm} {seed:?}"
        );
    }
}

#[test]
fn prefix_is_recovered_after_an_operators_clear() {
    let mut rig = Rig::new(vllm("0.36.0"));
    let request = Request::new("abc");
    rig.apply([request.stored(0..2)]);
    let clear = Command::Clear {
        stream: rig.stream(),
        at_ms: 0,
    };
    assert_eq!(rig.index.apply(&clear).dropped, 2);
    assert_eq!(matched_after_serving(&mut rig, &request), 3);

    rig.apply([KvEvent::AllBlocksCleared]);
    assert_eq!(
        rig.index.stream(&rig.stream()).unwrap().coverage,
        Coverage::Complete
    );
    assert!(!rig.sample(&request));
}

#[test]
fn engine_hashes_recover_a_prefix_for_their_own_queries_until_tokens_recover_it_for_all() {
    let mut rig = Rig::sglang().joined_late();
    let first = Request::new("abc");
    rig.sample_hashes(&first.hashes());
    assert_eq!(rig.apply([first.stored(2..3)]), 1);
    assert_eq!(rig.matched_by_hashes(&first.hashes()), 3);
    assert_eq!(rig.matched(&first), 0);
    assert_eq!(rig.apply([Request::new("abx").stored(2..3)]), 0);

    let second = Request::new("aby");
    rig.sample(&second);
    rig.sample_hashes(&second.hashes());
    rig.apply([second.stored(2..3)]);
    assert_eq!(rig.matched(&first), 3);
    rig.apply([first.removed(1)]);
    assert_eq!(rig.matched_by_hashes(&first.hashes()), 1);
}

#[test]
fn engine_hashes_recover_nothing_for_vllm() {
    let mut rig = late_rig();
    let request = Request::new("abc");
    rig.sample_hashes(&request.hashes());
    assert_eq!(rig.apply([request.stored(2..3)]), 0);
}

#[tokio::test(start_paused = true)]
async fn budget_with_a_debt_prefers_misses_and_starves_no_hit() {
    let mut rig = late_rig();
    let hit = Request::new("abc");
    rig.apply([hit.stored(0..2)]);
    assert!(rig.sample(&hit));
    assert!(!rig.sample(&hit));
    let miss = Request::new("abxy");
    assert!(rig.sample(&miss));
    while rig.sample(&miss) {}
    tokio::time::advance(Duration::from_millis(500)).await;
    assert!(rig.sample(&hit));
    assert!(!rig.sample(&hit));
}

/// Serves a request on the vLLM of InferNex's chart, whose events name no group kinds.
fn infernex_doubts(groups: Vec<GroupSpec>) -> Option<bool> {
    let release = Release::new(0, 18, 0);
    let profile = HashProfile::parse("sha256_cbor", Some("0"), None, Some(release)).unwrap();
    let request = Request {
        profile,
        ..Request::new("abc")
    };
    let other = Request {
        profile,
        ..Request::new("?")
    };
    let mut rig = Rig::new(vllm("0.18.0").with_groups(groups));
    rig.next_seq = 100;
    rig.apply([KvEvent::BlockStored(other.store(0..1).with_kind(None))]);
    rig.sample(&request);
    let inserted = rig.apply([KvEvent::BlockStored(request.store(2..3).with_kind(None))]);
    let found = rig.find(&request, None).filter(|_| inserted == 1)?;
    assert_eq!(found.matched_blocks, 3);
    Some(found.doubts.contains(Doubt::AssumedFullAttention))
}

#[test]
fn unknown_group_kind_adds_a_doubt_unless_groups_are_registered() {
    let group = |kind| GroupSpec::new(Group(0), kind, BLOCK as u32);
    assert_eq!(infernex_doubts(Vec::new()), Some(true));
    assert_eq!(infernex_doubts(vec![group(GroupKind::Full)]), Some(false));
    let window = group(GroupKind::SlidingWindow).with_sliding_window(Some(17));
    assert_eq!(infernex_doubts(vec![window]), None);
}

#[test]
fn chains_of_another_node_are_used() {
    let mut leader = late_rig();
    let follower = PrefixRecovery::default();
    let request = Request::new("abc");
    let query = request.query();
    follower.offer(&leader.index, &query, || {
        leader.index.find(&query).unwrap().lengths
    });
    let sample = follower.try_next_sample().unwrap();
    let chains = follower
        .hash(&leader.index, &sample, |_| leader.settings.clone())
        .unwrap();
    leader.recovery.add(&leader.index, chains);
    leader.apply([request.stored(2..3)]);
    assert_eq!(leader.matched(&request), 3);
}

/// The variants that the module's header lists. Each of them would make a match too long.
mod unsafe_variants {
    use super::*;

    #[test]
    fn removal_that_follows_the_proof_is_not_overtaken() {
        let mut rig = late_rig();
        let request = Request::new("abc");
        rig.sample(&request);
        rig.apply([request.stored(2..3), request.removed(0)]);
        assert_eq!(rig.matched(&request), 0);
    }

    #[test]
    fn waiting_orphan_does_not_prove_its_parent() {
        let mut rig = late_rig();
        let request = Request::new("abc");
        rig.apply([request.stored(2..3), request.removed(1)]);
        rig.sample(&request);
        assert_eq!(rig.apply([Request::new("z").stored(0..1)]), 0);
        assert_eq!(rig.matched(&request), 0);
    }

    #[test]
    fn held_descendant_does_not_prove_the_blocks_before_it() {
        let mut rig = late_rig();
        let request = Request::new("abcde");
        rig.apply([request.stored(4..5), request.removed(2)]);
        rig.sample(&request);
        rig.apply([Request::new("abx").stored(2..3)]);
        assert_eq!(rig.matched(&request), 2);
    }

    #[test]
    fn store_on_another_tier_or_in_another_group_proves_nothing() {
        let mut rig = late_rig();
        let request = Request::new("abcd");
        rig.sample(&request);
        let on_host = KvEvent::BlockStored(request.store(2..4).with_tier(Tier::Host));
        let in_window = in_group(request.store(2..4), 1, GroupKind::SlidingWindow);
        assert_eq!(rig.apply([on_host, in_window]), 0);
    }

    #[test]
    fn window_and_state_groups_are_not_filled() {
        for kind in [GroupKind::SlidingWindow, GroupKind::Mamba] {
            let mut rig = late_rig();
            let request = Request::new("abcd");
            rig.sample(&request);
            assert_eq!(
                rig.apply([request.stored(2..4), in_group(request.store(2..4), 1, kind)]),
                1
            );
            assert_eq!(rig.matched(&request), 4, "{kind:?}");
            assert_eq!(rig.matched(&Request::new("abx")), 0, "{kind:?}");
        }
    }

    #[test]
    fn inserted_store_is_no_further_copy() {
        let mut rig = late_rig();
        let request = Request::new("abc");
        rig.sample(&request);
        // The index has not applied the first batch when the second is prepared, so both have the
        // prefix.
        let first = rig.prepare([request.stored(2..3)]);
        let second = rig.prepare([Request::new("abx").stored(2..3)]);
        for (command, inserted) in [first, second] {
            assert_eq!(inserted, 1);
            assert_eq!(rig.index.apply(&command).batches, 1);
        }
        rig.apply([request.removed(0)]);
        assert_eq!(rig.matched(&request), 0);
    }

    #[test]
    fn model_with_only_a_window_is_not_recovered() {
        let mut rig = Rig::new(vllm("0.36.0"));
        rig.next_seq = 100;
        rig.apply([in_group(
            Request::new("?").store(0..1),
            0,
            GroupKind::SlidingWindow,
        )]);
        let request = Request::new("abc");
        rig.sample(&request);
        assert_eq!(
            rig.apply([in_group(request.store(2..3), 0, GroupKind::SlidingWindow)]),
            0
        );
        assert_eq!(rig.matched(&Request::new("abx")), 0);
    }
}

#[test]
fn single_block_of_a_hybrid_model_may_be_partial_and_proves_nothing() {
    let mut rig = late_rig();
    let request = Request::new("abc");
    rig.sample(&request);
    let state = in_group(request.store(2..3), 1, GroupKind::Mamba);
    assert_eq!(rig.apply([request.stored(2..3), state]), 0);
}

#[test]
fn reported_hits_are_detected_although_the_index_lacks_a_part_of_them() {
    let mut rig = late_rig();
    let conversations = ('a'..='j').map(|user| Request::new(&format!("S{user}x")));
    for request in conversations {
        rig.apply([request.stored(0..2), request.stored(2..3)]);
    }
    let found = rig.find(&Request::new("S"), None).unwrap();
    assert!(found.doubts.contains(Doubt::RepeatedReports));
}

#[test]
fn prefix_is_recovered_if_full_attention_has_larger_blocks_than_the_engine_hashes() {
    // The request computes the blocks from `start` on. A large block has two of the small ones.
    let step = |request: &Request, start: usize| {
        let end = request.tokens.len() / BLOCK;
        let small = request.store(start..end);
        let large_hashes = small.block_hashes.iter().skip(1).step_by(2).copied();
        let large = small
            .clone()
            .with_block_hashes(large_hashes.collect())
            .with_extra_keys(Vec::new())
            .with_block_size(2 * BLOCK as u32);
        [
            in_group(small, 0, GroupKind::SlidingWindow),
            in_group(large, 1, GroupKind::Full),
        ]
    };
    let mut rig = Rig::new(vllm("0.36.0"));
    rig.next_seq = 100;
    rig.apply(step(&Request::new("??"), 0));
    let request = Request::new("SSSSabcd");
    assert!(rig.sample(&request));
    assert_eq!(rig.apply(step(&request, 4)), 1);
    assert_eq!(rig.matched(&request), 8);
}

#[test]
fn announced_copies_are_counted_after_a_late_join() {
    let mut rig = late_rig();
    let request = Request::new("a");
    rig.apply([request.stored(0..1)]);
    rig.apply([request.stored(0..1)]);
    rig.apply([request.removed(0)]);
    assert_eq!(rig.matched(&request), 1);
}

#[test]
fn prefix_that_the_cap_has_evicted_is_recovered_only_when_the_engine_extends_it() {
    let mut rig = Rig::new(vllm("0.36.0"));
    let request = Request::new(&"a".repeat(4_001));
    rig.apply([request.stored(0..4_000)]);
    assert!(!rig.sample(&request));
    for command in rig.index.plan_eviction_to(rig.index.bytes() / 2) {
        let _ = rig.index.apply(&command);
    }
    let kept = rig.matched(&request);
    assert!(kept < 4_000);

    // Queries alone bring nothing back, so they cannot cause further evictions.
    assert!(rig.sample(&request));
    rig.apply([Request::new("b").stored(0..1)]);
    assert_eq!(rig.matched(&request), kept);

    rig.apply([request.stored(4_000..4_001)]);
    assert_eq!(rig.matched(&request), 4_001);
}

/// Returns two engines of one index, in the tenants `a` and `b`.
fn two_tenants() -> (Rig, Rig) {
    let first = Rig::new(vllm("0.36.0").with_tenant("a".into())).joined_late();
    let mut worker = vllm("0.36.0").with_tenant("b".into());
    worker.id = WorkerId::new("other").unwrap();
    let second = Rig::sharing(
        Arc::clone(&first.index),
        Arc::clone(&first.recovery),
        worker,
    );
    (first, second.joined_late())
}

#[test]
fn sample_serves_only_its_tenant() {
    let (first, mut second) = two_tenants();
    let request = Request::new("abc");
    assert!(first.sample(&request));
    assert_eq!(second.apply([request.stored(2..3)]), 0);
}

fn long_request(first_token: u32) -> Request {
    let mut request = Request::new(&"a".repeat(100_000 / BLOCK));
    request.tokens[0] = first_token;
    request
}

#[tokio::test(start_paused = true)]
async fn flood_of_one_tenant_takes_neither_budget_nor_table_from_another() {
    let (flooding, mut quiet) = two_tenants();
    let request = Request::new("abc");
    assert!(quiet.sample(&request));
    for first_token in 0..20 {
        assert!(flooding.sample(&long_request(first_token)));
        tokio::time::advance(Duration::from_secs(4)).await;
    }
    while flooding.sample(&request) {}
    let table_blocks = flooding.recovery.tenant("a").table.read().len();
    assert!(
        (1..=MAX_TABLE_BLOCKS / 2).contains(&table_blocks),
        "{table_blocks}"
    );

    assert!(quiet.sample(&Request::new("xyz")));
    assert_eq!(quiet.apply([request.stored(2..3)]), 1);
}

#[tokio::test(start_paused = true)]
async fn all_of_fifteen_short_queries_a_second_are_sampled() {
    let rig = late_rig();
    let request = Request::new(&"a".repeat(1_000 / BLOCK));
    for _ in 0..15 * 10 {
        assert!(rig.sample(&request));
        tokio::time::advance(Duration::from_secs(1) / 15).await;
    }
}

#[tokio::test(start_paused = true)]
async fn long_prompts_stay_within_the_token_budget() {
    const SECONDS: usize = 4;
    let rig = late_rig();
    let request = long_request(0);
    let mut sampled_tokens = 0;
    for _ in 0..SECONDS * 50 {
        if rig.sample(&request) {
            sampled_tokens += request.tokens.len();
        }
        tokio::time::advance(Duration::from_millis(20)).await;
    }
    // Two profiles are tried. One second of the budget is saved at the start, and one sample may
    // overdraw it.
    let budget = (SECONDS + 1) * TOKENS_PER_SECOND / 2 + request.tokens.len();
    assert!(
        (budget / 2..=budget).contains(&sampled_tokens),
        "{sampled_tokens}"
    );
}
