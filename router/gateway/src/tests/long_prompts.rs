//! A conversation stays on its engine, however long it is, and whether it can be rendered or not.

use kvindex_testkit::wait;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;

use super::rig::{
    ENGINE, FRONTS, Front, PATH, Rig, gateway_options, post_json, prompt, wait_until_idle,
};
use crate::GatewayOptions;
use kvindex_testkit::http::Response;

const KEY: &str = "Bearer key";

fn outcome(reply: &Response) -> (&str, &str) {
    (
        reply.header("x-kvindex-outcome"),
        reply.header("x-kvindex-outcome-reason"),
    )
}

/// Returns the size of the prompts that are being rendered, or are about to be.
fn open_render_bytes(rig: &Rig) -> usize {
    let engines = rig.fleet.all();
    let sizes = engines
        .iter()
        .map(|engine| engine.state.renders.lock().bytes);
    sizes.sum()
}

async fn wait_for_renders(rig: &Rig) {
    wait::until("the calls end", async || open_render_bytes(rig) == 0).await;
    // A call's task still has to remember the result.
    wait_until_idle();
}

fn document() -> String {
    (0..4000).map(|line| format!("line {line:10} ")).collect()
}

fn conversation(name: usize, turns: usize) -> Value {
    let message =
        |(role, text)| json!({"role": role, "content": format!("{name} {text} ").repeat(300)});
    let messages: Vec<_> = ["user", "assistant"]
        .into_iter()
        .cycle()
        .zip(0..2 * turns - 1)
        .map(message)
        .collect();
    json!({"model": "m", "system": "Help.", "messages": messages})
}

#[tokio::test(flavor = "multi_thread")]
async fn known_prefix_is_matched_while_all_tokenizers_hang() {
    for front in FRONTS {
        let rig = Rig::start(front, gateway_options()).await;
        rig.announce(&rig.engines[1], 1, &document()).await;
        assert_eq!(
            outcome(&rig.post(KEY, &prompt(&(document() + "Why?"))).await),
            ("matched", "")
        );
        let _held = (
            rig.engines[0].tokenizer.lock().await,
            rig.engines[1].tokenizer.lock().await,
        );
        for question in ["Who?", "When?", "Where?"] {
            let reply = rig.post(KEY, &prompt(&(document() + question))).await;
            assert_eq!(outcome(&reply), ("estimated", "known_prefix"), "{front:?}");
            assert_eq!(
                (reply.header(ENGINE), reply.header("x-kvindex-unknown")),
                (&*rig.engines[1].address, "")
            );
            let matched: usize = reply.header("x-kvindex-matched-tokens").parse().unwrap();
            assert!((60_000..=64_000).contains(&matched), "{front:?}: {matched}");
        }
        assert_eq!((open_render_bytes(&rig), rig.tokenize_calls()), (0, 1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn growing_prompt_is_rendered_when_it_has_doubled() {
    for front in FRONTS {
        let rig = Rig::start(front, gateway_options()).await;
        let text = document();
        rig.announce(&rig.engines[1], 1, &text).await;
        rig.post(KEY, &prompt(&text[..9000])).await;
        for previous in (9000..61_000).step_by(2500) {
            let reply = rig.post(KEY, &prompt(&text[..previous + 2500])).await;
            assert_eq!(outcome(&reply), ("estimated", "known_prefix"));
            assert_eq!(reply.header(ENGINE), rig.engines[1].address);
            let matched: usize = reply.header("x-kvindex-matched-tokens").parse().unwrap();
            // A plain text is compared in pieces of 4,096 bytes.
            let pieces = previous / 4096 * 4096;
            assert!(matched.abs_diff(pieces) < 100, "{matched} of {previous}");
            wait_for_renders(&rig).await;
        }
        assert_eq!(rig.tokenize_calls(), 3, "at 9,000, 16,500 and 34,000");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn turns_that_arrive_while_one_is_rendered_are_not() {
    let rig = Rig::start(Front::Router, gateway_options()).await;
    let text = document();
    rig.announce(&rig.engines[1], 1, &text).await;
    rig.post(KEY, &prompt(&text[..9000])).await;
    let held = (
        rig.engines[0].tokenizer.lock().await,
        rig.engines[1].tokenizer.lock().await,
    );
    for length in [17_000, 18_000, 19_000] {
        rig.post(KEY, &prompt(&text[..length])).await;
    }
    drop(held);
    wait_for_renders(&rig).await;
    assert_eq!(rig.tokenize_calls(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn prefix_that_the_chosen_engine_lacks_is_rendered_again() {
    let rig = Rig::start(Front::Router, gateway_options()).await;
    let holder = &rig.engines[1];
    rig.announce(holder, 1, &document()).await;
    rig.post(KEY, &prompt(&(document() + "Why?"))).await;
    rig.client.drain(holder.address.clone()).await.unwrap();
    wait::until("the engine is drained", async || {
        rig.condition(holder) == "drained"
    })
    .await;
    for (question, calls) in [("Who?", 1), ("When?", 2)] {
        rig.post(KEY, &prompt(&(document() + question))).await;
        wait_for_renders(&rig).await;
        assert_eq!(rig.tokenize_calls(), calls, "{question}");
    }
}

/// Regression test: a late result was dropped, and the prompt was rendered by a second engine.
#[tokio::test(flavor = "multi_thread")]
async fn late_result_serves_the_next_request() {
    for front in FRONTS {
        let rig = Rig::start(
            front,
            GatewayOptions {
                tokenize_timeout: Duration::ZERO,
                ..gateway_options()
            },
        )
        .await;
        let held = (
            rig.engines[0].tokenizer.lock().await,
            rig.engines[1].tokenizer.lock().await,
        );
        assert_eq!(
            outcome(&rig.post(KEY, &prompt(&document())).await),
            ("estimated", "tokenizer_late")
        );
        drop(held);
        wait_for_renders(&rig).await;
        let reply = rig.post(KEY, &prompt(&document())).await;
        assert_eq!(
            (outcome(&reply), rig.tokenize_calls()),
            (("estimated", "known_prefix"), 1),
            "{front:?}"
        );
    }
}

/// Regression test: agents that returned together after a restart were routed without a match.
#[tokio::test(flavor = "multi_thread")]
async fn prompt_waits_for_the_text_ahead_of_it_at_its_tokenizer() {
    let options = GatewayOptions {
        tokenize_timeout: Duration::ZERO,
        ..gateway_options()
    };
    let rig = Rig::start(Front::Router, options).await;
    let text = &document()[..1600];
    rig.announce(&rig.engines[1], 1, text).await;
    let held = (
        rig.engines[0].tokenizer.lock().await,
        rig.engines[1].tokenizer.lock().await,
    );
    // Each tokenizer gets a prompt for which it has 10 s, and never answers it.
    for calls in 1..=2 {
        let url = format!("http://{}{PATH}", rig.address);
        let ahead = prompt(&"slow".repeat(1_000_000));
        tokio::spawn(async move { post_json(&url, &[], &ahead).await.status });
        wait::until("the call arrives", async || rig.tokenize_calls() == calls).await;
    }
    let release = async {
        wait::until("the call arrives", async || rig.tokenize_calls() == 3).await;
        // The prompt's own tokens allow it 4 ms.
        tokio::time::sleep(Duration::from_millis(100)).await;
        drop(held);
    };
    let request = prompt(text);
    let (reply, ()) = tokio::join!(rig.post_beside_others(PATH, &[], &request), release);
    assert_eq!(outcome(&reply), ("matched", ""));
    assert_eq!(reply.header(ENGINE), rig.engines[1].address);
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_agree_on_conversations_that_cannot_be_rendered() {
    for front in FRONTS {
        let mut rig = Rig::start(front, gateway_options()).await;
        let mut first_turns = Vec::new();
        for turn in 1..=3 {
            rig.use_new_front().await;
            // In another order for each turn, so that round robin cannot pass.
            for name in (0..40).map(|position| position * [1, 7, 21][turn - 1] % 40) {
                let reply = rig
                    .post_to("/v1/messages", &[], &conversation(name, turn))
                    .await;
                assert_eq!(
                    outcome(&reply),
                    ("estimated", "no_render_route"),
                    "{front:?}"
                );
                if turn == 1 {
                    first_turns.push(reply.header(ENGINE).to_owned());
                }
                assert_eq!(
                    reply.header(ENGINE),
                    first_turns[name],
                    "{front:?}, {name}, turn {turn}"
                );
            }
        }
        assert_eq!(
            first_turns.into_iter().collect::<BTreeSet<_>>().len(),
            2,
            "{front:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn other_requests_are_counted_or_get_a_clear_error() {
    for front in FRONTS {
        let rig = Rig::start(front, gateway_options()).await;
        let reply = rig
            .post_to("/v1/embeddings", &[], &json!({"input": "a".repeat(4000)}))
            .await;
        assert_eq!(
            outcome(&reply),
            ("not_understood", "other_route"),
            "{front:?}"
        );
        assert!(
            reply
                .header("x-kvindex-prompt-tokens")
                .parse::<u64>()
                .unwrap()
                >= 1000
        );
        assert_eq!(
            outcome(&rig.post(KEY, &json!({"prompt": 7})).await),
            ("not_understood", "no_prompt")
        );
        let compressed = rig
            .post_to(
                "/v1/messages",
                &[("content-encoding", "gzip")],
                &conversation(0, 1),
            )
            .await;
        assert_eq!(compressed.status, 415, "{front:?}");
    }
}
