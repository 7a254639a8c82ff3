//! How often, and where, a request is retried.

use crate::rig::{GROUP, OTHER_USER, Rig, USER, failed};
use kvindex_resilience::{Blame, Failure, Outcome, Presence, Probe, ResponseForm};
use kvindex_scheduler::{EngineRole, FlowId};

#[test]
fn kind_of_failure_limits_the_engines_of_a_request() {
    use Failure::{Broken, Error, Left, NotSent, Refused, TimedOut};
    // The last failure repeats at all further engines.
    for (failures, expected) in [
        (&[NotSent][..], 5),
        (&[Refused], 3),
        (&[Error], 2),
        (&[Broken], 2),
        (&[Left], 2),
        (&[TimedOut], 1),
        (&[Error, Refused], 2),
        (&[Refused, Broken], 3),
        (&[Broken, NotSent, NotSent, Broken], 4),
    ] {
        let outcome_at = |engine: usize| failed(failures[engine.min(failures.len() - 1)]);
        let called = Rig::new(8).send(USER, 0, outcome_at);
        assert_eq!(called, (0..expected).collect::<Vec<_>>(), "{failures:?}");
    }
}

#[test]
fn failures_of_all_engines_are_retried_for_one_request_in_five() {
    for failure in [Failure::Refused, Failure::Error] {
        for flows in [1, 2, 200] {
            let mut rig = Rig::new(3);
            let send = |number: usize| {
                let flow = FlowId(number as u64 % flows);
                rig.send(flow, number % 3, |_| failed(failure)).len()
            };
            let calls: usize = (0..200).map(send).sum();
            assert!(
                (240..=256).contains(&calls),
                "{failure:?}, {flows} flows: {calls}"
            );
        }
    }
}

#[test]
fn all_requests_of_one_failing_engine_are_retried_although_another_client_has_spent_the_budget() {
    for failure in [Failure::NotSent, Failure::Refused, Failure::Broken] {
        let mut rig = Rig::new(2);
        for _ in 0..100 {
            rig.send(OTHER_USER, 0, |_| failed(Failure::Error));
        }
        for _ in 0..500 {
            let outcome_at = |engine| {
                if engine == 0 {
                    failed(failure)
                } else {
                    Outcome::Served
                }
            };
            assert_eq!(rig.send(USER, 0, outcome_at), [0, 1], "{failure:?}");
        }
    }
}

#[test]
fn retry_avoids_engines_that_are_out_and_prefers_those_that_have_not_failed() {
    let mut rig = Rig::new(5);
    rig.engines[1].probe = Probe::Failed;
    rig.send(USER, 1, |engine| {
        if engine == 1 {
            failed(Failure::Error)
        } else {
            Outcome::Served
        }
    });
    rig.send(USER, 2, |engine| {
        if engine == 2 {
            failed(Failure::Refused)
        } else {
            Outcome::Served
        }
    });
    rig.breakers
        .set_presence(rig.now, rig.engines[3].key, Presence::Asleep);
    assert_eq!(rig.send(USER, 0, |_| failed(Failure::Refused)), [0, 4, 2]);
}

#[test]
fn silent_engine_gets_a_failed_request_as_a_last_resort_and_never_a_waiting_one() {
    let mut rig = Rig::new(2);
    rig.open(1, ResponseForm::Streamed);
    rig.pause(1);
    rig.pass(3);
    assert_eq!(rig.send(USER, 0, |_| failed(Failure::Left)), [0]);
    assert_eq!(rig.send(USER, 0, |_| failed(Failure::Broken)), [0, 1]);
}

#[test]
fn pair_behind_a_sidecar_counts_as_one_attempt_and_is_no_evidence() {
    let mut rig = Rig::new(6);
    let keys = rig.keys();
    for _ in 0..20 {
        let mut history = rig.breakers.arrive(GROUP, USER);
        let attempts = [0, 1].map(|engine| {
            rig.breakers
                .begin(rig.now, &mut history, keys[engine], Blame::Shared)
        });
        for attempt in attempts {
            rig.breakers
                .end(rig.now, &mut history, attempt, failed(Failure::Error));
        }
        let targets = rig.breakers.retry_targets(&history, Failure::Error, &keys);
        assert_eq!(targets.expect("one retry").engines, keys[2..]);
        let attempt = rig.begin(&mut history, 2);
        rig.breakers
            .end(rig.now, &mut history, attempt, Outcome::Served);
        rig.breakers.finish(rig.now, history);
        rig.pass(1);
    }
    assert_eq!(rig.ejections(), 0);
}

#[test]
fn prefill_engine_serves_a_request_again_and_does_not_confirm_the_errors_of_decode_engines() {
    let mut rig = Rig::new(2);
    rig.add(GROUP, EngineRole::Prefill);
    for _ in 0..5 {
        let mut history = rig.breakers.arrive(GROUP, USER);
        for decode in [0, 1] {
            let prefill = rig.begin(&mut history, 2);
            rig.breakers
                .end(rig.now, &mut history, prefill, Outcome::Served);
            let attempt = rig.begin(&mut history, decode);
            rig.breakers
                .end(rig.now, &mut history, attempt, failed(Failure::Error));
            let targets = rig
                .breakers
                .retry_targets(&history, Failure::Error, &rig.keys());
            assert_eq!(targets.is_some(), decode == 0);
        }
        rig.breakers.finish(rig.now, history);
        rig.pass(1);
    }
    assert_eq!(rig.ejections(), 0);
}

#[test]
fn retry_avoids_an_engine_that_fails_new_requests_and_still_finishes_old_ones() {
    let mut rig = Rig::new(3);
    rig.send(USER, 1, |_| Outcome::Failed {
        failure: Failure::Error,
        may_retry: false,
    });
    rig.serve(USER, 1);
    let outcome_at = |engine| match engine {
        2 => Outcome::Served,
        _ => failed(Failure::Error),
    };
    assert_eq!(rig.send(USER, 0, outcome_at), [0, 2]);
}
