//! What the scheduler learns about the speed of engines.

use kvindex_scheduler::{Ending, Request, RequestId};
use std::time::Duration;

use crate::fleet::{Fleet, Hardware, Job, USUAL};
use crate::rig::{Rig, SECOND, only, request};

fn with_token_time(microseconds: u64) -> Hardware {
    Hardware {
        prompt_token_time: Duration::from_micros(microseconds),
        ..USUAL
    }
}

/// Serves 60 prompts at each engine, one at a time, with the engine's length.
fn train(fleet: &mut Fleet, lengths: &[u32]) {
    for _ in 0..60 {
        for (engine, tokens) in lengths.iter().enumerate() {
            let prompt = fleet.prompt(*tokens);
            fleet.submit_to(&[engine], Job::new(prompt, 5));
        }
        fleet.drain();
    }
}

#[test]
fn equal_engines_with_different_prompts_are_equally_fast() {
    for microseconds in [5, 40, 140] {
        for lengths in [[1500, 30_000], [100, 8000]] {
            let mut fleet = Fleet::new(&[with_token_time(microseconds); 2]);
            train(&mut fleet, &lengths);
            let ratio = fleet.rig.load(0).slowness / fleet.rig.load(1).slowness;
            let is_equal = (0.8..1.25).contains(&ratio);
            assert!(is_equal, "{microseconds} µs, {lengths:?}: {ratio}");
        }
    }
}

/// Serves an embedding of 10,000 tokens at each engine, which needs that many seconds. It has no
/// match.
fn serve_embeddings(rig: &mut Rig, seconds: [u32; 2]) {
    for (engine, seconds) in (0..).zip(seconds) {
        let embedding = Request {
            max_output_tokens: Some(1),
            ..Request::unmatched(10_000)
        };
        rig.send(embedding, &only(engine));
        rig.now += seconds * SECOND;
        rig.finish(rig.last(), Ending::Served);
        rig.pass(SECOND);
    }
}

#[test]
fn embeddings_show_that_an_engine_is_slow() {
    let mut rig = Rig::new(2);
    for _ in 0..100 {
        serve_embeddings(&mut rig, [6, 2]);
    }
    let ratio = rig.load(0).slowness / rig.load(1).slowness;
    assert!(ratio > 1.8, "{ratio}");
}

#[test]
fn slow_engine_is_found_and_loses_despite_a_short_match() {
    let mut fleet = Fleet::new(&[with_token_time(200), with_token_time(50)]);
    train(&mut fleet, &[10_000; 2]);
    let ratio = fleet.rig.load(0).slowness / fleet.rig.load(1).slowness;
    assert!((3.0..5.0).contains(&ratio), "{ratio}");

    let prefix = fleet.prompt(2000);
    fleet.submit_to(&[0], Job::new(prefix.clone(), 5));
    fleet.drain();
    let job = fleet.submit(Job::new(prefix.continued(8000), 5));
    assert_eq!(fleet.jobs[job].engine, Some(1));
}

#[test]
fn prefill_time_is_learnt_in_seconds() {
    for microseconds in [8, 140] {
        let hardware = with_token_time(microseconds);
        let mut fleet = Fleet::new(&[hardware; 3]);
        train(&mut fleet, &[1000, 8000, 30_000]);
        let estimate = fleet.rig.scheduler.prefill_time(20_000);
        let ratio = estimate.div_duration_f64(hardware.prompt_token_time * 20_000);
        assert!((0.8..1.4).contains(&ratio), "{microseconds} µs: {ratio}");
    }
}

#[test]
fn waiting_for_a_slot_does_not_make_an_engine_look_slow() {
    let mut fleet = Fleet::new(
        &[Hardware {
            batch_slots: 4,
            ..USUAL
        }; 2],
    );
    for _ in 0..20 {
        for (engine, count) in [(0, 10), (1, 3)] {
            for _ in 0..count {
                let prompt = fleet.prompt(1000);
                fleet.submit_to(&[engine], Job::new(prompt, 250));
            }
        }
        fleet.drain();
    }
    let ratio = fleet.rig.load(0).slowness / fleet.rig.load(1).slowness;
    assert!((0.7..1.4).contains(&ratio), "{ratio}");
}

#[test]
fn nothing_is_learnt_from_requests_that_were_not_served() {
    for ending in [Ending::Expired, Ending::Cancelled, Ending::Failed] {
        let mut rig = Rig::new(1);
        let before = rig.scheduler.prefill_time(10_000);
        for text in 0..50 {
            rig.send(request(text, 10_000), &only(0));
            rig.pass(2 * SECOND);
            rig.finish(rig.last(), ending);
        }
        assert_eq!(rig.scheduler.prefill_time(10_000), before, "{ending:?}");
    }
}

#[test]
fn time_of_a_cancelled_or_stalled_prefill_does_not_count_for_the_next() {
    for is_stalled in [false, true] {
        let mut rig = Rig::new(1);
        rig.send(request(1, 40_000), &only(0));
        rig.send(request(2, 500), &only(0));
        rig.pass(4 * SECOND);
        while is_stalled && rig.scheduler.stalled_prefills() == 0 {
            assert!(rig.now < 60 * SECOND, "the prefill does not expire");
            rig.pass(SECOND / 10);
        }
        rig.finish(RequestId(1), Ending::Cancelled);
        rig.pass(SECOND);
        assert_eq!(rig.load(0).backlog_tokens, 500);
        assert_eq!(rig.scheduler.stalled_prefills(), u64::from(is_stalled));
    }
}
