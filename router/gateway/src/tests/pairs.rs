//! The router calls the two engines of a pair, and ends both halves together. `connectors_test.rs`
//! has their fields.

use kvindex_client::v1::{self, KvConnector};
use kvindex_engines::TRANSFER;
use kvindex_resilience::Blame;
use kvindex_testkit::engine::{IntoResponse, Json, Request, ScriptedEngine, StatusCode};
use kvindex_testkit::http::Response;
use kvindex_testkit::wait;
use serde_json::{Value, json};
use std::future::pending;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Barrier, Notify, watch};

use super::ext_proc::GatewayConnection;
use super::rig::{Front, PATH, Rig, gateway_options};
use crate::{GatewayOptions, Rules};

const KEY: &str = "Bearer key";
const PROMPT_TOKENS: u64 = 64;
const PREFILL_HIT: u64 = 16;

async fn start_router(rules: Rules) -> Rig {
    let options = GatewayOptions {
        always_split: true,
        rules,
        ..gateway_options()
    };
    Rig::without_engines(Front::Router, options).await
}

/// Adds an engine that serves every prompt. Like Mooncake's, a decode engine counts the whole
/// prompt as cached.
async fn add(rig: &Rig, role: &str, connector: KvConnector) -> ScriptedEngine {
    add_with_weights(rig, role, connector, "").await
}

async fn add_with_weights(
    rig: &Rig,
    role: &str,
    connector: KvConnector,
    weights: &str,
) -> ScriptedEngine {
    let engine = ScriptedEngine::without_routes();
    engine.answer("/metrics", "");
    let cached = match role {
        "prefill" => PREFILL_HIT,
        _ => PROMPT_TOKENS,
    };
    engine.answer(PATH, Json(answer(cached)));
    let mut worker = v1::RegisterRequest {
        worker_id: engine.address().to_string(),
        model: "m".into(),
        address: Some(engine.address().to_string()),
        role: Some(role.into()),
        connector: connector.into(),
        weights: weights.into(),
        ..v1::RegisterRequest::default()
    };
    match connector {
        KvConnector::Sglang => {
            worker.set_engine(v1::EngineKind::Sglang);
            engine.answer("/model_info", Json(json!({"is_generation": true})));
        }
        KvConnector::Offloading => worker.peer_port = 5710,
        _ => {}
    }
    let count = rig.fleet.all().len();
    rig.client.register(worker).await.unwrap();
    rig.fleet.refresh().await.unwrap();
    wait::until("the router has the engine", async || {
        rig.fleet.all().len() > count
    })
    .await;
    engine
}

fn answer(cached: u64) -> Value {
    let details = json!({"cached_tokens": cached});
    let usage = json!({"prompt_tokens": PROMPT_TOKENS, "completion_tokens": 1, "prompt_tokens_details": details});
    json!({"choices": [], "usage": usage, TRANSFER: null})
}

fn request() -> Value {
    json!({"model": "m", "prompt": (0..PROMPT_TOKENS).collect::<Vec<_>>()})
}

async fn send(rig: &Rig) -> Response {
    wait::within_timeout("the router answers", rig.post(KEY, &request())).await
}

fn is_probe(request: &Request) -> bool {
    request.json()["prompt"] == "a"
}

/// Returns the bodies of the clients' requests at an engine.
fn bodies(engine: &ScriptedEngine) -> Vec<Value> {
    let mut requests = engine.requests_to(PATH);
    requests.retain(|request| !is_probe(request));
    requests.iter().map(Request::json).collect()
}

/// The requests that an engine has got and will never answer.
struct Unanswered {
    /// Each open request has a receiver.
    open: watch::Sender<()>,
    arrival: Arc<Notify>,
}

impl Unanswered {
    /// Makes an engine wait for its peer for ever. Like SGLang, it rejects probes, because they
    /// have no room.
    fn at(engine: &ScriptedEngine) -> Self {
        let open = watch::Sender::new(());
        let arrival = Arc::new(Notify::new());
        let shared = open.clone();
        let shared_arrival = Arc::clone(&arrival);
        engine.answer_with(PATH, move |request| {
            let shared = shared.clone();
            let arrival = Arc::clone(&shared_arrival);
            async move {
                if !is_probe(&request) {
                    let _handle = shared.subscribe();
                    arrival.notify_one();
                    pending::<()>().await;
                }
                StatusCode::BAD_REQUEST
            }
        });
        Self { open, arrival }
    }

    async fn wait_for(&self, count: usize) {
        wait::until(format!("{count} requests are open"), async || {
            wait::equal(self.open.receiver_count(), count)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_connector_serves_without_an_object_in_the_response_and_the_hit_is_the_prefill_engines()
 {
    for (connector, link) in [
        (KvConnector::Unspecified, None),
        (KvConnector::Nixl, None),
        (KvConnector::SharedStore, None),
        // No node has read its id.
        (KvConnector::Mooncake, None),
        (
            KvConnector::Offloading,
            Some("/kv_transfer_params/remote_prefiller/remote_port"),
        ),
        (KvConnector::Sglang, Some("/bootstrap_room")),
    ] {
        let rig = start_router(Rules::default()).await;
        let prefill = add(&rig, "prefill", connector).await;
        let decode = add(&rig, "decode", connector).await;
        let reply = send(&rig).await;
        assert_eq!(reply.status, 200, "{connector:?}: {}", reply.text());
        let plan = pair_plan(&prefill, &decode);
        assert_eq!(reply.header("x-kvindex-plan"), plan);
        assert_eq!(bodies(&prefill).len(), 1, "{connector:?}");
        let arrived = bodies(&decode).remove(0);
        match link {
            Some(field) => assert!(arrived.pointer(field).is_some(), "{arrived}"),
            None => assert_eq!(arrived, request(), "{connector:?}"),
        }
        let hits = rig.client.hits(v1::HitsRequest::default()).await.unwrap();
        let expected = PREFILL_HIT as f64 / PROMPT_TOKENS as f64;
        assert_eq!(hits.models[0].hit_rate, Some(expected), "{connector:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sglang_halves_are_open_at_the_same_time() {
    let rig = start_router(Rules::default()).await;
    let room = Arc::new(Barrier::new(2));
    let mut engines = Vec::new();
    for role in ["prefill", "decode"] {
        let engine = add(&rig, role, KvConnector::Sglang).await;
        let room = Arc::clone(&room);
        engine.answer_with(PATH, move |request| {
            let room = Arc::clone(&room);
            async move {
                if !is_probe(&request) {
                    room.wait().await;
                }
                Json(json!({"choices": [], "from": role}))
            }
        });
        engines.push(engine);
    }
    assert!(send(&rig).await.text().contains("decode"));
}

#[tokio::test(flavor = "multi_thread")]
async fn sglang_half_is_aborted_when_the_other_fails_and_the_client_gets_that_error() {
    for roles in [["prefill", "decode"], ["decode", "prefill"]] {
        for status in [StatusCode::BAD_REQUEST, StatusCode::INTERNAL_SERVER_ERROR] {
            let rig = start_router(Rules::default()).await;
            let failing = add(&rig, roles[0], KvConnector::Sglang).await;
            let waiting = add(&rig, roles[1], KvConnector::Sglang).await;
            let unanswered = Unanswered::at(&waiting);
            let arrival = Arc::clone(&unanswered.arrival);
            failing.answer_with(PATH, move |request| {
                let arrival = Arc::clone(&arrival);
                async move {
                    if !is_probe(&request) {
                        arrival.notified().await;
                    }
                    status
                }
            });
            assert_eq!(send(&rig).await.status, status.as_u16(), "{roles:?}");
            unanswered.wait_for(0).await;
            assert_eq!(bodies(&waiting).len(), 1, "{roles:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sglang_halves_are_aborted_when_the_client_leaves_and_their_silence_is_no_evidence() {
    let rig = start_router(Rules::default()).await;
    let prefill = add(&rig, "prefill", KvConnector::Sglang).await;
    let decode = add(&rig, "decode", KvConnector::Sglang).await;
    let halves = [Unanswered::at(&prefill), Unanswered::at(&decode)];
    let arrival = async {
        for half in &halves {
            half.wait_for(1).await;
        }
        for engine in rig.fleet.all() {
            assert_eq!(engine.state.open_attempts()[0].work.blame, Blame::Shared);
        }
    };
    tokio::select! {
        reply = send(&rig) => panic!("{reply:?}"),
        () = arrival => {}
    }
    for half in &halves {
        half.wait_for(0).await;
    }
    wait::until("the engines have no load", async || rig.load() == 0).await;
}

/// Engines of which the first one that gets a request of a client is faulty.
#[derive(Clone, Default)]
struct FaultyFirst {
    /// The position of that engine.
    faulty: Arc<OnceLock<usize>>,
    /// Whether a healthy engine has got a request.
    is_replaced: watch::Sender<bool>,
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    Error,
    Hang,
}

impl FaultyFirst {
    fn script(&self, engine: &ScriptedEngine, position: usize, fault: Fault) {
        let shared = self.clone();
        engine.answer_with(PATH, move |request| {
            if !is_probe(&request) && *shared.faulty.get_or_init(|| position) != position {
                shared.is_replaced.send_replace(true);
            }
            let is_faulty = shared.faulty.get() == Some(&position);
            async move {
                match fault {
                    _ if !is_faulty => Json(answer(0)).into_response(),
                    Fault::Error => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
                    Fault::Hang => pending().await,
                }
            }
        });
    }

    /// Makes the other half of the pair wait for a healthy peer, as SGLang does, while it works for
    /// other clients.
    fn script_peer(&self, engine: &ScriptedEngine) {
        let steps = AtomicU64::new(0);
        engine.answer_with("/metrics", move |_| {
            let steps = steps.fetch_add(1, Ordering::Relaxed);
            std::future::ready(format!("vllm:iteration_tokens_total_count {steps}\n"))
        });
        let is_replaced = self.is_replaced.clone();
        engine.answer_with(PATH, move |request| {
            let mut is_replaced = is_replaced.subscribe();
            async move {
                if !is_probe(&request) {
                    is_replaced.wait_for(|is_so| *is_so).await.unwrap();
                }
                Json(answer(0))
            }
        });
    }
}

/// Sends a stream to three engines, of which one with the role `doubled` is faulty.
async fn assert_only_faulty_half_is_replaced(
    connector: KvConnector,
    [doubled, single]: [&str; 2],
    fault: Fault,
) {
    let case = format!("{connector:?}, {fault:?} at {doubled}");
    let mut rules = Rules::default();
    if matches!(fault, Fault::Hang) {
        rules.stall = Duration::ZERO;
        rules.eject_after = Duration::from_secs(1);
    }
    let rig = start_router(rules).await;
    let script = FaultyFirst::default();
    let only = add(&rig, single, connector).await;
    if connector == KvConnector::Sglang {
        script.script_peer(&only);
    }
    let mut engines = Vec::new();
    for position in 0..2 {
        let engine = add(&rig, doubled, connector).await;
        script.script(&engine, position, fault);
        engines.push(engine);
    }
    let mut streamed = request();
    streamed["stream"] = true.into();
    let reply = wait::within_timeout(&case, rig.post(KEY, &streamed)).await;
    assert_eq!(reply.status, 200, "{case}");
    let plan = reply.header("x-kvindex-plan");
    assert!(plan.contains(&only.address().to_string()), "{case}: {plan}");
    let tried = engines.iter().map(|engine| bodies(engine).len());
    assert_eq!(tried.into_iter().collect::<Vec<_>>(), [1, 1], "{case}");
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_replaces_only_the_half_that_has_failed() {
    for connector in [KvConnector::Offloading, KvConnector::Sglang] {
        for roles in [["prefill", "decode"], ["decode", "prefill"]] {
            assert_only_faulty_half_is_replaced(connector, roles, Fault::Error).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sglang_request_leaves_a_decode_engine_that_hangs_and_keeps_the_only_prefill_engine() {
    let roles = ["decode", "prefill"];
    assert_only_faulty_half_is_replaced(KvConnector::Sglang, roles, Fault::Hang).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sglang_decode_engine_gets_no_prompt_without_a_prefill_engine() {
    let rig = start_router(Rules::default()).await;
    let decode = add(&rig, "decode", KvConnector::Sglang).await;
    let reply = send(&rig).await;
    assert_eq!(reply.status, 503);
    assert!(reply.text().contains("no prefill engine"), "{reply:?}");
    assert!(bodies(&decode).is_empty());
}

fn pair_plan(prefill: &ScriptedEngine, decode: &ScriptedEngine) -> String {
    format!("prefill {}, decode {}", prefill.address(), decode.address())
}

#[tokio::test(flavor = "multi_thread")]
async fn engines_with_other_weights_form_no_pair_with_or_without_a_node() {
    for connector in [
        KvConnector::Unspecified,
        KvConnector::Nixl,
        KvConnector::Mooncake,
        KvConnector::Offloading,
        KvConnector::SharedStore,
        KvConnector::Sglang,
    ] {
        let mut rig = start_router(Rules::default()).await;
        let old_prefill = add_with_weights(&rig, "prefill", connector, "v1").await;
        let decode = add_with_weights(&rig, "decode", connector, "v2").await;
        let alone = send(&rig).await;
        if connector == KvConnector::Sglang {
            assert_eq!(alone.status, 503);
            assert!(alone.text().contains("may not form a pair"), "{alone:?}");
            assert!(bodies(&decode).is_empty());
        } else {
            assert_eq!(alone.status, 200, "{connector:?}");
            assert_eq!(bodies(&decode), [request()], "{connector:?}");
        }
        let prefill = add_with_weights(&rig, "prefill", connector, "v2").await;
        let mut plans = Vec::new();
        for _ in 0..3 {
            plans.push(send(&rig).await.header("x-kvindex-plan").to_owned());
        }
        let _port = rig.index.take().unwrap().stop().await;
        for _ in 0..3 {
            plans.push(send(&rig).await.header("x-kvindex-plan").to_owned());
        }
        assert_eq!(
            plans,
            vec![pair_plan(&prefill, &decode); 6],
            "{connector:?}"
        );
        assert!(bodies(&old_prefill).is_empty(), "{connector:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_does_not_replace_a_prefill_engine_by_one_with_other_weights() {
    let rig = start_router(Rules::default()).await;
    let other = add_with_weights(&rig, "prefill", KvConnector::Nixl, "v1").await;
    let failing = add_with_weights(&rig, "prefill", KvConnector::Nixl, "v2").await;
    failing.answer(PATH, StatusCode::INTERNAL_SERVER_ERROR);
    let decode = add_with_weights(&rig, "decode", KvConnector::Nixl, "v2").await;
    assert_eq!(send(&rig).await.status, 200);
    assert_eq!(bodies(&failing).len(), 1);
    assert_eq!(bodies(&decode), [request()]);
    assert!(bodies(&other).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn picker_names_only_a_prefill_engine_with_equal_weights() {
    let options = GatewayOptions {
        always_split: true,
        ..gateway_options()
    };
    let rig = Rig::without_engines(Front::Picker, options).await;
    let named_prefill = async || {
        let connection = GatewayConnection::open(rig.address).await;
        let headers = [(":path", PATH), ("authorization", KEY)];
        let forwarded = connection.pick(&headers, &request()).await;
        forwarded.header("x-prefiller-host-port").map(str::to_owned)
    };
    let _old = add_with_weights(&rig, "prefill", KvConnector::Nixl, "v1").await;
    let _decode = add_with_weights(&rig, "decode", KvConnector::Nixl, "v2").await;
    assert_eq!(named_prefill().await, None);
    let new = add_with_weights(&rig, "prefill", KvConnector::Nixl, "v2").await;
    assert_eq!(named_prefill().await, Some(new.address().to_string()));
}

#[tokio::test(flavor = "multi_thread")]
async fn engines_with_an_adapter_from_other_paths_form_no_pair_with_or_without_a_node() {
    let mut rig = start_router(Rules::default()).await;
    let mut engines = Vec::new();
    for (role, path) in [("prefill", "/old"), ("prefill", "/new"), ("decode", "/new")] {
        let engine = add(&rig, role, KvConnector::Nixl).await;
        let adapter = json!({"id": "sql", "parent": "m", "root": path});
        engine.answer("/v1/models", Json(json!({"data": [{"id": "m"}, adapter]})));
        engines.push(engine);
    }
    wait::until("the router has the adapters", async || {
        let all = rig.fleet.all();
        all.iter().all(|engine| engine.model.has_adapter("sql"))
    })
    .await;
    let mut for_adapter = request();
    for_adapter["model"] = "sql".into();
    for number in 0..12 {
        if number == 6 {
            rig.index.take().unwrap().stop().await;
        }
        for_adapter["prompt"][0] = number.into();
        let reply = rig.post(KEY, &for_adapter).await;
        let plan = pair_plan(&engines[1], &engines[2]);
        assert_eq!(reply.header("x-kvindex-plan"), plan);
    }
}
