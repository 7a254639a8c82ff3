//! Invariants that hold after any sequence of calls.

use crate::rig::{GROUP, Rig, USER, failed};
use fastrand::Rng;
use kvindex_resilience::{
    Attempt, EngineKey, Failure, History, Outcome, Presence, Probe, ResponseForm,
};
use kvindex_scheduler::FlowId;

const FAILURES: [Failure; 7] = [
    Failure::NotSent,
    Failure::Refused,
    Failure::Rejected,
    Failure::Error,
    Failure::Broken,
    Failure::Left,
    Failure::TimedOut,
];
const PROBES: [Probe; 7] = [
    Probe::Erred,
    Probe::Served,
    Probe::Rejected,
    Probe::Refused,
    Probe::Failed,
    Probe::NotListening,
    Probe::TimedOut,
];
const PRESENCES: [Presence; 3] = [Presence::Up, Presence::Asleep, Presence::Unreachable];

struct Request {
    history: History,
    attempt: Attempt,
    called: Vec<EngineKey>,
    /// Whether an engine may have been harmed by it.
    is_suspect: bool,
}

fn pick<T: Copy>(rng: &mut Rng, values: &[T]) -> T {
    values[rng.usize(..values.len())]
}

fn start(rig: &mut Rig, rng: &mut Rng) -> Request {
    let mut history = rig.breakers.arrive(GROUP, FlowId(rng.u64(..3)));
    let attempt = rig.begin(&mut history, rng.usize(..rig.engines.len()));
    Request {
        history,
        called: vec![attempt.engine()],
        attempt,
        is_suspect: false,
    }
}

/// Ends the request's attempt. Returns the request if it is retried.
fn end(rig: &mut Rig, rng: &mut Rng, mut request: Request) -> Option<Request> {
    let failure = pick(rng, &FAILURES);
    let outcome = pick(
        rng,
        &[
            Outcome::Served,
            Outcome::Cancelled,
            failed(failure),
            failed(failure),
        ],
    );
    rig.breakers
        .end(rig.now, &mut request.history, request.attempt, outcome);
    let targets = rig
        .breakers
        .retry_targets(&request.history, failure, &rig.keys());
    let Some(targets) = targets.filter(|_| outcome == failed(failure)) else {
        rig.breakers.finish(rig.now, request.history);
        return None;
    };
    assert!(!request.is_suspect || failure == Failure::NotSent);
    for target in &targets.engines {
        assert!(!request.called.contains(target));
        let condition = rig.breakers.condition(*target).name();
        assert!(!["errors", "asleep", "unreachable"].contains(&condition));
        // A stalled engine may only be paused. `silence.rs` checks that a hung one gets no retry.
        if matches!(failure, Failure::Left | Failure::Rejected) {
            assert_ne!(condition, "stalled");
        }
    }
    rig.breakers.pay(&request.history, &targets);
    let target = pick(rng, &targets.engines);
    request.called.push(target);
    assert!(request.called.len() <= 5);
    request.is_suspect |= matches!(
        failure,
        Failure::Rejected | Failure::Error | Failure::Broken | Failure::Left
    );
    request.attempt = rig.begin(&mut request.history, rig.engine_position(target));
    Some(request)
}

fn disturb(rig: &mut Rig, rng: &mut Rng) {
    let index = rng.usize(..rig.engines.len());
    let engine = &mut rig.engines[index];
    match rng.u8(..5) {
        0 => engine.probe = pick(rng, &PROBES),
        1 => engine.works = rng.bool(),
        2 => engine.open.clear(),
        3 => rig
            .breakers
            .set_presence(rig.now, engine.key, pick(rng, &PRESENCES)),
        _ => rig.open(index, ResponseForm::Streamed).has_output = rng.bool(),
    }
}

#[test]
fn limits_hold_under_any_faults_and_all_engines_return_afterwards() {
    for seed in 0..300 {
        let mut rng = Rng::with_seed(seed);
        let engines = rng.usize(1..8);
        let mut rig = Rig::new(engines);
        let mut requests = Vec::new();
        for _ in 0..400 {
            match rng.u8(..6) {
                0 => rig.pass(1),
                1 => disturb(&mut rig, &mut rng),
                2 | 3 if !requests.is_empty() => {
                    let request = requests.swap_remove(rng.usize(..requests.len()));
                    requests.extend(end(&mut rig, &mut rng, request));
                }
                _ => requests.push(start(&mut rig, &mut rng)),
            }
            rig.act();
            assert!(rig.excluded().len() < engines, "seed {seed}");
        }
        while let Some(request) = requests.pop() {
            requests.extend(end(&mut rig, &mut rng, request));
        }

        let probe = pick(&mut rng, &[Probe::Served, Probe::Rejected]);
        for engine in &mut rig.engines {
            assert!(
                u64::from(engine.probes) <= rig.now.as_secs() + 1,
                "seed {seed}"
            );
            engine.probe = probe;
            engine.works = false;
            engine.open.clear();
            rig.breakers.set_presence(rig.now, engine.key, Presence::Up);
        }
        rig.pass(35);
        assert!(rig.excluded().is_empty(), "seed {seed}");
        (0..engines).for_each(|engine| rig.serve(USER, engine));
        assert!(rig.breakers.are_all_ready(), "seed {seed}");
        assert!(rig.breakers.is_settled(), "seed {seed}");
    }
}

#[test]
fn removed_engine_leaves_nothing_behind() {
    let mut rig = Rig::new(1);
    let engine = rig.engines[0].key;
    let mut history = rig.breakers.arrive(GROUP, USER);
    let attempt = rig.begin(&mut history, 0);
    rig.breakers
        .set_presence(rig.now, engine, Presence::Unreachable);
    rig.act();
    rig.breakers.remove(engine);
    rig.breakers
        .end(rig.now, &mut history, attempt, failed(Failure::Broken));
    rig.breakers.probed(rig.now, engine, Probe::Failed);
    rig.breakers.finish(rig.now, history);
    assert_eq!(rig.breakers.take_actions(), []);
    assert!(rig.breakers.is_settled() && rig.breakers.are_all_ready());
}
