//! A prompt with little text is routed without a call to a tokenizer, and is no blind pick.

use kvindex_testkit::http::Response;
use kvindex_testkit::wait;
use serde_json::json;
use std::collections::BTreeSet;

use super::rig::{ENGINE, FRONTS, PATH, Rig, options_with_short_prompts, prompt};
use super::worker::Worker;

const KEY: &str = "Bearer key";
const MESSAGES: &str = "/v1/messages";

/// Returns the reason of the outcome, and the reason why the pick was blind.
fn reasons(reply: &Response) -> [&str; 2] {
    ["x-kvindex-outcome-reason", "x-kvindex-unknown"].map(|name| reply.header(name))
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_prompt_with_enough_text_is_rendered() {
    for front in FRONTS {
        let rig = Rig::start(front, options_with_short_prompts()).await;
        let short = "s".repeat(2000);
        let image = json!({"type": "image", "source": {}});
        let chat =
            |content| json!({"model": "m", "messages": [{"role": "user", "content": content}]});
        let too_short = ["too_short", ""];
        for (path, request, expected) in [
            (PATH, prompt(""), too_short),
            (PATH, prompt(&short), too_short),
            (PATH, json!({"prompt": [short, short]}), too_short),
            (MESSAGES, chat(json!(short)), too_short),
            (
                MESSAGES,
                chat(json!([{"type": "text", "text": short}, image])),
                ["multimodal"; 2],
            ),
            (PATH, json!({"prompt": [1, 2, 3]}), ["", ""]),
        ] {
            let reply = rig.post_to(path, &[], &request).await;
            assert_eq!(reasons(&reply), expected, "{front:?}, {request}");
        }

        // Tools are text of the prompt, too.
        let mut with_tools = prompt("a");
        with_tools["tools"] = json!([short, short]);
        for request in [prompt(&"l".repeat(2048)), with_tools] {
            let reply = rig.post(KEY, &request).await;
            assert_eq!(reply.header("x-kvindex-outcome"), "matched", "{front:?}");
        }
        assert_eq!(rig.tokenize_calls(), 2, "{front:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn short_prompt_returns_to_its_engine_unless_it_fills_no_block() {
    for front in FRONTS {
        let rig = Rig::start(front, options_with_short_prompts()).await;
        for (text, expected) in [("Hi".to_owned(), 2), ("s".repeat(1000), 1)] {
            let mut engines = BTreeSet::new();
            for _ in 0..4 {
                let reply = rig.post(KEY, &prompt(&text)).await;
                engines.insert(reply.header(ENGINE).to_owned());
            }
            assert_eq!(engines.len(), expected, "{front:?}, {text}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn short_prompt_is_not_blind_at_an_engine_without_events() {
    for front in FRONTS {
        let rig = Rig::start(front, options_with_short_prompts()).await;
        let without_events = Worker::start();
        rig.register(&without_events).await;
        for engine in &rig.engines {
            rig.client.drain(engine.address.clone()).await.unwrap();
        }
        wait::until("only the new engine is used", async || {
            let is_drained = |engine| rig.condition(engine) == "drained";
            rig.fleet.all().len() == 3 && rig.engines.iter().all(is_drained)
        })
        .await;
        let long = rig.post(KEY, &prompt(&"l".repeat(2048))).await;
        assert_eq!(reasons(&long), ["not_indexed"; 2], "{front:?}");
        let short = rig.post(KEY, &prompt("Hi")).await;
        assert_eq!(reasons(&short), ["too_short", ""], "{front:?}");
    }
}
