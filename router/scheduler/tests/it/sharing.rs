//! Prefixes that several requests share: which are copied to further engines, and which stay where
//! they are.

use kvindex_scheduler::{EngineId, Request};
use std::collections::BTreeSet;
use std::time::Duration;

use crate::fleet::{Fleet, Hardware, Job, USUAL};
use crate::rig::{Rig, SECOND, TICK, cached, empty, request};

#[test]
fn equal_prompts_are_computed_once_by_an_idle_fleet() {
    for tokens in [1600, 5000, 20_000] {
        let mut fleet = Fleet::new(&[USUAL; 2]);
        let prompt = fleet.prompt(tokens);
        let jobs = [(); 2].map(|()| fleet.submit(Job::new(prompt.clone(), 10)));
        fleet.drain();
        let [first, second] = jobs.map(|job| fleet.jobs[job].engine);
        assert_eq!(first, second, "{tokens} tokens");
    }
}

#[test]
fn equal_prompt_joins_the_first_at_any_time_of_its_prefill() {
    const TOKENS: u32 = 12_000;
    for has_events in [true, false] {
        let mut offer = empty(2);
        if !has_events {
            offer.unseen_caches = offer.candidates.engines().clone();
        }
        let request = Request {
            known_tokens: if has_events { TOKENS } else { 0 },
            ..request(1, TOKENS)
        };
        for ticks in 0..20 {
            let mut rig = Rig::new(2);
            let first = rig.send(request.clone(), &offer);
            let id = rig.last();
            for _ in 0..ticks {
                rig.pass(TICK);
                // As a node does, while the index shows nothing of the prompt.
                let _ = rig.scheduler.record_cached(rig.now, id, EngineId(first), 0);
            }
            let _ = rig.submit(request.clone(), &offer);
            // The second request may wait in the queue until the first prefill ends.
            rig.end_prefill(id);
            rig.dispatch();
            let requests = rig.load(first).requests;
            assert_eq!(requests, 2, "events: {has_events}, {ticks} ticks");
        }
    }
}

#[test]
fn popular_system_prompt_spreads_to_all_engines() {
    for system_tokens in [1000, 8000, 30_000] {
        let mut fleet = Fleet::new(&[USUAL; 4]);
        let system = fleet.prompt(system_tokens);
        fleet.submit(Job::new(system.clone(), 1));
        fleet.drain();
        fleet.submit_every(Duration::from_millis(80), 200, |fleet| {
            Job::new(fleet.question(&system, 50), 600)
        });
        fleet.drain();
        let spread = fleet.spread_from(1);
        let is_even = spread.iter().all(|count| *count >= 25);
        assert!(is_even, "{system_tokens} tokens: {spread:?}");
    }
}

#[test]
fn idle_fleet_copies_no_popular_prefix() {
    let mut fleet = Fleet::new(&[USUAL; 4]);
    let system = fleet.prompt(8000);
    for _ in 0..8 {
        let question = fleet.question(&system, 50);
        fleet.submit(Job::new(question, 10));
        fleet.drain();
    }
    let spread = fleet.spread_from(0);
    assert!(spread.contains(&8), "{spread:?}");
}

#[test]
fn agent_does_not_copy_its_own_history() {
    let mut fleet = Fleet::new(&[USUAL; 4]);
    let mut prompt = fleet.prompt(10_000);
    for _ in 0..60 {
        fleet.submit(Job::new(prompt.clone(), 50));
        fleet.drain();
        prompt = prompt.continued(500);
    }
    let spread = fleet.spread_from(0);
    assert!(spread.contains(&60), "{spread:?}");
}

#[test]
fn groups_of_equal_prompts_in_a_busy_fleet_mostly_stay_together() {
    const GROUPS: usize = 100;
    let mut fleet = Fleet::new(&[USUAL; 4]);
    for _ in 0..GROUPS {
        let prompt = fleet.prompt(16_000);
        for _ in 0..8 {
            fleet.submit(Job::new(prompt.clone(), 100));
        }
        fleet.run(Duration::from_millis(700));
    }
    fleet.drain();
    let engines_of = |group: &[Job]| {
        group
            .iter()
            .map(|job| job.engine)
            .collect::<BTreeSet<_>>()
            .len()
    };
    let copies: Vec<_> = fleet.jobs.chunks(8).map(engines_of).collect();
    assert!(copies.iter().sum::<usize>() <= GROUPS * 3 / 2, "{copies:?}");
}

#[test]
fn documents_that_are_rarely_read_are_not_copied() {
    let mut fleet = Fleet::new(&[USUAL; 4]);
    let documents: Vec<_> = (0..40).map(|_| fleet.prompt(10_000)).collect();
    let mut in_turn = documents.iter().cycle();
    fleet.submit_every(SECOND, 200, |fleet| {
        Job::new(fleet.question(in_turn.next().unwrap(), 100), 50)
    });
    let pairs = fleet.jobs.iter().zip(&fleet.jobs[documents.len()..]);
    let moved = pairs.filter(|(earlier, later)| earlier.engine != later.engine);
    assert!(moved.count() <= 8);
}

#[test]
fn conversation_stays_in_a_large_idle_fleet() {
    let mut rig = Rig::new(1000);
    let mut lengths = [0; 1000];
    let engine = rig.serve(request(1, 50_000), &cached(&lengths));
    lengths[engine as usize] = 50_000;
    assert_eq!(rig.serve(request(1, 90_000), &cached(&lengths)), engine);
}

#[test]
fn conversations_with_one_system_prompt_spread_over_a_busy_fleet_and_stay() {
    let mut fleet = Fleet::new(&[USUAL; 4]);
    let system = fleet.prompt(12_000);
    let first_turns: Vec<_> = (0..16).map(|_| fleet.question(&system, 2000)).collect();
    for added_tokens in [0, 100] {
        for first_turn in &first_turns {
            fleet.submit(Job::new(first_turn.continued(added_tokens), 300));
            fleet.run(2 * SECOND);
        }
    }
    let turns = fleet.jobs.iter().zip(&fleet.jobs[16..]);
    let moved = turns.filter(|(first, second)| first.engine != second.engine);
    assert!(moved.count() <= 2);
    let spread = fleet.spread_from(16);
    assert!(spread.iter().all(|count| *count <= 6), "{spread:?}");
}

#[test]
fn conversations_with_one_system_prompt_spread_and_stay() {
    // The fleet is idle at each arrival, but one cache is too small for all conversations.
    let small_cache = Hardware {
        cache_tokens: 50_000,
        ..USUAL
    };
    let mut fleet = Fleet::new(&[small_cache; 4]);
    let system = fleet.prompt(12_000);
    let mut counts = [0; 4];
    for _ in 0..16 {
        let first_turn = fleet.question(&system, 6000);
        let engines = [first_turn.clone(), first_turn.continued(100)].map(|prompt| {
            let job = fleet.submit(Job::new(prompt, 10));
            fleet.drain();
            fleet.jobs[job].engine.unwrap()
        });
        assert_eq!(engines[0], engines[1]);
        counts[engines[0]] += 1;
    }
    assert!(counts.iter().all(|count| *count <= 6), "{counts:?}");
}
