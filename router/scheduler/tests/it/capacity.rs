//! Engines that are full of requests or of KV, that have unequal caches, or that join late.

use kvindex_scheduler::{Ending, EngineId, Request};
use std::time::Duration;

use crate::fleet::{Fleet, Hardware, Job, USUAL};
use crate::rig::{Rig, SECOND, cached, empty, only, request};

const EIGHT_SLOTS: Hardware = Hardware {
    batch_slots: 8,
    ..USUAL
};

#[test]
fn slots_are_learnt_from_a_full_engine_and_forgotten_with_its_restart() {
    let mut fleet = Fleet::new(&[EIGHT_SLOTS]);
    let submit_and_run = |fleet: &mut Fleet, count| {
        fleet.submit_every(Duration::ZERO, count, |fleet| {
            Job::new(fleet.prompt(100), 1000)
        });
        fleet.run(5 * SECOND);
        fleet.rig.load(0)
    };
    assert_eq!(submit_and_run(&mut fleet, 6).batch_slots, None);
    let full = submit_and_run(&mut fleet, 6);
    assert_eq!(full.batch_slots, Some(8));
    assert!(full.occupancy > 1.0, "{full:?}");

    let rig = &mut fleet.rig;
    rig.scheduler.record_restart(rig.now, EngineId(0));
    assert_eq!(rig.load(0).batch_slots, None);
}

#[test]
fn queue_of_prompts_or_a_full_cache_is_not_taken_for_a_limit_of_slots() {
    let small_cache = Hardware {
        cache_tokens: 4100,
        ..USUAL
    };
    for (hardware, tokens, output_tokens) in [(USUAL, 20_000, 1), (small_cache, 1000, 500)] {
        let mut fleet = Fleet::new(&[hardware]);
        fleet.submit_every(Duration::ZERO, 10, |fleet| {
            let mut job = Job::new(fleet.prompt(tokens), output_tokens);
            job.request.queue_timeout = Duration::ZERO;
            job
        });
        fleet.run(8 * SECOND);
        assert_eq!(fleet.rig.load(0).batch_slots, None, "{tokens} tokens");
    }
}

#[test]
fn engine_without_a_free_slot_loses_its_conversations_next_turn() {
    let mut fleet = Fleet::new(&[EIGHT_SLOTS; 2]);
    let first_turn = fleet.prompt(4000);
    fleet.submit_to(&[0], Job::new(first_turn.clone(), 1000));
    fleet.drain();
    for _ in 0..12 {
        let prompt = fleet.prompt(100);
        fleet.submit_to(&[0], Job::new(prompt, 1000));
    }
    fleet.run(5 * SECOND);
    let next_turn = fleet.submit(Job::new(first_turn.continued(100), 10));
    assert_eq!(fleet.jobs[next_turn].engine, Some(1));
}

#[test]
fn engine_that_is_full_of_kv_is_avoided_despite_its_match() {
    for (cache_tokens, expected) in [(Some(1_000_000), 0), (Some(60_000), 1), (None, 0)] {
        let mut rig = Rig::new(2);
        rig.scheduler.set_cache_tokens(EngineId(0), cache_tokens);
        for text in 0..8 {
            rig.send(request(text.into(), 25_000), &only(text % 2));
            rig.compute(rig.last());
        }
        assert_eq!(rig.load(0).occupancy > 1.0, expected == 1);
        let engine = rig.send(request(9, 10_100), &cached(&[10_000, 0]));
        assert_eq!(engine, expected, "{cache_tokens:?}");
    }
}

#[test]
fn shared_prefix_takes_kv_once_and_output_takes_kv_too() {
    let mut rig = Rig::new(1);
    rig.scheduler.set_cache_tokens(EngineId(0), Some(20_000));
    for _ in 0..10 {
        rig.send(request(1, 8000), &only(0));
        rig.compute(rig.last());
    }
    assert!(rig.load(0).occupancy < 0.6, "{:?}", rig.load(0));
    rig.pass(100 * SECOND);
    rig.scheduler.record_output(rig.now, rig.last(), 15_000);
    assert!(rig.load(0).occupancy > 1.0, "{:?}", rig.load(0));
}

#[test]
fn shared_prefix_still_takes_kv_after_its_first_request_has_ended() {
    let mut rig = Rig::new(1);
    rig.scheduler.set_cache_tokens(EngineId(0), Some(20_000));
    let [first, _second] = [(); 2].map(|()| {
        rig.send(request(1, 16_000), &only(0));
        rig.compute(rig.last());
        rig.last()
    });
    rig.finish(first, Ending::Served);
    rig.pass(2 * SECOND);
    assert!(rig.load(0).occupancy > 0.7, "{:?}", rig.load(0));
}

#[test]
fn conversations_are_shared_out_by_the_size_of_the_caches() {
    let with_cache = |cache_tokens| Hardware {
        cache_tokens,
        ..USUAL
    };
    let mut fleet = Fleet::new(&[with_cache(250_000), with_cache(1_000_000)]);
    fleet.submit_every(SECOND, 100, |fleet| Job::new(fleet.prompt(8000), 5));
    let spread = fleet.spread_from(0);
    assert!((10..=33).contains(&spread[0]), "{spread:?}");
}

#[test]
fn engine_that_joins_a_busy_fleet_gets_half_an_even_share_at_least() {
    for system_tokens in [0, 2000, 20_000] {
        let mut fleet = Fleet::new(&[USUAL; 3]);
        let system = fleet.prompt(system_tokens);
        let submit = |fleet: &mut Fleet, count| {
            fleet.submit_every(Duration::from_millis(100), count, |fleet| {
                Job::new(fleet.question(&system, 200), 300)
            });
        };
        submit(&mut fleet, 300);
        fleet.add_engine(USUAL);
        submit(&mut fleet, 200);
        fleet.drain();
        let spread = fleet.spread_from(300);
        let is_fair = (25..=100).contains(&spread[3]);
        assert!(is_fair, "{system_tokens} tokens: {spread:?}");
    }
}

#[test]
fn engine_that_joins_gets_its_share_although_no_prefix_is_popular() {
    let mut fleet = Fleet::new(&[USUAL; 3]);
    let documents: Vec<_> = (0..60).map(|_| fleet.prompt(4000)).collect();
    let mut next_documents = documents.iter().cycle();
    let mut submit = |fleet: &mut Fleet, count| {
        fleet.submit_every(Duration::from_millis(200), count, |fleet| {
            Job::new(fleet.question(next_documents.next().unwrap(), 200), 200)
        });
    };
    submit(&mut fleet, 300);
    fleet.add_engine(USUAL);
    submit(&mut fleet, 200);
    fleet.drain();
    let spread = fleet.spread_from(300);
    assert!((25..=100).contains(&spread[3]), "{spread:?}");
}

#[test]
fn request_with_several_answers_counts_as_that_many() {
    let mut rig = Rig::new(2);
    let with_answers = |text, sequences| Request {
        sequences,
        ..request(text, 100)
    };
    for (text, engine, sequences) in [(1, 0, 16), (2, 1, 1), (3, 1, 1), (4, 1, 1)] {
        rig.send(with_answers(text, sequences), &only(engine));
        rig.compute(rig.last());
    }
    for _ in 0..3 {
        rig.pass(SECOND);
        rig.read(0, 16);
        rig.read(1, 3);
    }
    assert_eq!(rig.load(0).other_requests, 0);
    assert_eq!(rig.send(request(5, 100), &empty(2)), 1);
}

#[test]
fn requests_of_other_clients_count_as_load() {
    let mut rig = Rig::new(2);
    for _ in 0..3 {
        rig.pass(SECOND);
        rig.read(0, 30);
        rig.read(1, 0);
    }
    assert_eq!(rig.load(0).other_requests, 30);
    for text in 1..=5 {
        assert_eq!(rig.send(request(text, 100), &empty(2)), 1);
        rig.compute(rig.last());
    }
}
