//! Which engines a node lets pull from each other, and how it connects them.
//!
//! In each test, the source has [`PROMPT_TOKENS`] on its host tier, and the caller allows only
//! another engine. A pull is then the best plan, so a plan without one shows that a rule has
//! forbidden it.

use kvindex_proto::v1;
use kvindex_testkit::engine::{Event, ScriptedEngine, StatusCode};
use kvindex_testkit::wait;
use kvindex_testkit_node::{TestCluster, TestNode, config};
use serde_json::{Value, json};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::discovery::engines::ready_pod;
use crate::discovery::rig::{Kube, discovered, key};

const PROMPT_TOKENS: u32 = 8192;
const BLOCK_TOKENS: u32 = 16;
const COMPLETIONS: &str = "/v1/completions";
/// It has no gauges of requests, so the scheduler discounts no reservation.
const IDLE_PAGE: &str = r#"vllm:cache_config_info{block_size="16",kv_cache_size_tokens="10000000"} 1
vllm:kv_offload_config_info{tier="1:p2p",cpu_kv_cache_size_tokens="100000000"} 1
"#;

/// An engine with a peer tier, and its registration.
struct Peer {
    engine: ScriptedEngine,
    worker: Value,
}

impl Peer {
    /// Starts an engine of the default tenant with the weights `v1`. Nothing listens on
    /// `peer_port`.
    fn new(id: &str, peer_port: u16) -> Self {
        let engine = ScriptedEngine::start();
        engine.answer("/metrics", IDLE_PAGE);
        engine.answer(COMPLETIONS, "{}");
        let worker = json!({
            "worker_id": id, "model": "llama", "address": engine.address().to_string(),
            "endpoint": engine.events().endpoint(), "offload_chunk": 1, "gap_policy": "keep_as_suspect",
            "weights": "v1", "peer_port": peer_port, "replace": true,
        });
        Self { engine, worker }
    }

    fn with(mut self, field: &str, value: &str) -> Self {
        self.worker[field] = value.into();
        self
    }

    async fn register(&self, node: &TestNode) {
        wait::until("the worker is registered", async || {
            let response = node.post("/v1/workers", &self.worker).await;
            wait::satisfies(response, |(status, _)| *status == 200)
        })
        .await;
    }

    /// Registers the engine, and waits until each of `nodes` nodes receives its events.
    async fn join(self, node: &TestNode, nodes: usize) -> Self {
        self.register(node).await;
        for _ in 0..nodes {
            self.engine.events().wait_for_subscriber().await;
        }
        self
    }

    /// Announces the first `tokens` of the prompt on a medium.
    fn store(&self, tokens: u32, medium: &str) {
        let hashes: Vec<_> = (1..=u64::from(tokens / BLOCK_TOKENS)).collect();
        let stored = Event::stored(&hashes, &prompt()[..tokens as usize]);
        self.engine.events().publish(&[stored.on(medium)]);
    }

    fn show(&self, lines: &str) {
        self.engine
            .answer("/metrics", format!("{IDLE_PAGE}{lines}"));
    }

    /// Returns the peer ports that the node has made this engine connect to.
    fn connections(&self) -> Vec<u64> {
        let requests = self.engine.requests_to(COMPLETIONS);
        let port =
            |body: Value| body["kv_transfer_params"]["remote_kv_source"]["remote_port"].as_u64();
        requests
            .iter()
            .map(|request| port(request.json()).unwrap())
            .collect::<Vec<_>>()
    }
}

fn prompt() -> Vec<u32> {
    (1..=PROMPT_TOKENS).collect::<Vec<_>>()
}

/// Returns a request for the prompt that accepts pulls, and that only this engine may serve.
fn request_at(engine: &str) -> Value {
    json!({
        "prompt": {"model": "llama", "token_ids": prompt()}, "candidates": [{"names": [engine]}],
        "accepts_pulls": true, "streamed": true, "queue_timeout_ms": 0,
    })
}

async fn schedule(node: &TestNode, request: &Value) -> Value {
    let call = node.request("POST", "/v1/schedule");
    let call = call.header("grpc-timeout", "60S").body(request.to_string());
    serde_json::from_str(&call.send().await.text()).unwrap()
}

async fn report(node: &TestNode, progress: Value) -> u16 {
    let reports = json!({"reports": [progress]});
    node.post("/v1/report", &reports).await.0
}

/// Returns a response's plan in words, such as `pull from a, serve b`.
fn in_words(response: &Value) -> String {
    let words = |step: &Value| {
        let engine = step["engine"]["worker_id"].as_str().unwrap();
        match step["kind"].as_str().unwrap() {
            "pull" => format!("pull from {engine}"),
            kind => format!("{kind} {engine}"),
        }
    };
    let steps = response["plan"].as_array().into_iter().flatten();
    steps.map(words).collect::<Vec<_>>().join(", ")
}

/// Returns the response to a request, which is cancelled at once, so that the scheduler learns
/// nothing from it.
async fn try_request(node: &TestNode, request: &Value) -> Value {
    let response = schedule(node, request).await;
    let reservation = &response["reservation"];
    report(node, json!({"request": reservation, "state": "cancelled"})).await;
    response
}

pub(super) async fn wait_for_plan(node: &TestNode, request: &Value, plan: &str) -> Value {
    static NEXT_SCOPE: AtomicU64 = AtomicU64::new(1);
    wait::until(format!("the plan is: {plan}"), async || {
        // If forwarding times out, two nodes reserve an engine, and one may miss the cancellation.
        // It would then count the prompt as cached there for all later requests of its scope.
        let mut request = request.clone();
        request["scope"] = NEXT_SCOPE.fetch_add(1, Ordering::Relaxed).into();
        let response = try_request(node, &request).await;
        wait::satisfies(response, |response| in_words(response) == plan)
    })
    .await
}

async fn wait_for_pull(node: &TestNode) -> Value {
    wait_for_plan(node, &request_at("b"), "pull from a, serve b").await
}

async fn wait_for_no_pull(node: &TestNode) {
    wait_for_plan(node, &request_at("b"), "serve b").await;
}

async fn wait_for_status(node: &TestNode, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
    wait::until(what, async || {
        let (_, text) = node.http("GET", "/v1/schedule?tenant=default", "").await;
        let mut status: Value = serde_json::from_str(&text).unwrap();
        let model = status.pointer_mut("/models/0").map(Value::take);
        wait::satisfies(model.unwrap_or_default(), &holds)
    })
    .await
}

/// Starts the source `a` and the engine `b`, and waits until `b` would pull the prompt.
async fn start_pair(node: &TestNode, nodes: usize) -> [Peer; 2] {
    let source = Peer::new("a", 5710).join(node, nodes).await;
    let puller = Peer::new("b", 5720).join(node, nodes).await;
    source.store(PROMPT_TOKENS, "GPU");
    source.store(PROMPT_TOKENS, "CPU");
    wait_for_pull(node).await;
    [source, puller]
}

#[tokio::test(flavor = "multi_thread")]
async fn plan_has_all_that_a_caller_needs_for_a_pull_that_it_accepts() {
    let node = TestNode::start().await;
    let [source, puller] = start_pair(&node, 1).await;
    let response = wait_for_pull(&node).await;
    let pull = &response["plan"][0]["pull"];
    assert_eq!(
        (&pull["host"], &pull["port"]),
        (&json!("127.0.0.1"), &json!(5710))
    );
    assert_eq!(response["reason"], "pull");
    assert_eq!(response["blind"], "", "although `b` has sent no event");
    assert_eq!(
        response["reservation"]["plan"][0]["pulled_tokens"],
        pull["tokens"]
    );

    let mut request = request_at("b");
    request["accepts_pulls"] = false.into();
    assert_eq!(in_words(&try_request(&node, &request).await), "serve b");

    let mut requests = source.engine.requests_to(COMPLETIONS);
    requests.extend(puller.engine.requests_to(COMPLETIONS));
    let body = requests[0].json();
    assert_eq!(
        (&body["model"], &body["max_tokens"]),
        (&json!("llama"), &json!(1))
    );
    assert_eq!(requests[0].header("x-data-parallel-rank"), "0");

    // Up to 1.0, llm-d's sidecar takes the port for one of HTTP, and derives the rank from it.
    for (from, to) in [(&source, &puller), (&puller, &source)] {
        for request in from.engine.requests_to(COMPLETIONS) {
            for name in [
                "x-llm-d-kv-cache-source-host-port",
                "x-kv-cache-source-host-port",
            ] {
                assert_eq!(request.header(name), to.engine.address().to_string());
            }
            let sent = request.json();
            let peer = &sent["kv_transfer_params"]["remote_kv_source"];
            let host = peer["remote_host"].as_str().unwrap();
            assert_eq!(
                request.header("x-llm-d-kv-cache-source-p2p-host-port"),
                format!("{host}:{}", peer["remote_port"])
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_prefix_on_the_host_tier_is_pulled() {
    let node = TestNode::start().await;
    let source = Peer::new("a", 5710).join(&node, 1).await;
    let _puller = Peer::new("b", 5720).join(&node, 1).await;
    source.store(PROMPT_TOKENS, "GPU");
    source.store(PROMPT_TOKENS / 2, "CPU");
    let response = wait_for_pull(&node).await;
    assert_eq!(response["plan"][0]["pull"]["tokens"], PROMPT_TOKENS / 2);

    // The device still has the first block, so the engine's own match stays whole.
    let removed = Event::removed(&[1]).on("CPU");
    source.engine.events().publish(&[removed]);
    wait_for_no_pull(&node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn engines_that_may_differ_neither_pull_nor_connect() {
    let node = TestNode::start().await;
    let strangers = [
        Peer::new("other-weights", 5730).with("weights", "v2"),
        Peer::new("unknown-weights", 5740).with("weights", ""),
        Peer::new("other-tenant", 5750).with("tenant", "t"),
    ];
    for stranger in &strangers {
        stranger.register(&node).await;
    }
    let pair = start_pair(&node, 1).await;
    wait_for_status(&node, "the other weights are known", |model| {
        model["engines"][2]["peer"].is_object()
    })
    .await;

    for stranger in &strangers {
        let id = stranger.worker["worker_id"].as_str().unwrap();
        let mut request = request_at(id);
        if let Some(tenant) = stranger.worker.get("tenant") {
            request["prompt"]["tenant"] = tenant.clone();
        }
        let response = try_request(&node, &request).await;
        assert_eq!(in_words(&response), format!("serve {id}"));
        assert!(stranger.connections().is_empty(), "{id}");
    }
    for port in pair.iter().flat_map(Peer::connections) {
        assert!([5710, 5720].contains(&port), "{port}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn engines_that_share_a_peer_address_do_not_pull() {
    let node = TestNode::start().await;
    let _pair = start_pair(&node, 1).await;
    let mistyped = Peer::new("c", 5710).with("weights", "");
    let _mistyped = mistyped.join(&node, 1).await;
    wait_for_no_pull(&node).await;
    let (_, workers) = node.http("GET", "/v1/workers", "").await;
    assert_eq!(workers.matches("the same host and port").count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_that_is_listed_by_name_is_a_source_at_its_ip_address() {
    let node = TestNode::start().await;
    let source = Peer::new("a", 5710);
    let by_name = format!("localhost:{}", source.engine.address().port());
    let source = source.with("address", &by_name).join(&node, 1).await;
    let _puller = Peer::new("b", 5720).join(&node, 1).await;
    source.store(PROMPT_TOKENS, "CPU");
    let response = wait_for_pull(&node).await;
    assert_eq!(response["plan"][0]["pull"]["host"], "127.0.0.1");
}

#[tokio::test(flavor = "multi_thread")]
async fn prefix_of_an_adapter_is_not_pulled() {
    let node = TestNode::start().await;
    let [source, _puller] = start_pair(&node, 1).await;
    let hashes: Vec<_> = (1..=u64::from(PROMPT_TOKENS / BLOCK_TOKENS))
        .map(|n| n << 32)
        .collect();
    let stored = Event::stored(&hashes, &prompt()).with_adapter("sql");
    source
        .engine
        .events()
        .publish(&[stored.clone(), stored.on("CPU")]);

    let with_adapter = |engine: &str| {
        let mut request = request_at(engine);
        request["prompt"]["lora_name"] = "sql".into();
        request
    };
    wait::until("the source has the adapter's prefix", async || {
        let response = try_request(&node, &with_adapter("a")).await;
        response["plan"][0]["engine"]["device_tokens"] == PROMPT_TOKENS
    })
    .await;
    let response = try_request(&node, &with_adapter("b")).await;
    assert_eq!(in_words(&response), "serve b");
}

#[tokio::test(flavor = "multi_thread")]
async fn drained_engine_stays_a_source() {
    let node = TestNode::start().await;
    let _pair = start_pair(&node, 1).await;
    let (status, _) = node.post("/v1/drain", &json!({"worker_id": "a"})).await;
    assert_eq!(status, 200);
    let mut at_any_engine = request_at("b");
    at_any_engine["candidates"] = json!([]);
    wait_for_plan(&node, &at_any_engine, "pull from a, serve b").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn terminating_pod_stays_a_source() {
    let source = Peer::new("a", 5710);
    let mut pod = ready_pod("vllm serve --config /a.yaml", &source.engine);
    pod["metadata"]["labels"]["kvindex.io/weights"] = json!("v1");
    pod["metadata"]["labels"]["kvindex.io/peer-port"] = json!("5710");
    let kube = Kube::start().await;
    kube.fake.run(&key("a"), &pod);
    let node = TestNode::with(config(|config| config.discovery = kube.settings())).await;
    let _puller = Peer::new("b", 5720).join(&node, 1).await;
    wait_for_no_pull(&node).await;
    wait_for_status(&node, "the engines are connected", |model| {
        model["engines"][0]["peer"]["connected_peers"] == 1
    })
    .await;
    source.engine.events().wait_for_subscriber().await;
    source.store(PROMPT_TOKENS, "GPU");
    source.store(PROMPT_TOKENS, "CPU");
    let id = discovered(&node.running).remove(0).definition.spec.id;
    let plan = format!("pull from {id}, serve b");
    wait_for_plan(&node, &request_at("b"), &plan).await;

    kube.delete("a", 3600);
    // Before its deletion, the pod would serve this request itself.
    let mut at_any_engine = request_at("b");
    at_any_engine["candidates"] = json!([]);
    wait_for_plan(&node, &at_any_engine, &plan).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_that_may_not_answer_is_no_source() {
    const ASLEEP: &str = r#"vllm:engine_sleep_state{sleep_state="awake"} 0"#;
    const STALLED: &str = "vllm:num_requests_running 1\nvllm:num_requests_waiting 0\nvllm:iteration_tokens_total_count 7";
    let faults: [fn(&Peer); 5] = [
        |source| source.show(ASLEEP),
        |source| source.show(STALLED),
        |source| source.engine.hang("/metrics"),
        |source| source.engine.events().stop(),
        // The lost batches may have removed blocks, so the stream is suspect.
        |source| source.engine.events().publish_as(9, &[]),
    ];
    let run = async |fault: fn(&Peer)| {
        let node = TestNode::start().await;
        let [source, _puller] = start_pair(&node, 1).await;
        fault(&source);
        wait_for_status(&node, "the engine is no source", |model| {
            model["engines"][0]["peer"]["is_source"] != true
        })
        .await;
        wait_for_no_pull(&node).await;
    };
    futures_util::future::join_all(faults.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_weights_end_the_pull_of_a_request_that_waits() {
    let run = async |weights: &str, plan: &str| {
        let node = TestNode::start().await;
        let [source, _puller] = start_pair(&node, 1).await;
        let mut long = request_at("b");
        long["prompt"]["token_ids"] = json!([0]);
        long["total_tokens"] = 4_000_000.into();
        long["lease_ms"] = 600_000.into();
        let running = schedule(&node, &long).await;

        let mut patient = request_at("b");
        patient["queue_timeout_ms"] = 300_000.into();
        // A request with little to compute would not wait.
        patient["total_tokens"] = (2 * PROMPT_TOKENS).into();
        let change_weights_and_end = async {
            wait_for_status(&node, "a request waits", |model| {
                model["waiting_requests"] == 1
            })
            .await;
            let source = source.with("weights", weights);
            source.register(&node).await;
            report(
                &node,
                json!({"request": running["reservation"], "state": "cancelled"}),
            )
            .await;
            source
        };
        let (response, _source) = tokio::join!(schedule(&node, &patient), change_weights_and_end);
        assert_eq!(in_words(&response), plan, "{weights}");
    };
    tokio::join!(run("v1", "pull from a, serve b"), run("v2", "serve b"));
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_engine_is_connected_again() {
    let node = TestNode::start().await;
    let [source, puller] = start_pair(&node, 1).await;
    let connections = || source.connections().len() + puller.connections().len();
    let before = connections();
    source.engine.events().restart();
    source.engine.events().wait_for_subscriber().await;
    source.engine.events().publish(&[]);
    wait_for_no_pull(&node).await;

    source.store(PROMPT_TOKENS, "GPU");
    source.store(PROMPT_TOKENS, "CPU");
    wait_for_pull(&node).await;
    assert!(connections() > before);
}

#[tokio::test(flavor = "multi_thread")]
async fn source_cools_down_after_a_planned_pull_has_failed_but_not_after_an_invented_one() {
    let node = TestNode::start().await;
    let _pair = start_pair(&node, 1).await;
    let mut invented = wait_for_pull(&node).await["reservation"].take();
    invented["request_id"] = 7.into();
    for state in ["sent", "cancelled"] {
        let progress = json!({"request": invented, "state": state, "cached_tokens": 0});
        assert_eq!(report(&node, progress).await, 200);
    }

    let response = schedule(&node, &request_at("b")).await;
    assert_eq!(in_words(&response), "pull from a, serve b");
    report(
        &node,
        json!({"request": response["reservation"], "state": "ended", "cached_tokens": 0}),
    )
    .await;
    let model = wait_for_status(&node, "the pull has failed", |model| {
        model["pulls"]["failed"].as_u64() > Some(0)
    })
    .await;
    assert_eq!(model["pulls"]["failed"], 1);
    assert!(
        model["engines"][0]["peer"]["cooldown_ms"].is_u64(),
        "{model}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn engines_counter_outranks_a_false_report() {
    let page = |pulled_tokens: u32| {
        format!(
            "vllm:num_requests_running 1\nvllm:num_requests_waiting 0\n\
             vllm:prompt_tokens_cached_by_source_total{{source=\"p2p\"}} {pulled_tokens}"
        )
    };
    let node = TestNode::start().await;
    let [_source, puller] = start_pair(&node, 1).await;
    puller.show(&page(0));
    wait_for_status(&node, "the scheduler has the counter", |model| {
        model["engines"][1]["other_requests"] == 1
    })
    .await;

    let response = schedule(&node, &request_at("b")).await;
    assert_eq!(in_words(&response), "pull from a, serve b");
    puller.show(&page(PROMPT_TOKENS));
    report(
        &node,
        json!({"request": response["reservation"], "state": "ended", "cached_tokens": 0}),
    )
    .await;
    let model = wait_for_status(&node, "the pulled tokens are counted", |model| {
        model["pulls"]["pulled_tokens"].as_u64() > Some(0)
    })
    .await;
    assert_eq!(model["pulls"]["failed"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn report_with_an_impossible_plan_is_refused() {
    let mut node = TestNode::start().await;
    node.register("a").await;
    for kinds in [
        &["pull"][..],
        &["decode"],
        &["serve", "pull"],
        &["serve"; 4],
        &[""],
    ] {
        let plan: Vec<_> = kinds
            .iter()
            .map(|kind| json!({"kind": kind, "worker_id": "a"}))
            .collect();
        let reservation = json!({"request_id": 1, "model": "m", "plan": plan});
        let status = report(&node, json!({"request": reservation, "state": "sent"})).await;
        assert!((400..500).contains(&status), "{kinds:?}: {status}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_connection_is_a_problem_until_it_is_opened() {
    let node = TestNode::start().await;
    let peers = [Peer::new("a", 5710), Peer::new("b", 5720)];
    for peer in &peers {
        peer.engine.answer(COMPLETIONS, StatusCode::UNAUTHORIZED);
        peer.register(&node).await;
        peer.engine.events().wait_for_subscriber().await;
    }
    peers[0].store(PROMPT_TOKENS, "GPU");
    peers[0].store(PROMPT_TOKENS, "CPU");
    wait_for_no_pull(&node).await;
    let model = wait_for_status(&node, "the refusal is shown", |model| {
        model["pull_problems"][0].is_object()
    })
    .await;
    let problem: v1::PullProblem =
        serde_json::from_value(model["pull_problems"][0].clone()).unwrap();
    assert!(problem.message.contains("status 401"), "{problem:?}");
    assert!(problem.remedy.contains("--engine-key-file"), "{problem:?}");
    assert_eq!(
        in_words(&try_request(&node, &request_at("b")).await),
        "serve b"
    );

    for peer in &peers {
        peer.engine.answer(COMPLETIONS, "{}");
    }
    wait_for_pull(&node).await;
    wait_for_status(&node, "the problem has gone", |model| {
        model["pull_problems"] == json!([])
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_engine_is_connected_until_a_caller_accepts_pulls() {
    let node = TestNode::start().await;
    let peers = [
        Peer::new("a", 5710).join(&node, 1).await,
        Peer::new("b", 5720).join(&node, 1).await,
    ];
    let mut request = request_at("b");
    request["accepts_pulls"] = false.into();
    wait_for_plan(&node, &request, "serve b").await;
    wait_for_status(&node, "the engines are peers", |model| {
        model["engines"][0]["peer"]["peers"] == 1
    })
    .await;
    // Two scrapes are a second apart, which is several rounds of connections.
    let scrapes = || peers[0].engine.requests_to("/metrics").len();
    let before = scrapes();
    wait::until("the node has run on", async || scrapes() >= before + 2).await;
    assert_eq!(peers.iter().flat_map(Peer::connections).count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_plans_pulls_also_after_a_fail_over() {
    let mut cluster = TestCluster::start_three().await;
    let _pair = start_pair(cluster.node_ref(0), 3).await;
    for slot in 0..3 {
        wait_for_pull(cluster.node_ref(slot)).await;
    }
    let model = wait_for_status(
        cluster.node_ref(0),
        "the model is scheduled",
        Value::is_object,
    )
    .await;
    let scheduling = (0..3).find(|slot| model["node_id"] == cluster.id(*slot));
    cluster.stop(scheduling.unwrap()).await;
    for slot in cluster.running_slots() {
        wait_for_pull(cluster.node_ref(slot)).await;
    }
    cluster.stop_all().await;
}
