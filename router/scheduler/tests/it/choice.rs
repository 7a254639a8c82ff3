//! Single choices: matches, tiers, prompts in flight, adapters, failures and hints.

use kvindex_scheduler::{
    Cached, Ending, EngineId, Hint, NoEngine, Offer, Reason, Request, RequestId,
};
use std::time::Duration;

use crate::rig::{Rig, SECOND, cached, empty, excluding, only, request};

#[test]
fn match_is_weighed_against_the_backlog() {
    for (backlog, expected) in [
        (500, (1, Reason::BestMatch)),
        (20_000, (0, Reason::BestMatchBusy)),
    ] {
        let mut rig = Rig::new(2);
        rig.send(request(1, backlog), &only(1));
        let assignment = rig.assign(request(2, 3000), &cached(&[0, 2800]));
        assert_eq!(
            (assignment.plan.first().engine.0, assignment.reason),
            expected
        );
        assert_eq!(assignment.best_match, 2800);
    }
}

#[test]
fn without_a_match_the_least_loaded_engine_is_chosen() {
    let mut rig = Rig::new(3);
    for (engine, tokens) in [(0, 2000), (1, 500), (2, 1000)] {
        rig.send(request(engine.into(), tokens), &only(engine));
    }
    let assignment = rig.assign(request(9, 100), &empty(3));
    assert_eq!(assignment.plan.first().engine, EngineId(1));
    assert_eq!(assignment.plan.first().backlog_tokens, 500);
    assert_eq!(assignment.reason, Reason::LeastLoaded);
}

#[test]
fn hit_counts_by_its_tier_and_fallbacks_come_best_first() {
    let on_disk = Cached::default().with_all(8000);
    let on_host = Cached::default().with_host(8000);
    let worst_first = [
        Cached::on_device(2000),
        on_disk,
        on_host,
        Cached::on_device(7984),
    ];
    let offer = Offer {
        matches: (0..).map(EngineId).zip(worst_first).collect(),
        ..empty(4)
    };
    let with_fallbacks = Request {
        fallbacks: 9,
        ..request(1, 8000)
    };
    let assignment = Rig::new(4).assign(with_fallbacks, &offer);
    assert_eq!(assignment.plan.first().engine, EngineId(3));
    assert_eq!(assignment.fallbacks, [2, 1, 0].map(EngineId));
}

#[test]
fn match_of_an_engine_that_may_not_serve_the_request_is_ignored() {
    let all = cached(&[0, 8000]);
    let not_a_candidate = Offer {
        matches: all.matches.clone(),
        ..Offer::new(only(0).candidates)
    };
    for offer in [not_a_candidate, excluding(&all, &[1])] {
        let assignment = Rig::new(2).assign(request(1, 8000), &offer);
        assert_eq!(assignment.plan.first().engine, EngineId(0));
        assert_eq!(assignment.best_match, 0);
    }
}

#[test]
fn request_without_an_engine_is_an_error() {
    let mut rig = Rig::new(2);
    for offer in [Offer::default(), excluding(&empty(2), &[0, 1]), only(7)] {
        let result = rig
            .scheduler
            .submit(rig.now, RequestId(1), request(1, 100), offer);
        assert!(matches!(result, Err(NoEngine { .. })), "{result:?}");
    }
}

#[test]
fn prompt_in_flight_counts_as_cached_unless_it_is_refused_or_never_appears() {
    for (ending, time, expected) in [
        (None, SECOND, 1600),
        (Some(Ending::Served), SECOND, 1600),
        (Some(Ending::Served), 3 * SECOND, 0),
        (Some(Ending::Cancelled), Duration::ZERO, 0),
        (Some(Ending::Failed), Duration::ZERO, 0),
    ] {
        let mut rig = Rig::new(1);
        rig.send(request(1, 1600), &only(0));
        if let Some(ending) = ending {
            rig.finish(rig.last(), ending);
        }
        rig.pass(time);
        let target = *rig.assign(request(1, 1700), &only(0)).plan.first();
        assert_eq!(target.cached.all, expected, "{ending:?} {time:?}");
    }
}

#[test]
fn prompt_in_flight_counts_only_within_its_scope() {
    let in_scope = |scope| {
        let mut request = request(1, 1600);
        request.prefix = request.prefix.with_scope(scope);
        request
    };
    for (scope, expected) in [(1, 1600), (2, 0)] {
        let mut rig = Rig::new(1);
        rig.send(in_scope(1), &only(0));
        let target = *rig.assign(in_scope(scope), &only(0)).plan.first();
        assert_eq!(target.cached.all, expected);
    }
}

#[test]
fn engine_with_the_adapter_is_preferred() {
    let mut rig = Rig::new(2);
    let chosen = [(1, 7), (2, 7), (3, 8), (4, 7), (5, 8)].map(|(text, adapter)| {
        let with_adapter = Request {
            adapter: Some(adapter),
            ..request(text, 100)
        };
        rig.serve(with_adapter, &empty(2))
    });
    assert_eq!(chosen, [0, 0, 1, 0, 1]);
}

/// A picker cannot retry a request that such an engine rejects, so each one that goes there fails.
#[test]
fn engine_that_fails_at_once_gets_no_more_than_with_round_robin() {
    for (engines, clients) in [(2, 1), (8, 1), (2, 4), (2, 16), (2, 64), (8, 32)] {
        let mut rig = Rig::new(engines);
        let mut running = std::collections::VecDeque::new();
        let mut failed = 0;
        for text in 0..1000 {
            // Each answer takes two seconds.
            rig.pass(2 * SECOND / clients);
            if running.len() == clients as usize {
                rig.finish(running.pop_front().unwrap(), Ending::Served);
            }
            if rig.send(request(text, 200), &empty(engines)) == 0 {
                rig.finish(rig.last(), Ending::Failed);
                failed += 1;
            } else {
                rig.end_prefill(rig.last());
                running.push_back(rig.last());
            }
        }
        // Under load, the failures count. Without load, only the fill does, and it takes a few
        // requests to settle.
        let limit = if clients >= 16 { 500 } else { 1020 };
        assert!(
            failed <= limit / engines,
            "{engines} engines, {clients} clients: {failed}"
        );
    }
}

#[test]
fn failing_engine_is_avoided_for_some_seconds() {
    let mut rig = Rig::new(2);
    let mut texts = 10..;
    let mut serve_four =
        |rig: &mut Rig| [(); 4].map(|()| rig.serve(request(texts.next().unwrap(), 100), &empty(2)));
    rig.send(request(1, 100), &only(1));
    rig.finish(rig.last(), Ending::Failed);
    assert_eq!(serve_four(&mut rig), [0; 4]);
    rig.pass(10 * SECOND);
    assert!(serve_four(&mut rig).contains(&1));
}

/// Returns a turn of a conversation for which the index has no answer.
fn blind(conversation: u64, hint: Option<Hint>) -> Request {
    Request {
        conversation: Some(conversation),
        hint,
        ..Request::unmatched(9000)
    }
}

#[test]
fn attempts_that_overlap_and_are_all_refused_leave_the_conversation_where_it_was() {
    for order in [[0, 1], [1, 0]] {
        let mut rig = Rig::new(3);
        rig.serve(request(1, 8000), &only(2));
        let attempts = [0, 1].map(|engine| {
            rig.assign(blind(1, None), &only(engine));
            rig.last()
        });
        for attempt in order {
            rig.finish(attempts[attempt], Ending::Cancelled);
        }
        assert_eq!(rig.send(blind(1, None), &empty(3)), 2, "{order:?}");
    }
}

#[test]
fn blind_request_follows_its_conversation_whatever_the_caller_remembers() {
    for hint in [
        None,
        Some(Hint::Agreed(EngineId(2))),
        Some(Hint::Sent(EngineId(2), 4000)),
    ] {
        let mut rig = Rig::new(3);
        rig.serve(request(1, 8000), &only(1));
        let assignment = rig.assign(blind(1, hint), &empty(3));
        assert_eq!(assignment.plan.first().engine, EngineId(1), "{hint:?}");
        assert_eq!(assignment.reason, Reason::SameConversation);
        assert!((4001..=8000).contains(&assignment.plan.first().cached.all));
    }
}

#[test]
fn concurrent_prompts_with_one_key_stay_together_only_if_they_are_about_as_long() {
    for (tokens, is_related) in [(3000, false), (8900, true), (20_000, false)] {
        let mut rig = Rig::new(3);
        rig.send(request(1, tokens), &only(1));
        let assignment = rig.assign(blind(1, None), &only(1));
        assert_eq!(
            assignment.plan.first().cached.all > 0,
            is_related,
            "{tokens}"
        );
    }
}

#[test]
fn blind_request_of_an_unknown_conversation_follows_its_hint() {
    for (hint, reason) in [
        (Hint::Agreed(EngineId(2)), Reason::ConversationHash),
        (Hint::Sent(EngineId(2), 4000), Reason::SameConversation),
    ] {
        let assignment = Rig::new(3).assign(blind(1, Some(hint)), &empty(3));
        assert_eq!(assignment.plan.first().engine, EngineId(2));
        assert_eq!(assignment.reason, reason);
    }
}

#[test]
fn hint_yields_to_a_long_backlog() {
    for hint in [Hint::Agreed(EngineId(0)), Hint::Sent(EngineId(0), 4000)] {
        let mut rig = Rig::new(2);
        rig.send(request(1, 100_000), &only(0));
        assert_eq!(rig.send(blind(2, Some(hint)), &empty(2)), 1, "{hint:?}");
    }
}

#[test]
fn request_that_was_not_served_does_not_move_its_conversation() {
    for ending in [Ending::Cancelled, Ending::Failed] {
        let mut rig = Rig::new(3);
        rig.serve(request(1, 8000), &only(1));
        rig.send(request(1, 8500), &only(2));
        rig.finish(rig.last(), ending);
        assert_eq!(rig.send(blind(1, None), &empty(3)), 1, "{ending:?}");
    }
}
