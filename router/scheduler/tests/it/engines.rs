//! Engines that sleep, restart or are removed.

use kvindex_scheduler::{Ending, EngineId, EngineSet, NoEngine, Reason, Request, RequestId};
use std::time::Duration;

use crate::rig::{Rig, SECOND, cached, empty, only, request};

/// The time within which waiting requests must notice a change.
const REACTION_TIME: Duration = Duration::from_millis(250);

/// The two ways in which an engine stops taking requests.
const WITHDRAWALS: [fn(&mut Rig, EngineId); 2] = [
    |rig, engine| rig.scheduler.set_available(engine, false),
    |rig, engine| rig.scheduler.remove_engine(rig.now, engine),
];

#[test]
fn withdrawn_engine_is_neither_chosen_nor_a_fallback() {
    for withdraw in WITHDRAWALS {
        let mut rig = Rig::new(3);
        withdraw(&mut rig, EngineId(0));
        let with_fallbacks = Request {
            fallbacks: 2,
            ..request(1, 9000)
        };
        let assignment = rig.assign(with_fallbacks, &cached(&[9000, 1000, 0]));
        assert_eq!(assignment.plan.first().engine, EngineId(1));
        assert_eq!(assignment.fallbacks, [EngineId(2)]);
    }
}

#[test]
fn waiting_request_leaves_a_withdrawn_engine_for_another() {
    for withdraw in WITHDRAWALS {
        let mut rig = Rig::new(2);
        rig.send(request(1, 10_000), &only(0));
        rig.enqueue(request(2, 110_000), &cached(&[100_000, 0]));
        withdraw(&mut rig, EngineId(0));
        assert_eq!(rig.pass(REACTION_TIME), [(2, 1)]);
    }
}

#[test]
fn waiting_request_is_told_when_its_last_engine_has_gone() {
    for withdraw in WITHDRAWALS {
        let mut rig = Rig::new(2);
        rig.send(request(1, 50_000), &only(0));
        let waiting = rig.enqueue(request(2, 9000), &only(0));
        withdraw(&mut rig, EngineId(0));
        rig.now += REACTION_TIME;
        let decisions = rig.scheduler.dispatch(rig.now);
        assert!(
            matches!(decisions[..], [(id, Err(NoEngine { .. }))] if id == waiting),
            "{decisions:?}"
        );
        assert_eq!(rig.scheduler.queue_load().requests, 0);
    }
}

#[test]
fn waiting_request_avoids_an_engine_for_as_long_as_that_is_unwanted() {
    let mut rig = Rig::new(2);
    rig.send(request(1, 50_000), &only(0));
    rig.send(request(2, 50_000), &only(1));
    rig.enqueue(request(3, 9000), &empty(2));
    let without_other = rig.enqueue(request(4, 20_000), &only(1));
    rig.scheduler
        .set_unwanted(&EngineSet::from_iter([EngineId(1)]));
    rig.finish(RequestId(2), Ending::Cancelled);
    assert_eq!(rig.pass(REACTION_TIME), [(4, 1)]);
    rig.finish(without_other, Ending::Cancelled);
    assert_eq!(rig.pass(REACTION_TIME), []);

    let offered_anyway = rig.send(request(5, 9000), &empty(2));
    assert_eq!(offered_anyway, 1);
    rig.finish(rig.last(), Ending::Cancelled);
    rig.scheduler.set_unwanted(&EngineSet::default());
    assert_eq!(rig.pass(REACTION_TIME), [(3, 1)]);
}

#[test]
fn engine_that_wakes_up_takes_a_waiting_request() {
    let mut rig = Rig::new(2);
    rig.scheduler.set_available(EngineId(1), false);
    rig.send(request(1, 50_000), &empty(2));
    rig.enqueue(request(2, 9000), &empty(2));
    rig.scheduler.set_available(EngineId(1), true);
    assert_eq!(rig.pass(REACTION_TIME), [(2, 1)]);
}

#[test]
fn removed_engine_cannot_be_made_available() {
    let mut rig = Rig::new(2);
    rig.scheduler.remove_engine(rig.now, EngineId(0));
    rig.scheduler.set_available(EngineId(0), true);
    assert_eq!(rig.send(request(1, 9000), &cached(&[9000, 0])), 1);
}

#[test]
fn number_of_a_removed_engine_is_used_again_only_later_and_without_its_state() {
    let mut rig = Rig::new(1);
    rig.send(request(1, 9000), &only(0));
    rig.scheduler.remove_engine(rig.now, EngineId(0));
    assert!(rig.scheduler.placement(RequestId(1)).is_some());
    rig.finish(RequestId(1), Ending::Served);
    rig.pass(590 * SECOND);
    assert_eq!(rig.scheduler.add_engine(rig.now), EngineId(1));
    rig.pass(600 * SECOND);
    assert_eq!(rig.scheduler.add_engine(rig.now), EngineId(0));
    assert_eq!(rig.load(0), rig.load(1));
}

#[test]
fn restart_forgets_an_engines_conversations() {
    let mut rig = Rig::new(2);
    rig.serve(request(1, 8000), &only(1));
    assert!(rig.load(1).context_tokens > 0);
    rig.scheduler.record_restart(rig.now, EngineId(1));
    assert_eq!(rig.load(1).context_tokens, 0);
    let blind = Request {
        conversation: Some(1),
        ..Request::unmatched(9000)
    };
    assert_eq!(rig.assign(blind, &empty(2)).reason, Reason::LeastLoaded);
}
