//! Which errors eject an engine, and how it returns.

use crate::rig::{GROUP, OTHER_USER, Rig, USER, failed};
use kvindex_resilience::{Failure, Outcome, Presence, Probe, ResponseForm};
use kvindex_scheduler::{Ending, EngineRole, FlowId};

const LONE_ERROR: Outcome = Outcome::Failed {
    failure: Failure::Error,
    may_retry: false,
};

fn first_engine_fails(engine: usize) -> Outcome {
    if engine == 0 {
        failed(Failure::Error)
    } else {
        Outcome::Served
    }
}

/// Returns the number of requests, one a second, that the first engine fails until it is ejected.
fn errors_until_ejection(rig: &mut Rig, mut fail: impl FnMut(&mut Rig)) -> Option<u32> {
    (1..100).find(|_| {
        fail(rig);
        rig.pass(1);
        rig.engines[0].ejections > 0
    })
}

#[test]
fn probe_decides_how_many_confirmed_errors_eject() {
    for (probe, expected) in [
        (Probe::Failed, Some(1)),
        (Probe::Erred, Some(1)),
        (Probe::NotListening, Some(1)),
        (Probe::Served, Some(3)),
        (Probe::Rejected, Some(3)),
        (Probe::TimedOut, Some(3)),
        (Probe::Refused, None),
    ] {
        let mut rig = Rig::new(2);
        rig.engines[0].probe = probe;
        let errors =
            errors_until_ejection(&mut rig, |rig| drop(rig.send(USER, 0, first_engine_fails)));
        assert_eq!(errors, expected, "{probe:?}");
    }
}

#[test]
fn requests_that_fail_everywhere_eject_nothing() {
    for outcome in [
        failed(Failure::Error),
        failed(Failure::Broken),
        failed(Failure::Refused),
        failed(Failure::Rejected),
        failed(Failure::TimedOut),
        LONE_ERROR,
    ] {
        for probe in [Probe::Served, Probe::Rejected] {
            let mut rig = Rig::new(3);
            for engine in &mut rig.engines {
                engine.probe = probe;
            }
            for number in 0..200 {
                rig.send(USER, number % 3, |_| outcome);
                rig.serve(USER, 2);
                rig.pass(1);
            }
            assert_eq!(rig.ejections(), 0, "{outcome:?}, {probe:?}");
        }
    }
}

#[test]
fn one_flow_cannot_eject_an_engine_that_has_just_served_another() {
    let mut rig = Rig::new(2);
    rig.serve(OTHER_USER, 0);
    rig.serve(USER, 0);
    let errors = errors_until_ejection(&mut rig, |rig| drop(rig.send(USER, 0, first_engine_fails)));
    assert_eq!(errors, Some(30));

    let mut rig = Rig::new(2);
    rig.serve(OTHER_USER, 0);
    let mut flow = FlowId(10);
    let errors = errors_until_ejection(&mut rig, |rig| {
        flow.0 += 1;
        rig.send(flow, 0, first_engine_fails);
    });
    assert_eq!(errors, Some(3));
}

#[test]
fn lone_errors_eject_only_while_a_peer_serves() {
    for (peer_outcome, expected) in [(Outcome::Served, Some(10)), (Outcome::Cancelled, None)] {
        let mut rig = Rig::new(2);
        let errors = errors_until_ejection(&mut rig, |rig| {
            rig.send(USER, 1, |_| peer_outcome);
            rig.send(USER, 0, |_| LONE_ERROR);
        });
        assert_eq!(errors, expected);
    }
}

#[test]
fn success_voids_earlier_errors_even_if_they_are_confirmed_later() {
    let mut rig = Rig::new(2);
    let mut retries = Vec::new();
    for _ in 0..10 {
        let mut history = rig.breakers.arrive(GROUP, USER);
        let attempt = rig.begin(&mut history, 0);
        rig.breakers
            .end(rig.now, &mut history, attempt, failed(Failure::Broken));
        let retry = rig.begin(&mut history, 1);
        retries.push((history, retry));
    }
    rig.serve(USER, 0);
    for (mut history, retry) in retries {
        rig.breakers
            .end(rig.now, &mut history, retry, Outcome::Served);
        rig.pass(1);
    }
    assert_eq!(rig.ejections(), 0);
}

#[test]
fn each_failed_trial_doubles_the_pause_and_a_success_ends_the_trial() {
    let mut rig = Rig::new(2);
    errors_until_ejection(&mut rig, |rig| drop(rig.send(USER, 0, first_engine_fails)));
    let is_half_open = |rig: &Rig| rig.condition(0) == "half_open";
    assert_eq!(rig.seconds_until(is_half_open), Some(1));
    for pause in [1, 3, 7, 15, 30, 30] {
        rig.send(USER, 0, first_engine_fails);
        assert_eq!(rig.condition(0), "errors");
        assert_eq!(rig.seconds_until(is_half_open), Some(pause));
    }

    rig.send(OTHER_USER, 0, |_| failed(Failure::Error));
    rig.send(OTHER_USER, 0, |_| LONE_ERROR);
    assert!(is_half_open(&rig), "this client's requests fail everywhere");

    let mut history = rig.breakers.arrive(GROUP, USER);
    assert!(rig.excluded().is_empty());
    let trial = rig.begin(&mut history, 0);
    assert_eq!(rig.excluded(), [0]);
    rig.breakers
        .end(rig.now, &mut history, trial, Outcome::Served);
    assert!(rig.breakers.are_all_ready());
}

#[test]
fn scheduler_avoids_an_engine_only_while_a_peer_does_better() {
    let mut rig = Rig::new(2);
    let mut ending = |engine, outcome| {
        let mut history = rig.breakers.arrive(GROUP, USER);
        let attempt = rig.begin(&mut history, engine);
        rig.breakers.end(rig.now, &mut history, attempt, outcome)
    };
    assert_eq!(ending(0, failed(Failure::Error)), Ending::Cancelled);
    assert_eq!(ending(0, failed(Failure::TimedOut)), Ending::Cancelled);
    assert_eq!(ending(0, failed(Failure::Refused)), Ending::Failed);
    assert_eq!(ending(0, LONE_ERROR), Ending::Failed);
    assert_eq!(ending(1, failed(Failure::Refused)), Ending::Cancelled);
    assert_eq!(ending(1, LONE_ERROR), Ending::Cancelled);
}

#[test]
fn at_most_half_of_the_reachable_engines_are_kept_out_the_oldest_first() {
    let mut rig = Rig::new(5);
    rig.add(GROUP, EngineRole::Prefill);
    let keys = rig.keys();
    rig.breakers
        .set_presence(rig.now, keys[0], Presence::Unreachable);
    for engine in [4, 2, 3, 1, 5] {
        rig.engines[engine].probe = Probe::Failed;
        rig.send(USER, engine, |_| LONE_ERROR);
        rig.pass(1);
    }
    assert_eq!(rig.excluded(), [4, 2, 0, 5]);
}

#[test]
fn one_flow_cannot_eject_an_engine_that_generates_a_long_answer() {
    for form in [ResponseForm::Streamed, ResponseForm::Whole] {
        for error in [failed(Failure::Error), LONE_ERROR] {
            let mut rig = Rig::new(2);
            rig.open(0, form).has_output = form == ResponseForm::Streamed;
            rig.resume(0);
            rig.pass(1);
            let fail = |rig: &mut Rig| {
                rig.serve(OTHER_USER, 1);
                rig.send(USER, 0, |engine| [error, Outcome::Served][engine]);
            };
            let case = format!("{form:?}, {error:?}");
            assert_eq!(errors_until_ejection(&mut rig, fail), None, "{case}");
            rig.engines[0].open.clear();
            assert!(errors_until_ejection(&mut rig, fail).is_some(), "{case}");
        }
    }
}

#[test]
fn engine_whose_streams_all_break_is_ejected_although_one_is_always_open() {
    let mut rig = Rig::new(2);
    rig.resume(0);
    let errors = errors_until_ejection(&mut rig, |rig| {
        rig.serve(USER, 1);
        rig.send(USER, 0, |_| LONE_ERROR);
        rig.engines[0].open.clear();
        rig.open(0, ResponseForm::Streamed).has_output = true;
    });
    assert_eq!(errors, Some(10));
}

#[test]
fn long_answer_does_not_keep_requests_from_a_half_open_engine() {
    for form in [ResponseForm::Streamed, ResponseForm::Whole] {
        let mut rig = Rig::new(2);
        errors_until_ejection(&mut rig, |rig| drop(rig.send(USER, 0, first_engine_fails)));
        rig.pass(5);
        assert_eq!(rig.condition(0), "half_open");
        let mut history = rig.breakers.arrive(GROUP, USER);
        let _trial = rig.begin(&mut history, 0);
        rig.open(0, form);
        rig.pass(1);
        assert_eq!(rig.excluded(), [0], "{form:?}");
        rig.engines[0].open[0].has_output = form == ResponseForm::Streamed;
        rig.resume(0);
        rig.pass(1);
        assert!(rig.excluded().is_empty(), "{form:?}");
    }
}

const LONE_REJECTION: Outcome = Outcome::Failed {
    failure: Failure::Rejected,
    may_retry: false,
};

/// Lets the first engine reject a request that gets no retry. Returns what the scheduler is told.
fn reject(rig: &mut Rig, flow: FlowId) -> Ending {
    let mut history = rig.breakers.arrive(GROUP, flow);
    let attempt = rig.begin(&mut history, 0);
    let ending = rig
        .breakers
        .end(rig.now, &mut history, attempt, LONE_REJECTION);
    rig.breakers.finish(rig.now, history);
    rig.act();
    ending
}

#[test]
fn rejections_eject_only_if_another_engine_serves_the_requests() {
    let is_odd = |engine| match engine {
        0 => failed(Failure::Rejected),
        _ => Outcome::Served,
    };
    let mut rig = Rig::new(2);
    let confirmed = errors_until_ejection(&mut rig, |rig| drop(rig.send(USER, 0, is_odd)));
    assert_eq!(confirmed, Some(3));

    let mut rig = Rig::new(2);
    let lone = errors_until_ejection(&mut rig, |rig| {
        reject(rig, USER);
        rig.serve(USER, 1);
    });
    assert_eq!((lone, rig.engines[0].probes), (None, 0));
}

#[test]
fn scheduler_avoids_an_engine_that_only_rejects_but_not_for_one_clients_mistakes() {
    let mut rig = Rig::new(2);
    rig.serve(OTHER_USER, 0);
    for _ in 0..5 {
        assert_eq!(reject(&mut rig, USER), Ending::Cancelled);
    }
    assert_eq!(reject(&mut rig, OTHER_USER), Ending::Failed);

    let mut rig = Rig::new(2);
    assert_eq!(reject(&mut rig, USER), Ending::Cancelled);
    assert_eq!(reject(&mut rig, USER), Ending::Failed);
}

#[test]
fn rejection_counts_against_an_engine_unless_a_second_one_repeats_it() {
    let rejected = failed(Failure::Rejected);
    for (outcomes, expected) in [
        ([rejected, rejected], [0, 0]),
        ([rejected, LONE_REJECTION], [0, 0]),
        ([rejected, Outcome::Served], [1, 0]),
        ([LONE_REJECTION, Outcome::Served], [1, 0]),
    ] {
        let mut rig = Rig::new(2);
        rig.send(USER, 0, |engine| outcomes[engine]);
        let counted = [rig.engines[0].rejections, rig.engines[1].rejections];
        assert_eq!(counted, expected, "{outcomes:?}");
    }
}

#[test]
fn mistakes_of_clients_take_no_retry_away_from_a_crash() {
    for engines in 2..=4 {
        for mistake in [failed(Failure::Rejected), LONE_REJECTION] {
            let mut rig = Rig::new(engines);
            for engine in 0..engines {
                rig.send(USER, engine, |_| mistake);
                rig.send(OTHER_USER, engine, |_| mistake);
            }
            let mut open = Vec::new();
            for _ in 0..40 {
                let mut history = rig.breakers.arrive(GROUP, USER);
                let attempt = rig.begin(&mut history, 0);
                open.push((history, attempt));
            }
            let keys = rig.keys();
            for (mut history, attempt) in open {
                let breakers = &mut rig.breakers;
                breakers.end(rig.now, &mut history, attempt, failed(Failure::Broken));
                let targets = breakers.retry_targets(&history, Failure::Broken, &keys);
                let targets = targets.unwrap_or_else(|| panic!("{engines} engines, {mistake:?}"));
                breakers.pay(&history, &targets);
            }
        }
    }
}

#[test]
fn ejected_engine_gets_trials_with_a_backoff_only_if_it_answers_probes() {
    for probe in [Probe::Failed, Probe::NotListening, Probe::TimedOut] {
        let mut rig = Rig::new(2);
        rig.engines[0].probe = Probe::Erred;
        rig.send(USER, 0, first_engine_fails);
        let gets_trial = |rig: &Rig| rig.condition(0) == "half_open";
        let pauses = [(); 7].map(|()| {
            let pause = rig.seconds_until(gets_trial);
            rig.send(USER, 0, first_engine_fails);
            pause
        });
        assert_eq!(pauses, [1, 1, 3, 7, 15, 30, 30].map(Some));
        rig.seconds_until(gets_trial).unwrap();
        rig.serve(USER, 0);
        assert_eq!(rig.condition(0), "ready");

        rig.send(USER, 0, first_engine_fails);
        rig.engines[0].probe = probe;
        assert_eq!(rig.seconds_until(gets_trial), None, "{probe:?}");
    }
}
