//! Turns of which the index knows only a prefix.

use kvindex_scheduler::{
    Cached, EngineId, EngineRole, EngineSet, Hint, Offer, Prefix, Reason, Request,
};

use crate::rig::{BLOCK_TOKENS, Prompt, Rig, SECOND, cached, in_groups, only};

/// The tokens that the index has answered for.
const KNOWN: u32 = 40_000;

/// Returns a turn of the conversation 1. The caller has sent `sent` of its tokens to the engine 0.
fn turn(tokens: u32, sent: u32) -> Request {
    Request {
        known_tokens: KNOWN,
        prefix: Prefix::new(&Prompt::new(1, KNOWN).hashes, BLOCK_TOKENS, 0),
        hint: Some(Hint::Sent(EngineId(0), sent)),
        ..Prompt::new(1, tokens).request()
    }
}

/// Returns a scheduler whose last turn of the conversation had `tokens` and went to `engine`.
fn after_turn(tokens: u32, engine: u32) -> Rig {
    let mut rig = Rig::new(2);
    rig.serve(turn(tokens, 0), &only(engine));
    // The prompt no longer counts as in flight.
    rig.pass(5 * SECOND);
    rig
}

#[test]
fn only_the_new_part_is_work_at_an_engine_that_has_the_prefix() {
    // The last blocks of a prefix may be the template's.
    for matched in [KNOWN, KNOWN - 48] {
        let mut rig = after_turn(70_001, 0);
        let assignment = rig.assign(turn(71_000, 70_001), &cached(&[matched, KNOWN]));
        assert_eq!(assignment.plan.first().engine, EngineId(0));
        assert_eq!(assignment.reason, Reason::SameConversation);
        assert_eq!(rig.load(0).backlog_tokens, 1000);
    }
}

#[test]
fn rest_is_not_cached_at_an_engine_that_lacks_the_prefix() {
    for (matches, engine, cached_tokens) in [
        ([0, 0], 0, 0),
        ([20_000, 0], 0, 20_000),
        ([20_000, KNOWN], 1, KNOWN),
    ] {
        let mut rig = after_turn(70_001, 0);
        let chosen = *rig
            .assign(turn(71_000, 70_001), &cached(&matches))
            .plan
            .first();
        assert_eq!(chosen.engine, EngineId(engine), "{matches:?}");
        assert_eq!(chosen.cached.all, cached_tokens, "{matches:?}");
    }
}

#[test]
fn rest_is_in_no_faster_tier_than_the_prefix() {
    let on_host = |tokens| Cached::on_device(1600).with_host(tokens);
    let offer = Offer {
        matches: [(EngineId(0), on_host(KNOWN))].into_iter().collect(),
        ..only(0)
    };
    let assignment = after_turn(70_001, 0).assign(turn(71_000, 70_001), &offer);
    assert_eq!(assignment.plan.first().cached, on_host(70_000));
}

#[test]
fn last_turn_at_another_engine_counts_only_if_the_caller_can_have_missed_it() {
    // Another replica has sent the first. The others belong to a branch with the same key and
    // prefix.
    for (last_tokens, engine, cached_tokens) in [
        (70_001, 1, 70_000),
        (50_000, 0, 60_000),
        (75_000, 0, 60_000),
    ] {
        let mut rig = after_turn(last_tokens, 1);
        let offer = cached(&[KNOWN, KNOWN]);
        let chosen = *rig.assign(turn(71_000, 60_001), &offer).plan.first();
        assert_eq!(chosen.engine, EngineId(engine), "{last_tokens}");
        assert_eq!(chosen.cached.all, cached_tokens, "{last_tokens}");
    }
}

/// Regression test: plain prompts with a long system prompt have one conversation key. Without a
/// match, each followed the last request with that key instead of its own previous turn.
#[test]
fn callers_hint_counts_without_a_match_too() {
    let engine = EngineId(0);
    for hint in [Hint::Sent(engine, 60_001), Hint::SentOnly(engine, 60_001)] {
        for other_tokens in [50_000, 75_000] {
            let request = Request {
                known_tokens: 0,
                hint: Some(hint),
                ..turn(71_000, 0)
            };
            let assignment = after_turn(other_tokens, 1).assign(request, &cached(&[0, 0]));
            assert_eq!(
                assignment.plan.first().engine,
                engine,
                "{hint:?}, {other_tokens}"
            );
        }
    }
}

#[test]
fn new_question_about_a_document_is_work_at_the_engine_of_the_last_one() {
    let question = Request {
        hint: Some(Hint::SentOnly(EngineId(0), KNOWN)),
        ..turn(43_000, 0)
    };
    let assignment = after_turn(42_000, 0).assign(question, &cached(&[KNOWN, 0]));
    assert_eq!(assignment.plan.first().cached.all, KNOWN);
}

#[test]
fn unseen_cache_has_its_last_documents_as_far_as_they_fit() {
    let unseen = |offer: Offer| Offer {
        unseen_caches: [0, 1].map(EngineId).into_iter().collect(),
        ..offer
    };
    let question = |document, number| {
        Prompt::new(document, 8000)
            .followed_by(number, 100)
            .request()
    };
    let mut rig = Rig::new(2);
    rig.scheduler.set_cache_tokens(EngineId(1), Some(16_000));
    for document in 1..=3 {
        rig.serve(question(document, 10 + document), &unseen(only(1)));
    }
    rig.pass(60 * SECOND);
    let mut expected = |document| {
        let assignment = rig.assign(question(document, 20 + document), &unseen(cached(&[0, 0])));
        let target = assignment.plan.first();
        (target.engine.0, target.cached.all > 7800)
    };
    assert!(!expected(1).1, "two later documents have filled the cache");
    assert_eq!(expected(3), (1, true));
}

#[test]
fn cleared_unseen_cache_has_nothing_of_what_was_sent_there() {
    let offer = Offer {
        unseen_caches: [EngineId(0)].into_iter().collect(),
        ..cached(&[0])
    };
    let request = || Request {
        conversation: Some(1),
        ..Prompt::new(1, 8000).request()
    };
    let mut rig = Rig::new(1);
    rig.serve(request(), &offer);
    rig.pass(60 * SECOND);
    rig.scheduler.record_clear(EngineId(0));
    assert_eq!(rig.assign(request(), &offer).plan.first().cached.all, 0);
}

#[test]
fn conversation_that_grows_slowly_returns_to_the_prefill_engine_without_events() {
    let offer = Offer {
        unseen_caches: [0, 1].map(EngineId).into_iter().collect(),
        ..in_groups(&[(EngineRole::Prefill, "g", 0), (EngineRole::Decode, "g", 0)])
    };
    let mut rig = Rig::new(2);
    let mut prompt = Prompt::new(1, 100);
    while prompt.tokens < 4000 {
        let engine = rig.serve(
            Request {
                known_tokens: 0,
                ..prompt.request()
            },
            &offer,
        );
        assert!(engine == 0 || prompt.tokens < 2500, "{}", prompt.tokens);
        rig.pass(5 * SECOND);
        prompt = prompt.continued(100);
    }
}

#[test]
fn turn_stays_at_an_engine_without_events_although_another_has_its_system_prompt() {
    let whole = Request {
        known_tokens: KNOWN + 1000,
        ..turn(KNOWN + 1000, KNOWN)
    };
    for (request, last_tokens) in [(turn(71_000, 70_001), 70_001), (whole, KNOWN)] {
        for system_tokens in [1600, 36_000] {
            let offer = Offer {
                unseen_caches: EngineSet::from_iter([EngineId(0)]),
                ..cached(&[0, system_tokens])
            };
            let assignment = after_turn(last_tokens, 0).assign(request.clone(), &offer);
            assert_eq!(
                assignment.plan.first().engine,
                EngineId(0),
                "{system_tokens}"
            );
            assert_eq!(assignment.reason, Reason::SameConversation);
        }
    }
}

#[test]
fn turn_that_overtakes_the_report_of_its_previous_answer_stays_at_its_engine() {
    let unseen = |offer: Offer| Offer {
        unseen_caches: [0, 1].map(EngineId).into_iter().collect(),
        ..offer
    };
    for (previous_tokens, new_tokens) in [(700, 500), (3000, 2000), (20_000, 5000)] {
        for is_streamed in [false, true] {
            let mut rig = Rig::new(2);
            let previous = Prompt::new(1, previous_tokens);
            let blind = |prompt: &Prompt| Request {
                conversation: Some(1),
                is_streamed,
                ..Request::unmatched(prompt.tokens)
            };
            rig.send(blind(&previous), &unseen(only(1)));
            let next = Request {
                hint: Some(Hint::SentOnly(EngineId(1), previous_tokens)),
                ..blind(&previous.continued(new_tokens))
            };
            let engine = rig.send(next, &unseen(cached(&[0, 0])));
            assert_eq!(
                engine, 1,
                "{previous_tokens} tokens, streamed: {is_streamed}"
            );
        }
    }
}
