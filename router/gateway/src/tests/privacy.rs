//! A caller with another salt or credential, or one that the engine refuses, learns nothing about
//! cached prompts.

use kvindex_engines::HIDDEN_FIELDS;
use serde_json::{Value, json};
use std::collections::BTreeSet;

use super::rig::{ENGINE, FRONTS, PATH, Rig, WRONG_KEY, gateway_options, prompt, with};
use crate::GatewayOptions;
use kvindex_testkit::http::Response;

const KEY: &str = "Bearer key";
/// Four blocks.
const SECRET: &str = "The security code of my card is 123. Please check the last paym.";

fn matched(reply: &Response) -> u64 {
    reply.header("x-kvindex-matched-tokens").parse().unwrap()
}

fn has_explanation(reply: &Response) -> bool {
    reply
        .headers
        .keys()
        .any(|name| name.as_str().starts_with("x-kvindex-"))
}

/// Returns a request that is routed by its conversation, because the engines cannot render it.
fn conversation() -> Value {
    json!({"model": "m", "messages": [{"role": "user", "content": SECRET.repeat(2)}]})
}

/// Sends a request to the API that it is written for.
async fn post(rig: &Rig, key: &str, request: &Value) -> Response {
    let path = if request.get("messages").is_some() {
        "/v1/messages"
    } else {
        PATH
    };
    rig.post_to(path, &[("authorization", key)], request).await
}

#[tokio::test(flavor = "multi_thread")]
async fn remembered_prompts_are_separate_for_each_salt_adapter_and_credential() {
    for front in FRONTS {
        let rig = Rig::start(front, gateway_options()).await;
        // No engine announces these, so a match comes from the gateway's own records.
        for (request, tokenize_calls) in [(prompt(&SECRET.repeat(200)), 1), (conversation(), 0)] {
            let request = with(request, "cache_salt", "mine");
            post(&rig, KEY, &request).await;
            let calls = rig.tokenize_calls();
            assert!(matched(&post(&rig, KEY, &request).await) > 0, "{front:?}");
            assert_eq!(rig.tokenize_calls(), calls, "{front:?}");
            let others = ["cache_salt", "extra_key", "lora_path"]
                .map(|name| (KEY, with(request.clone(), name, "other")));
            for (key, guess) in others
                .into_iter()
                .chain([("Bearer other", request.clone())])
            {
                let calls = rig.tokenize_calls();
                let is_hidden = HIDDEN_FIELDS.iter().any(|name| guess.get(name).is_some());
                assert_eq!(
                    matched(&post(&rig, key, &guess).await),
                    0,
                    "{front:?}, {key}, {guess}"
                );
                assert_eq!(
                    rig.tokenize_calls() - calls,
                    if is_hidden { 0 } else { tokenize_calls },
                    "{front:?}: a cache hit shows in the latency"
                );
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_accepted_requests_are_explained_and_only_with_the_option() {
    for (front, explain_headers) in FRONTS
        .into_iter()
        .flat_map(|front| [(front, false), (front, true)])
    {
        let rig = Rig::start(
            front,
            GatewayOptions {
                explain_headers,
                ..gateway_options()
            },
        )
        .await;
        let invalid = with(prompt(SECRET), "answer", "invalid");
        for (key, request, status) in [
            (KEY, prompt(SECRET), 200),
            (KEY, invalid, 400),
            (WRONG_KEY, prompt(SECRET), 401),
        ] {
            let reply = post(&rig, key, &request).await;
            assert_eq!(
                (reply.status, has_explanation(&reply)),
                (status, explain_headers && status == 200),
                "{front:?}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_request_is_not_remembered() {
    for front in FRONTS {
        let rig = Rig::start(front, gateway_options()).await;
        for request in [prompt(SECRET), conversation()] {
            assert_eq!(
                post(&rig, KEY, &with(request.clone(), "answer", "invalid"))
                    .await
                    .status,
                400
            );
            assert_eq!(
                matched(&post(&rig, KEY, &request).await),
                0,
                "{front:?}, {request}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cache_does_not_steer_a_refused_credential() {
    for front in FRONTS {
        let rig = Rig::start(front, gateway_options()).await;
        rig.announce(&rig.engines[1], 1, SECRET).await;
        assert_eq!(post(&rig, WRONG_KEY, &prompt("a")).await.status, 401);
        assert_eq!(
            post(&rig, KEY, &prompt("a"))
                .await
                .header("x-kvindex-unknown"),
            "new_credential"
        );
        let engines_for = async |key| {
            let mut engines = BTreeSet::new();
            for _ in 0..4 {
                engines.insert(
                    post(&rig, key, &prompt(SECRET))
                        .await
                        .header(ENGINE)
                        .to_owned(),
                );
            }
            engines.into_iter().collect::<Vec<_>>()
        };
        let calls = rig.tokenize_calls();
        assert_eq!(
            (engines_for(WRONG_KEY).await.len(), rig.tokenize_calls()),
            (2, calls),
            "{front:?}"
        );
        assert_eq!(
            engines_for(KEY).await,
            [rig.engines[1].address.clone()],
            "{front:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn request_whose_identity_no_query_can_name_is_not_matched() {
    for front in FRONTS {
        let rig = Rig::start(front, gateway_options()).await;
        rig.announce(&rig.engines[1], 1, SECRET).await;
        assert!(
            matched(&post(&rig, KEY, &prompt(SECRET)).await) > 0,
            "{front:?}"
        );
        for (name, value) in [
            ("extra_key", json!("a")),
            ("lora_path", json!("a")),
            ("cache_salt", json!(["a"])),
        ] {
            let mut request = prompt(SECRET);
            request[name] = value;
            let reply = post(&rig, KEY, &request).await;
            let seen = (matched(&reply), reply.header("x-kvindex-unknown"));
            assert_eq!(seen, (0, "hidden_identity"), "{front:?}, {name}");
        }
    }
}
