//! SGLang's own rules for ranks and names. The responses have the fields of SGLang 1.0.1.

use kvindex_engines::workers::PairProfile;
use kvindex_proto::v1;
use kvindex_testkit::engine::{Json, OTHER_PATHS, ScriptedEngine, StatusCode};
use kvindex_testkit::wait;
use kvindex_testkit_node::TestNode;
use kvindex_testkit_node::messages::{blocks, prompt, stored, tokens, worker};
use serde_json::{Value, json};

/// Starts an engine that lists the adapter `sql`, and has these further fields in `/server_info`.
fn start_engine(mut info: Value) -> ScriptedEngine {
    let engine = ScriptedEngine::without_routes();
    let cards = json!([
        {"id": "llama", "owned_by": "sglang", "parent": null},
        {"id": "sql", "owned_by": "sglang", "parent": "llama"},
    ]);
    info["version"] = "1.0.1".into();
    info["page_size"] = 16.into();
    info["kv_events_config"] = r#"{"publisher": "zmq", "endpoint": "tcp://*:1"}"#.into();
    engine.answer("/v1/models", Json(json!({"data": cards})));
    engine.answer("/server_info", Json(info));
    engine.answer(OTHER_PATHS, StatusCode::NOT_FOUND);
    engine
}

/// Registers an engine by its address, and returns its worker.
async fn described(info: Value) -> (kvindex_engines::workers::WorkerDefinition, u16) {
    let engine = start_engine(info);
    let mut node = TestNode::start().await;
    node.register_as(v1::RegisterRequest {
        address: Some(engine.address().to_string()),
        ..Default::default()
    })
    .await;
    let worker = node.running.node().registered_workers().remove(0);
    (worker.definition, engine.address().port())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_machines_of_the_first_pipeline_stage_share_the_ranks() {
    for (machines, stages, followed) in [(1, 1, 4), (2, 1, 2), (2, 2, 4), (4, 2, 2), (1, 4, 4)] {
        let info = json!({"attn_dp_size": 4, "nnodes": machines, "pp_size": stages});
        let (worker, _) = described(info).await;
        assert_eq!(worker.streams.len(), followed, "{machines} {stages}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rust_server_has_a_port_for_each_rank_and_all_metrics_at_the_first() {
    let info = |rank| {
        let deployment = json!({"dp_rank": rank, "node_rank": 0});
        json!({"dp_size": 2, "frontend": "rust", "deployment_info": deployment})
    };
    let second = kvindex_core::DpRank(1);
    let (first_port, port) = described(info(0)).await;
    let next_address = format!("127.0.0.1:{}", port + 1);
    assert_eq!(first_port.rank_address(second), Some(next_address));
    assert_eq!(first_port.rank_header(second), None);
    assert_eq!(first_port.rank_metrics_address(second), None);

    let (second_port, _) = described(info(1)).await;
    assert_eq!(second_port.ranks(), [second].into());
    assert_eq!(second_port.rank_address(second), None);
    assert_eq!(second_port.streams[0].endpoint, "tcp://127.0.0.1:2");
}

#[tokio::test(flavor = "multi_thread")]
async fn match_and_tokenize_read_a_name_as_sglang_does() {
    let engine = start_engine(json!({}));
    let mut node = TestNode::start().await;
    node.register_as(v1::RegisterRequest {
        engine: v1::EngineKind::Sglang.into(),
        engine_version: Some("1.0.1".into()),
        address: Some(engine.address().to_string()),
        ..worker("a")
    })
    .await;
    let of_adapter = v1::PublishEvent {
        lora_name: Some("sql".into()),
        block_hashes: vec![200, 201],
        ..stored(2)
    };
    node.push("a", 0, vec![stored(1), of_adapter]).await;
    wait::until("the node knows the names", async || {
        let (_, workers) = node.http("GET", "/v1/workers", "").await;
        workers.contains("sql")
    })
    .await;
    let tokenize = async |node: &TestNode, name: &str| {
        let request = json!({"model": name, "prompt": [1, 2]}).to_string();
        node.post("/v1/tokenize", &json!({"request": request}))
            .await
    };
    for (name, adapter, matched) in [
        ("llama", None, 1),
        ("llama:sql", Some("sql"), 2),
        ("sql", None, 1),
        ("default", None, 1),
    ] {
        let query = v1::Prompt {
            model: name.into(),
            ..prompt(tokens(32))
        };
        assert_eq!(blocks(&node.find(query).await), [("a", matched)], "{name}");
        let (_, answer) = tokenize(&node, name).await;
        assert_eq!(answer["prompt"]["model"], "llama", "{name}: {answer}");
        assert_eq!(answer["prompt"]["lora_name"].as_str(), adapter, "{name}");
    }
    for mistyped in ["lama", "llama:slq"] {
        let (status, answer) = tokenize(&node, mistyped).await;
        assert_eq!(status, 404, "{answer}");
        assert!(
            answer
                .to_string()
                .contains("known models: llama; adapters: llama:sql"),
            "{answer}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn overrides_are_read_whatever_their_spelling() {
    let overrides = async |text: &str| {
        let info = json!({"disaggregation_mode": "decode", "json_model_override_args": text});
        let (worker, _) = described(info).await;
        PairProfile::from_worker(&worker)
    };
    let plain = overrides("{}").await;
    let changed = overrides(r#"{"a": 1, "b": 2}"#).await;
    let respelled = overrides(r#"{"b":2,"a":1}"#).await;
    assert!(plain.conflict(&changed).is_some());
    assert_eq!(changed.conflict(&respelled), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_are_read_from_their_own_port_and_missing_ones_are_a_problem() {
    let mut metrics = ScriptedEngine::without_routes();
    metrics.answer("/metrics", "sglang:num_queue_reqs 7");
    let port = metrics.address().port();
    let engine = start_engine(json!({"enable_metrics": true, "metrics_server_port": port}));
    let mut node = TestNode::start().await;
    node.register_as(v1::RegisterRequest {
        address: Some(engine.address().to_string()),
        ..Default::default()
    })
    .await;
    let list = async || {
        let request = v1::ListWorkersRequest {
            with_engine_states: true,
            ..Default::default()
        };
        let listed = node.query.clone().list_workers(request).await;
        listed.unwrap().into_inner()
    };
    let wait_for_problem = async |text: &str| {
        wait::until(text, async || {
            let problems = list().await.workers.remove(0).problems;
            problems.iter().any(|it| it.message.contains(text))
        })
        .await;
    };
    wait::until("the node has the engine's load", async || {
        let states = list().await.engine_states;
        states.iter().any(|state| state.waiting == Some(7))
    })
    .await;
    metrics.answer("/metrics", StatusCode::NOT_FOUND);
    wait_for_problem("the scrape found none").await;
    metrics.stop_http();
    wait_for_problem(&format!("its port {port} does not answer")).await;
}
