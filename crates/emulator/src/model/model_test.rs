//! Tests of the simulated engine with results computed by hand.

use super::EngineEvent::{Finished, FirstToken, Removed, Stored};
use super::*;

fn request(number: usize, tokens: u64, output: u64, first: u64) -> Job {
    Job {
        number,
        tokens,
        output,
        blocks: (first..first + tokens / 512).collect(),
        ..Job::default()
    }
}

/// Submits the requests at time 0. Returns all events with their times in milliseconds.
fn run(spec: ModelSpec, requests: &[Job]) -> Vec<(u64, EngineEvent)> {
    let mut engine = EngineModel::new(spec);
    requests
        .iter()
        .for_each(|request| engine.submit(0.0, request.clone()));
    let mut seen = Vec::new();
    while engine.next_time().is_finite() {
        let time = (engine.next_time() * 1e3).round() as u64;
        seen.extend(engine.end_steps().into_iter().map(|event| (time, event)));
    }
    seen
}

#[test]
fn long_prompt_is_computed_in_chunks_and_shares_its_last_step() {
    let seen = run(
        ModelSpec::new(100, 512, Stages::Prefill),
        &[request(0, 10_240, 9, 0), request(1, 1100, 9, 0)],
    );
    // 12 ms + 8,192 × 1.125 × 55 µs. Then 12 ms + (11,840 − 9,216 + 78) × 55 µs.
    let expected = [
        (
            519,
            Stored {
                blocks: (0..16).collect(),
                parent: None,
            },
        ),
        (
            680,
            Stored {
                blocks: (16..20).collect(),
                parent: Some(15),
            },
        ),
        (
            680,
            FirstToken {
                request: 0,
                saved: 0,
            },
        ),
        (680, Finished(0)),
        (
            680,
            FirstToken {
                request: 1,
                saved: 1024,
            },
        ),
        (680, Finished(1)),
    ];
    assert_eq!(seen, expected);
}

#[test]
fn prompt_delays_a_running_answer() {
    let requests = [request(0, 1024, 11, 0), request(1, 1024, 1, 50)];
    // A prompt takes 57.2 ms, and a step with one answer 12.08 ms.
    assert_eq!(
        run(
            ModelSpec::new(100, 512, Stages::PrefillAndDecode),
            &requests[..1]
        )
        .last(),
        Some(&(190, Finished(0)))
    );
    assert_eq!(
        run(
            ModelSpec::new(100, 512, Stages::PrefillAndDecode),
            &requests
        )
        .last(),
        Some(&(247, Finished(0)))
    );
    assert_eq!(
        run(
            ModelSpec::new(100, 512, Stages::PrefillAndDecode).with_slowness(2.0),
            &requests[..1]
        )
        .last(),
        Some(&(380, Finished(0)))
    );
}

#[test]
fn prompt_waits_for_memory_and_evicts_the_end_of_another() {
    let seen = run(
        ModelSpec::new(4, 512, Stages::PrefillAndDecode),
        &[request(0, 1024, 11, 0), request(1, 1024, 1, 50)],
    );
    for event in [
        (259, Removed(vec![1])),
        (
            259,
            FirstToken {
                request: 1,
                saved: 0,
            },
        ),
    ] {
        assert!(seen.contains(&event), "{seen:?}");
    }
}

/// Returns the first tokens and the ends, without their times.
fn progress(seen: Vec<(u64, EngineEvent)>) -> Vec<EngineEvent> {
    let events = seen.into_iter().map(|(_, event)| event);
    events
        .filter(|event| matches!(event, FirstToken { .. } | Finished(_)))
        .collect()
}

fn first_token(request: usize) -> EngineEvent {
    FirstToken { request, saved: 0 }
}

#[test]
fn request_waits_for_a_slot() {
    let spec = ModelSpec {
        slots: 1,
        ..ModelSpec::new(100, 512, Stages::PrefillAndDecode)
    };
    let seen = run(spec, &[request(0, 1024, 11, 0), request(1, 1024, 2, 50)]);
    assert_eq!(
        progress(seen),
        [first_token(0), Finished(0), first_token(1), Finished(1)]
    );
}

#[test]
fn newest_answer_is_preempted_when_memory_runs_out() {
    let growing = |cache_blocks| ModelSpec {
        answer_memory: AnswerMemory::Growing,
        ..ModelSpec::new(cache_blocks, 512, Stages::PrefillAndDecode)
    };
    let requests = [request(0, 1024, 2000, 0), request(1, 1024, 1900, 50)];
    assert_eq!(
        progress(run(growing(100), &requests)),
        [first_token(0), first_token(1), Finished(1), Finished(0)]
    );
    // Each of the two needs six blocks in the end.
    assert_eq!(
        progress(run(growing(8), &requests)),
        [first_token(0), first_token(1), Finished(0), Finished(1)]
    );
}

#[test]
fn generated_tokens_grow_within_steps_that_are_simulated_together() {
    let mut engine = EngineModel::new(ModelSpec::new(100, 512, Stages::PrefillAndDecode));
    engine.submit(0.0, request(7, 1024, 100, 0));
    let first_token_at = engine.next_time();
    engine.end_steps();
    // A step takes 12.08 ms.
    assert_eq!(
        engine.generated(first_token_at + 0.125).collect::<Vec<_>>(),
        [(7, 11)]
    );
}

#[test]
fn aborted_request_frees_its_memory_in_every_stage() {
    // After these numbers of rounds, the request waits, is partly computed, and decodes.
    for rounds in 0..5 {
        let mut engine = EngineModel::new(ModelSpec::new(100, 512, Stages::PrefillAndDecode));
        engine.submit(0.0, request(0, 1100, 50, 0));
        engine.submit(0.0, request(1, 20_000, 500, 0));
        let mut now = 0.0;
        for _ in 0..rounds {
            now = engine.next_time();
            engine.end_steps();
        }
        engine.abort(now, 1);
        let mut events = Vec::new();
        while engine.next_time().is_finite() {
            events.extend(engine.end_steps());
        }
        assert!(events.contains(&Finished(0)) && !events.contains(&Finished(1)));
        assert_eq!(engine.metrics().usage, 0.0, "after {rounds} rounds");
    }
}
