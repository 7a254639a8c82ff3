//! What `Traffic` counts and what it leaves out, through the API.

use kvindex_proto::v1;
use kvindex_testkit::engine::ScriptedEngine;
use kvindex_testkit::wait;
use kvindex_testkit_node::messages::{tokens, worker};
use kvindex_testkit_node::{TestCluster, TestNode};
use serde_json::{Value, json};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

async fn traffic(node: &TestNode) -> Value {
    node.request("GET", "/v1/traffic").send().await.json()
}

async fn report(node: &TestNode, message: Value) {
    let (status, answer) = node.post("/v1/report", &message).await;
    assert_eq!(status, 200, "{answer}");
}

fn served(model: &str, worker_id: &str) -> Value {
    let request = json!({"model": model, "plan": [{"kind": "serve", "worker_id": worker_id}]});
    json!({"request": request, "result": "served", "ttft_ms": 100.0})
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_shown_before_it_is_measured() {
    let mut node = TestNode::start().await;
    // With an address, the node's first scrape could end before the call.
    node.register_as(worker("a")).await;
    let answer = traffic(&node).await;
    let model = &answer["models"][0];
    for (series, steps) in [(&answer["total"], 60), (&model["series"], 0)] {
        assert_eq!(series["steps"].as_array().unwrap().len(), steps);
        for figure in ["hit_rate", "ttft_p50_ms", "error_rate", "waiting"] {
            assert_eq!(
                series["summary"].get(figure),
                Some(&Value::Null),
                "{figure}"
            );
        }
    }
    assert_eq!(model["engines"][0]["status"], "unknown");

    report(&node, json!({"reports": [served("llama", "a")]})).await;
    let steps = &traffic(&node).await["models"][0]["series"]["steps"];
    assert_eq!(steps.as_array().unwrap().len(), 60);
}

#[tokio::test(flavor = "multi_thread")]
async fn invented_names_get_no_series() {
    let mut node = TestNode::start().await;
    node.register("a").await;
    let mut requests = [
        served("llama", "a"),
        served("llama", "invented"),
        served("invented", "a"),
        served("", ""),
    ];
    report(&node, json!({"reports": requests})).await;
    for report in &mut requests {
        report["request"]["tenant"] = "invented".into();
    }
    report(&node, json!({"reports": requests})).await;
    let answer = traffic(&node).await;
    assert_eq!(answer["total"]["summary"]["requests"], 4);
    let [model] = &answer["models"].as_array().unwrap()[..] else {
        panic!("{answer}");
    };
    assert_eq!(model["series"]["summary"]["requests"], 2);
    let [engine] = &model["engines"].as_array().unwrap()[..] else {
        panic!("{model}");
    };
    assert_eq!(
        (&engine["requests"], &engine["ttft_mean_ms"]),
        (&json!(1), &json!(100.0))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_calls_name_their_field_and_count_nothing() {
    let node = TestNode::start().await;
    let good = served("llama", "a");
    for (requests, field) in [
        (json!([good, {}]), "reports[1].request"),
        (json!([good, {"request": {}}]), "reports[1].state"),
        (
            json!([good, {"request": {}, "result": "served", "ttft_ms": -1}]),
            "reports[1].ttft_ms",
        ),
        (json!(vec![&good; 1025]), "reports"),
    ] {
        let (status, error) = node.post("/v1/report", &json!({"reports": requests})).await;
        assert!(
            status >= 400 && error.to_string().contains(field),
            "{error}"
        );
    }
    assert_eq!(traffic(&node).await["total"]["summary"]["requests"], 0);
    let (status, error) = node.http("GET", "/v1/traffic?minutes=11", "").await;
    assert!(status == 400 && error.contains("minutes"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn request_counts_once_by_its_result_and_an_attempt_does_not_count() {
    let mut node = TestNode::start().await;
    node.register("a").await;
    for (state, result) in [("ended", "served"), ("failed", "failed"), ("ended", "")] {
        let request = json!({"prompt": {"model": "llama", "token_ids": tokens(32)}, "queue_timeout_ms": 0,
            "lease_ms": 600_000});
        let (_, choice) = node.post("/v1/schedule", &request).await;
        let mut progress =
            json!({"request": choice["reservation"], "state": state, "result": result});
        if state == "ended" {
            progress["ttft_ms"] = 5.0.into();
            progress["cached_tokens"] = 16.into();
        }
        let repeated = json!({"reports": [progress, progress]});
        assert_eq!(node.post("/v1/report", &repeated).await.0, 200);
    }
    let total = traffic(&node).await["total"].take();
    assert_eq!(total["hit_rate_origin"], "responses");
    let counts =
        ["requests", "errors", "ttft_requests", "hit_rate"].map(|name| &total["summary"][name]);
    assert_eq!(json!(counts), json!([2, 1, 1, 0.5]));
}

#[tokio::test(flavor = "multi_thread")]
async fn mistake_in_the_statistics_keeps_no_reservation_open() {
    let mut node = TestNode::start().await;
    node.register("a").await;
    let request =
        json!({"prompt": {"model": "llama", "token_ids": tokens(32)}, "lease_ms": 600_000});
    let (_, choice) = node.post("/v1/schedule", &request).await;
    let end = json!({"request": choice["reservation"], "state": "ended"});
    let invalid = json!({"request": {}, "result": "served", "loss": {}});
    let (status, error) = node
        .post("/v1/report", &json!({"reports": [invalid, end]}))
        .await;
    assert!(
        status == 400 && error.to_string().contains("reports[0].loss"),
        "{error}"
    );
    let schedule = node.request("GET", "/v1/schedule").send().await.json();
    assert_eq!(schedule["models"][0]["engines"][0]["requests"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn engines_metrics_give_hit_rate_load_and_state() {
    // Between two scrapes, the engine has served 100 tokens, of which 25 were cached.
    let scrapes = AtomicU64::new(0);
    let mut engine = ScriptedEngine::without_routes();
    engine.answer("/v1/models", r#"{"data": [{"id": "llama"}]}"#);
    engine.answer_with("/metrics", move |_| {
        let number = scrapes.fetch_add(1, SeqCst);
        let tokens = 9000 + 100 * number;
        let cached = 8000 + 25 * number;
        std::future::ready(format!(
            "vllm:prompt_tokens_total {tokens}\nvllm:prompt_tokens_cached_total {cached}\n\
             vllm:num_requests_running 3\nvllm:num_requests_waiting 2\nvllm:kv_cache_usage_perc 0.5\n"
        ))
    });
    let mut node = TestNode::start().await;
    node.register_as(v1::RegisterRequest {
        address: Some(engine.address().to_string()),
        ..worker("a")
    })
    .await;
    wait::until("the figures are the engine's", async || {
        let answer = traffic(&node).await;
        let total = &answer["total"];
        let row = &answer["models"][0]["engines"][0];
        let total_counts = json!([
            total["hit_rate_origin"],
            total["summary"]["hit_rate"],
            total["waiting_now"]
        ]);
        let engine_counts =
            ["status", "hit_rate", "running", "waiting", "cache_use"].map(|name| &row[name]);
        wait::equal(
            json!([total_counts, engine_counts]),
            json!([["engines", 0.25, 2], ["up", 0.25, 3, 2, 0.5]]),
        )
    })
    .await;

    engine.stop_http();
    wait::until("the engine's load is unknown", async || {
        let answer = traffic(&node).await;
        let row = &answer["models"][0]["engines"][0];
        let seen = json!([
            row["status"],
            row["running"],
            answer["total"]["waiting_now"]
        ]);
        wait::equal(seen, json!(["unreachable", null, null]))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_shows_the_requests_of_all_and_names_a_missing_one() {
    let mut cluster = TestCluster::start_three().await;
    cluster.node(0).register("a").await;
    for slot in 0..3 {
        let node = cluster.node_ref(slot);
        wait::until("the node has the worker", async || {
            traffic(node).await["models"][0]["model"] == "llama"
        })
        .await;
        report(node, json!({"reports": [served("llama", "a")]})).await;
    }
    let expect = async |node: &TestNode, expected: Value| {
        wait::until("the nodes are added up", async || {
            let answer = traffic(node).await;
            let engine_counts = &answer["models"][0]["engines"][0]["requests"];
            let seen = json!([
                answer["total"]["summary"]["requests"],
                engine_counts,
                answer["missing_nodes"]
            ]);
            wait::equal(seen, expected.clone())
        })
        .await;
    };
    for slot in 0..3 {
        expect(cluster.node_ref(slot), json!([3, 3, []])).await;
    }
    let stopped = cluster.id(2);
    cluster.stop(2).await;
    expect(cluster.node_ref(0), json!([2, 2, [stopped]])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_result_counts_once_if_its_model_became_known_in_between() {
    let mut node = TestNode::start().await;
    let end = json!({"request": {"request_id": 7, "model": "llama"}, "result": "served"});
    let report = json!({"reports": [end]});
    assert_eq!(node.post("/v1/report", &report).await.0, 200);
    node.register_as(worker("a")).await;
    assert_eq!(node.post("/v1/report", &report).await.0, 200);
    assert_eq!(traffic(&node).await["total"]["summary"]["requests"], 1);
}
