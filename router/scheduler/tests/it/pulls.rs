//! Pulls: when they are planned, what is learnt from them, and what follows a bad one.

use kvindex_scheduler::{
    Assignment, Connection, ConnectionOutcome, Decision, Ending, EngineId, EngineRole,
    EngineScrape, EngineSet, Hint, Offer, PeerStatus, PeerTier, Placement, Plan, Pull, PullOutcome,
    PullReport, Reason, Request, RequestId,
};
use std::time::Duration;

use crate::rig::{Prompt, Rig, SECOND, cached, empty, excluding, in_groups, only, request};

/// The prefix that sources have, and a prompt that continues it.
const PREFIX: u32 = 40_000;
const TOKENS: u32 = 40_400;
/// Far longer than a pull of `PREFIX` or its computing: the time that vLLM waits for a frozen
/// source, and then computes.
const FROZEN: Duration = Duration::from_secs(11);
const FAST: Duration = Duration::from_millis(200);

fn engines(numbers: impl IntoIterator<Item = u32>) -> EngineSet {
    numbers.into_iter().map(EngineId).collect()
}

/// Returns engines with equal peer tiers, which are all sources, and not connected yet.
fn unconnected(count: u32) -> Rig {
    let mut rig = Rig::new(count as usize);
    for engine in 0..count {
        set_tier(&mut rig, engine, PeerTier::new("equal"));
    }
    rig.scheduler.set_sources(&engines(0..count));
    rig
}

fn connected(count: u32) -> Rig {
    let mut rig = unconnected(count);
    connect(&mut rig);
    rig
}

/// Like [`connected`], after a first pull has shown that the links are fast.
fn with_fast_links(count: u32) -> Rig {
    let mut rig = connected(count);
    measure_fast_link(&mut rig);
    rig
}

fn measure_fast_link(rig: &mut Rig) {
    let source = (1..).find(|source| would_pull(rig, *source, 0)).unwrap();
    pull(rig, source, 0, FAST, PREFIX);
    rig.pass(600 * SECOND);
    outcomes(rig);
}

fn set_tier(rig: &mut Rig, engine: u32, tier: PeerTier) {
    rig.scheduler
        .set_peer_tier(rig.now, EngineId(engine), Some(tier));
}

/// Opens connections until the scheduler asks for no more, and returns them.
fn connect(rig: &mut Rig) -> Vec<Connection> {
    let mut opened = Vec::new();
    loop {
        rig.now += SECOND / 4;
        let round = rig.scheduler.take_connections(rig.now);
        if round.is_empty() {
            return opened;
        }
        for connection in round {
            rig.scheduler
                .record_connection(rig.now, connection, ConnectionOutcome::Opened);
            opened.push(connection);
        }
    }
}

fn status(rig: &Rig, engine: u32) -> PeerStatus {
    rig.scheduler
        .peer_status(rig.now, EngineId(engine))
        .unwrap()
}

fn in_cooldown(rig: &Rig, count: u32) -> Vec<u32> {
    (0..count)
        .filter(|engine| status(rig, *engine).cooldown.is_some())
        .collect()
}

/// Adds that these engines have `PREFIX` on their host tiers.
fn with_sources(offer: Offer, sources: &[u32]) -> Offer {
    let prefixes = sources.iter().map(|source| (EngineId(*source), PREFIX));
    Offer {
        host_prefixes: prefixes.collect(),
        ..offer
    }
}

fn pull_source(assignment: &Assignment) -> Option<u32> {
    assignment.plan.pull().map(|pull| pull.source.engine.0)
}

/// Submits a new conversation that only `puller` may serve, and returns the source of its plan.
fn begin(rig: &mut Rig, source: u32, puller: u32) -> Option<u32> {
    let text = 1000 + rig.last().0;
    let request = Request {
        queue_timeout: Duration::ZERO,
        ..request(text, TOKENS)
    };
    pull_source(&rig.assign(request, &with_sources(only(puller), &[source])))
}

/// Returns true if such a request would pull, and cancels it.
fn would_pull(rig: &mut Rig, source: u32, puller: u32) -> bool {
    let source = begin(rig, source, puller);
    rig.finish(rig.last(), Ending::Cancelled);
    source.is_some()
}

/// Lets the latest request have its first token after a pull of this time, and the rest of its
/// prompt.
fn first_token_after(rig: &mut Rig, pull_time: Duration) {
    let scheduler = &rig.scheduler;
    let rest = scheduler.prefill_time(TOKENS) - scheduler.prefill_time(PREFIX);
    rig.pass(pull_time + rest + scheduler.prefill_time(0));
    rig.end_prefill(rig.last());
}

/// Runs a whole pull that takes `time`, and whose response has `cached_tokens`.
#[track_caller]
fn pull(rig: &mut Rig, source: u32, puller: u32, time: Duration, cached_tokens: u32) {
    assert_eq!(begin(rig, source, puller), Some(source));
    first_token_after(rig, time);
    rig.scheduler
        .record_cached_tokens(rig.now, rig.last(), cached_tokens);
    rig.finish(rig.last(), Ending::Served);
}

fn outcomes(rig: &mut Rig) -> Vec<PullOutcome> {
    let reports = rig.scheduler.take_pull_reports();
    reports.iter().map(|report| report.outcome).collect()
}

fn read_counter(rig: &mut Rig, engine: u32, pulled_tokens: u64) {
    let scrape = EngineScrape::default().with_pulled_tokens(pulled_tokens);
    rig.scheduler
        .record_scrape(rig.now, &[EngineId(engine)], scrape);
}

/// Records scrapes that would otherwise show that an engine has one batch slot.
fn read_one_waiting(rig: &mut Rig, engine: u32) {
    let scrape = EngineScrape::default().with_running(1).with_waiting(1);
    for _ in 0..3 {
        rig.scheduler
            .record_scrape(rig.now, &[EngineId(engine)], scrape);
    }
}

/// Gives engine 0 a backlog of about 1.5 s: longer than a pull of `PREFIX`, and shorter than its
/// computing.
fn occupy_holder(rig: &mut Rig) {
    rig.send(request(9, 28_000), &only(0));
}

/// Offers all engines. Engine 0 has the prefix on its device and on its host tier.
fn held_by_first(count: usize) -> Offer {
    let mut matches = vec![0; count];
    matches[0] = PREFIX;
    with_sources(cached(&matches), &[0])
}

#[test]
fn pull_changes_the_choice_only_while_the_holder_is_busy() {
    let mut rig = with_fast_links(2);
    let at_idle_holder = rig.assign(request(1, TOKENS), &held_by_first(2));
    assert_eq!(at_idle_holder.placement().plan, Plan::serve(EngineId(0)));
    rig.finish(rig.last(), Ending::Cancelled);

    occupy_holder(&mut rig);
    assert_eq!(rig.send(request(2, TOKENS), &cached(&[PREFIX, 0])), 0);
    rig.finish(rig.last(), Ending::Cancelled);

    let assignment = rig.assign(request(3, TOKENS), &held_by_first(2));
    let pull = Pull {
        source: EngineId(0),
        tokens: PREFIX,
    };
    assert_eq!(
        assignment.placement(),
        Placement::new(Plan::serve(EngineId(1)).with_pull(pull))
    );
    assert_eq!(assignment.reason, Reason::Pull);
    assert_eq!(rig.load(1).backlog_tokens, u64::from(TOKENS - PREFIX));
}

#[test]
fn request_does_not_move_for_a_small_gain() {
    let mut rig = with_fast_links(2);
    rig.send(request(9, 23_000), &only(0));
    assert!(rig.load(0).backlog > rig.scheduler.pull_time(PREFIX) + FAST / 2);
    assert_eq!(rig.send(request(1, TOKENS), &held_by_first(2)), 0);
}

#[test]
fn only_the_host_tier_beyond_the_own_match_is_pulled() {
    for (own, on_host, pulled) in [
        (0, 0, 0),
        (0, 8000, 8000),
        (5000, 8000, 3000),
        (7900, 8000, 0),
    ] {
        let mut rig = connected(2);
        let offer = Offer {
            host_prefixes: [(EngineId(0), on_host)].into_iter().collect(),
            ..excluding(&cached(&[PREFIX, own]), &[0])
        };
        let assignment = rig.assign(request(1, TOKENS), &offer);
        assert_eq!(assignment.plan.pulled_tokens(), pulled);
        assert_eq!(assignment.plan.first().cached.all, own);
    }
}

#[test]
fn earlier_turn_is_pulled_beyond_the_matched_prefix_and_its_lack_blames_no_source() {
    const KNOWN: u32 = 24_000;
    // The source has the prefix, or has evicted half of it. The puller may have the prefix too.
    for (on_host, own, pulled) in [
        (KNOWN, 0, PREFIX),
        (KNOWN / 2, 0, KNOWN / 2),
        (KNOWN, KNOWN, PREFIX - KNOWN),
    ] {
        let mut rig = with_fast_links(2);
        let turn = Request {
            known_tokens: KNOWN,
            hint: Some(Hint::Sent(EngineId(0), PREFIX + 1)),
            ..request(1, TOKENS)
        };
        let offer = Offer {
            host_prefixes: [(EngineId(0), on_host)].into_iter().collect(),
            ..excluding(&cached(&[on_host, own]), &[0])
        };
        assert_eq!(rig.assign(turn, &offer).plan.pulled_tokens(), pulled);
        rig.scheduler
            .record_cached_tokens(rig.now, rig.last(), on_host);
        assert!(in_cooldown(&rig, 2).is_empty());
    }
}

#[test]
fn prefill_engine_of_a_pair_pulls() {
    let mut rig = connected(3);
    let pair = in_groups(&[(EngineRole::Prefill, "a", 0), (EngineRole::Decode, "a", 0)]);
    let plan = rig
        .assign(request(1, TOKENS), &with_sources(pair, &[2]))
        .plan;
    let steps: Vec<_> = plan
        .steps()
        .map(|step| (step.name(), step.engine().engine.0))
        .collect();
    assert_eq!(steps, [("pull", 2), ("prefill", 0), ("decode", 1)]);
}

#[test]
fn fallbacks_are_ranked_without_pulls() {
    let mut rig = with_fast_links(3);
    occupy_holder(&mut rig);
    let assignment = rig.assign(
        Request {
            fallbacks: 1,
            ..request(1, TOKENS)
        },
        &held_by_first(3),
    );
    assert_eq!(pull_source(&assignment), Some(0));
    assert_eq!(assignment.fallbacks, [EngineId(0)]);
}

#[test]
fn large_group_is_split_and_its_shortlist_has_the_peers_of_a_source() {
    const ENGINES: u32 = 400;
    let mut rig = with_fast_links(ENGINES);
    for engine in 0..ENGINES {
        let status = status(&rig, engine);
        assert!((47..96).contains(&status.peers), "{status:?}");
        assert_eq!(status.connected, status.peers);
    }
    for source in (0..ENGINES).step_by(37) {
        let offer = with_sources(excluding(&empty(ENGINES as usize), &[source]), &[source]);
        let assignment = rig.assign(request(source.into(), TOKENS), &offer);
        assert_eq!(pull_source(&assignment), Some(source));
    }

    for engine in 60..ENGINES {
        rig.scheduler.remove_engine(rig.now, EngineId(engine));
    }
    connect(&mut rig);
    assert_eq!(status(&rig, 0).connected, 59);
}

#[test]
fn waiting_request_names_no_source_that_has_gone() {
    let changes: [fn(&mut Rig); 5] = [
        |_| {},
        |rig| rig.scheduler.remove_engine(rig.now, EngineId(0)),
        |rig| rig.scheduler.record_restart(rig.now, EngineId(0)),
        |rig| rig.scheduler.set_sources(&engines([1])),
        |rig| set_tier(rig, 0, PeerTier::new("other weights")),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut rig = connected(2);
        rig.send(request(1, 50_000), &only(1));
        let ahead = rig.last();
        rig.enqueue(request(2, PREFIX + 20_000), &with_sources(only(1), &[0]));
        rig.now += SECOND;
        change(&mut rig);
        connect(&mut rig);
        rig.end_prefill(ahead);
        let [(_, Ok(Decision::Assigned(assignment)))] = &rig.scheduler.dispatch(rig.now)[..] else {
            panic!("the request must leave the queue");
        };
        assert_eq!(
            pull_source(assignment).is_some(),
            number == 0,
            "change {number}"
        );
    }
}

#[test]
fn request_with_an_adapter_never_pulls() {
    let mut rig = connected(2);
    let assignment = rig.assign(
        Request {
            adapter: Some(7),
            ..request(1, TOKENS)
        },
        &with_sources(only(1), &[0]),
    );
    assert_eq!(pull_source(&assignment), None);
}

#[test]
fn pulls_queue_on_links() {
    let mut rig = with_fast_links(12);
    let offer = |puller| with_sources(only(puller), &[0, 1]);
    let sources: Vec<_> = (2..12)
        .map(|puller| pull_source(&rig.assign(request(puller.into(), TOKENS), &offer(puller))))
        .collect();
    assert_eq!(sources[..4], [Some(0), Some(1), Some(0), Some(1)]);
    assert_eq!(
        sources.last(),
        Some(&None),
        "computing is faster than that queue"
    );

    for id in (1..=10).rev().map(RequestId) {
        rig.finish(id, Ending::Cancelled);
    }
    assert!(would_pull(&mut rig, 0, 11));
}

#[test]
fn full_host_tiers_get_no_copies_but_still_what_a_leaving_engine_has() {
    let mut rig = connected(2);
    for engine in 0..2 {
        set_tier(&mut rig, engine, PeerTier::new("equal"));
        rig.scheduler
            .set_host_tokens(EngineId(engine), Some(100_000));
        for turn in 0..3 {
            rig.serve(
                request(u64::from(100 + 10 * engine + turn), TOKENS),
                &only(engine),
            );
        }
    }
    rig.pass(SECOND);
    assert!(status(&rig, 0).host_fill > 1.0);
    occupy_holder(&mut rig);
    let assignment = rig.assign(request(1, TOKENS), &held_by_first(2));
    assert_eq!(assignment.placement().plan, Plan::serve(EngineId(0)));
    assert!(would_pull(&mut rig, 0, 1));
}

#[test]
fn conversation_and_prompt_in_flight_follow_the_puller() {
    let mut rig = connected(3);
    let prompt = Prompt::new(1, TOKENS);
    rig.serve(Prompt::new(1, PREFIX).request(), &only(0));
    rig.pass(5 * SECOND);
    let offer = with_sources(excluding(&empty(3), &[0]), &[0]);
    let puller = rig.send(prompt.request(), &offer);
    assert_eq!(rig.load(0).context_tokens, 0);
    assert_eq!(rig.load(puller).context_tokens, u64::from(TOKENS));

    let branch = rig.assign(prompt.followed_by(2, 100).request(), &offer);
    assert_eq!(branch.placement().plan, Plan::serve(EngineId(puller)));

    let unmatched = Request {
        conversation: Some(1),
        ..Request::unmatched(TOKENS + 100)
    };
    assert_eq!(rig.send(unmatched, &empty(3)), puller);
}

#[test]
fn backlog_grows_when_the_index_shows_that_the_puller_computes() {
    let mut rig = connected(2);
    begin(&mut rig, 0, 1);
    rig.scheduler
        .record_cached(rig.now, rig.last(), EngineId(1), 2000);
    assert_eq!(rig.load(1).backlog_tokens, u64::from(TOKENS - 2000));
}

#[test]
fn connections_are_opened_once_at_a_bounded_rate_and_again_after_a_restart() {
    let mut rig = unconnected(5);
    assert!(!would_pull(&mut rig, 0, 1));
    assert_eq!(connect(&mut rig).len(), 5 * 4 / 2);
    assert!(would_pull(&mut rig, 0, 1) && would_pull(&mut rig, 1, 0));

    rig.scheduler.record_restart(rig.now, EngineId(1));
    rig.now += SECOND;
    let outdated = rig.scheduler.take_connections(rig.now);
    assert_eq!(outdated.len(), 4);
    rig.scheduler.record_restart(rig.now, EngineId(1));
    for connection in outdated {
        rig.scheduler
            .record_connection(rig.now, connection, ConnectionOutcome::Opened);
    }
    assert_eq!(rig.scheduler.take_connections(rig.now), []);
    assert!(!would_pull(&mut rig, 0, 1));
    assert_eq!(connect(&mut rig).len(), 4);

    let mut rig = unconnected(1000);
    assert_eq!(rig.scheduler.take_connections(SECOND).len(), 256);
    assert_eq!(rig.scheduler.take_connections(2 * SECOND), []);
}

#[test]
fn drained_engine_gets_no_request_and_failed_or_lost_attempts_are_repeated_rarely() {
    for outcome in [Some(ConnectionOutcome::Failed), None] {
        let mut rig = unconnected(2);
        rig.scheduler.set_unwanted(&engines([0]));
        let mut attempts = 0;
        for now in (0..600).map(|second| second * SECOND) {
            for connection in rig.scheduler.take_connections(now) {
                assert_eq!(connection.from, EngineId(1));
                attempts += 1;
                if let Some(outcome) = outcome {
                    rig.scheduler.record_connection(now, connection, outcome);
                }
            }
        }
        assert!((5..20).contains(&attempts), "{attempts} attempts");
    }
}

#[test]
fn connecting_and_pulling_requests_do_not_mislead_the_scrapes() {
    let mut rig = unconnected(2);
    let from = rig.scheduler.take_connections(rig.now)[0].from.0;
    rig.read(from, 1);
    assert_eq!(rig.load(from).other_requests, 0);
    rig.send(request(1, 100), &only(from));
    rig.compute(rig.last());
    read_one_waiting(&mut rig, from);
    assert_eq!(rig.load(from).batch_slots, None);

    let mut rig = connected(2);
    rig.send(request(1, 100), &only(1));
    rig.compute(rig.last());
    begin(&mut rig, 0, 1);
    read_one_waiting(&mut rig, 1);
    assert_eq!(rig.load(1).batch_slots, None);
}

#[test]
fn fixed_time_and_time_for_a_token_are_learnt_despite_false_reports() {
    let real_time = |tokens: u32| Duration::from_millis(80) + tokens * Duration::from_micros(3);
    let mut rig = connected(2);
    for round in 0..300_u32 {
        let tokens = if round.is_multiple_of(2) {
            4000
        } else {
            100_000
        };
        let offer = Offer {
            host_prefixes: [(EngineId(0), tokens)].into_iter().collect(),
            ..only(1)
        };
        let assignment = rig.assign(request(round.into(), tokens), &offer);
        assert_eq!(pull_source(&assignment), Some(0));
        let time = match round % 30 {
            7 => Duration::ZERO,
            21 => 5 * SECOND,
            _ => real_time(tokens) + rig.scheduler.prefill_time(0),
        };
        rig.pass(time);
        rig.end_prefill(rig.last());
        rig.finish(rig.last(), Ending::Served);
    }
    for tokens in [4000, 100_000] {
        let ratio = rig
            .scheduler
            .pull_time(tokens)
            .div_duration_f64(real_time(tokens));
        assert!((0.8..1.25).contains(&ratio), "{tokens} tokens: {ratio}");
    }
}

/// Serves requests that could pull over a link on which that takes `pull_time`. Returns how many
/// did.
fn count_pulls(rig: &mut Rig, requests: usize, pull_time: Duration) -> usize {
    let mut pulls = 0;
    for _ in 0..requests {
        if begin(rig, 0, 1).is_some() {
            pulls += 1;
            first_token_after(rig, pull_time);
        } else {
            rig.compute(rig.last());
        }
        rig.finish(rig.last(), Ending::Served);
    }
    pulls
}

#[test]
fn pulls_stop_on_a_slow_link_and_begin_again_when_it_is_fast() {
    let mut rig = connected(2);
    let slow = 2 * rig.scheduler.prefill_time(PREFIX);
    count_pulls(&mut rig, 100, slow);
    let trials = count_pulls(&mut rig, 200, slow);
    assert!((1..=10).contains(&trials), "{trials} trials");
    count_pulls(&mut rig, 100, FAST);
    assert_eq!(count_pulls(&mut rig, 20, FAST), 20);
}

#[test]
fn good_pull_is_reported_with_its_tokens_and_its_time() {
    let mut rig = connected(2);
    pull(&mut rig, 0, 1, FAST, PREFIX);
    let [
        PullReport {
            outcome,
            pulled_tokens,
            time: Some(time),
            ..
        },
    ] = rig.scheduler.take_pull_reports()[..]
    else {
        panic!("one timed pull must be reported");
    };
    assert_eq!((outcome, pulled_tokens), (PullOutcome::Done, Some(PREFIX)));
    assert!(time.abs_diff(FAST) < FAST / 100, "{time:?}");
    assert!(in_cooldown(&rig, 2).is_empty());
}

#[test]
fn source_cools_down_after_a_bad_pull_and_is_connected_again_after_that() {
    for (time, cached_tokens, outcome) in [
        (FAST, 0, PullOutcome::Failed),
        (FROZEN, PREFIX, PullOutcome::Slow),
    ] {
        let mut rig = with_fast_links(3);
        pull(&mut rig, 0, 1, time, cached_tokens);
        assert_eq!(outcomes(&mut rig), [outcome]);
        assert_eq!(connect(&mut rig), []);
        assert!(!would_pull(&mut rig, 0, 2));
        assert!(would_pull(&mut rig, 2, 1));

        rig.pass(30 * SECOND);
        assert!(!would_pull(&mut rig, 0, 1));
        assert_eq!(connect(&mut rig).len(), 1);
        pull(&mut rig, 0, 1, FAST, 0);
        assert_eq!(status(&rig, 0).cooldown, Some(60 * SECOND));
    }
}

#[test]
fn frozen_source_cools_down_before_its_first_pull_ends_and_the_puller_is_not_blamed() {
    let mut rig = connected(2);
    let speed = rig.scheduler.prefill_time(TOKENS);
    begin(&mut rig, 0, 1);
    rig.pass(8 * SECOND);
    assert_eq!(in_cooldown(&rig, 2), [0]);

    // The end of another prompt must not begin a sample that includes the rest of the wait.
    let frozen = rig.last();
    rig.send(request(1, 100), &only(1));
    rig.end_prefill(rig.last());
    rig.pass(3 * SECOND);
    rig.end_prefill(frozen);
    assert_eq!(rig.scheduler.stalled_prefills(), 0);
    assert_eq!(rig.scheduler.prefill_time(TOKENS), speed);
}

#[test]
fn busy_puller_neither_blames_the_source_nor_raises_the_price() {
    let causes: [fn(&mut Rig); 2] = [
        |rig| {
            rig.send(request(1, 120_000), &only(1));
        },
        |rig| rig.scheduler.set_cache_tokens(EngineId(1), Some(1000)),
    ];
    for cause in causes {
        let mut rig = connected(2);
        let price = rig.scheduler.pull_time(PREFIX);
        cause(&mut rig);
        pull(&mut rig, 0, 1, FROZEN, PREFIX);
        assert_eq!(outcomes(&mut rig), [PullOutcome::Done]);
        assert_eq!(rig.scheduler.pull_time(PREFIX), price);
    }
}

#[test]
fn odd_requests_cool_down_at_most_half_of_the_sources() {
    let mut rig = connected(8);
    for source in 0..8 {
        pull(&mut rig, source, (source + 1) % 8, FAST, 0);
    }
    assert_eq!(in_cooldown(&rig, 8), [4, 5, 6, 7]);
}

#[test]
fn puller_that_fails_with_every_source_gets_the_cooldown() {
    let mut rig = connected(8);
    for source in 0..3 {
        pull(&mut rig, source, 7, FAST, 0);
    }
    assert_eq!(in_cooldown(&rig, 8), [0, 1]);
    connect(&mut rig);
    assert!(!would_pull(&mut rig, 3, 7));
    assert!(would_pull(&mut rig, 3, 6));
}

#[test]
fn pull_that_was_not_sent_blames_no_source() {
    let mut rig = connected(2);
    assert!(would_pull(&mut rig, 0, 1));
    begin(&mut rig, 0, 1);
    let without_pull = Placement::new(Plan::serve(EngineId(1)));
    rig.scheduler
        .announce(rig.now, rig.last(), request(1, TOKENS), without_pull);
    rig.scheduler.record_cached_tokens(rig.now, rig.last(), 0);
    assert_eq!(outcomes(&mut rig), [PullOutcome::Unknown; 2]);
    assert!(in_cooldown(&rig, 2).is_empty());
}

#[test]
fn counter_outranks_the_response() {
    let cases = [
        (0, PREFIX, PullOutcome::Done),
        (PREFIX, 0, PullOutcome::Failed),
    ];
    for (claimed, counted, outcome) in cases {
        let mut rig = connected(2);
        read_counter(&mut rig, 1, 500);
        pull(&mut rig, 0, 1, FAST, claimed);
        // This page was read before the first token.
        read_counter(&mut rig, 1, 500);
        assert_eq!(outcomes(&mut rig), []);
        read_counter(&mut rig, 1, 500 + u64::from(counted));
        assert_eq!(outcomes(&mut rig), [outcome]);
        assert_eq!(
            status(&rig, 0).cooldown.is_some(),
            outcome == PullOutcome::Failed
        );
    }
}

#[test]
fn response_decides_if_the_counter_stops_or_goes_back() {
    for later_counter in [None, Some(0)] {
        let mut rig = connected(2);
        read_counter(&mut rig, 1, 500);
        pull(&mut rig, 0, 1, FAST, PREFIX);
        for counter in [later_counter; 3].into_iter().flatten() {
            read_counter(&mut rig, 1, counter);
        }
        rig.pass(12 * SECOND);
        assert_eq!(outcomes(&mut rig), [PullOutcome::Done]);
    }
}

#[test]
fn unmeasured_link_gets_one_pull_at_a_time() {
    let mut rig = connected(4);
    assert_eq!(begin(&mut rig, 0, 1), Some(0));
    assert_eq!(begin(&mut rig, 2, 3), None);

    let mut rig = with_fast_links(4);
    assert_eq!(begin(&mut rig, 0, 1), Some(0));
    assert_eq!(begin(&mut rig, 2, 3), Some(2));
}
