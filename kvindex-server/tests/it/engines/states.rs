//! The node that schedules a model reads its engines' metrics, for its own scheduler and for all
//! other nodes.

use kvindex_proto::v1;
use kvindex_testkit::engine::{ScriptedEngine, StatusCode};
use kvindex_testkit::wait;
use kvindex_testkit_node::{TestCluster, TestNode};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

const ASLEEP: &str = r#"vllm:engine_sleep_state{sleep_state="awake"} 0"#;
const AWAKE: &str = r#"vllm:engine_sleep_state{sleep_state="awake"} 1"#;

async fn start_engine(node: &mut TestNode, id: &str, page: &'static str) -> ScriptedEngine {
    let engine = ScriptedEngine::without_routes();
    engine.answer("/v1/models", r#"{"data": [{"id": "m"}]}"#);
    engine.answer("/metrics", page);
    node.register_as(v1::RegisterRequest {
        worker_id: id.into(),
        model: "m".into(),
        address: Some(engine.address().to_string()),
        ..Default::default()
    })
    .await;
    engine
}

async fn engine_state(node: &TestNode, engine: &ScriptedEngine) -> Option<v1::EngineState> {
    let request = v1::ListWorkersRequest {
        with_engine_states: true,
        ..Default::default()
    };
    let listed = node.query.clone().list_workers(request).await.ok()?;
    let mut states = listed.into_inner().engine_states.into_iter();
    states.find(|state| state.address == engine.address().to_string())
}

async fn wait_until_asleep(node: &TestNode, engine: &ScriptedEngine) {
    wait::until("the node knows that the engine sleeps", async || {
        let state = engine_state(node, engine).await;
        state.is_some_and(|state| state.asleep)
    })
    .await;
}

/// Returns the response to a request for one of these engines, or for any. The request stays open.
async fn schedule(node: &TestNode, names: &[&str]) -> Value {
    let mut request = json!({"prompt": {"model": "m", "token_ids": [1]}, "queue_timeout_ms": 0});
    if !names.is_empty() {
        request["candidates"] = json!([{"names": names}]);
    }
    let call = node.request("POST", "/v1/schedule");
    let call = call.header("grpc-timeout", "60S").body(request.to_string());
    serde_json::from_str(&call.send().await.text()).unwrap()
}

async fn wait_until_chosen(node: &TestNode, id: &str) {
    wait::until(format!("{id} can be chosen"), async || {
        let response = schedule(node, &[id]).await;
        wait::satisfies(response, |response| {
            response["plan"][0]["engine"]["worker_id"] == id
        })
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sleeping_engine_is_skipped_from_the_first_request_on_until_it_wakes() {
    let mut node = TestNode::start().await;
    let sleeper = start_engine(&mut node, "a", ASLEEP).await;
    let _other = start_engine(&mut node, "b", AWAKE).await;
    wait_until_asleep(&node, &sleeper).await;
    for names in [&[][..], &["a", "b"]].repeat(10) {
        let response = schedule(&node, names).await;
        assert_eq!(
            response["plan"][0]["engine"]["worker_id"], "b",
            "{response}"
        );
    }
    let refusal = schedule(&node, &["a"]).await.to_string();
    assert!(refusal.contains("asleep"), "{refusal}");

    sleeper.answer("/metrics", AWAKE);
    wait_until_chosen(&node, "a").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_that_the_node_cannot_read_exclude_no_engine() {
    let faults: [fn(&mut ScriptedEngine); 4] = [
        |engine| engine.answer("/metrics", (StatusCode::FORBIDDEN, ASLEEP)),
        |engine| engine.answer("/metrics", StatusCode::BAD_GATEWAY),
        |engine| engine.hang("/metrics"),
        ScriptedEngine::stop_http,
    ];
    let run = async |fault: fn(&mut ScriptedEngine)| {
        let mut node = TestNode::start().await;
        let mut engine = start_engine(&mut node, "a", ASLEEP).await;
        wait_until_asleep(&node, &engine).await;
        assert!(schedule(&node, &["a"]).await["plan"][0].is_null());
        fault(&mut engine);
        wait_until_chosen(&node, "a").await;
        assert!(!engine_state(&node, &engine).await.unwrap().readable);
    };
    futures_util::future::join_all(faults.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_engine_is_chosen_only_by_name() {
    let mut node = TestNode::start().await;
    let frozen = start_engine(&mut node, "a", AWAKE).await;
    let _other = start_engine(&mut node, "b", AWAKE).await;
    let wait_until_readable = async |is_readable| {
        wait::until("the node has called for the metrics", async || {
            let state = engine_state(&node, &frozen).await;
            state.is_some_and(|state| state.readable == is_readable)
        })
        .await;
    };
    wait_until_readable(true).await;
    frozen.hang("/v1/models");
    frozen.hang("/metrics");
    wait_until_readable(false).await;
    for _ in 0..10 {
        let response = schedule(&node, &[]).await;
        assert_eq!(response["plan"][0]["engine"]["worker_id"], "b");
    }
    wait_until_chosen(&node, "a").await;
    for path in ["", "/", "/v1"] {
        let url = format!("http://{}{path}", frozen.address());
        let response = schedule(&node, &[&url]).await;
        assert_eq!(response["plan"][0]["engine"]["worker_id"], "a", "{url}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_is_cut_off_is_not_fresh_and_schedules_only_among_candidates() {
    let mut cluster = TestCluster::start_three().await;
    let _engine = start_engine(cluster.node(0), "a", AWAKE).await;
    cluster.wait_equal().await;
    cluster.stop(1).await;
    cluster.stop(2).await;
    let node = cluster.node_ref(0);
    wait::until("the node refuses", async || {
        schedule(node, &[]).await.to_string().contains("cut off")
    })
    .await;
    for (service, expected) in [
        ("", ServingStatus::Serving),
        ("kvindex.fresh", ServingStatus::NotServing),
    ] {
        let request = HealthCheckRequest {
            service: service.into(),
        };
        let health = HealthClient::new(node.channel()).check(request).await;
        assert_eq!(health.unwrap().get_ref().status(), expected, "{service}");
    }
    wait_until_chosen(node, "a").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_page_is_a_problem_of_its_worker() {
    let mut node = TestNode::start().await;
    let engine = start_engine(&mut node, "a", AWAKE).await;
    engine.answer("/metrics", StatusCode::FORBIDDEN);
    wait::until("the worker has the problem", async || {
        let (_, workers) = node.http("GET", "/v1/workers", "").await;
        wait::satisfies(workers, |workers| workers.contains("status 403"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn load_reaches_the_scheduler() {
    let mut node = TestNode::start().await;
    let page = "vllm:num_requests_running 50\nvllm:num_requests_waiting 0";
    let _engine = start_engine(&mut node, "a", page).await;
    wait_until_chosen(&node, "a").await;
    wait::until("the engine has other clients", async || {
        let (_, text) = node.http("GET", "/v1/schedule", "").await;
        let status: Value = serde_json::from_str(&text).unwrap();
        wait::satisfies(status, |status| {
            status["models"][0]["engines"][0]["other_requests"].as_u64() > Some(0)
        })
    })
    .await;
}

/// Waits until all nodes have the same scrape. Nodes that read for themselves would have different
/// ids.
async fn wait_for_one_scrape(cluster: &TestCluster, engine: &ScriptedEngine) {
    wait::until("all nodes have the same scrape", async || {
        let mut ids = BTreeSet::new();
        for slot in cluster.running_slots() {
            let state = engine_state(cluster.node_ref(slot), engine).await?;
            ids.insert(state.scrape_id);
        }
        (ids.len() == 1).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_node_reads_for_all_and_its_successor_goes_on() {
    let mut cluster = TestCluster::start_three().await;
    let engine = start_engine(cluster.node(0), "a", AWAKE).await;
    wait_for_one_scrape(&cluster, &engine).await;

    let reader = wait::until("the scheduling node is known", async || {
        schedule(cluster.node_ref(0), &[]).await;
        let (_, text) = cluster.node_ref(0).http("GET", "/v1/schedule", "").await;
        let status: Value = serde_json::from_str(&text).ok()?;
        let id = status["models"][0]["node_id"].as_u64()?;
        (0..3).find(|slot| cluster.id(*slot) == id)
    })
    .await;
    cluster.stop(reader).await;
    engine.answer("/metrics", ASLEEP);
    for slot in cluster.running_slots() {
        wait_until_asleep(cluster.node_ref(slot), &engine).await;
    }
    wait_for_one_scrape(&cluster, &engine).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_with_slow_optional_routes_is_registered_and_not_unreachable() {
    let node = TestNode::start().await;
    let engine = ScriptedEngine::start();
    engine.hang("/metrics");
    engine.hang("/v1/messages/render");
    let worker = json!({"address": engine.address().to_string()});
    let (status, response) = node.post("/v1/workers", &worker).await;
    assert_eq!(status, 200, "{response}");
    wait::until("only the metrics are reported as slow", async || {
        let workers = node.request("GET", "/v1/workers").send().await.text();
        let traffic = node.request("GET", "/v1/traffic").send().await.text();
        workers.contains("does not read the engine's load") && !traffic.contains("unreachable")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn costly_page_is_read_in_a_tenth_of_the_time_and_routers_learn_of_the_pause() {
    const COST: Duration = Duration::from_millis(150);
    let mut node = TestNode::start().await;
    let engine = start_engine(&mut node, "a", AWAKE).await;
    let (sender, mut scrapes) = tokio::sync::watch::channel(Instant::now());
    engine.answer_with("/metrics", move |_| {
        sender.send_replace(Instant::now());
        async {
            tokio::time::sleep(COST).await;
            AWAKE
        }
    });
    wait::until("the node pauses", async || {
        let state = engine_state(&node, &engine).await;
        state.is_some_and(|state| Duration::from_millis(state.pause_ms) >= 10 * COST)
    })
    .await;
    let last = *scrapes.borrow_and_update();
    let next = wait::within_timeout("the next scrape", scrapes.changed());
    next.await.unwrap();
    assert!(*scrapes.borrow() - last >= 10 * COST);
}
