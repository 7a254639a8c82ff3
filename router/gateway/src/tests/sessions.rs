//! A session id tells conversations apart. It does not join unrelated prompts, and does not outrank
//! a match.

use kvindex_testkit::http::Response;
use kvindex_testkit::wait;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;

use super::rig::{
    ENGINE, FRONTS, Front, PATH, Rig, gateway_options, prompt, wait_until_idle, with,
};
use super::worker::Worker;

/// The engines cannot render this API, so only the conversation's key keeps its turns together.
const MESSAGES: &str = "/v1/messages";
const FIELD: &str = "prompt_cache_key";
const PLACES: [&str; 3] = ["x-session-id", "session-id", FIELD];
const SESSIONS: usize = 32;

/// Returns a turn of the conversation `name`.
fn conversation(first_message: &str, name: usize, turn: usize) -> Value {
    let mut messages = vec![json!({"role": "user", "content": first_message.repeat(1000)})];
    for earlier in 1..turn {
        for role in ["assistant", "user"] {
            let content = format!("{name} {earlier} ").repeat(100);
            messages.push(json!({"role": role, "content": content}));
        }
    }
    json!({"model": "m", "messages": messages})
}

/// Sends a request with an id in one of [`PLACES`].
async fn post(rig: &Rig, place: &str, id: &str, request: Value) -> Response {
    if place == FIELD {
        rig.post_to(MESSAGES, &[], &with(request, FIELD, id)).await
    } else {
        rig.post_to(MESSAGES, &[(place, id)], &request).await
    }
}

fn matched(reply: &Response) -> u64 {
    reply.header("x-kvindex-matched-tokens").parse().unwrap()
}

/// Sends a turn of each of many conversations with the same first message. Returns their engines.
async fn take_turns(rig: &Rig, turn: usize) -> Vec<String> {
    let mut engines = vec![String::new(); SESSIONS];
    // In another order for each turn, so that round robin cannot pass.
    for name in (0..SESSIONS).map(|position| (position * 7 * (2 * turn - 1) + turn) % SESSIONS) {
        let request = conversation("Begin. ", name, turn);
        let reply = post(rig, PLACES[turn - 1], &format!("id-{name}"), request).await;
        reply.header(ENGINE).clone_into(&mut engines[name]);
        wait::until("the request is no load", async || rig.load() == 0).await;
        // The local scheduler learns the end a moment later.
        wait_until_idle();
    }
    engines
}

#[tokio::test(flavor = "multi_thread")]
async fn conversations_that_begin_alike_are_spread_and_stay_at_any_replica() {
    for front in FRONTS {
        let mut rig = Rig::start(front, gateway_options()).await;
        let first = take_turns(&rig, 1).await;
        assert_eq!(first.iter().collect::<BTreeSet<_>>().len(), 2, "{front:?}");
        for turn in 2..=3 {
            rig.use_new_front().await;
            assert_eq!(take_turns(&rig, turn).await, first, "{front:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_agree_on_a_session_without_a_node() {
    for front in FRONTS {
        let mut rig = Rig::start(front, gateway_options()).await;
        let other_address = rig.address;
        let other_fleet = Arc::clone(&rig.fleet);
        rig.use_new_front().await;
        let _port = rig.index.take().unwrap().stop().await;

        let first = take_turns(&rig, 1).await;
        assert_eq!(first.iter().collect::<BTreeSet<_>>().len(), 2, "{front:?}");
        rig.address = other_address;
        rig.fleet = other_fleet;
        assert_eq!(take_turns(&rig, 2).await, first, "{front:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unrelated_prompts_with_one_id_are_spread_and_not_taken_for_cached() {
    for front in FRONTS {
        let rig = Rig::start(front, gateway_options()).await;
        for place in PLACES {
            let mut engines = BTreeSet::new();
            for name in 0..6 {
                let request = conversation(&format!("{place} {name} "), name, 2);
                let reply = post(&rig, place, "constant", request).await;
                assert_eq!(matched(&reply), 0, "{front:?}, {place}");
                engines.insert(reply.header(ENGINE).to_owned());
            }
            assert_eq!(engines.len(), 2, "{front:?}, {place}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn conversation_with_an_answer_stays_when_its_id_changes() {
    for front in FRONTS {
        let rig = Rig::start(front, gateway_options()).await;
        let second = post(&rig, FIELD, "a", conversation("Begin. ", 0, 2)).await;
        let third = post(&rig, FIELD, "b", conversation("Begin. ", 0, 3)).await;
        assert_eq!(third.header(ENGINE), second.header(ENGINE), "{front:?}");
        assert!(matched(&third) > 0, "{front:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn match_outranks_the_session() {
    for front in FRONTS {
        let rig = Rig::start(front, gateway_options()).await;
        let headers = [("x-session-id", "a")];
        let text = "t".repeat(8000);
        let first = rig.post_to(PATH, &headers, &prompt(&text[..4160])).await;
        let mut engines = rig.engines.iter();
        let other = engines
            .find(|engine| engine.address != first.header(ENGINE))
            .unwrap();
        rig.announce(other, 1, &text).await;
        let second = rig.post_to(PATH, &headers, &prompt(&text)).await;
        assert_eq!(second.header(ENGINE), other.address, "{front:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ids_reach_the_engine() {
    let rig = Rig::start(Front::Router, gateway_options()).await;
    let headers = [("x-session-id", "a"), ("session-id", "b")];
    rig.post_to(PATH, &headers, &with(prompt("text"), FIELD, "c"))
        .await;
    let mut prompts = rig.engines.iter().flat_map(Worker::prompts);
    let sent = prompts
        .find(|request| request.json()[FIELD] == "c")
        .unwrap();
    for (name, id) in headers {
        assert_eq!(sent.header(name), id);
    }
}
