//! The effect of routed prompts on answers.

#![allow(clippy::unwrap_used)]

use super::*;
use crate::prompt::{PromptHashes, PromptTokens};

const LONG: Duration = Duration::from_secs(3600);

fn tokens(blocks: u32) -> PromptTokens {
    PromptTokens::new("llama", &(0..blocks * 16).collect::<Vec<_>>())
}

fn worker(worker_id: &str, blocks: u64, generation: u64) -> v1::WorkerMatch {
    v1::WorkerMatch {
        worker_id: worker_id.into(),
        block_size: 16,
        matched_blocks: blocks,
        matched_tokens: blocks * 16,
        trust: Some(v1::Trust { generation, ..v1::Trust::default() }),
        ..v1::WorkerMatch::default()
    }
}

/// Returns the answer to `request` if the node returns `workers`.
fn answered(
    speculations: &Speculations,
    mut request: v1::MatchRequest,
    workers: Vec<v1::WorkerMatch>,
) -> Vec<(String, u64, bool)> {
    let speculated = speculations.prepare(0, &mut request);
    let mut answer = v1::MatchResponse { workers, prompt_tokens: 160, ..v1::MatchResponse::default() };
    speculations.complete(speculated, &mut answer);
    let is_marked = |worker: &v1::WorkerMatch| worker.ambiguous && worker.doubts == [SPECULATIVE];
    answer.workers.iter().map(|w| (w.worker_id.clone(), w.matched_blocks, is_marked(w))).collect()
}

#[test]
fn routed_prompt_counts_for_the_common_prefix() {
    let speculations = Speculations::new(LONG);
    speculations.insert(0, tokens(10).message(), &worker("b", 0, 1));
    let both = || vec![worker("a", 2, 1), worker("b", 0, 1)];
    assert_eq!(
        answered(&speculations, (&tokens(10)).into(), both()),
        [("b".into(), 10, true), ("a".into(), 2, false)]
    );
    assert_eq!(answered(&speculations, (&tokens(4)).into(), both())[0], ("b".into(), 4, true));
    let mut other: Vec<u32> = (0..160).collect();
    other[16 * 3] = 7;
    let branches = PromptTokens::new("llama", &other);
    assert_eq!(answered(&speculations, (&branches).into(), both())[0], ("b".into(), 3, true));
    for apart in [
        tokens(10).tenant("acme"),
        tokens(10).lora("l"),
        tokens(10).cache_salt("s"),
        tokens(10).item("image", 0, 4),
    ] {
        assert_eq!(answered(&speculations, (&apart).into(), both())[0], ("a".into(), 2, false), "{apart:?}");
    }
    let on_disk = v1::MatchRequest { tier: Some("disk".into()), ..(&tokens(10)).into() };
    assert_eq!(answered(&speculations, on_disk, both())[0], ("a".into(), 2, false));
    // The same tokens, not packed.
    let plain = v1::Prompt { model: "llama".into(), token_ids: (0..160).collect(), ..v1::Prompt::default() };
    let plain = v1::MatchRequest { prompt: Some(plain), ..v1::MatchRequest::default() };
    assert_eq!(answered(&speculations, plain, both())[0], ("b".into(), 10, true));
}

#[test]
fn top_k_applies_after_routed_prompts_are_added() {
    let speculations = Speculations::new(LONG);
    let mut untouched = v1::MatchRequest { top_k: Some(1), ..(&tokens(10)).into() };
    assert!(speculations.prepare(0, &mut untouched).is_none() && untouched.top_k == Some(1));
    speculations.insert(0, tokens(10).message(), &worker("b", 0, 1));
    let request = v1::MatchRequest { top_k: Some(1), min_matched_blocks: 3, ..(&tokens(10)).into() };
    let mut asked = request.clone();
    assert!(speculations.prepare(0, &mut asked).is_some());
    assert_eq!((asked.top_k, asked.min_matched_blocks), (None, 0), "the node must return all workers");
    let workers = vec![worker("a", 5, 1), worker("b", 0, 1), worker("c", 2, 1)];
    assert_eq!(answered(&speculations, request, workers), [("b".into(), 10, true)]);
}

#[test]
fn routed_prompt_counts_for_a_worker_that_has_only_a_length() {
    let speculations = Speculations::new(LONG);
    let address = Some("10.0.0.2:8000".to_owned());
    speculations.insert(
        0,
        tokens(10).message(),
        &v1::WorkerMatch { address: address.clone(), model: "llama".into(), ..worker("b", 0, 1) },
    );
    let entry = |blocks: u64, ids: &[&str], generation| v1::MatchLength {
        matched_tokens: 16 * blocks,
        block_size: 16,
        worker_ids: ids.iter().map(|id| (*id).to_owned()).collect(),
        dp_ranks: vec![0; ids.len()],
        generations: vec![generation; ids.len()],
        ..v1::MatchLength::default()
    };
    let ask = |lengths: bool, generation| {
        let mut request = v1::MatchRequest { top_k: Some(1), lengths, ..(&tokens(10)).into() };
        let prepared = speculations.prepare(0, &mut request);
        assert_eq!((request.top_k, request.lengths), (Some(1), true));
        let lengths = vec![entry(5, &["a"], 1), entry(2, &["b", "c"], generation)];
        let mut answer =
            v1::MatchResponse { workers: vec![worker("a", 5, 1)], lengths, ..Default::default() };
        speculations.complete(prepared, &mut answer);
        let [best] = &answer.workers[..] else { panic!("{answer:?}") };
        (best.address.clone(), best.matched_blocks, answer.lengths)
    };
    assert_eq!(ask(false, 1), (address.clone(), 10, Vec::new()));
    let lengthened = vec![entry(10, &["b"], 1), entry(5, &["a"], 1), entry(2, &["c"], 1)];
    assert_eq!(ask(true, 1), (address, 10, lengthened));
    assert_eq!((ask(false, 2), speculations.len()), ((None, 5, Vec::new()), 0), "the engine has restarted");
    speculations.insert(0, tokens(10).message(), &entry(0, &["b"], 1).stream(0).unwrap().to_match());
    let (_, best, lengths) = ask(true, 1);
    assert_eq!((best, &lengths[0]), (5, &entry(10, &["b"], 1)), "a row would have no address");
}

#[test]
fn engine_events_replace_the_speculative_match() {
    let speculations = Speculations::new(LONG);
    speculations.insert(0, tokens(10).message(), &worker("b", 0, 1));
    let ask = |asked: u32, held: u64| {
        answered(&speculations, (&tokens(asked)).into(), vec![worker("b", held, 1)]).remove(0)
    };
    assert_eq!(ask(10, 4), ("b".into(), 10, true), "only a part is cached");
    assert_eq!(ask(4, 4), ("b".into(), 4, false));
    assert_eq!(ask(4, 0), ("b".into(), 0, false), "it was cached and then evicted");
    assert_eq!(ask(10, 10), ("b".into(), 10, false));
    assert_eq!(speculations.len(), 0);
    assert_eq!(ask(10, 0), ("b".into(), 0, false));
}

#[test]
fn routed_prompt_is_dropped_after_an_engine_restart() {
    let speculations = Speculations::new(LONG);
    speculations.insert(0, tokens(10).message(), &worker("b", 0, 1));
    assert_eq!(answered(&speculations, (&tokens(10)).into(), vec![worker("b", 0, 2)])[0].1, 0);
    assert_eq!(speculations.len(), 0);
}

#[test]
fn routed_prompt_counts_for_an_engine_without_events() {
    let speculations = Speculations::new(LONG);
    let silent = || v1::WorkerMatch { block_size: 0, ..worker("b", 0, 0) };
    speculations.insert(0, tokens(10).message(), &silent());
    let ask = |worker| answered(&speculations, (&tokens(10)).into(), vec![worker]).remove(0);
    assert_eq!(ask(silent()), ("b".into(), 10, true));
    assert_eq!(ask(worker("b", 3, 1)), ("b".into(), 10, true), "its first generation has started");
    let larger = v1::WorkerMatch { block_size: 64, ..worker("b", 0, 1) };
    assert_eq!(ask(larger).1, 0, "the block size differs");
    assert_eq!(speculations.len(), 0);
}

#[test]
fn routed_prompt_can_be_removed_and_expires() {
    let speculations = Speculations::new(LONG);
    let routed = speculations.insert(0, tokens(10).message(), &worker("b", 0, 1));
    speculations.remove(routed);
    assert_eq!(speculations.len(), 0);
    let speculations = Speculations::new(Duration::ZERO);
    speculations.insert(0, tokens(10).message(), &worker("b", 0, 1));
    assert_eq!(answered(&speculations, (&tokens(10)).into(), vec![worker("b", 0, 1)])[0].1, 0);
    assert_eq!(speculations.len(), 0);
}

#[test]
fn routed_prompt_does_not_count_in_another_scope() {
    let speculations = Speculations::new(LONG);
    speculations.insert(1, tokens(10).message(), &worker("b", 0, 1));
    assert_eq!(
        answered(&speculations, (&tokens(10)).into(), vec![worker("b", 0, 1)]),
        [("b".into(), 0, false)]
    );
    assert!(speculations.prepare(1, &mut (&tokens(10)).into()).is_some());
}

#[test]
fn stored_prompts_and_blocks_are_bounded() {
    let speculations = Speculations::new(LONG);
    for _ in 0..MAX_PROMPTS + 10 {
        speculations.insert(0, tokens(1).message(), &worker("b", 0, 1));
    }
    assert_eq!(speculations.len(), MAX_PROMPTS);
    let long = PromptHashes::sequence("llama", 16, (0..100_000).collect());
    for _ in 0..5 {
        speculations.insert(0, long.message(), &worker("b", 0, 1));
    }
    // Long prompts displace each other, not the short ones.
    let short = MAX_PROMPTS - 3;
    assert_eq!((speculations.len(), speculations.prompts().blocks), (short + 2, short + 200_000));
    speculations.insert(0, tokens(0).message(), &worker("b", 0, 1));
    assert_eq!(speculations.len(), short + 2, "the prompt has no full block");
}

#[test]
fn hashes_match_only_the_same_kind_and_block_size() {
    let speculations = Speculations::new(LONG);
    let hashes = |count: u64| (1..=count).collect::<Vec<_>>();
    speculations.insert(0, PromptHashes::sequence("llama", 16, hashes(8)).message(), &worker("b", 0, 1));
    let asked =
        |prompt: PromptHashes| answered(&speculations, (&prompt).into(), vec![worker("b", 0, 1)])[0].1;
    assert_eq!(asked(PromptHashes::sequence("llama", 16, hashes(5))), 5);
    assert_eq!(asked(PromptHashes::engine("llama", 16, hashes(5))), 0);
    assert_eq!(asked(PromptHashes::sequence("llama", 32, hashes(5))), 0, "the block size differs");
}
