//! Tests of the commands that show why prompts miss: queries that cannot match,
//! `explain --prompts`, text, and `clear`.

use kvindex_demo::engine::EngineOptions;
use kvindex_demo::testbed::{EngineSpec, Testbed};
use kvindex_testkit_node::messages::stored;
use kvindex_testkit_node::{Finished, ServerProcess};
use serde_json::{Value, json};

use crate::node::{KVINDEX, run_with_input};
use crate::round_trip::{filled, push, removed, tokens};

#[test]
fn query_that_cannot_match_says_why_and_is_counted() {
    let node = filled(&[]);
    let tokens = tokens(2);
    node.ok(&["register", "c", "--model", "secret", "--tenant", "other"]);
    let cases: [(&[&str], &str, &str); 6] = [
        (
            &["--tokens", "1,2,3"],
            "short_prompt",
            "has 3 tokens, but engines cache only whole blocks of 16",
        ),
        (
            &["--tokens", &tokens, "--model", "lama"],
            "unknown_model",
            "known models: llama\n",
        ),
        (
            &["--tokens", &tokens, "--lora", "sql"],
            "unknown_adapter",
            "LoRA adapter",
        ),
        (
            &["--tokens", &tokens, "--role", "prefill"],
            "filtered_out",
            "filters exclude every worker",
        ),
        (
            &["--tokens", &tokens, "--tier", "gpu"],
            "filtered_out",
            "filters exclude every worker",
        ),
        (
            &["--sequence-hashes", "1", "--block-size", "8"],
            "other_block_size",
            "has block size 16",
        ),
    ];
    for (flags, reason, message) in cases {
        for command in ["match", "explain"] {
            let Finished { code, out, err } =
                node.run(&[&[command, "--output", "json"], flags].concat());
            assert!(
                code == 4 && err.contains(message),
                "{command} {flags:?}: {code} {err}"
            );
            assert_eq!(
                serde_json::from_str::<Value>(&out).unwrap()["no_match"]["reason"],
                reason
            );
        }
    }
    // Ordinary misses.
    node.ok(&["match", "--tokens", &tokens, "--tier", "host"]);
    node.ok(&["match", "--tokens", &format!("7,{tokens}")]);
    node.ok(&["match", "--tokens", &tokens, "--min-blocks", "9"]);
    let metrics = node.metrics();
    for (_, reason, _) in cases {
        let count = cases.iter().filter(|case| case.1 == reason).count();
        assert!(
            metrics.contains(&format!(
                "kvindex_query_no_match_total{{reason=\"{reason}\"}} {count}\n"
            )),
            "{reason}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_engine_tokenizes_text_and_chats() {
    let testbed = Testbed::start(&[EngineSpec::new("one")], EngineOptions::default())
        .await
        .unwrap();
    let text = "0123456789".repeat(5);
    let chat = testbed.chat(&text);
    testbed.post("/v1/chat/completions", &chat).await.unwrap();
    testbed
        .wait_cached("one", &testbed.tokens(&chat).await.unwrap(), 64)
        .await
        .unwrap();
    // A second engine that is down does not matter.
    testbed.add("down", "127.0.0.1:9").await.unwrap();
    let server = testbed.index_url().unwrap();
    for command in ["match", "explain"] {
        let Finished { err, .. } = KVINDEX.run(&[command, "--text", &text, "--server", &server]);
        assert!(err.contains("chat template"), "{command}: {err}");
    }
}

#[test]
fn a_miss_is_explained_after_its_request_has_stored_the_blocks_again() {
    let node = KVINDEX.serve(&[]);
    node.ok(&["register", "a", "--model", "llama"]);
    for (seq, event) in (0..).zip([stored(3), removed(102), stored(3)]) {
        push(&node, "a", seq, event);
    }
    let explained = node.json(&["explain", "--tokens", &tokens(3)]);
    let detail = explained["workers"][0]["detail"].to_string();
    assert!(
        detail.contains("the block at token 32 was removed from device"),
        "{detail}"
    );
}

#[test]
fn a_request_gives_its_salt_and_its_first_prompt_and_is_no_traffic() {
    let node = filled(&[]);
    let matched = |fields: &str, flags: &[&str]| {
        let arguments = [
            "match",
            "--request",
            "-",
            "--output",
            "json",
            "--server",
            &node.url,
        ];
        let request = format!(r#"{{"prompt": [[{}], [7]]{fields}}}"#, tokens(2));
        let Finished { out, err, .. } = run_with_input(&[&arguments, flags].concat(), &request);
        let found: Value = serde_json::from_str(&out).unwrap();
        assert!(
            err.contains("this is an estimate") && found["estimate"].is_string(),
            "{err} {out}"
        );
        found["workers"][0]["matched_tokens"].clone()
    };
    assert_eq!(matched("", &[]), 32);
    assert_eq!(matched(r#", "cache_salt": "s""#, &[]), 0);
    assert_eq!(
        matched(r#", "model": "name-at-a-gateway""#, &["--model", "llama"]),
        32
    );
    node.ok(&["explain", "--tokens", &tokens(2)]);
    assert_eq!(node.json(&["hits"])["models"][0]["prompt_tokens"], 0);
}

/// Clears a worker of `node`, and checks that only its earlier blocks are gone.
pub(crate) fn check_clear(node: &ServerProcess) {
    for worker in ["a", "b"] {
        node.ok(&["register", worker, "--model", "llama"]);
        push(node, worker, 0, stored(3));
    }
    let state = |worker| {
        let found = node.json(&["explain", "--tokens", &tokens(3), "--worker", worker])["workers"]
            [0]
        .take();
        json!([
            found["matched"]["matched_blocks"],
            found["reason"],
            found["matched"]["trust"]["state"]
        ])
    };
    assert_eq!(
        node.ok(&["clear", "a"]),
        "a: 3 blocks removed from the index\n"
    );
    assert_eq!(
        [state("a"), state("b")],
        [
            json!([0, "cleared", "partial"]),
            json!([3, "complete", "live"])
        ]
    );
    push(
        node,
        "a",
        1,
        kvindex_client::v1::PublishEvent {
            r#type: kvindex_client::v1::EventType::Cleared.into(),
            ..Default::default()
        },
    );
    push(node, "a", 2, stored(3));
    assert_eq!(state("a"), state("b"));
    let Finished { code, err, .. } = node.run(&["clear", "c"]);
    assert!(code == 1 && err.contains("not registered"), "{err}");
}

#[test]
fn drained_worker_is_marked_until_it_is_undrained() {
    let node = filled(&[]);
    assert_eq!(node.ok(&["drain", "a"]), "a: drained\n");
    assert!(node.ok(&["workers"]).contains("a (drained)"));
    assert_eq!(node.ok(&["undrain", "a"]), "a: undrained\n");
    assert!(!node.ok(&["workers"]).contains("drained"));
}

#[test]
fn clear_removes_the_blocks_of_one_worker() {
    check_clear(&KVINDEX.serve(&[]));
}
