//! New conversations go where the fewest tokens will be needed again.

use kvindex_scheduler::{Cached, Ending, EngineId, EngineSet, Offer};

use crate::rig::{Prompt, Rig, SECOND, empty, only, request};

const ENDED: u32 = 0;
const RETURNING: u32 = 1;

/// Returns a fleet whose conversations have nine turns, 2 s apart. One cache is full of conversations
/// that ended half a minute ago. The other is less full, but of those that are about to return.
fn fleet(cache_tokens: u64) -> Rig {
    let mut rig = Rig::new(2);
    for engine in [ENDED, RETURNING].map(EngineId) {
        rig.scheduler.set_cache_tokens(engine, Some(cache_tokens));
    }
    for _ in 0..9 {
        for conversation in 0..40 {
            rig.serve(request(conversation, 16), &only(conversation as u32 % 2));
        }
        rig.pass(2 * SECOND);
    }
    for conversation in 100..115 {
        rig.serve(request(conversation, 10_000), &only(ENDED));
    }
    rig.pass(30 * SECOND);
    for conversation in 200..209 {
        rig.serve(request(conversation, 10_000), &only(RETURNING));
    }
    rig.pass(SECOND);
    rig
}

fn place_new_conversation(rig: &mut Rig) -> u32 {
    rig.send(request(999, 10_000), &empty(2))
}

#[test]
fn new_conversation_replaces_those_that_have_ended() {
    assert_eq!(place_new_conversation(&mut fleet(100_000)), ENDED);
}

#[test]
fn live_tokens_do_not_count_in_a_large_cache() {
    assert_eq!(place_new_conversation(&mut fleet(1_000_000)), RETURNING);
}

#[test]
fn live_tokens_end_with_the_usual_pause_and_with_a_clear() {
    let mut rig = fleet(100_000);
    rig.pass(5 * SECOND);
    assert_eq!(place_new_conversation(&mut rig), RETURNING);

    let mut rig = fleet(100_000);
    rig.scheduler.record_clear(EngineId(RETURNING));
    // A conversation from before the clear has no tokens to take away.
    rig.serve(request(200, 10_000), &only(ENDED));
    rig.pass(SECOND);
    assert_eq!(place_new_conversation(&mut rig), RETURNING);
}

#[test]
fn cancelled_turns_leave_no_live_tokens() {
    let mut rig = fleet(100_000);
    for conversation in 300..310 {
        rig.send(request(conversation, 10_000), &only(ENDED));
        rig.finish(rig.last(), Ending::Cancelled);
    }
    assert_eq!(place_new_conversation(&mut rig), ENDED);
}

#[test]
fn live_tokens_do_not_count_beside_a_host_tier_of_any_size() {
    let engine = EngineId(RETURNING);
    let mut rig = fleet(100_000);
    rig.scheduler.set_host_tokens(engine, Some(400_000));
    assert_eq!(place_new_conversation(&mut rig), RETURNING);

    let mut rig = fleet(100_000);
    let on_host = [(engine, Cached::on_device(0).with_host(16))];
    let offer = Offer {
        matches: on_host.into_iter().collect(),
        ..only(RETURNING)
    };
    rig.serve(request(1, 32), &offer);
    assert_eq!(place_new_conversation(&mut rig), RETURNING);
}

#[test]
fn unseen_cache_with_a_host_tier_is_expected_to_keep_a_conversation() {
    let unseen = |offer: Offer| Offer {
        unseen_caches: EngineSet::from_iter([EngineId(0)]),
        ..offer
    };
    for (host_tokens, percent) in [(None, 87), (Some(4_000_000), 99)] {
        let mut rig = Rig::new(1);
        rig.scheduler.set_host_tokens(EngineId(0), host_tokens);
        // The hashes are of a short prefix, so that only the conversation's key gives a hint.
        let turn = |tokens| {
            let mut prompt = Prompt::new(1, 16);
            prompt.tokens = tokens;
            prompt.request()
        };
        rig.serve(turn(100_000), &unseen(empty(1)));
        let assignment = rig.assign(turn(101_000), &unseen(empty(1)));
        assert_eq!(assignment.plan.first().cached.all / 1000, percent);
    }
}
