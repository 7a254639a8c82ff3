//! What a node learns about an engine's transfers, and when it trusts that.

use kvindex_proto::v1;
use kvindex_testkit::engine::{Json, ScriptedEngine, StatusCode};
use kvindex_testkit::wait;
use kvindex_testkit_node::TestNode;
use serde_json::json;

const PEER_TIER: &str = "vllm:num_requests_waiting 0\n\
    vllm:kv_offload_config_info{cpu_kv_cache_size_tokens=\"8192\",tier=\"0:primary\"} 1\n\
    vllm:kv_offload_config_info{tier=\"1:p2p\"} 1\n";

fn load_weights(engine: &ScriptedEngine, path: &str) {
    let card = json!({"id": "llama", "owned_by": "vllm", "root": path});
    engine.answer("/v1/models", Json(json!({"data": [card]})));
}

/// Starts vLLM without its development mode.
fn start_engine(metrics: &'static str) -> ScriptedEngine {
    let engine = ScriptedEngine::start();
    load_weights(&engine, "/models/old");
    engine.answer("/metrics", metrics);
    engine.answer("/server_info", StatusCode::NOT_FOUND);
    engine
}

fn by_address(engine: &ScriptedEngine) -> v1::RegisterRequest {
    v1::RegisterRequest {
        address: Some(engine.address().to_string()),
        ..Default::default()
    }
}

fn labelled(engine: &ScriptedEngine) -> v1::RegisterRequest {
    v1::RegisterRequest {
        weights: "v1".into(),
        peer_port: 5710,
        ..by_address(engine)
    }
}

async fn listed(server: &TestNode) -> Vec<v1::Worker> {
    let request = v1::ListWorkersRequest::default();
    let response = server.query.clone().list_workers(request).await;
    response.unwrap().into_inner().workers
}

async fn transfer(server: &TestNode) -> v1::WorkerTransfer {
    listed(server).await.remove(0).transfer.unwrap_or_default()
}

/// Waits until the only worker has a key for the weights at `path`.
async fn wait_for_key(server: &TestNode, path: &str) {
    wait::until("the engine may pull", async || {
        let transfer = transfer(server).await;
        let known = transfer.identity.get("model_path");
        !transfer.pull_key.is_empty() && known.is_some_and(|known| known == path)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_engine_has_no_key_until_it_has_told_its_weights_again() {
    let engine = start_engine(PEER_TIER);
    let mut server = TestNode::start().await;
    server.register_as(labelled(&engine)).await;
    engine.events().wait_for_subscriber().await;
    wait_for_key(&server, "/models/old").await;

    // The names still come, so only the new connection shows the restart.
    engine.answer("/version", StatusCode::SERVICE_UNAVAILABLE);
    engine.events().stop();
    load_weights(&engine, "/models/new");
    engine.events().restart();
    engine.events().wait_for_subscriber().await;
    wait::until("the node has failed to ask again", async || {
        !listed(&server).await[0].described
    })
    .await;
    let unconfirmed = transfer(&server).await;
    assert_eq!(unconfirmed.pull_key, "");
    assert!(unconfirmed.no_pulls.is_some());

    engine.answer("/version", Json(json!({"version": "0.35.0"})));
    wait_for_key(&server, "/models/new").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn written_worker_learns_its_transfers_and_can_be_registered_again() {
    let engine = start_engine(PEER_TIER);
    let mut server = TestNode::start().await;
    let request = v1::RegisterRequest {
        worker_id: "a".into(),
        model: "llama".into(),
        endpoint: engine.events().endpoint(),
        ..labelled(&engine)
    };
    server.register_as(request.clone()).await;
    engine.events().wait_for_subscriber().await;
    wait_for_key(&server, "/models/old").await;
    let again = server.ingest.register(request).await.unwrap().into_inner();
    assert_eq!(again.outcome(), v1::RegisterOutcome::Unchanged);
    assert_eq!(transfer(&server).await.host_tier_tokens, 8192);
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_without_a_connector_gets_no_further_questions() {
    let engine = start_engine("vllm:num_requests_waiting 0\n");
    let mut server = TestNode::start().await;
    server.register_as(by_address(&engine)).await;
    assert_eq!(listed(&server).await[0].transfer, None);
    assert!(engine.requests_to("/server_info").is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn pair_with_different_connectors_is_reported_at_its_registration_and_in_the_list() {
    let prefill = start_engine("vllm:nixl_num_failed_transfers_total 0\n");
    let decode = start_engine("vllm:mooncake_num_failed_transfers_total 0\n");
    let mut server = TestNode::start().await;
    let mut reported = Vec::new();
    for (engine, role) in [(&prefill, "prefill"), (&decode, "decode")] {
        let request = v1::RegisterRequest {
            role: Some(role.into()),
            ..by_address(engine)
        };
        let response = server.ingest.register(request).await.unwrap();
        reported.extend(response.into_inner().problems);
    }
    assert_eq!(reported.len(), 1, "{reported:?}");
    let expected = "its connector is mooncake, and the other's nixl";
    assert!(reported[0].message.contains(expected), "{reported:?}");
    for worker in listed(&server).await {
        let mut problems = worker.problems.iter();
        let is_of_pair = |problem: &v1::EngineProblem| problem.message.contains("form a pair");
        assert!(problems.any(is_of_pair), "{worker:?}");
    }
}
