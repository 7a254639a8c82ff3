//! Tests that `explain` shows the field and the text at which a request misses.

use kvindex_demo::engine::EngineOptions;
use kvindex_demo::testbed::{EngineSpec, Testbed};
use kvindex_testkit_node::Finished;
use serde_json::{Value, json};

use crate::node::{Folder, nowhere, run_with_input, unwrapped};
use crate::round_trip::{filled, tokens};

fn explain(server: &str, request: &Value, flags: &[&str]) -> String {
    let command = [
        "explain",
        "--request",
        "-",
        "--timeout",
        "60s",
        "--server",
        server,
    ];
    let Finished { code, out, err } =
        run_with_input(&[&command[..], flags].concat(), &request.to_string());
    assert_eq!(code, 0, "{err}");
    out
}

fn explain_json(server: &str, request: &Value, flags: &[&str]) -> Value {
    let flags = [flags, &["--output", "json"]].concat();
    serde_json::from_str(&explain(server, request, &flags)).unwrap()
}

/// The simulated engine has a token for each byte, and prints a message as `<|user|>TEXT\n`.
#[tokio::test(flavor = "multi_thread")]
async fn changed_message_is_named_among_equal_ones() {
    let testbed = Testbed::start(&[EngineSpec::new("one")], EngineOptions::default())
        .await
        .unwrap();
    let server = testbed.index_url().unwrap();
    let text = "0123456789".repeat(10);
    let mut previous = testbed.chat("");
    previous["messages"] = vec![json!({"role": "user", "content": text}); 3].into();
    testbed
        .post("/v1/chat/completions", &previous)
        .await
        .unwrap();
    let ids = testbed.tokens(&previous).await.unwrap();
    testbed.wait_cached("one", &ids, 336).await.unwrap();
    assert!(
        explain_json(&server, &previous, &[])
            .get("missing_block")
            .is_none()
    );

    // The second text begins at token 117, so this changes token 167.
    let mut request = previous.clone();
    request["messages"][1]["content"] = format!("{}\u{1b}{}", &text[..50], &text[51..]).into();
    let block = explain_json(&server, &request, &[])["missing_block"].take();
    assert_eq!(block["first_token"], 160, "{block}");
    assert_eq!(block["text"]["at"], "3456789\u{1b}12345678");
    assert_eq!(block["place"]["fields"], json!(["messages[1].content"]));
    let out = explain(&server, &request, &[]);
    assert!(
        unwrapped(&out).contains("tokens 160 to 175, in `messages[1].content`.")
            && out.contains(r#"> missing  "3456789\u{1b}12345678""#),
        "{out}"
    );

    let folder = Folder::new("explain-previous");
    let path = folder.file("previous.json");
    std::fs::write(&path, previous.to_string()).unwrap();
    let flags = ["--previous", &path];
    let compared = explain_json(&server, &request, &flags);
    assert_eq!(compared["changes"][0]["field"], "messages[1].content");
    assert_eq!(compared["prompts"]["common_tokens"], 167);
    assert_eq!(compared["prompts"]["lost_tokens"], ids.len() - 167);
    let out = unwrapped(&explain(&server, &request, &flags));
    let loss = format!("so {} of the {} are lost.", ids.len() - 167, ids.len());
    assert!(out.contains(&loss) && out.contains("whole blocks"), "{out}");
    assert!(!out.contains("why: "), "{out}");

    let mut next_turn = previous.clone();
    let messages = next_turn["messages"].as_array_mut().unwrap();
    messages.push(json!({"role": "assistant", "content": text}));
    let unchanged = unwrapped(&explain(&server, &next_turn, &flags));
    assert!(
        unchanged.contains("none is lost to a change")
            && unchanged.contains("why: every full block"),
        "{unchanged}"
    );

    let strict = [&flags[..], &["--role", "prefill"]].concat();
    let without_workers = explain_json(&server, &next_turn, &strict)["prompts"].take();
    assert_eq!(without_workers["lost_tokens"], 0);
    assert_eq!(without_workers["caches"], Value::Null);

    let without_node = explain(&nowhere(), &request, &flags);
    assert!(
        without_node.starts_with("`messages[1].content` was changed:")
            && without_node.contains("needs a node"),
        "{without_node}"
    );
}

#[test]
fn missing_text_is_reported_and_is_no_failure() {
    let node = filled(&[]);
    let request: Value = format!(r#"{{"prompt": [{}]}}"#, tokens(6)).parse().unwrap();
    let out = unwrapped(&explain(&node.url, &request, &[]));
    assert!(
        out.contains("why: never stored") && out.contains("The text is not available: "),
        "{out}"
    );
}
