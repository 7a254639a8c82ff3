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
fn run(mut engine: EngineModel, requests: &[Job]) -> Vec<(u64, EngineEvent)> {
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
        EngineModel::new(100, 512, Stages::Prefill, 1.0),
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
            EngineModel::new(100, 512, Stages::PrefillAndDecode, 1.0),
            &requests[..1]
        )
        .last(),
        Some(&(190, Finished(0)))
    );
    assert_eq!(
        run(
            EngineModel::new(100, 512, Stages::PrefillAndDecode, 1.0),
            &requests
        )
        .last(),
        Some(&(247, Finished(0)))
    );
    assert_eq!(
        run(
            EngineModel::new(100, 512, Stages::PrefillAndDecode, 2.0),
            &requests[..1]
        )
        .last(),
        Some(&(380, Finished(0)))
    );
}

#[test]
fn prompt_waits_for_memory_and_evicts_the_end_of_another() {
    let seen = run(
        EngineModel::new(4, 512, Stages::PrefillAndDecode, 1.0),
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
