//! No request waits for an image, and later requests with that image are matched.

use kvindex_client::v1;
use kvindex_testkit::engine::{IntoResponse, Json, Request, Response};
use kvindex_testkit::http;
use kvindex_testkit::wait;
use serde_json::{Value, json};
use std::future::ready;
use std::sync::Arc;
use tokio::sync::Mutex;

use super::rig::{ENGINE, FRONTS, Front, Rig, options_with_short_prompts};
use super::worker::Worker;

const MESSAGES: &str = "/v1/messages";
const RENDER: &str = "/v1/messages/render";
const KEY: &str = "Bearer key";
/// Every prompt is rendered as one image with this many tokens.
const IMAGE_TOKENS: usize = 1600;

/// Starts a front whose engines render an image's data as its hash.
async fn start(front: Front) -> Rig {
    let rig = Rig::start(front, options_with_short_prompts()).await;
    for worker in &rig.engines {
        let lock = Arc::clone(&worker.tokenizer);
        let answer = move |request| render(Arc::clone(&lock), request);
        worker.engine.answer_with(RENDER, answer);
    }
    rig
}

async fn render(lock: Arc<Mutex<()>>, request: Request) -> Response {
    drop(lock.lock().await);
    let body = request.json();
    let features = json!({
        "mm_hashes": {"image": [body["messages"][0]["content"][0]["source"]["data"]]},
        "mm_placeholders": {"image": [{"offset": 0, "length": IMAGE_TOKENS}]},
    });
    Json(json!({"token_ids": vec![7; IMAGE_TOKENS], "features": features})).into_response()
}

/// Tells the index that an engine has cached the image with this hash.
async fn announce_image(rig: &Rig, engine: &Worker, identifier: &str) {
    let blocks = 0..IMAGE_TOKENS as u64 / 16;
    let keys_of = |block: u64| v1::BlockExtraKeys {
        keys: vec![v1::ExtraKey {
            identifier: identifier.into(),
            offset: -16 * block as i64,
            ..Default::default()
        }],
    };
    let event = v1::PublishEvent {
        r#type: v1::EventType::Stored.into(),
        block_hashes: blocks.clone().map(|block| 1000 + block).collect(),
        token_ids: vec![7; IMAGE_TOKENS],
        block_size: 16,
        extra_keys: blocks.map(keys_of).collect(),
        ..Default::default()
    };
    let batch = v1::PublishRequest {
        worker_id: engine.address.clone(),
        generation: 1,
        seq: 1,
        events: vec![event],
        ..Default::default()
    };
    rig.client.publish(batch).await.unwrap();
}

fn embedded(data: &str) -> Value {
    json!({"type": "base64", "media_type": "image/png", "data": data})
}

fn conversation(source: &Value, turns: usize) -> Value {
    let content = json!([{"type": "image", "source": source}, {"type": "text", "text": "Why?"}]);
    let mut messages = vec![json!({"role": "user", "content": content})];
    for _ in 1..turns {
        messages.push(json!({"role": "assistant", "content": "So."}));
        messages.push(json!({"role": "user", "content": "And?"}));
    }
    json!({"model": "m", "messages": messages})
}

async fn post(rig: &Rig, key: &str, request: &Value) -> http::Response {
    rig.post_to(MESSAGES, &[("authorization", key)], request)
        .await
}

/// Sends a request, and waits until its rendering is remembered.
async fn post_and_render(rig: &Rig, key: &str, request: &Value) -> http::Response {
    let reply = post(rig, key, request).await;
    wait::until("the calls end", async || open_calls(rig) == 0).await;
    reply
}

/// Sends two turns about a new image, and returns the second reply.
async fn second_turn(rig: &Rig, name: usize) -> http::Response {
    let image = embedded(&name.to_string());
    post_and_render(rig, KEY, &conversation(&image, 1)).await;
    post_and_render(rig, KEY, &conversation(&image, 2)).await
}

/// Makes the engines report this cache hit for every request.
fn report_cached_tokens(rig: &Rig, tokens: usize) {
    for worker in &rig.engines {
        let address = worker.address.clone();
        worker.engine.answer_with(MESSAGES, move |_: Request| {
            let usage = json!({"input_tokens": 10, "cache_read_input_tokens": tokens});
            let answer = Json(json!({"usage": usage}));
            ready(([(ENGINE, address.clone())], answer).into_response())
        });
    }
}

fn reason(reply: &http::Response) -> &str {
    reply.header("x-kvindex-outcome-reason")
}

fn open_calls(rig: &Rig) -> usize {
    let engines = rig.fleet.all();
    let calls = engines
        .iter()
        .map(|engine| engine.state.renders.lock().with_media);
    calls.sum()
}

fn render_calls(rig: &Rig) -> Vec<Request> {
    let calls = rig
        .engines
        .iter()
        .flat_map(|worker| worker.engine.requests_to(RENDER));
    calls.collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn known_image_is_matched_for_its_caller() {
    for front in FRONTS {
        let rig = start(front).await;
        let holder = &rig.engines[1];
        announce_image(&rig, holder, "A").await;
        let image = embedded("A");
        let first = post_and_render(&rig, KEY, &conversation(&image, 1)).await;
        assert_eq!(reason(&first), "multimodal", "{front:?}");
        let calls = render_calls(&rig);
        assert_eq!(calls[0].header("authorization"), KEY);
        assert_eq!(calls[0].json()["mm_payload"], "none");

        let second = post_and_render(&rig, KEY, &conversation(&image, 2)).await;
        assert_eq!(reason(&second), "known_prefix", "{front:?}");
        assert_eq!(second.header(ENGINE), holder.address, "{front:?}");
        assert_eq!(second.header("x-kvindex-matched-tokens"), "1600");

        let other_image = post(&rig, KEY, &conversation(&embedded("B"), 2)).await;
        let other_caller = post(&rig, "Bearer other", &conversation(&image, 2)).await;
        assert_eq!(
            [reason(&other_image), reason(&other_caller)],
            ["multimodal"; 2]
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_images_do_not_wait_and_open_few_calls() {
    let rig = start(Front::Router).await;
    let _held = (
        rig.engines[0].tokenizer.lock().await,
        rig.engines[1].tokenizer.lock().await,
    );
    for number in 0..10 {
        let request = conversation(&embedded(&number.to_string()), 1);
        assert_eq!(reason(&post(&rig, KEY, &request).await), "multimodal");
        assert!(open_calls(&rig) <= 4);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn image_behind_a_url_is_not_downloaded_for_a_match() {
    let rig = start(Front::Router).await;
    let link = json!({"type": "url", "url": "http://a"});
    for turns in 1..=2 {
        let reply = post_and_render(&rig, KEY, &conversation(&link, turns)).await;
        assert_eq!(reason(&reply), "multimodal");
    }
    assert!(render_calls(&rig).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn evicted_images_do_not_pause_matching() {
    let rig = start(Front::Router).await;
    report_cached_tokens(&rig, 0);
    for name in 0..10 {
        assert_eq!(reason(&second_turn(&rig, name).await), "known_prefix");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn conversation_stays_at_its_engine_once_its_hashes_have_proved_wrong() {
    let rig = start(Front::Router).await;
    // The engines reuse each image, but the index has none of the rendered hashes.
    report_cached_tokens(&rig, IMAGE_TOKENS);
    let mut name = 0;
    wait::until("matching is paused", async || {
        name += 1;
        reason(&second_turn(&rig, name).await) == "multimodal"
    })
    .await;
    let calls = render_calls(&rig).len();
    let first = post_and_render(&rig, KEY, &conversation(&embedded("E"), 1)).await;
    for turns in 2..=4 {
        let later = post_and_render(&rig, KEY, &conversation(&embedded("E"), turns)).await;
        assert_eq!(reason(&later), "multimodal");
        assert_eq!(later.header(ENGINE), first.header(ENGINE));
    }
    assert_eq!(render_calls(&rig).len(), calls);
}
