//! Transfers, retention and limits, with a simulated clock. The planted faults are in kvindex-cli's
//! tests.

use kvindex_core::hash::HashScheme;
use kvindex_core::ids::Group;
use kvindex_core::internal::{ChangeEvent, Namespace, StreamRef};
use kvindex_core::{
    BatchSeq, DpRank, Prompt, Query, SequenceHash, StreamId, Tier, WorkerId, WorkerSpec,
};
use kvindex_engines::{PromptCounters, PullCounters};
use kvindex_ingest::TrustState;
use kvindex_proto::v1::RequestState;
use std::ops::Range;

use super::*;

fn hashes(blocks: Range<u64>) -> Vec<SequenceHash> {
    blocks
        .map(|block| SequenceHash(xxhash_rust::xxh3::xxh3_64(&block.to_le_bytes())))
        .collect()
}

/// Returns a worker whose role is its name.
fn worker(name: &str) -> WorkerSpec {
    WorkerSpec::new(WorkerId::new(name).unwrap(), "m").with_role(Some(name.into()))
}

/// Applies steps such as `a stores host`, separated by commas. A block has one token.
fn apply(hits: &ModelHits, steps: &str, blocks: Range<u64>, now_ms: u64) {
    let namespace = &Namespace {
        tenant: "t".into(),
        model: "m".into(),
        lora: None,
        block_size: 1,
        scheme: HashScheme::default(),
    };
    let blocks = &hashes(blocks);
    let batch = BatchSeq(0);
    let group = Group(0);
    for words in steps
        .split(", ")
        .map(|step| step.split(' ').collect::<Vec<_>>())
    {
        let stream = &StreamId {
            worker: worker(words[0]).id,
            dp_rank: DpRank(0),
        };
        let tier = &match words.get(2) {
            None => Tier::Device,
            Some(&"host") => Tier::Host,
            Some(_) => Tier::External,
        };
        let mut changes = hits.collector(worker(words[0]).into());
        changes.device_hashing = Some(prompt_checks::Hashing {
            block_size: 1,
            scheme: HashScheme::default(),
            group_blocks: 1,
        });
        match words[1] {
            "stores" => changes.record(ChangeEvent::Stored {
                stream,
                batch,
                tier,
                group,
                namespace,
                blocks,
                before: &[],
            }),
            "removes" => blocks.iter().for_each(|&block| {
                changes.record(ChangeEvent::Removed {
                    stream,
                    batch,
                    tier,
                    group,
                    namespace,
                    block,
                });
            }),
            "clears" => changes.record(ChangeEvent::Cleared {
                stream,
                tier: Some(tier),
                blocks: 1,
            }),
            _ => changes.record(ChangeEvent::Unregistered {
                worker: &stream.worker,
            }),
        }
        hits.apply(&changes, now_ms);
    }
}

/// Records a query that no worker matches.
fn miss(hits: &ModelHits, blocks: Range<u64>, now_ms: u64) -> u32 {
    miss_of_prefix(hits, blocks, 0, now_ms)
}

/// Like [`miss`], for the prefix of a request with about `total_tokens`.
fn miss_of_prefix(hits: &ModelHits, blocks: Range<u64>, total_tokens: u64, now_ms: u64) -> u32 {
    let hashes = hashes(blocks);
    let context = QueryContext {
        will_report: true,
        is_scheduled: false,
        total_tokens,
        repeated_tokens: 0,
    };
    let query = Query::new("m", Prompt::SequenceHashes(&hashes)).with_block_size(Some(1));
    hits.record(
        total_tokens.max(hashes.len() as u64),
        &query,
        &FleetMatches::default(),
        context,
        now_ms,
    )
    .unwrap()
}

/// Returns a report that worker `a` has served a sample.
fn served(sample: u32) -> RouteReport {
    RouteReport {
        sample,
        worker: worker("a").id,
        dp_rank: DpRank(0),
        state: RequestState::Ended,
        is_unverified: false,
        cached_tokens: None,
        prompt_tokens: None,
        has_usage: true,
        pull_tokens: 0,
    }
}

#[test]
fn transferred_blocks_count_neither_as_computed_nor_as_recomputed() {
    for (steps, expected) in [
        ("a stores, b stores", (2.0, 1.0)),
        ("a stores, a stores host, a removes, b stores", (2.0, 1.0)),
        ("a stores, a removes, b stores", (2.0, 0.0)),
        ("a stores, a clears, b stores", (2.0, 0.0)),
        ("a stores, a leaves, a stores", (2.0, 0.0)),
        ("a stores, decode stores", (1.0, 0.0)),
        ("decode stores, a stores", (1.0, 0.0)),
        ("a stores, a stores host, a clears, a stores", (1.0, 0.0)),
        ("a stores, a stores external, b stores", (1.0, 0.0)),
    ] {
        let hits = ModelHits::new("t", "m", 0);
        apply(&hits, steps, 0..1, 0);
        let computed = hits.total().computed;
        assert_eq!((computed.all, computed.recomputed), expected, "{steps}");
    }
}

#[test]
fn lost_blocks_are_remembered_for_a_day() {
    for (steps, at_ms, bin) in [
        ("a stores, a removes", RETENTION_MS, Bin::Evicted),
        ("a stores, a removes", RETENTION_MS + 1, Bin::NeverSeen),
        ("a stores, a clears", 1, Bin::Cleared),
        ("a stores, a leaves", 1, Bin::Cleared),
        ("a stores, a removes, a stores, a clears", 1, Bin::Cleared),
        ("a stores, b stores, a clears, b removes", 1, Bin::Evicted),
    ] {
        let hits = ModelHits::new("t", "m", 0);
        apply(&hits, steps, 0..10, 0);
        miss(&hits, 0..10, at_ms);
        assert_eq!(hits.timeline(1, at_ms).total().tokens(bin), 10, "{steps}");
    }
}

#[test]
fn a_block_in_use_for_days_counts_as_cleared_after_a_restart() {
    for restart in ["a clears", "a leaves"] {
        let hits = ModelHits::new("t", "m", 0);
        let later_ms = 2 * RETENTION_MS;
        apply(&hits, "a stores", 0..10, 0);
        let sample = miss(&hits, 0..10, later_ms);
        hits.report(served(sample), &worker("a"), later_ms);
        apply(&hits, restart, 0..10, later_ms);
        miss(&hits, 0..10, later_ms);
        assert_eq!(
            hits.timeline(1, later_ms).total().tokens(Bin::Cleared),
            10,
            "{restart}"
        );
    }
}

#[test]
fn memory_is_bounded_and_a_sparse_history_still_adds_up() {
    let hits = ModelHits::new("t", "m", 0);
    hits.limit_history(1000, 0);
    // Half of each prompt was evicted. In the end, most prompts have no sampled block.
    for i in 0..5000 {
        apply(&hits, "a stores, a removes", 20 * i..20 * i + 10, 10 * i);
        miss(&hits, 20 * i..20 * i + 20, 10 * i);
        let state = hits.state.lock();
        assert!(state.history.copies <= 1000 && state.open_bytes <= state.max_open_bytes());
    }
    let total = hits.timeline(RETENTION_MS, 0).total();
    assert_eq!(total.prompt_tokens(), 100_000);
    assert!((total.share(Bin::Evicted) - 0.5).abs() < 0.03, "{total:?}");
}

#[test]
fn a_full_history_forgets_old_removals_before_it_tracks_fewer_blocks() {
    const MINUTE_MS: u64 = 60_000;
    let after_a_day = |blocks_per_minute: u64| {
        let hits = ModelHits::new("t", "m", 0);
        hits.limit_history(2000, 0);
        apply(&hits, "a stores", 1_000_000..1_000_010, 0);
        let blocks = |minute| minute * blocks_per_minute..(minute + 1) * blocks_per_minute;
        for minute in 0..1400 {
            apply(
                &hits,
                "a stores, a removes",
                blocks(minute),
                minute * MINUTE_MS,
            );
        }
        let now_ms = 1400 * MINUTE_MS;
        assert_eq!(hits.state.lock().history.threshold, u64::MAX);
        // A block that is still cached is never forgotten, however old it is.
        apply(&hits, "b stores", 1_000_000..1_000_010, now_ms);
        assert_eq!(hits.total().computed.recomputed, 10.0);
        let mut evicted = 0;
        [1341, 0].map(|minute| {
            miss(&hits, blocks(minute), now_ms);
            let before = evicted;
            evicted = hits.timeline(1, now_ms).total().tokens(Bin::Evicted);
            evicted - before
        })
    };
    assert_eq!(after_a_day(1), [1, 1], "a quiet site keeps its day");
    assert_eq!(after_a_day(25), [25, 0], "a busy one keeps its last hour");
}

#[test]
fn only_models_with_workers_or_recent_counts_share_the_history() {
    let tracker = HitTracker::default();
    let history = |model: &str| {
        let hits = tracker.get("t", model).unwrap();
        let history = &hits.state.lock().history;
        (history.max_copies, history.copies)
    };
    tracker.add("t", "main", 0);
    for former in (0..50).map(|number| format!("former-{number}")) {
        for tenant in ["t", &former] {
            tracker.add(tenant, &former, 0);
            tracker.mark_unused(tenant, &former, 0);
        }
    }
    assert_eq!(history("main"), (MAX_HISTORY, 0));

    // During a rollout, a model has no worker, but its history explains the misses that follow.
    for model in (0..7).map(|number| format!("rolling-{number}")) {
        tracker.add("t", &model, 0);
        apply(&tracker.get("t", &model).unwrap(), "a stores", 0..10, 0);
        tracker.mark_unused("t", &model, 0);
    }
    assert_eq!(history("rolling-0"), (MAX_HISTORIES / 8, 10));
    tracker.add("t", "next", 2 * RECENT_MS);
    assert_eq!(history("main"), (MAX_HISTORY, 0));

    // A model that is scaled to zero keeps its history until other models need the whole budget.
    assert_eq!(history("rolling-0").1, 10);
    tracker.add("t", "third", 2 * RECENT_MS);
    tracker.add("t", "fourth", 2 * RECENT_MS);
    assert_eq!(history("rolling-0").1, 0);
}

#[test]
fn old_minutes_become_hours_and_then_expire() {
    let mut timeline = Timeline::default();
    let end_ms = 26 * 3_600_000;
    for at_ms in (0..=end_ms).step_by(60_000) {
        timeline.at(at_ms).samples += 1.0;
        assert!(timeline.periods().count() <= 61 + 25);
    }
    for minutes in [15, 60, 1440] {
        assert_eq!(
            timeline.window(minutes * 60_000, end_ms).total().samples,
            minutes as f64 + 1.0
        );
    }
}

#[test]
fn the_served_prefill_worker_counts_in_any_order_of_reports() {
    for reports in [
        [("a", None), ("b", Some(4))],
        [("a", Some(4)), ("a", None)],
        [("a", Some(4)), ("a", Some(9))],
        [("prefill", Some(4)), ("decode", Some(9))],
        [("decode", Some(9)), ("prefill", Some(4))],
    ] {
        // The sample's number does not fit into its id.
        let hits = ModelHits::new("t", "m", (2 << 32) - 1);
        let now_ms = 0;
        let sample = miss(&hits, 0..10, now_ms);
        for (name, cached_tokens) in reports {
            let report = RouteReport {
                worker: worker(name).id,
                state: cached_tokens.map_or(RequestState::Sent, |_| RequestState::Ended),
                is_unverified: false,
                cached_tokens,
                ..served(sample)
            };
            hits.report(report, &worker(name), now_ms);
        }
        hits.close_samples(10_000);
        for counts in [hits.total(), hits.timeline(1, now_ms).total()] {
            assert_eq!(
                (counts.tokens(Bin::Reused), counts.prompt_tokens()),
                (4, 10),
                "{reports:?}"
            );
        }
    }
}

#[test]
fn a_report_shortens_the_check_and_names_the_stream() {
    // The events after the query, their blocks, and the state of the chosen engine's stream.
    for (steps, blocks, state, expected) in [
        ("a stores, a removes", 0..10, TrustState::Live, "ok"),
        ("b stores", 0..10, TrustState::Live, "ok"),
        ("a stores", 30..40, TrustState::Live, "prompt_mismatch"),
        ("a stores", 0..3, TrustState::Live, "prompt_mismatch"),
        ("a stores", 30..40, TrustState::Partial, "missing"),
        ("a stores", 30..40, TrustState::Suspect, "stale_stream"),
        ("b stores", 30..40, TrustState::Live, "stale_stream"),
    ] {
        let hits = ModelHits::new("t", "m", 0);
        apply(&hits, "a stores", 20..21, 0);
        let sample = miss(&hits, 0..10, 1);
        hits.report(served(sample), &worker("a"), 1);
        hits.expire_checks(9_000, |_| Some(state));
        apply(&hits, steps, blocks, 9_000);
        hits.expire_checks(12_000, |_| Some(state));
        let results = hits.check_results().filter(|(_, count)| *count > 0);
        let names: Vec<&str> = results.map(|(result, _)| result.into()).collect();
        assert_eq!(names, [expected], "{steps} {state:?}");
    }
}

#[test]
fn a_request_that_fails_after_a_long_wait_is_no_longer_missing() {
    let hits = ModelHits::new("t", "m", 0);
    apply(&hits, "a stores", 20..21, 0);
    let sample = miss(&hits, 0..10, 1);
    apply(&hits, "a stores", 30..40, 2);
    hits.expire_checks(80_000, |_| Some(TrustState::Live));
    let window = kvindex_traffic::Window::ending_with(keys::step_at(90_000), 10);
    let missing = || hits.check_sums(window)[0].1.missing;
    assert_eq!(missing(), 1);
    let report = RouteReport {
        state: RequestState::Failed,
        ..served(sample)
    };
    hits.report(report, &worker("a"), 90_000);
    assert_eq!(missing(), 0);
}

#[test]
fn events_alone_tell_evictions_from_routing() {
    for (steps, expected) in [
        ("a stores, a removes, a stores", &["evicted"][..]),
        ("a stores, a removes, b stores", &["evicted"]),
        ("a stores, b stores", &["routed_past"]),
        ("a stores, a clears, a stores", &[]),
        ("a stores, a stores host, a removes, a stores", &[]),
    ] {
        let hits = ModelHits::new("t", "m", 0);
        apply(&hits, steps, 0..1000, 0);
        let found = findings(&all_counts(&hits));
        let causes: Vec<_> = found.iter().map(|finding| finding.cause).collect();
        assert_eq!(causes, expected, "{steps}");
    }
}

#[test]
fn queries_do_bounded_work_and_do_not_thin_out_the_history() {
    let hits = ModelHits::new("t", "m", 0);
    for stream in 0..1000 {
        apply(&hits, &format!("w{stream} stores"), 0..1, 0);
    }
    let repeated = hashes(0..1).repeat(100_000);
    let found = hits
        .state
        .lock()
        .history
        .look_up(&repeated, 0, &HashMap::default(), 0);
    assert!(found.visits < 5 * MAX_HISTORY, "{found:?}");
    miss(&hits, 0..100_000, 0);
    assert_eq!(hits.state.lock().history.threshold, u64::MAX);
}

#[test]
fn a_burst_of_misses_on_one_evicted_block_does_not_change_many_later_prompts() {
    let hits = ModelHits::new("t", "m", 0);
    hits.limit_history(100, 0);
    apply(&hits, "a stores, a removes", 0..1000, 0);
    let tracked = (0..1000)
        .min_by_key(|block| hashes(*block..block + 1))
        .unwrap();
    for _ in 0..1000 {
        miss(&hits, tracked..tracked + 1, 0);
    }
    miss(&hits, 10_000..20_000, 0);
    let evicted = hits.timeline(1, 0).total().tokens(Bin::Evicted);
    assert!((1000..1400).contains(&evicted), "{evicted}");
}

#[test]
fn a_model_without_workers_is_kept_for_a_day_or_until_its_place_is_needed() {
    let tracker = HitTracker::default();
    tracker.add("a", "old", 0);
    tracker.mark_unused("a", "old", 0);
    assert_eq!(
        (
            tracker.all(RETENTION_MS).len(),
            tracker.all(RETENTION_MS + 1).len()
        ),
        (1, 0)
    );
    tracker.add("a", "old", 0);
    assert_eq!(
        tracker.all(RETENTION_MS + 1).len(),
        1,
        "a worker has returned"
    );
    tracker.mark_unused("a", "old", 0);
    tracker.add("b", "old", 0);
    tracker.mark_unused("b", "old", 0);
    (0..MAX_MODELS).for_each(|model| tracker.add("a", &model.to_string(), 0));
    assert!(tracker.get("a", "old").is_none() && tracker.all(0).len() < MAX_MODELS);
    tracker.add("b", "m", 0);
    assert!(
        tracker.get("b", "old").is_some(),
        "another tenant's models do not replace it"
    );
    assert_eq!(
        tracker
            .get("b", "m")
            .unwrap()
            .state
            .lock()
            .history
            .max_copies,
        MAX_HISTORY
    );
}

fn unmatched(hits: &ModelHits, reason: &str, prompt_tokens: u64, cached_tokens: Option<u64>) {
    hits.record_unmatched(
        &UnmatchedRequest {
            reason: reason.into(),
            prompt_tokens,
            cached_tokens,
            has_usage: true,
        },
        None,
        0,
    );
}

fn all_counts(hits: &ModelHits) -> HitCounts {
    hits.timeline(RETENTION_MS, 0).total()
}

#[test]
fn a_prefix_is_checked_unless_it_is_an_estimate_or_the_model_is_hybrid() {
    for (is_scheduled, has_hybrid) in [(false, false), (true, false), (false, true)] {
        let hits = ModelHits::new("t", "m", 0);
        let streams = StreamCounts {
            has_hybrid,
            ..StreamCounts::default()
        };
        hits.evidence(streams, 1);
        apply(&hits, "a stores", 20..21, 1);
        let context = QueryContext {
            is_scheduled,
            total_tokens: 100,
            ..QueryContext::default()
        };
        let tokens = [7; 10];
        hits.record(
            100,
            &Query::tokens("m", &tokens),
            &FleetMatches::default(),
            context,
            1,
        );
        let window = kvindex_traffic::Window::ending_with(keys::step_at(1), 1);
        let open = hits.check_sums(window)[0].1.waiting;
        assert_eq!(open, u32::from(!is_scheduled && !has_hybrid));
    }
}

#[test]
fn a_query_of_a_prefix_counts_the_whole_request() {
    // The report's prompt and cached tokens; then the tokens reused, never seen, not queried and
    // unknown.
    for (prompt_tokens, cached_tokens, expected) in [
        (None, None, [0, 10, 0, 90]),
        (Some(120), Some(4), [4, 6, 110, 0]),
        (Some(120), Some(50), [50, 0, 70, 0]),
        (Some(8), Some(9), [8, 0, 0, 0]),
    ] {
        let hits = ModelHits::new("t", "m", 0);
        apply(&hits, "a stores", 20..21, 1);
        let sample = miss_of_prefix(&hits, 0..10, 100, 1);
        hits.report(
            RouteReport {
                prompt_tokens,
                cached_tokens,
                ..served(sample)
            },
            &worker("a"),
            1,
        );
        hits.close_samples(12_000);
        for counts in [hits.total(), all_counts(&hits)] {
            let bins = [Bin::Reused, Bin::NeverSeen, Bin::NotQueried, Bin::Unknown];
            assert_eq!(bins.map(|bin| counts.tokens(bin)), expected);
            let groups = counts
                .requests
                .iter()
                .map(|(scope, sum)| (scope.reason(), sum.requests, sum.tokens));
            let tokens = prompt_tokens.unwrap_or(100) as f64;
            assert_eq!(
                groups.into_iter().collect::<Vec<_>>(),
                [("known_prefix", 1.0, tokens)]
            );
        }
    }
}

#[test]
fn a_match_of_a_prefix_stands_for_the_previous_turn_unless_the_engine_tells_its_hit() {
    // The matches of the chosen worker and another, and the cached tokens; then the tokens in
    // `bins`.
    for (lengths, cached_tokens, expected) in [
        ([1000, 0], None, [0, 0, 1800, 0]),
        ([500, 0], None, [0, 0, 500, 0]),
        ([1000, 1000], Some(1200), [1200, 0, 0, 0]),
        ([0, 1000], Some(0), [0, 0, 0, 1800]),
        // The template has rendered the prefix differently, so no worker had this prompt.
        ([1000, 1000], Some(0), [0, 0, 0, 0]),
        ([500, 1000], Some(100), [100, 0, 0, 0]),
    ] {
        let hits = ModelHits::new("t", "m", 0);
        let match_at = |(name, tokens): (&str, usize)| matches::FleetMatch {
            key: history::stream_key(StreamRef {
                worker: &worker(name).id,
                dp_rank: DpRank(0),
            }),
            tokens,
            is_decoder: false,
        };
        let found = FleetMatches {
            streams: ["a", "b"].into_iter().zip(lengths).map(match_at).collect(),
            block_size: 1,
        };
        let hashes = hashes(0..1000);
        let query = Query::new("m", Prompt::SequenceHashes(&hashes)).with_block_size(Some(1));
        let context = QueryContext {
            will_report: true,
            is_scheduled: false,
            total_tokens: 2000,
            repeated_tokens: 1800,
        };
        let sample = hits.record(2000, &query, &found, context, 1).unwrap();
        let report = RouteReport {
            cached_tokens,
            ..served(sample)
        };
        hits.report(report, &worker("a"), 1);
        let counts = all_counts(&hits);
        let bins = [Bin::Reused, Bin::Unused, Bin::AtChosen, Bin::Elsewhere];
        assert_eq!(bins.map(|bin| counts.tokens(bin)), expected, "{lengths:?}");
    }
}

/// A request of 2,000 tokens for worker `a`, which has 200 of them and is told to pull from `b`.
struct PullCase {
    /// The tokens in the query, and the match at `b`.
    queried: u64,
    at_source: usize,
    pull_tokens: u64,
    cached_tokens: Option<u64>,
}

impl PullCase {
    const WHOLE: Self = Self {
        queried: 2000,
        at_source: 1800,
        pull_tokens: 1600,
        cached_tokens: None,
    };
    /// The previous turn had 1,800 tokens, of which the router knows 1,000.
    const PREFIX: Self = Self {
        queried: 1000,
        at_source: 1000,
        pull_tokens: 800,
        cached_tokens: None,
    };

    fn with_cached(self, tokens: u64) -> Self {
        Self {
            cached_tokens: Some(tokens),
            ..self
        }
    }

    fn counts(&self) -> HitCounts {
        let hits = ModelHits::new("t", "m", 0);
        let match_at = |name: &str, tokens: usize| matches::FleetMatch {
            key: history::stream_key(StreamRef {
                worker: &worker(name).id,
                dp_rank: DpRank(0),
            }),
            tokens,
            is_decoder: false,
        };
        let found = FleetMatches {
            streams: vec![match_at("a", 200), match_at("b", self.at_source)],
            block_size: 1,
        };
        let hashes = hashes(0..self.queried);
        let query = Query::new("m", Prompt::SequenceHashes(&hashes)).with_block_size(Some(1));
        let context = QueryContext {
            will_report: true,
            is_scheduled: false,
            total_tokens: if self.queried < 2000 { 2000 } else { 0 },
            repeated_tokens: 1800,
        };
        for _ in 0..20 {
            let sample = hits.record(2000, &query, &found, context, 1).unwrap();
            let report = RouteReport {
                cached_tokens: self.cached_tokens,
                pull_tokens: self.pull_tokens,
                ..served(sample)
            };
            hits.report(report, &worker("a"), 1);
        }
        all_counts(&hits)
    }
}

#[test]
fn pull_is_a_hit_of_its_own_and_never_a_detour() {
    let bins = [Bin::Pulled, Bin::PullPlanned, Bin::PullFailed];
    let no_cause: &[&str] = &[];
    for (case, expected, hit_rate, causes) in [
        (
            PullCase::WHOLE.with_cached(1800),
            [1600, 0, 0],
            0.9,
            no_cause,
        ),
        (PullCase::WHOLE, [0, 1600, 0], 0.9, no_cause),
        (
            PullCase::WHOLE.with_cached(1000),
            [800, 0, 800],
            0.5,
            &["pull_failed"][..],
        ),
        (
            PullCase::WHOLE.with_cached(200),
            [0, 0, 1600],
            0.1,
            &["pull_failed"][..],
        ),
        (
            PullCase::PREFIX.with_cached(1700),
            [1500, 0, 0],
            0.85,
            no_cause,
        ),
        (PullCase::PREFIX, [0, 1600, 0], 0.9, no_cause),
        (
            PullCase::PREFIX.with_cached(200),
            [0, 0, 1600],
            0.1,
            &["pull_failed"][..],
        ),
    ] {
        let counts = case.counts();
        assert_eq!(bins.map(|bin| counts.tokens(bin) / 20), expected);
        assert_eq!(counts.tokens(Bin::Elsewhere), 0, "{expected:?}");
        assert_eq!(counts.hit_rate(), Some(hit_rate), "{expected:?}");
        let found: Vec<_> = findings(&counts).iter().map(|found| found.cause).collect();
        assert_eq!(found, causes, "{expected:?}");
        assert!(counts.shown_bins().contains(&Bin::Pulled));
    }
}

#[test]
fn pulls_are_shown_only_if_there_are_some_and_advised_only_if_there_are_none() {
    let with_recomputed_blocks = |case: PullCase| {
        let mut counts = case.counts();
        (0..100).for_each(|_| counts.computed.add_recomputed_block(16.0));
        counts
    };
    let without = with_recomputed_blocks(PullCase {
        pull_tokens: 0,
        ..PullCase::WHOLE.with_cached(200)
    });
    assert!(!without.shown_bins().contains(&Bin::Pulled));
    assert!(summary(&without).contains("peer tier"));
    assert!(!summary(&without).contains("pulled"));

    let with = summary(&with_recomputed_blocks(PullCase::WHOLE.with_cached(1800)));
    assert!(
        with.contains("the 80 % of the prompt tokens that engines pulled"),
        "{with}"
    );
    assert!(!with.contains("peer tier"), "{with}");
}

#[test]
fn pulled_tokens_by_the_engines_count_once_and_not_at_a_decode_worker() {
    let hits = ModelHits::new("t", "m", 0);
    for name in ["prefill", "decode"] {
        for step in 1..3 {
            let counters = EngineCounters {
                waiting: 0,
                block_size: None,
                lacks_prefix_cache: false,
                events: None,
                prompts: PromptCounters {
                    tokens: 1000 * step,
                    cached: 800 * step,
                    ..PromptCounters::default()
                },
                pulls: PullCounters {
                    tokens: 300 * step,
                    ..PullCounters::default()
                },
            };
            hits.read_counters(&worker(name), name, counters, step);
        }
    }
    let mut timeline = hits.timeline(RETENTION_MS, 0);
    timeline.add_node(timeline.clone());
    assert_eq!(
        summary(&timeline.total()),
        "The hit rate is 80 %, by the engines' own counters. That includes the 30 % of the prompt tokens that \
         engines pulled from each other."
    );
}

#[test]
fn sampled_and_unmatched_requests_add_up_to_the_true_hit_rate() {
    fastrand::seed(kvindex_testkit::seed());
    let hits = ModelHits::new("t", "m", 0);
    let hashes = hashes(0..100);
    let query = Query::new("m", Prompt::SequenceHashes(&hashes)).with_block_size(Some(1));
    let mut tokens = 0;
    let mut cached = 0;
    for now_ms in 0..30_000 {
        // The estimate in the query, the true length, and the cached tokens.
        let (total_tokens, prompt, hit) =
            [(0, 100, 80), (300, 400, 360), (0, 200, 20)][now_ms as usize % 3];
        tokens += prompt;
        cached += hit;
        let context = QueryContext {
            will_report: true,
            is_scheduled: false,
            total_tokens,
            repeated_tokens: 0,
        };
        let sample = hits.sample(&query, context).and_then(|weight| {
            hits.record(weight, &query, &FleetMatches::default(), context, now_ms)
        });
        if now_ms % 3 == 2 {
            // The node has answered, but too late for the router.
            unmatched(&hits, "index_unavailable", prompt, Some(hit));
        } else if let Some(sample) = sample {
            let report = RouteReport {
                prompt_tokens: Some(prompt),
                cached_tokens: Some(hit),
                ..served(sample)
            };
            hits.report(report, &worker("a"), now_ms);
        }
    }
    let counts = all_counts(&hits);
    assert!(
        counts.samples < 3000.0,
        "most queries are not sampled: {}",
        counts.samples
    );
    assert!(
        (counts.hit_rate().unwrap() - f64::from(cached as u32) / f64::from(tokens as u32)).abs()
            < 0.02,
        "{counts:?}"
    );
}

#[test]
fn prompts_too_short_for_a_match_count_in_the_hit_rate_and_are_no_cause() {
    let hits = ModelHits::new("t", "m", 0);
    for _ in 0..100 {
        unmatched(&hits, kvindex_engines::TOO_SHORT, 400, Some(100));
    }
    let counts = all_counts(&hits);
    assert_eq!(counts.hit_rate(), Some(0.25));
    assert_eq!(findings(&counts), []);

    unmatched(&hits, "tokenizer_late", 10_000, Some(0));
    assert_eq!(
        findings(&all_counts(&hits))[0].message,
        "20 % of the prompt tokens were routed without a match, mostly because of tokenizer_late."
    );
}

#[test]
fn reasons_are_bounded_and_no_request_is_lost() {
    let hits = ModelHits::new("t", "m", 0);
    unmatched(&hits, "tokenizer_failed", 9000, None);
    (0..1000).for_each(|number| unmatched(&hits, &format!("reason_{number}"), 1, Some(5)));
    let counts = all_counts(&hits);
    assert!(counts.requests.iter().count() < 30);
    assert_eq!(
        counts
            .requests
            .iter()
            .map(|(_, sum)| sum.requests)
            .sum::<f64>(),
        1001.0
    );
    assert!(summary(&counts).starts_with("The hit rate is unknown; for 90 % of the tokens"));
    let [finding] = &findings(&counts)[..] else {
        panic!("{counts:?}")
    };
    assert!(
        finding.message.ends_with("because of tokenizer_failed."),
        "{finding:?}"
    );
}

/// Returns statistics with scrapes of one engine's counters: time, tokens and cached tokens.
fn with_scrapes(name: &str, scrapes: &[(u64, u64, u64)]) -> ModelHits {
    let hits = ModelHits::new("t", "m", 0);
    let address = "engine:8000";
    for &(now_ms, tokens, cached) in scrapes {
        // Two pods of the engine have the same address.
        for pod in [name, "follower"] {
            let counters = EngineCounters {
                waiting: 0,
                block_size: None,
                lacks_prefix_cache: false,
                events: None,
                prompts: PromptCounters {
                    tokens,
                    cached,
                    ..PromptCounters::default()
                },
                pulls: PullCounters::default(),
            };
            let pod = worker(pod).with_role(Some(name.into()));
            hits.read_counters(&pod, address, counters, now_ms);
        }
    }
    hits
}

#[test]
fn only_increases_of_the_engines_counters_count() {
    for (case, name, scrapes, expected) in [
        (
            "earlier traffic",
            "a",
            [(0, 900, 800), (1, 950, 810), (2, 1000, 830)],
            (100, 30),
        ),
        (
            "restart",
            "a",
            [(0, 900, 800), (1, 950, 810), (2, 50, 20)],
            (100, 30),
        ),
        (
            "restart, then more tokens",
            "a",
            [(0, 40, 30), (1, 40, 30), (2, 100, 20)],
            (100, 20),
        ),
        (
            "long pause",
            "a",
            [(0, 0, 0), (3_600_000, 900, 800), (3_600_001, 1000, 830)],
            (100, 30),
        ),
        (
            "decode worker",
            "decode",
            [(0, 0, 0), (1, 50, 50), (2, 100, 100)],
            (0, 0),
        ),
    ] {
        let hits = with_scrapes(name, &scrapes);
        let mut timeline = hits.timeline(RETENTION_MS, 0);
        // Every node reads all engines.
        timeline.add_node(timeline.clone());
        let engines = timeline.total().engines;
        assert_eq!((engines.prompt, engines.cached), expected, "{case}");
    }
}

#[test]
fn a_difference_from_the_engines_is_named_with_its_cause() {
    // kvindex has counted 1,000 tokens.
    for (own_cached, tokens, cached, expected) in [
        (Some(800), 1000, 780, None),
        (Some(800), 2000, 1600, None),
        // The latest requests are not in the counters yet.
        (Some(800), 500, 300, None),
        (
            Some(800),
            2000,
            1000,
            Some("80 %, the engines 50 %. No router has reported 50 %"),
        ),
        (Some(800), 1000, 760, Some("the same amount")),
        // A lower bound contradicts nothing above it.
        (None, 1000, 500, None),
    ] {
        let hits = with_scrapes("a", &[(0, 0, 0), (1, tokens, cached)]);
        unmatched(&hits, "reason", 1000, own_cached);
        let found = findings(&all_counts(&hits))
            .into_iter()
            .find(|found| found.cause == "engines_differ");
        let is_expected = found
            .as_ref()
            .map(|found| expected.is_some_and(|part| found.message.contains(part)));
        assert_eq!(
            is_expected,
            expected.map(|_| true),
            "{tokens} {cached}: {found:?}"
        );
    }
}

#[test]
fn estimate_that_the_engines_contradict_names_the_flag() {
    // The estimate of the prompt's length is too low as well, which is no sign of other clients.
    let hits = with_scrapes("a", &[(0, 0, 0), (1, 12, 6)]);
    let sample = miss(&hits, 0..10, 0);
    hits.report(served(sample), &worker("a"), 0);
    let [finding] = &findings(&all_counts(&hits))[..] else {
        panic!("{:?}", all_counts(&hits))
    };
    assert!(
        finding.message.contains("lack cached_tokens"),
        "{finding:?}"
    );
    assert!(finding.remedy.contains("--enable-prompt-tokens-details"));
}

/// Records a `Schedule` call for 10 tokens that no worker matches, and that worker `a` was chosen.
fn scheduled(hits: &ModelHits) -> u32 {
    let hashes = hashes(0..10);
    let query = Query::new("m", Prompt::SequenceHashes(&hashes)).with_block_size(Some(1));
    let context = QueryContext {
        will_report: true,
        is_scheduled: true,
        ..QueryContext::default()
    };
    let sample = hits.record(10, &query, &FleetMatches::default(), context, 0);
    let report = RouteReport {
        state: RequestState::Sent,
        is_unverified: false,
        ..served(sample.unwrap())
    };
    hits.report(report, &worker("a"), 0);
    sample.unwrap()
}

#[test]
fn scheduled_request_counts_once_and_only_at_its_end() {
    // The sample's last state, which is reported twice after ten minutes; then the counted tokens.
    for (state, is_unverified, expected) in [
        (RequestState::Ended, false, 10),
        (RequestState::Ended, true, 10),
        (RequestState::Cancelled, false, 0),
        (RequestState::Failed, false, 0),
        // The answer came too late, so the caller never learns the sample's id.
        (RequestState::Sent, false, 0),
    ] {
        let hits = ModelHits::new("t", "m", 0);
        let sample = scheduled(&hits);
        hits.close_samples(600_000);
        assert_eq!(all_counts(&hits).prompt_tokens(), 0);
        for _ in 0..2 {
            let report = RouteReport {
                state,
                is_unverified,
                ..served(sample)
            };
            hits.report(report, &worker("a"), 600_000);
        }
        hits.close_samples(3_600_000);
        for counts in [hits.total(), all_counts(&hits)] {
            let counted = (counts.prompt_tokens(), counts.running_tokens);
            assert_eq!(counted, (expected, 0.0), "{state:?}");
        }
        assert_eq!(hits.state.lock().open_bytes, 0);
    }
}

#[test]
fn engine_without_events_has_no_bins_of_the_index_and_no_alarm() {
    for has_other_worker in [false, true] {
        let hits = ModelHits::new("t", "m", 0);
        hits.add_engine(&worker("a").id, 0, EventSupply::Absent);
        if has_other_worker {
            hits.add_engine(&worker("b").id, 0, EventSupply::Expected);
            apply(&hits, "b stores", 20..21, 0);
        }
        for _ in 0..50 {
            hits.report(served(scheduled(&hits)), &worker("a"), 0);
        }
        hits.close_samples(12_000);
        hits.expire_checks(12_000, |_| Some(TrustState::Pending));
        let counts = all_counts(&hits);
        assert_eq!(counts.tokens(Bin::Unknown), 500);
        let [finding] = &findings(&counts)[..] else {
            panic!("{counts:?}")
        };
        assert!(finding.message.ends_with("no_events."), "{finding:?}");
    }
}

#[test]
fn few_requests_of_any_size_are_all_sampled_after_a_busy_time() {
    let hits = ModelHits::new("t", "m", 0);
    let send = |tokens: u64, now_ms: u64| {
        let hashes = hashes(0..1);
        let query = Query::new("m", Prompt::SequenceHashes(&hashes)).with_block_size(Some(1));
        let context = QueryContext {
            total_tokens: tokens,
            ..QueryContext::default()
        };
        let weight = hits.sample(&query, context)?;
        hits.record(weight, &query, &FleetMatches::default(), context, now_ms);
        Some(weight)
    };
    for request in 0..50_000 {
        send(2000, request / 5);
    }
    hits.read_counters(&worker("a"), "a:1", EngineCounters::default(), 30_000);
    for (tokens, second) in [20, 90_000, 300, 20_000].repeat(10).into_iter().zip(30..) {
        assert_eq!(send(tokens, 1000 * second), Some(tokens));
    }
}
