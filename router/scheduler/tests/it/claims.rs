//! The engines' metrics correct what callers report.

use kvindex_scheduler::{
    Ending, EngineId, EngineRole, EngineScrape, Placement, Plan, Request, RequestId,
};
use std::time::Duration;

use crate::fleet::{Fleet, Job, USUAL};
use crate::rig::{Rig, SECOND, cached, empty, in_groups, only, request};

fn announce(rig: &mut Rig, id: RequestId, engine: u32, tokens: u32) {
    let placement = Placement::new(Plan::serve(EngineId(engine)));
    rig.scheduler
        .announce(rig.now, id, request(id.0, tokens), placement);
}

/// Reads an engine's metrics once a second for four seconds. Returns the requests that leave the
/// queue.
fn observe(rig: &mut Rig, engine: u32, running: u32) -> Vec<(u64, u32)> {
    let mut dispatched = Vec::new();
    for _ in 0..4 {
        dispatched.extend(rig.pass(SECOND));
        rig.read(engine, running);
    }
    dispatched.extend(rig.dispatch());
    dispatched
}

#[test]
fn announced_request_counts_once_and_can_move() {
    let mut rig = Rig::new(2);
    let id = RequestId(100);
    for (engine, expected) in [(0, [9000, 0]), (0, [9000, 0]), (1, [0, 9000])] {
        announce(&mut rig, id, engine, 9000);
        let backlogs = [0, 1].map(|engine| rig.load(engine).backlog_tokens);
        assert_eq!(backlogs, expected);
        let placement = rig.scheduler.placement(id).unwrap();
        assert_eq!(*placement.plan.first(), EngineId(engine));
    }
    assert_eq!(rig.send(request(1, 100), &empty(2)), 0);
}

#[test]
fn invented_requests_do_not_steer_the_fleet() {
    for (count, tokens) in [(1, 4_000_000), (500, 100)] {
        let mut fleet = Fleet::new(&[USUAL; 4]);
        for number in 0..3 * count {
            let id = RequestId(1_000_000 + u64::from(number));
            announce(&mut fleet.rig, id, 1 + number % 3, tokens);
        }
        fleet.submit_every(Duration::from_millis(70), 180, |fleet| {
            Job::new(fleet.prompt(2000), 20)
        });
        fleet.drain();
        let spread = fleet.spread_from(60);
        let is_even = spread.iter().all(|count| (15..=50).contains(count));
        assert!(is_even, "{count} of {tokens} tokens: {spread:?}");
    }
}

#[test]
fn invented_request_does_not_hide_among_real_ones() {
    let mut fleet = Fleet::new(&[USUAL; 2]);
    let submit = |fleet: &mut Fleet, count| {
        fleet.submit_every(SECOND / 5, count, |fleet| Job::new(fleet.prompt(500), 500));
    };
    submit(&mut fleet, 50);
    let invented = RequestId(1_000_000);
    announce(&mut fleet.rig, invented, 1, 4_000_000);
    submit(&mut fleet, 75);
    assert!(fleet.rig.scheduler.is_discounted(invented));
    let spread = fleet.spread_from(75);
    assert!(spread[1] >= 15, "{spread:?}");
}

#[test]
fn invented_requests_that_are_replaced_or_moved_stop_counting() {
    for is_moved in [false, true] {
        let mut rig = Rig::new(2);
        for step in 0..120 {
            if is_moved {
                announce(&mut rig, RequestId(100), step % 2, 400_000);
            } else {
                rig.finish(RequestId(99 + u64::from(step)), Ending::Cancelled);
                announce(&mut rig, RequestId(100 + u64::from(step)), 0, 400_000);
            }
            rig.pass(SECOND / 3);
            if step % 3 == 0 {
                rig.read(0, 0);
                rig.read(1, 0);
            }
            let requests = rig.load(0).requests + rig.load(1).requests;
            assert!(step < 20 || requests == 0, "{is_moved} at step {step}");
        }
        // A real request ends the doubt.
        rig.read(0, 5);
        announce(&mut rig, RequestId(1000), 0, 9000);
        assert_eq!(rig.load(0).requests, 1);
    }
}

#[test]
fn small_invented_requests_are_discounted_in_place_of_a_long_real_one() {
    let mut rig = Rig::new(1);
    rig.send(request(1, 400_000), &only(0));
    for id in 100..110 {
        announce(&mut rig, RequestId(id), 0, 100);
    }
    observe(&mut rig, 0, 1);
    assert_eq!(rig.load(0).discounted_requests, 10);
    assert!(!rig.scheduler.is_discounted(rig.last()));
}

#[test]
fn invented_prompt_does_not_hide_among_other_clients() {
    let mut rig = Rig::new(1);
    observe(&mut rig, 0, 1);
    announce(&mut rig, RequestId(100), 0, 4_000_000);
    observe(&mut rig, 0, 1);
    assert_eq!(rig.load(0).backlog_tokens, 0);
}

#[test]
fn growing_answer_outranks_the_metrics_only_if_the_index_has_shown_its_prompt() {
    for shown_tokens in [0, 8000] {
        let mut rig = Rig::new(1);
        rig.send(request(1, 8000), &only(0));
        let id = rig.last();
        rig.scheduler
            .record_cached(rig.now, id, EngineId(0), shown_tokens);
        for second in 1..=10 {
            rig.pass(SECOND);
            rig.scheduler.record_output(rig.now, id, 50 * second);
            rig.read(0, 0);
        }
        assert_eq!(rig.scheduler.is_discounted(id), shown_tokens == 0);
        observe(&mut rig, 0, 0);
        assert!(rig.scheduler.is_discounted(id));
    }
}

#[test]
fn abandoned_reservation_does_not_stall_an_idle_engine() {
    let mut rig = Rig::new(1);
    rig.send(request(1, 400_000), &only(0));
    let abandoned = rig.last();
    rig.enqueue(request(2, 90_000), &only(0));
    assert_eq!(observe(&mut rig, 0, 0), [(2, 0)]);
    assert!(rig.scheduler.is_discounted(abandoned));
    assert!(rig.load(0).backlog_tokens <= 90_000);

    rig.finish(abandoned, Ending::Expired);
    rig.finish(RequestId(2), Ending::Served);
    assert_eq!(rig.load(0).discounted_requests, 0);
}

#[test]
fn prompt_in_a_slow_step_is_not_taken_for_an_invented_one() {
    for is_streamed in [true, false] {
        let mut rig = Rig::new(1);
        rig.send(
            Request {
                is_streamed,
                ..request(1, 2000)
            },
            &only(0),
        );
        let sent = rig.last();
        rig.report_sent(sent);
        let invented = RequestId(100);
        for _ in 0..3 {
            announce(&mut rig, invented, 0, 100);
            observe(&mut rig, 0, 0);
            assert!(!rig.scheduler.is_discounted(sent));
            assert!(rig.scheduler.is_discounted(invented));
        }
        // No step takes this long, so the report was false.
        observe(&mut rig, 0, 0);
        observe(&mut rig, 0, 0);
        assert!(rig.scheduler.is_discounted(sent));
    }
}

#[test]
fn one_scrape_or_no_scrape_discounts_nothing() {
    let mut rig = Rig::new(1);
    rig.send(request(1, 400_000), &only(0));
    rig.pass(5 * SECOND);
    for running in [0, 1, 0, 1] {
        rig.read(0, running);
        rig.pass(SECOND);
        assert!(!rig.scheduler.is_discounted(rig.last()));
    }
}

#[test]
fn real_requests_are_neither_discounted_nor_taken_for_other_clients() {
    let mut random = fastrand::Rng::with_seed(kvindex_testkit::seed());
    let mut fleet = Fleet::new(&[USUAL; 2]);
    for _ in 0..600 {
        let prompt = fleet.prompt(random.u32(10..3000));
        fleet.submit(Job::new(prompt, random.u32(1..200)));
        fleet.run(Duration::from_millis(random.u64(..200)));
        for load in [0, 1].map(|engine| fleet.rig.load(engine)) {
            assert_eq!((load.discounted_requests, load.other_requests), (0, 0));
        }
    }
}

#[test]
fn discounted_request_that_arrives_late_counts_as_load_but_does_not_end_the_waiting() {
    let mut rig = Rig::new(2);
    rig.send(request(1, 400_000), &only(0));
    observe(&mut rig, 0, 0);
    assert_eq!(rig.load(0).discounted_requests, 1);
    observe(&mut rig, 0, 1);
    assert_eq!(rig.serve(request(2, 100), &empty(2)), 1);
    rig.send(request(3, 20_000), &only(0));
    rig.enqueue(request(4, 20_000), &only(0));
}

#[test]
fn renewal_does_not_revive_a_discounted_request() {
    let engine = EngineId(0);
    for plan in [Plan::serve(engine), Plan::pair(engine, engine)] {
        let mut rig = Rig::new(1);
        let id = RequestId(100);
        let placement = Placement::new(plan);
        for _ in 0..2 {
            rig.scheduler
                .announce(rig.now, id, request(1, 400_000), placement);
            observe(&mut rig, 0, 0);
        }
        rig.scheduler
            .announce(rig.now, id, request(1, 400_000), placement);
        assert!(rig.scheduler.is_discounted(id), "{plan:?}");
    }
}

#[test]
fn prefill_that_the_index_shows_is_not_discounted() {
    // SGLang's metrics do not count a prompt while it is computed.
    let mut rig = Rig::new(1);
    rig.send(request(1, 400_000), &only(0));
    for second in 1..=10 {
        rig.pass(SECOND);
        rig.scheduler
            .record_cached(rig.now, rig.last(), EngineId(0), second * 8000);
        rig.read(0, 0);
    }
    assert!(!rig.scheduler.is_discounted(rig.last()));
}

#[test]
fn answers_that_end_early_discount_no_other_request() {
    let mut rig = Rig::new(1);
    for (text, sequences) in [(1, 16), (2, 1), (3, 1), (4, 1)] {
        rig.send(
            Request {
                sequences,
                ..request(text, 1000)
            },
            &only(0),
        );
        rig.compute(rig.last());
    }
    observe(&mut rig, 0, 2 + 3);
    assert_eq!(rig.load(0).discounted_requests, 0);
}

#[test]
fn invented_answers_stop_counting_in_place_of_real_requests() {
    let mut rig = Rig::new(2);
    for (text, engine, sequences) in [(1, 0, 1), (2, 0, 1000), (3, 1, 10)] {
        rig.send(
            Request {
                sequences,
                ..request(text, 1000)
            },
            &only(engine),
        );
        rig.compute(rig.last());
    }
    // The engine runs the first request, and one of another client.
    observe(&mut rig, 0, 2);
    assert!(!rig.scheduler.is_discounted(RequestId(1)));
    assert_eq!(rig.send(request(4, 100), &empty(2)), 0);
}

#[test]
fn pair_whose_prefill_ends_unseen_is_not_discounted() {
    let mut rig = Rig::new(2);
    let pair = in_groups(&[(EngineRole::Prefill, "a", 0), (EngineRole::Decode, "a", 0)]);
    rig.send(Request::unmatched(5000), &pair);
    for _ in 0..5 {
        rig.pass(SECOND);
        rig.read(0, 0);
        rig.read(1, 1);
    }
    assert!(!rig.scheduler.is_discounted(rig.last()));
    assert_eq!([0, 1].map(|engine| rig.load(engine).requests), [0, 1]);
}

#[test]
fn scrape_of_an_engine_with_several_ranks_covers_them_all() {
    let mut rig = Rig::new(2);
    for (text, rank) in [(1, 0), (2, 0), (3, 0), (4, 1)] {
        rig.send(request(text, 100), &only(rank));
        rig.end_prefill(rig.last());
    }
    let scrape = EngineScrape::default().with_running(4);
    for _ in 0..4 {
        rig.pass(SECOND);
        rig.scheduler
            .record_scrape(rig.now, &[0, 1].map(EngineId), scrape);
    }
    for load in [0, 1].map(|rank| rig.load(rank)) {
        assert_eq!((load.discounted_requests, load.other_requests), (0, 0));
    }
}

#[test]
fn cancelled_prompts_do_not_change_later_choices() {
    let mut rig = Rig::new(2);
    for text in 100..120 {
        rig.send(request(text, 128_000), &empty(2));
        rig.finish(rig.last(), Ending::Cancelled);
    }
    rig.send(request(1, 100), &only(0));
    rig.compute(rig.last());
    assert_eq!(rig.send(request(2, 20_100), &cached(&[20_000, 0])), 0);
}
