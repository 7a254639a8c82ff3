//! Callers that repeat calls, report late, or vanish.

use kvindex_scheduler::{Cached, Candidate, Ending, EngineId, Placement, Request, RequestId};
use std::time::Duration;

use super::messages::{PromptBlocks, Report, RequestState, SchedulerReply, Submission};
use super::reservations::Reservations;

const ENGINE: EngineId = EngineId(7);
const LEASE: Duration = Duration::from_secs(3);

fn submit(all: &mut Reservations, now: f64, id: u64) -> SchedulerReply {
    let id = RequestId(id);
    let request = Request {
        max_hold: 30.0,
        ..Request::matched(50_000)
    };
    let candidates = vec![Candidate::new(ENGINE)];
    let blocks = PromptBlocks::default();
    let submission = Submission {
        id,
        request,
        candidates,
        blocks,
        wait: Duration::ZERO,
        lease: LEASE,
        sample_id: 0,
    };
    all.submit(now, submission)
        .err()
        .unwrap_or_else(|| all.reply(id, now + LEASE.as_secs_f64()))
}

fn report(all: &mut Reservations, now: f64, id: u64, state: RequestState) {
    let placement = Some(Placement {
        prefill: ENGINE,
        decode: None,
        cached: Cached::default(),
    });
    let report = Report {
        id: RequestId(id),
        state,
        placement,
        tokens: 50_000,
        conversation: None,
        lease: LEASE,
        first_token: None,
        per_token: None,
    };
    all.report(now, &report);
    all.dispatch(now);
}

/// Returns the requests in flight, the held ones, and the backlog.
fn load(all: &Reservations) -> (usize, usize, u64) {
    let load = all.scheduler.load(ENGINE);
    (load.requests, load.held_requests, load.backlog_tokens)
}

#[test]
fn repeated_calls_reserve_once() {
    let all = &mut Reservations::default();
    assert_eq!(submit(all, 0.0, 1), submit(all, 0.1, 1));
    assert_eq!(
        [0.1, 0.2].map(|now| submit(all, now, 2)),
        [SchedulerReply::Held, SchedulerReply::Held]
    );
    assert_eq!(load(all), (1, 1, 50_000));
    report(all, 0.3, 1, RequestState::Prefilled);
    assert!(matches!(submit(all, 0.4, 2), SchedulerReply::Assigned(..)));
    assert_eq!(load(all), (2, 0, 50_000));
}

#[test]
fn calls_in_any_order_leave_the_furthest_state() {
    let calls = [
        None,
        Some(RequestState::Sent),
        Some(RequestState::Prefilled),
        Some(RequestState::Ended(Ending::Served)),
    ];
    for order in 0..4_usize.pow(4) {
        let all = &mut Reservations::default();
        let mut furthest = 0;
        for call in (0..4).map(|position| order >> (2 * position) & 3) {
            match calls[call] {
                None => drop(submit(all, 0.0, 1)),
                Some(state) => report(all, 0.0, 1, state),
            }
            furthest = furthest.max(call);
            assert_eq!(
                load(all),
                [(1, 0, 50_000), (1, 0, 50_000), (1, 0, 0), (0, 0, 0)][furthest],
                "{order:b}"
            );
        }
    }
}

#[test]
fn silent_callers_lose_their_place_and_their_reservation() {
    let all = &mut Reservations::default();
    submit(all, 0.0, 1);
    submit(all, 0.0, 2);
    report(all, 0.3, 1, RequestState::Sent);
    for (now, expected) in [
        (0.4, (1, 1, 50_000)),
        (0.6, (1, 0, 50_000)),
        (3.2, (1, 0, 50_000)),
        (3.4, (0, 0, 0)),
    ] {
        all.tick(now);
        assert_eq!(load(all), expected, "at {now}");
    }
    report(all, 4.0, 1, RequestState::Prefilled);
    assert_eq!((load(all), all.statistics.expired), ((1, 0, 0), 1));
}

#[test]
fn requests_are_limited() {
    let all = &mut Reservations::default();
    (0..5000).for_each(|id| report(all, 0.0, id, RequestState::Prefilled));
    assert_eq!(
        (submit(all, 0.0, 9999), load(all).0),
        (SchedulerReply::Full(4096), 4096)
    );
    report(all, 0.0, 0, RequestState::Ended(Ending::Served));
    assert!(matches!(
        submit(all, 0.0, 9999),
        SchedulerReply::Assigned(..)
    ));
}

#[test]
fn prefill_is_followed_where_its_caller_has_sent_it() {
    let all = &mut Reservations::default();
    all.prefills.follow(
        RequestId(1),
        EngineId(0),
        PromptBlocks {
            hashes: vec![1],
            block_size: 16,
            lora: None,
        },
    );
    report(all, 0.0, 1, RequestState::Sent);
    assert_eq!(all.next_prefill().map(|prompt| prompt.engine), Some(ENGINE));
}
