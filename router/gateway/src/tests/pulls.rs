//! Router and picker carry out a node's pulls, and ask for none that would not be safe.
//!
//! In each test, a drained source has the prompt on its host tier. A pull is then the best plan, so
//! a request without one shows that the front has not asked for it.

use kvindex_client::{PromptTokens, v1};
use kvindex_engines::TRANSFER;
use kvindex_resilience::Blame;
use kvindex_testkit::engine::{Event, IntoResponse, Json, Request, ScriptedEngine, StatusCode};
use kvindex_testkit::wait;
use serde_json::{Value, json};

use super::ext_proc::{
    Forwarded, GatewayConnection, Stream, request_headers, request_piece, response_headers,
};
use super::rig::{FRONTS, Front, PATH, Rig, gateway_options};
use crate::GatewayOptions;
use crate::headers::DESTINATION;
use crate::picker::wire::processing_response::Response as FromPicker;

const KEY: &str = "Bearer key";
const PROMPT_TOKENS: u32 = 8192;
const SOURCE_PORT: u16 = 5710;
const LLMD_SOURCE: [&str; 3] = [
    "x-llm-d-kv-cache-source-p2p-host-port",
    "x-llm-d-kv-cache-source-host-port",
    "x-kv-cache-source-host-port",
];
const SOURCE_FIELD: &str = "/kv_transfer_params/remote_kv_source";
/// It has no gauges of requests, so the scheduler discounts no reservation.
const METRICS: &str = r#"vllm:cache_config_info{block_size="16",kv_cache_size_tokens="10000000"} 1
vllm:kv_offload_config_info{tier="1:p2p",cpu_kv_cache_size_tokens="100000000"} 1
"#;

struct Peers {
    rig: Rig,
    source: ScriptedEngine,
    puller: ScriptedEngine,
}

impl Peers {
    /// Returns once the node would plan a pull, and the front knows the caller.
    async fn start(front: Front, options: GatewayOptions) -> Self {
        let rig = Rig::without_engines(front, options).await;
        let source = add(&rig, "source", SOURCE_PORT, "v1").await;
        let puller = add(&rig, "puller", 5720, "v1").await;
        let hashes: Vec<_> = (1..=u64::from(PROMPT_TOKENS / 16)).collect();
        let stored = Event::stored(&hashes, &prompt());
        source.events().publish(&[stored.clone(), stored.on("CPU")]);
        rig.client.drain("source").await.unwrap();
        let tokens = prompt();
        wait::until("the node plans a pull", async || {
            let request = v1::ScheduleRequest {
                accepts_pulls: true,
                ..(&PromptTokens::new("llama", &tokens)).into()
            };
            let (response, reservation) = rig.client.schedule(request).await.unwrap();
            reservation.cancel();
            rig.client.flush().await.unwrap();
            response.pull().is_some()
        })
        .await;
        rig.fleet.refresh().await.unwrap();
        let warm_up = json!({"model": "llama", "prompt": [0]});
        assert_eq!(rig.post(KEY, &warm_up).await.status, 200);
        Self {
            rig,
            source,
            puller,
        }
    }

    /// Returns what a gateway would send for a request.
    async fn pick(&self, headers: &[(&str, &str)], request: &Value) -> Forwarded {
        let headers = [headers, &[("authorization", KEY)]].concat();
        let connection = GatewayConnection::open(self.rig.address).await;
        let forwarded = connection.pick(&headers, request).await;
        drop(connection);
        wait::until("the picker ends the request", async || {
            self.rig.client.stats().open_reservations == 0
        })
        .await;
        self.rig.client.flush().await.unwrap();
        forwarded
    }

    /// Returns the body that the puller gets for a request.
    async fn forwarded(&self, request: &Value) -> Value {
        if self.rig.front == Front::Picker {
            return self.pick(&[(":path", PATH)], request).await.body;
        }
        assert_eq!(self.rig.post(KEY, request).await.status, 200);
        bodies(&self.puller).pop().unwrap()
    }

    async fn wait_for_failed_pull(&self) {
        wait::until("the source is in cooldown", async || {
            let status = self.rig.client.schedule_status(Default::default()).await;
            let engines = status.unwrap().models.remove(0).engines;
            let mut peers = engines.into_iter().filter_map(|engine| engine.peer);
            peers.any(|peer| peer.cooldown_ms.is_some() && peer.bad_source_pulls == 1)
        })
        .await;
    }
}

/// Adds an engine with a peer tier, whose pulls bring the whole prompt.
async fn add(rig: &Rig, id: &str, peer_port: u16, weights: &str) -> ScriptedEngine {
    let engine = ScriptedEngine::start();
    engine.answer("/metrics", METRICS);
    engine.answer_with(PATH, |request| async move {
        let pulls = request.json().pointer(SOURCE_FIELD).is_some();
        answer(if pulls { PROMPT_TOKENS } else { 0 })
    });
    let worker = json!({
        "worker_id": id, "model": "llama", "address": engine.address().to_string(),
        "endpoint": engine.events().endpoint(), "offload_chunk": 1, "weights": weights, "peer_port": peer_port,
    });
    let index = rig.index.as_ref().unwrap();
    assert_eq!(index.post("/v1/workers", &worker).await.0, 200);
    engine.events().wait_for_subscriber().await;
    wait::until("the front knows the engine's weights", async || {
        rig.fleet.refresh().await.unwrap();
        let mut known = rig.fleet.all().into_iter();
        known.any(|engine| engine.worker == id && engine.transfer.pull_key.is_some())
    })
    .await;
    engine
}

fn answer(cached: u32) -> Json<Value> {
    let details = json!({"cached_tokens": cached});
    let usage = json!({"prompt_tokens": PROMPT_TOKENS + 1, "completion_tokens": 1, "prompt_tokens_details": details});
    Json(json!({"choices": [], "usage": usage}))
}

fn prompt() -> Vec<u32> {
    (1..=PROMPT_TOKENS).collect::<Vec<_>>()
}

/// Returns a request for the prompt and one more token. The field `user` tells it from probes and
/// the node's requests.
fn request() -> Value {
    json!({"model": "llama", "prompt": (1..=PROMPT_TOKENS + 1).collect::<Vec<_>>(), "user": "client"})
}

fn bodies(engine: &ScriptedEngine) -> Vec<Value> {
    let requests = engine.requests_to(PATH);
    let bodies = requests.iter().map(Request::json);
    bodies.filter(|body| body["user"] == "client").collect()
}

fn source_port(body: &Value) -> Option<u64> {
    body.pointer(SOURCE_FIELD)?["remote_port"].as_u64()
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_gets_the_nodes_source_and_never_that_of_a_client() {
    for front in FRONTS {
        let peers = Peers::start(front, gateway_options()).await;
        let mut forged = request();
        forged[TRANSFER] = json!({"remote_kv_source": {"remote_host": "a", "remote_port": 1}});
        let body = peers.forwarded(&forged).await;
        assert_eq!(source_port(&body), Some(SOURCE_PORT.into()), "{front:?}");
        let source = body.pointer(SOURCE_FIELD).unwrap();
        assert_eq!(source["remote_host"], "127.0.0.1");
        assert!(source["kv_request_id"].is_string());
        assert!(bodies(&peers.source).is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn headers_explain_a_pull() {
    let peers = Peers::start(Front::Router, gateway_options()).await;
    let reply = peers.rig.post(KEY, &request()).await;
    let source = peers.source.address();
    let plan = format!("pull {source}, serve {}", peers.puller.address());
    assert_eq!(reply.header("x-kvindex-plan"), plan);
    assert_eq!(reply.header("x-kvindex-reason"), "pull");
    assert_eq!(reply.header("x-kvindex-matched-tokens"), "0");
    assert_eq!(
        reply.header("x-kvindex-pull-tokens"),
        PROMPT_TOKENS.to_string()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn flag_switches_pulls_off() {
    for front in FRONTS {
        let options = GatewayOptions {
            allows_pulls: false,
            ..gateway_options()
        };
        let peers = Peers::start(front, options).await;
        assert_eq!(peers.forwarded(&request()).await, request(), "{front:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn request_whose_pull_would_seem_to_fail_gets_none() {
    // The picker's requests reach no engine, so each finds the same state.
    let peers = Peers::start(Front::Picker, gateway_options()).await;
    let limit = json!({"max_load_tokens": 0});
    for (field, value) in [
        ("n", json!(2)),
        ("prompt", json!([prompt(), prompt()])),
        ("use_beam_search", json!(true)),
        ("echo", json!(true)),
        ("truncate_prompt_tokens", json!(-1)),
        ("truncation", json!("auto")),
        ("features", json!({})),
        ("content_parts", json!([])),
        ("background", json!(true)),
        ("prompt_logprobs", json!(0)),
        (
            "sampling_params",
            json!({"skip_reading_prefix_cache": true}),
        ),
        ("vllm_xargs", json!({TRANSFER: limit})),
        (TRANSFER, limit),
    ] {
        let mut unsuitable = request();
        unsuitable[field] = value;
        let body = peers.forwarded(&unsuitable).await;
        assert_eq!(source_port(&body), None, "{field}");
    }
    assert!(source_port(&peers.forwarded(&request()).await).is_some());
    // Last, because the picker takes such a request for served.
    let without_path = peers.pick(&[], &request()).await;
    assert_eq!(source_port(&without_path.body), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn picker_pulls_only_while_no_engine_that_the_gateway_may_try_has_other_weights() {
    let peers = Peers::start(Front::Picker, gateway_options()).await;
    let headers = [
        (":path", PATH),
        (LLMD_SOURCE[0], "forged:1"),
        (LLMD_SOURCE[1], "forged:2"),
        (LLMD_SOURCE[2], "forged:3"),
    ];
    let forwarded = peers.pick(&headers, &request()).await;
    let source = peers.source.address().to_string();
    let peer = format!("127.0.0.1:{SOURCE_PORT}");
    for (name, value) in LLMD_SOURCE.into_iter().zip([&peer, &source, &source]) {
        assert_eq!(forwarded.header(name), Some(value.as_str()));
    }
    let puller = peers.puller.address().to_string();
    assert_eq!(forwarded.header(DESTINATION), Some(puller.as_str()));

    let _other = add(&peers.rig, "other", 5730, "v2").await;
    let forwarded = peers.pick(&headers, &request()).await;
    for name in LLMD_SOURCE {
        assert_eq!(forwarded.header(name), None);
    }
    assert_eq!(source_port(&forwarded.body), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn pull_that_brings_nothing_gives_its_source_a_cooldown() {
    let peers = Peers::start(Front::Router, gateway_options()).await;
    peers.puller.answer(PATH, answer(0));
    assert!(source_port(&peers.forwarded(&request()).await).is_some());
    peers.wait_for_failed_pull().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn error_of_a_pull_is_retried_without_it_even_at_the_only_engine() {
    let peers = Peers::start(Front::Router, gateway_options()).await;
    peers.puller.answer_with(PATH, |request| async move {
        match source_port(&request.json()) {
            Some(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
            None => answer(0).into_response(),
        }
    });
    assert_eq!(peers.rig.post(KEY, &request()).await.status, 200);
    let ports: Vec<_> = bodies(&peers.puller).iter().map(source_port).collect();
    assert_eq!(ports, [Some(u64::from(SOURCE_PORT)), None]);
    peers.wait_for_failed_pull().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_for_a_source_is_no_evidence_against_the_engine() {
    let peers = Peers::start(Front::Router, gateway_options()).await;
    peers.puller.hang(PATH);
    let request = request();
    let arrival = async {
        wait::until("the engine has the request", async || {
            !bodies(&peers.puller).is_empty()
        })
        .await;
        let engines = peers.rig.fleet.all();
        let open = engines
            .iter()
            .flat_map(|engine| engine.state.open_attempts());
        open.map(|attempt| attempt.work.blame).collect::<Vec<_>>()
    };
    tokio::select! {
        reply = peers.rig.post(KEY, &request) => panic!("{reply:?}"),
        blames = arrival => assert_eq!(blames, [Blame::Shared]),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn request_whose_engine_downloads_an_image_gets_no_pull() {
    let peers = Peers::start(Front::Picker, gateway_options()).await;
    let rendered = json!({"token_ids": request()["prompt"]});
    peers
        .puller
        .answer("/v1/chat/completions/render", Json(rendered));
    let text = json!({"role": "user", "content": "Look."});
    let link = json!({"type": "image_url", "image_url": {"url": "http://slow"}});
    let image = json!({"role": "user", "content": [link]});
    for (messages, pulls) in [(json!([text, image]), false), (json!([text]), true)] {
        let chat = json!({"model": "llama", "messages": messages});
        let forwarded = peers
            .pick(&[(":path", "/v1/chat/completions")], &chat)
            .await;
        assert_eq!(source_port(&forwarded.body).is_some(), pulls, "{chat}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pull_is_not_judged_if_its_client_leaves_before_the_first_token() {
    let peers = Peers::start(Front::Picker, gateway_options()).await;
    let mut request = request();
    request["stream"] = json!(true);
    // The end of such a request counts as its first token.
    request["max_tokens"] = json!(1);
    let connection = GatewayConnection::open(peers.rig.address).await;
    let mut call = connection.call().await;
    call.send(request_headers(&[("authorization", KEY)]));
    call.send(request_piece(request.to_string(), Stream::Ends));
    assert!(matches!(
        call.next().await,
        Some(FromPicker::RequestHeaders(_))
    ));
    // vLLM sends the headers of a stream before it pulls.
    call.send(response_headers(200));
    while !matches!(call.next().await.unwrap(), FromPicker::ResponseHeaders(_)) {}
    drop((call, connection));

    let pulls = async || {
        let status = peers.rig.client.schedule_status(Default::default()).await;
        let model = status.unwrap().models.remove(0);
        model.pulls.unwrap_or_default()
    };
    // The other one is the cancelled pull of `Peers::start`.
    wait::until("both pulls have ended", async || {
        let pulls = pulls().await;
        pulls.done + pulls.slow + pulls.failed + pulls.unknown == 2
    })
    .await;
    let pulls = pulls().await;
    assert_eq!((pulls.done, pulls.failed), (0, 0));
}
