//! Matching pauses only for a caller whose token ids the engines contradict.

use kvindex_client::v1;
use kvindex_testkit::engine::{IntoResponse, Json, Request, Response};
use kvindex_testkit::http;
use kvindex_testkit::wait;
use serde_json::{Value, json};
use std::future::ready;

use super::rig::{ENGINE, FRONTS, Front, Rig, gateway_options, prompt};

const CHAT: &str = "/v1/chat/completions";
const KEY: &str = "Bearer key";
const AGENT: [(&str, &str); 2] = [("authorization", KEY), ("user-agent", "agent/1")];
const PAUSED: &str = "wrong_token_ids";
/// Sizes of a message, with which a chat is rendered in each turn, or matched by its known prefix.
const SHORT: usize = 800;
const LONG: usize = 12_000;

/// Starts a front whose engines have a token for each byte of a chat's `content`. Their chat route
/// also counts the request's `ignored_tokens`, and reports its `cached_tokens`.
async fn start(front: Front) -> Rig {
    let rig = Rig::start(front, gateway_options()).await;
    for worker in &rig.engines {
        worker.engine.answer_with("/tokenize", |request: Request| {
            let tokens = text(&request.json()).into_bytes();
            ready(Json(json!({"tokens": tokens})).into_response())
        });
        let address = worker.address.clone();
        worker.engine.answer_with(CHAT, move |request: Request| {
            let response = complete(&request.json());
            ready(([(ENGINE, address.clone())], response).into_response())
        });
    }
    rig
}

fn text(body: &Value) -> String {
    let messages = body["messages"].as_array().into_iter().flatten();
    let contents = messages.filter_map(|message| message["content"].as_str());
    contents.chain(body["prompt"].as_str()).collect()
}

fn complete(body: &Value) -> Response {
    let ignored_tokens = body["ignored_tokens"].as_u64().unwrap_or(0);
    let usage = json!({
        "prompt_tokens": text(body).len() as u64 + ignored_tokens,
        "completion_tokens": 1,
        "prompt_tokens_details": {"cached_tokens": body["cached_tokens"].as_u64().unwrap_or(0)},
    });
    let answer = json!({"choices": [], "usage": usage});
    if body["stream"] != true {
        return Json(answer).into_response();
    }
    let mut events = String::from("data: {\"choices\":[{\"delta\":{\"content\":\"a\"}}]}\n\n");
    if body["stream_options"]["include_usage"] == true {
        events += &format!("data: {answer}\n\n");
    }
    events += "data: [DONE]\n\n";
    ([("content-type", "text/event-stream")], events).into_response()
}

/// Returns a turn of the conversation `name`, whose messages have `bytes` each, with more `fields`.
fn chat(name: usize, turn: usize, bytes: usize, fields: &Value) -> Value {
    let message = |(role, number): (&str, usize)| {
        let content = format!("{name:4}{number:4}").repeat(bytes / 8);
        json!({"role": role, "content": content})
    };
    let roles = ["user", "assistant"].into_iter().cycle();
    let messages: Vec<_> = roles.zip(0..2 * turn - 1).map(message).collect();
    let mut body = fields.clone();
    body["model"] = "m".into();
    body["messages"] = messages.into();
    body
}

fn reason(reply: &http::Response) -> &str {
    reply.header("x-kvindex-outcome-reason")
}

/// Sends the second turns of new conversations until the agent's matching is paused.
async fn send_until_paused(rig: &Rig, fields: &Value) {
    let mut name = 100;
    wait::until("matching is paused", async || {
        name += 1;
        let request = chat(name, 2, SHORT, fields);
        reason(&rig.post_to(CHAT, &AGENT, &request).await) == PAUSED
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_count_of_the_engine_pauses_matching() {
    let streamed = json!({
        "ignored_tokens": 200, "stream": true, "stream_options": {"include_usage": true},
    });
    for front in FRONTS {
        for fields in [
            json!({"ignored_tokens": 200}),
            json!({"ignored_tokens": 1}),
            json!({"cached_tokens": SHORT}),
            streamed.clone(),
        ] {
            let rig = start(front).await;
            send_until_paused(&rig, &fields).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn background_rendering_of_a_long_conversation_is_checked() {
    let rig = start(Front::Router).await;
    let mut name = 0;
    wait::until("matching is paused", async || {
        name += 1;
        let first = chat(name, 1, LONG, &json!({}));
        rig.post_to(CHAT, &AGENT, &first).await;
        let second = chat(name, 2, LONG, &json!({"ignored_tokens": 200}));
        let reply = rig.post_to(CHAT, &AGENT, &second).await;
        assert!(["known_prefix", PAUSED].contains(&reason(&reply)));
        reason(&reply) == PAUSED
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_conversations_stay_at_their_engines_and_others_are_matched() {
    let rig = start(Front::Router).await;
    let wrong = json!({"ignored_tokens": 200});
    send_until_paused(&rig, &wrong).await;

    let calls = rig.tokenize_calls();
    for name in 0..4 {
        let first = rig
            .post_to(CHAT, &AGENT, &chat(name, 1, LONG, &wrong))
            .await;
        for turn in 2..=3 {
            let request = chat(name, turn, LONG, &wrong);
            let later = rig.post_to(CHAT, &AGENT, &request).await;
            assert_eq!(reason(&later), PAUSED);
            assert_eq!(later.header(ENGINE), first.header(ENGINE));
        }
    }
    assert_eq!(rig.tokenize_calls(), calls);

    let request = chat(9, 1, SHORT, &json!({}));
    let other_key = [("authorization", "Bearer other"), AGENT[1]];
    let other_program = [AGENT[0], ("user-agent", "other/1")];
    for reply in [
        rig.post_to(CHAT, &other_key, &request).await,
        rig.post_to(CHAT, &other_program, &request).await,
        rig.post_to("/v1/completions", &AGENT, &prompt("a")).await,
    ] {
        assert_eq!(reply.header("x-kvindex-outcome"), "matched");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_names_the_wrong_ids() {
    let rig = start(Front::Router).await;
    let wrong = json!({"ignored_tokens": 200});
    send_until_paused(&rig, &wrong).await;
    wait::until("`Hits` has the finding", async || {
        rig.post_to(CHAT, &AGENT, &chat(0, 2, LONG, &wrong)).await;
        let hits = rig.client.hits(v1::HitsRequest::default()).await.unwrap();
        let mut findings = hits.models.iter().flat_map(|model| &model.findings);
        findings
            .any(|found| found.message.contains(PAUSED) && found.remedy.contains("chat template"))
    })
    .await;
}

/// No engine has any of these conversations, as after evictions, a drain or a restart.
#[tokio::test(flavor = "multi_thread")]
async fn lost_conversations_do_not_pause_matching() {
    let rig = start(Front::Router).await;
    let without_usage = json!({"stream": true});
    let mut name = 0;
    for fields in [json!({"cached_tokens": 0}), without_usage] {
        for bytes in [SHORT, LONG].repeat(6) {
            name += 1;
            for turn in 1..=2 {
                let request = chat(name, turn, bytes, &fields);
                let reply = rig.post_to(CHAT, &AGENT, &request).await;
                assert!(["", "known_prefix"].contains(&reason(&reply)), "{fields}");
            }
        }
    }
}
