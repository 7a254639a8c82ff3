//! The lengths that callers claim count only up to what their engines accept.

use kvindex_proto::v1;
use kvindex_testkit::engine::ScriptedEngine;
use kvindex_testkit::wait;
use kvindex_testkit_node::TestNode;
use serde_json::{Value, json};

async fn call(node: &TestNode, method: &str, path: &str, body: &Value) -> Value {
    let call = node.request(method, path).header("grpc-timeout", "60S");
    serde_json::from_str(&call.body(body.to_string()).send().await.text()).unwrap()
}

async fn report(node: &TestNode, reservation: &Value, state: &str) {
    let reports = json!({"reports": [{"request": reservation, "state": state}]});
    call(node, "POST", "/v1/report", &reports).await;
}

/// Returns the engine's backlog, and then cancels the request.
async fn reserved_backlog(node: &TestNode, reservation: &Value) -> Option<u64> {
    let (_, text) = node.http("GET", "/v1/schedule", "").await;
    report(node, reservation, "cancelled").await;
    let status: Value = serde_json::from_str(&text).unwrap();
    status["models"][0]["engines"][0]["backlog_tokens"].as_u64()
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduled_and_announced_prompts_count_up_to_the_longest_sequence() {
    let mut node = TestNode::start().await;
    let engine = ScriptedEngine::start();
    let models = r#"{"data": [{"id": "m", "owned_by": "vllm", "max_model_len": 50000}]}"#;
    engine.answer("/v1/models", models);
    // Without gauges, no reservation is discounted.
    engine.answer("/metrics", "");
    node.register_as(v1::RegisterRequest {
        worker_id: "w".into(),
        model: "m".into(),
        address: Some(engine.address().to_string()),
        ..Default::default()
    })
    .await;

    let request = json!({"prompt": {"model": "m", "token_ids": [1]}, "total_tokens": 4_000_000, "sequences": 2});
    wait::until("a scheduled prompt is cut", async || {
        let response = call(&node, "POST", "/v1/schedule", &request).await;
        wait::equal(
            reserved_backlog(&node, &response["reservation"]).await,
            Some(100_000),
        )
    })
    .await;
    wait::until("an announced prompt is cut", async || {
        let reservation = json!({"request_id": fastrand::u32(1..), "model": "m",
            "plan": [{"kind": "serve", "worker_id": "w"}], "prompt_tokens": 4_000_000});
        report(&node, &reservation, "sent").await;
        wait::equal(reserved_backlog(&node, &reservation).await, Some(50_000))
    })
    .await;
}
