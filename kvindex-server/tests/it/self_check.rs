//! The self-check on real nodes. Its rules are tested in `hits/self_check/`, and its alerts in
//! testing/e2e/test_game_day.py.

use kvindex_proto::v1;
use kvindex_testkit::engine::ScriptedEngine;
use kvindex_testkit::wait;
use kvindex_testkit_node::messages::{stored, tokens, worker};
use kvindex_testkit_node::{TestCluster, TestNode, config};
use serde_json::{Value, json};

const MISMATCH: &str =
    r#"kvindex_self_check_finding{tenant="default",model="llama",cause="prompt_mismatch"}"#;

async fn hits(node: &TestNode) -> v1::HitsResponse {
    let response = node.query.clone().hits(v1::HitsRequest::default()).await;
    response.unwrap().into_inner()
}

async fn has_alarm(node: &TestNode) -> bool {
    hits(node).await.models[0]
        .findings
        .iter()
        .any(|found| found.alarm)
}

async fn repeat(node: &TestNode, count: usize, path: &str, body: &Value) {
    for _ in 0..count {
        let (status, answer) = node.post(path, body).await;
        assert_eq!(status, 200, "{answer}");
    }
}

fn query(token_ids: &[u32]) -> Value {
    json!({"prompt": {"model": "llama", "token_ids": token_ids}})
}

/// Makes the engine count `requests` prompts of 100 tokens, of which it has reused 64.
fn set_counters(engine: &ScriptedEngine, requests: u64) {
    let page = format!(
        "vllm:prompt_tokens_total {}\nvllm:prompt_tokens_cached_total {}\n",
        100 * requests,
        64 * requests
    );
    engine.answer("/metrics", page);
}

/// Starts and registers an engine that has cached 64 tokens.
async fn add_engine(node: &mut TestNode) -> ScriptedEngine {
    let engine = ScriptedEngine::without_routes();
    set_counters(&engine, 0);
    let address = Some(engine.address().to_string());
    node.register_as(v1::RegisterRequest {
        address,
        ..worker("a")
    })
    .await;
    node.push("a", 0, vec![stored(4)]).await;
    engine
}

async fn until_not_checked(node: &TestNode, reason: &str) {
    wait::until(format!("the reason is {reason:?}"), async || {
        let actual = hits(node).await.models.pop().map(|model| model.not_checked);
        let is_expected =
            |actual: &str| actual.contains(reason) && actual.is_empty() == reason.is_empty();
        wait::satisfies(actual, |actual| actual.as_deref().is_some_and(is_expected))
    })
    .await;
}

/// Lets the engine count 60 requests, and waits until these nodes have compared them.
async fn serve_60_requests(engine: &ScriptedEngine, nodes: &[&TestNode]) {
    for node in nodes {
        until_not_checked(node, "counted no prompt tokens").await;
    }
    set_counters(engine, 60);
    for node in nodes {
        until_not_checked(node, "").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_judges_the_sums_of_the_cluster() {
    let mut cluster = TestCluster::start_three().await;
    let engine = add_engine(cluster.node(0)).await;
    cluster.wait_equal().await;
    let nodes = [0, 1, 2].map(|slot| cluster.node_ref(slot));
    // No node has enough queries for a verdict of its own.
    for (node, count) in nodes.iter().zip([28, 28, 4]) {
        repeat(node, count, "/v1/match", &query(&tokens(101)[1..])).await;
    }
    serve_60_requests(&engine, &nodes).await;
    for node in nodes {
        assert!(has_alarm(node).await);
        node.wait_for_metric(MISMATCH, 1).await;
    }
    // All matching queries reach one node.
    repeat(nodes[2], 40, "/v1/match", &query(&tokens(100))).await;
    for node in nodes {
        wait::until("the alarm ends", async || !has_alarm(node).await).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_of_dialects_are_checked() {
    let infernex = |pod: &str| {
        let body = json!({"token_ids": tokens(100), "cache_salt": "", "block_size": 16});
        (
            "/kv-cache/hit-rate",
            json!({"server_ip": [pod], "body": body}),
        )
    };
    let dynamo = |ids: &[u32]| ("/query", json!({"model_name": "llama", "token_ids": ids}));
    for ((path, body), is_wrong) in [
        (infernex("127.0.0.1"), false),
        (infernex("127.0.0.9"), true),
        (dynamo(&tokens(100)), false),
        (dynamo(&tokens(101)[1..]), true),
    ] {
        let mut node = TestNode::with(config(|config| {
            config.dialects.served.infernex = true;
            config.dialects.served.dynamo = true;
        }))
        .await;
        let engine = add_engine(&mut node).await;
        repeat(&node, 60, path, &body).await;
        serve_60_requests(&engine, &[&node]).await;
        assert_eq!(has_alarm(&node).await, is_wrong, "{body}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_of_the_command_line_are_no_evidence() {
    let mut node = TestNode::start().await;
    let _engine = add_engine(&mut node).await;
    for model in ["llama", "lama"] {
        let prompt = json!({"model": model, "token_ids": [7]});
        repeat(
            &node,
            40,
            "/v1/match",
            &json!({"prompt": prompt, "skip_hits": true}),
        )
        .await;
        repeat(&node, 40, "/v1/explain", &json!({"prompt": prompt})).await;
    }
    until_not_checked(&node, "No router has queried").await;
    assert_eq!(hits(&node).await.findings, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_model_is_a_finding_until_it_has_a_worker_but_never_a_label() {
    let mut node = TestNode::start().await;
    node.register("a").await;
    let wrong = json!({"prompt": {"model": "qwen", "token_ids": [7]}});
    repeat(&node, 9, "/v1/match", &wrong).await;
    assert_eq!(hits(&node).await.findings, []);
    repeat(&node, 1, "/v1/match", &wrong).await;
    let message = hits(&node).await.findings.remove(0).message;
    assert!(
        message.contains("\"qwen\"") && message.contains("llama"),
        "{message}"
    );
    let series = r#"kvindex_self_check_finding{tenant="",model="",cause="unknown_model"}"#;
    node.wait_for_metric(series, 1).await;
    assert!(!node.metrics().await.text.contains("qwen"));

    node.register_as(v1::RegisterRequest {
        model: "qwen".into(),
        ..worker("b")
    })
    .await;
    assert_eq!(hits(&node).await.findings, []);
}
