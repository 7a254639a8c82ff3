//! Which requests wait, and what ends their wait.

use kvindex_scheduler::internal::candidates_heap_bytes;
use kvindex_scheduler::{
    DeadlineAction, Decision, Ending, EngineId, Policy, QueueLoad, Request, RequestId, Submission,
};
use std::time::Duration;

use crate::rig::{Prompt, Rig, SECOND, TICK, cached, empty, only, request};

/// A prompt that keeps an engine busy for longer than any queue timeout of these tests.
const ENDLESS_TOKENS: u32 = 400_000;

/// Returns one engine that computes request 1, while request 2 waits.
fn busy_with(tokens: u32) -> Rig {
    let mut rig = Rig::new(1);
    rig.send(request(1, tokens), &only(0));
    rig.enqueue(request(2, 9000), &only(0));
    rig
}

#[test]
fn long_prompts_wait_for_any_free_engine_shortest_first() {
    let mut rig = Rig::new(2);
    let all = empty(2);
    assert_eq!(rig.send(request(1, 50_000), &all), 0);
    assert_eq!(rig.send(request(2, 50_000), &all), 1);
    rig.enqueue(request(3, 20_000), &all);
    let shorter = rig.enqueue(request(4, 10_000), &all);
    assert_eq!(rig.scheduler.queue_load().requests, 2);
    assert_eq!(rig.scheduler.queue_load().tokens, 30_000);
    rig.serve(request(5, 500), &all);

    rig.compute(RequestId(2));
    assert_eq!(rig.dispatch(), [(4, 1)]);

    // Without a first token, the index shows the end.
    let engine = EngineId(1);
    assert!(rig.scheduler.record_cached(rig.now, shorter, engine, 2000));
    assert_eq!(rig.dispatch(), []);
    assert_eq!(rig.load(1).backlog_tokens, 8000);
    assert!(
        !rig.scheduler
            .record_cached(rig.now, shorter, engine, 10_000)
    );
    assert_eq!(rig.dispatch(), [(3, 1)]);
}

#[test]
fn long_prompt_that_is_mostly_cached_does_not_wait() {
    let mut rig = busy_with(50_000);
    rig.assign(request(3, 50_000), &cached(&[49_800]));
}

#[test]
fn request_waits_for_its_match_although_another_engine_is_free() {
    let mut rig = Rig::new(2);
    rig.send(request(1, 10_000), &only(0));
    rig.enqueue(request(2, 110_000), &cached(&[100_000, 0]));
    assert_eq!(rig.load(0).waiting_requests, 1);
    assert_eq!(rig.pass(SECOND / 4), []);
    rig.end_prefill(RequestId(1));
    assert_eq!(rig.dispatch(), [(2, 0)]);
}

#[test]
fn waiting_request_finds_a_prompt_that_was_sent_meanwhile() {
    let mut rig = Rig::new(1);
    let document = Prompt::new(7, 2048 * 16);
    rig.send(request(1, 20_000), &only(0));
    for text in [2, 3] {
        rig.enqueue(document.followed_by(text, 100).request(), &only(0));
    }
    rig.compute(RequestId(1));
    rig.pass(SECOND / 2);
    assert_eq!(rig.scheduler.queue_load().requests, 0);
    assert_eq!(rig.load(0).backlog_tokens, u64::from(document.tokens) + 200);
}

#[test]
fn wait_ends_with_the_requests_own_timeout() {
    let mut rig = Rig::new(1);
    rig.send(request(1, ENDLESS_TOKENS), &only(0));
    for (text, seconds) in [(2, 30), (3, 5)] {
        let impatient = Request {
            queue_timeout: seconds * SECOND,
            ..request(text, 9000)
        };
        rig.enqueue(impatient, &only(0));
    }
    assert_eq!(rig.pass(5 * SECOND - TICK), []);
    assert_eq!(rig.pass(TICK), [(3, 0)]);
    assert_eq!(rig.pass(25 * SECOND - TICK), []);
    rig.now += TICK;
    let decisions = rig.scheduler.dispatch(rig.now);
    let [(RequestId(2), Ok(Decision::Assigned(assignment)))] = &decisions[..] else {
        panic!("{decisions:?}");
    };
    assert_eq!(assignment.waited, 30 * SECOND);
}

#[test]
fn deadline_includes_the_age_and_has_the_requested_action() {
    for action in [DeadlineAction::Send, DeadlineAction::Refuse] {
        let mut rig = Rig::new(1);
        rig.send(request(1, ENDLESS_TOKENS), &only(0));
        let resubmitted = Request {
            age: 25 * SECOND,
            ..request(2, 9000)
        };
        rig.enqueue(
            Request {
                at_deadline: action,
                ..resubmitted
            },
            &only(0),
        );
        assert_eq!(rig.pass(5 * SECOND - TICK), []);
        match (&rig.scheduler.dispatch(rig.now + TICK)[..], action) {
            ([(_, Ok(Decision::Assigned(assignment)))], DeadlineAction::Send) => {
                assert_eq!(assignment.waited, 30 * SECOND);
            }
            ([(_, Ok(Decision::Refused { .. }))], DeadlineAction::Refuse) => {}
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn engine_number_is_not_reused_while_a_waiting_request_names_it() {
    let mut rig = Rig::new(2);
    for engine in [0, 1] {
        rig.send(request(engine.into(), ENDLESS_TOKENS), &only(engine));
    }
    let unlimited = Request {
        queue_timeout: Duration::MAX,
        ..request(3, 9000)
    };
    let waiting = rig.enqueue(unlimited, &crate::rig::empty(2));
    let removed = kvindex_scheduler::EngineId(1);
    rig.scheduler.remove_engine(rig.now, removed);
    rig.finish(RequestId(2), Ending::Failed);
    rig.now += 3600 * SECOND;
    assert_ne!(rig.scheduler.add_engine(rig.now), removed);
    rig.finish(waiting, Ending::Cancelled);
    assert_eq!(rig.scheduler.add_engine(rig.now), removed);
}

#[test]
fn request_does_not_wait_without_a_timeout_or_under_another_policy() {
    let mut rig = busy_with(ENDLESS_TOKENS);
    let without_timeout = Request {
        queue_timeout: Duration::ZERO,
        ..request(3, 9000)
    };
    rig.assign(without_timeout, &only(0));
    let policies = [Policy::Random, Policy::RoundRobin, Policy::LengthBuckets];
    for (text, policy) in (4..).zip(policies) {
        let under_policy = Request {
            policy,
            ..request(text, 9000)
        };
        rig.assign(under_policy, &only(0));
    }
}

#[test]
fn no_request_waits_behind_a_prompt_whose_end_will_not_be_seen() {
    for is_streamed in [true, false] {
        let mut rig = Rig::new(1);
        let blind = Request {
            known_tokens: 0,
            is_streamed,
            ..request(1, 50_000)
        };
        rig.send(blind, &only(0));
        let waits = rig.submit(request(2, 9000), &only(0)).is_none();
        assert_eq!(waits, is_streamed);
    }
}

#[test]
fn prompt_whose_end_is_not_seen_leaves_the_backlog_after_its_expected_time() {
    let mut rig = Rig::new(1);
    let blind = Request::unmatched(50_000);
    rig.send(blind, &only(0));
    let expected = rig.load(0).backlog;
    rig.pass(expected / 2);
    assert!(rig.load(0).backlog_tokens > 0);
    rig.pass(expected);
    assert_eq!(rig.load(0).backlog_tokens, 0);
    assert_eq!(rig.scheduler.stalled_prefills(), 0);
}

#[test]
fn no_request_waits_for_an_index_that_misses_prompts_until_it_shows_them_again() {
    let unstreamed = |text| Request {
        is_streamed: false,
        ..request(text, 9000)
    };
    for is_served in [true, false] {
        let mut rig = Rig::new(1);
        rig.send(unstreamed(0), &only(0));
        rig.pass(if is_served { SECOND } else { 20 * SECOND });
        rig.finish(rig.last(), Ending::Served);

        // `send` fails if a request waits.
        for text in 1..=20 {
            rig.send(unstreamed(text), &only(0));
        }
        rig.pass(20 * SECOND);
        for id in (2..=21).map(RequestId) {
            rig.scheduler.record_cached(rig.now, id, EngineId(0), 9000);
        }
        rig.send(unstreamed(21), &only(0));
        rig.enqueue(unstreamed(22), &only(0));
    }
}

#[test]
fn prefill_without_progress_stops_blocking_its_engine() {
    let mut rig = busy_with(9000);
    assert_eq!(rig.pass(2 * SECOND), []);
    assert_eq!(rig.pass(10 * SECOND), [(2, 0)]);
    assert_eq!(rig.scheduler.stalled_prefills(), 1);
}

#[test]
fn slow_prefill_with_progress_does_not_expire() {
    let mut rig = busy_with(30_000);
    for second in 1..=20 {
        assert_eq!(rig.pass(SECOND), []);
        rig.scheduler
            .record_cached(rig.now, RequestId(1), EngineId(0), second * 1000);
    }
    assert_eq!(rig.scheduler.stalled_prefills(), 0);
}

#[test]
fn no_request_waits_for_an_engine_with_other_clients() {
    for (running, expected) in [(1, vec![]), (3, vec![(2, 0)])] {
        let mut rig = busy_with(ENDLESS_TOKENS);
        let mut dispatched = Vec::new();
        for _ in 0..3 {
            rig.read(0, running);
            dispatched.extend(rig.pass(SECOND));
        }
        assert_eq!(dispatched, expected);
    }
}

#[test]
fn requests_of_the_previous_scheduler_are_no_other_clients() {
    let mut rig = Rig::new(1);
    for _ in 0..5 {
        rig.scheduler.stand_by(rig.now);
        rig.read(0, 3);
        rig.pass(SECOND);
    }
    rig.send(request(1, ENDLESS_TOKENS), &only(0));
    rig.enqueue(request(2, 9000), &only(0));
    // No caller announces these requests, so they belong to other clients.
    let mut dispatched = Vec::new();
    for _ in 0..5 {
        rig.read(0, 3);
        dispatched.push(rig.pass(SECOND).len());
    }
    assert_eq!(dispatched, [0, 0, 0, 1, 0]);
}

#[test]
fn request_that_leaves_or_is_submitted_again_is_in_the_queue_no_longer() {
    let mut rig = busy_with(ENDLESS_TOKENS);
    let again = rig
        .scheduler
        .submit(rig.now, RequestId(2), request(2, 12_000), only(0));
    assert_eq!(again, Ok(Submission::Waiting));
    assert_eq!(rig.scheduler.queue_load().requests, 1);
    assert_eq!(rig.scheduler.queue_load().tokens, 12_000);

    rig.finish(RequestId(2), Ending::Cancelled);
    assert_eq!(rig.scheduler.queue_load(), QueueLoad::default());
    assert_eq!(rig.load(0).waiting_requests, 0);
    rig.end_prefill(RequestId(1));
    assert_eq!(rig.pass(40 * SECOND), []);
}

#[test]
fn queue_has_a_budget_in_bytes_and_lets_further_requests_pass() {
    let mut rig = busy_with(ENDLESS_TOKENS);
    let long = request(3, 200_000);
    let offer = only(0);
    while rig.submit(long.clone(), &offer).is_none() {
        assert!(rig.scheduler.queue_load().bytes <= 128 << 20);
        assert!(rig.last().0 < 100_000, "the queue has no limit");
    }
    let full = rig.scheduler.queue_load();
    assert!(full.requests > 2000, "{full:?}");
    assert!(
        full.bytes / full.requests > 4000,
        "prefixes count: {full:?}"
    );
    assert_eq!(full.overflows, 1);

    rig.finish(RequestId(3), Ending::Cancelled);
    rig.enqueue(request(4, 100_000), &offer);
}

#[test]
fn each_set_of_candidates_counts_once_in_the_queue_whoever_else_has_it() {
    let mut rig = Rig::new(4000);
    rig.send(request(1, ENDLESS_TOKENS), &only(3999));
    let [one, other] = [only(3999), only(3999)];
    let growth = [&one, &one, &other].map(|offer| {
        let before = rig.scheduler.queue_load().bytes;
        rig.enqueue(request(2, 9000), offer);
        rig.scheduler.queue_load().bytes - before
    });
    assert_eq!(
        growth[0],
        growth[1] + candidates_heap_bytes(&one.candidates)
    );
    assert_eq!(growth[2], growth[0]);
    for id in 2..=4 {
        rig.finish(RequestId(id), Ending::Cancelled);
    }
    assert_eq!(rig.scheduler.queue_load().bytes, 0);
}

#[test]
fn request_that_waits_for_one_engine_does_not_block_another() {
    let mut rig = Rig::new(2);
    for engine in 0..2 {
        rig.send(request(engine.into(), 50_000), &only(engine));
    }
    for text in 10..310 {
        rig.enqueue(request(text, 9000), &only(0));
    }
    let other = rig.enqueue(request(3, 30_000), &only(1));
    rig.compute(RequestId(2));
    assert_eq!(rig.pass(SECOND / 2), [(other.0, 1)]);
}
