//! The self-check on real nodes. Its rules are tested in `crates/hits/src/self_check/`, and its alerts in
//! testing/e2e/test_game_day.py.

use kvindex_emulator::recording::{Publisher, PublisherOptions, Recording, Truth, cases_dir};
use kvindex_proto::v1;
use kvindex_testkit::engine::ScriptedEngine;
use kvindex_testkit::wait;
use kvindex_testkit_node::messages::{stored, tokens, worker};
use kvindex_testkit_node::{TestCluster, TestNode, config};
use serde_json::{Value, json};
use std::time::Duration;

const MISMATCH: &str = r#"kvindex_self_check_finding{tenant="default",model="llama",cause="prompt_mismatch",level="alarm"}"#;

async fn hits(node: &TestNode) -> v1::HitsResponse {
    let response = node.query.clone().hits(v1::HitsRequest::default()).await;
    response.unwrap().into_inner()
}

/// Waits until the node's findings have exactly these causes, and returns them.
async fn until_causes(node: &TestNode, causes: &[&str]) -> Vec<v1::HitFinding> {
    wait::until(format!("the causes are {causes:?}"), async || {
        let response = hits(node).await;
        let of_models = response.models.into_iter().flat_map(|model| model.findings);
        let alarms = of_models.filter(|found| found.alarm);
        let found: Vec<_> = response.findings.into_iter().chain(alarms).collect();
        wait::satisfies(found, |found| {
            found.iter().map(|found| &found.cause).eq(causes)
        })
    })
    .await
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

/// Registers an engine at 127.0.0.1 that has cached 96 tokens.
async fn add_engine(node: &mut TestNode) -> ScriptedEngine {
    let engine = ScriptedEngine::without_routes();
    let address = Some(engine.address().to_string());
    node.register_as(v1::RegisterRequest {
        address,
        ..worker("a")
    })
    .await;
    node.push("a", 0, vec![stored(6)]).await;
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

/// Queries a prompt, and reports that the engine has served it. That shortens its check.
async fn query_and_report(node: &TestNode, token_ids: &[u32]) {
    let mut request = query(token_ids);
    request["will_report"] = true.into();
    let (_, answer) = node.post("/v1/match", &request).await;
    let report = json!({
        "request": {"sample_id": answer["workers"][0]["sample_id"], "plan": [{"kind": "serve", "worker_id": "a"}]},
        "state": "ended",
    });
    repeat(node, 1, "/v1/report", &json!({"reports": [report]})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_judges_the_checks_of_the_cluster() {
    let mut cluster = TestCluster::start_three().await;
    let _engine = add_engine(cluster.node(0)).await;
    cluster.wait_equal().await;
    // No node has enough queries for a verdict of its own. Each lacks the first token.
    for (slot, count) in [20, 20, 4].into_iter().enumerate() {
        for _ in 0..count {
            query_and_report(cluster.node_ref(slot), &tokens(201)[1..]).await;
        }
    }
    cluster.node(0).push("a", 1, vec![stored(12)]).await;
    let nodes = [0, 1, 2].map(|slot| cluster.node_ref(slot));
    for node in nodes {
        until_causes(node, &["prompt_mismatch"]).await;
        node.wait_for_metric(MISMATCH, 1).await;
    }
    // All matching queries reach one node.
    repeat(nodes[2], 60, "/v1/match", &query(&tokens(200))).await;
    for node in nodes {
        until_causes(node, &[]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_few_missing_prompts_are_counted_without_a_finding() {
    let mut node = TestNode::start().await;
    let _engine = add_engine(&mut node).await;
    repeat(&node, 60, "/v1/match", &query(&tokens(100))).await;
    query_and_report(&node, &tokens(201)[1..]).await;
    node.push("a", 1, vec![stored(12)]).await;
    wait::until("the missing prompt is counted", async || {
        let count = hits(&node).await.models.remove(0).missing_prompts;
        wait::satisfies(count, |count| count.contains("prompts of 1 of "))
    })
    .await;
    until_causes(&node, &[]).await;
}

/// Queries prompts of a recording just before its engine stores them.
async fn check_recorded_prompts(case: &str, is_hybrid: bool) {
    const STORED: &str =
        r#"kvindex_prompt_checks_total{tenant="default",model="llama",result="ok"}"#;
    let case = cases_dir().join(case);
    let recording = Recording::open(&case).unwrap();
    let publisher = Publisher::start(recording, PublisherOptions::default()).unwrap();
    let mut node = TestNode::start().await;
    node.register_as(v1::RegisterRequest {
        endpoint: publisher.endpoints()[0].publish.clone(),
        ..worker("a")
    })
    .await;
    assert!(publisher.wait_for_subscribers(Duration::from_secs(60)));
    let matched = async |token_ids: &[u32]| {
        let mut request = query(token_ids);
        request["skip_hits"] = true.into();
        let (_, answer) = node.post("/v1/match", &request).await;
        answer["workers"][0]["matched_tokens"].as_u64().unwrap_or(0)
    };
    let mut checks = 0;
    for checkpoint in Truth::open(&case).unwrap().take(6) {
        let checkpoint = checkpoint.unwrap();
        let mut gains = Vec::new();
        for asked in checkpoint
            .queries
            .iter()
            .filter(|asked| asked.salt.is_none() && asked.lora.is_none())
        {
            let expected = asked.engines[0].expected_tokens();
            gains.push((
                expected.saturating_sub(matched(&asked.tokens).await),
                expected,
                &asked.tokens,
            ));
        }
        let (gain, expected, token_ids) = gains.into_iter().max().unwrap();
        // Only the first events show how the engine hashes a prompt.
        if checkpoint.checkpoint > 0 && gain >= 48 {
            repeat(&node, 1, "/v1/match", &query(token_ids)).await;
            checks += 1;
        }
        publisher.play_until(checkpoint.pos).unwrap();
        wait::until("the events are applied", async || {
            wait::equal(matched(token_ids).await, expected)
        })
        .await;
        node.wait_for_metric(STORED, checks).await;
    }
    assert!(checks >= 2, "{}", case.display());
    assert_eq!(
        hits(&node).await.models[0].summary.contains("hybrid"),
        is_hybrid
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn prompts_of_real_engines_are_found() {
    check_recorded_prompts("offload-lookahead1-v0.35.0", false).await;
    check_recorded_prompts("hybrid-swa-lookahead1-v0.35.0", true).await;
    check_recorded_prompts("hybrid-mamba-lookahead1-v0.35.0", true).await;
}

async fn node_with_dialects() -> (TestNode, ScriptedEngine) {
    let mut node = TestNode::with(config(|config| {
        config.dialects.served.infernex = true;
        config.dialects.served.dynamo = true;
    }))
    .await;
    let engine = add_engine(&mut node).await;
    (node, engine)
}

fn infernex_query(pod: &str) -> (&'static str, Value) {
    let body = json!({"token_ids": tokens(100), "cache_salt": "", "block_size": 16});
    (
        "/kv-cache/hit-rate",
        json!({"server_ip": [pod], "body": body}),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_of_dialects_are_checked() {
    let dynamo = (
        "/query",
        json!({"model_name": "llama", "token_ids": tokens(100)}),
    );
    let checks = [infernex_query("127.0.0.1"), dynamo].map(async |(path, body)| {
        let (node, _engine) = node_with_dialects().await;
        repeat(&node, 60, path, &body).await;
        until_not_checked(&node, "").await;
        until_causes(&node, &[]).await;
    });
    futures_util::future::join_all(checks).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_that_cannot_match_are_an_alarm_without_counters() {
    let with_filter =
        json!({"prompt": {"model": "llama", "token_ids": tokens(100)}, "role": "decode"});
    let with_block_size =
        json!({"prompt": {"model": "llama", "sequence_hashes": [1, 2], "block_size": 64}});
    let with_typo = json!({"prompt": {"model": "llama", "tokens": tokens(100)}});
    let cases = [
        (infernex_query("127.0.0.9"), "filtered_out"),
        (("/v1/match", with_filter), "filtered_out"),
        (("/v1/match", with_block_size), "other_block_size"),
        (("/v1/match", with_typo), "invalid"),
    ];
    let checks = cases.map(async |((path, body), reason)| {
        let (node, _engine) = node_with_dialects().await;
        for _ in 0..40 {
            node.post(path, &body).await;
        }
        wait::until(format!("{body} raises an alarm"), async || {
            wait::satisfies(hits(&node).await.findings, |found| {
                found
                    .iter()
                    .any(|found| found.alarm && found.message.contains(reason))
            })
        })
        .await;
    });
    futures_util::future::join_all(checks).await;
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
    repeat(&node, 30, "/v1/match", &wrong).await;
    let message = until_causes(&node, &["unknown_model"])
        .await
        .remove(0)
        .message;
    assert!(
        message.contains("\"qwen\"") && message.contains("llama"),
        "{message}"
    );
    let series =
        r#"kvindex_self_check_finding{tenant="",model="",cause="unknown_model",level="alarm"}"#;
    node.wait_for_metric(series, 1).await;
    assert!(!node.metrics().await.text.contains("qwen"));

    node.register_as(v1::RegisterRequest {
        model: "qwen".into(),
        ..worker("b")
    })
    .await;
    until_causes(&node, &[]).await;
}
