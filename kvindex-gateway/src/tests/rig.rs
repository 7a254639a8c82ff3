//! A picker or a router with a real index, and engines that do what a request tells them.

use axum::body::{Body, Bytes};
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router as Routes};
use futures_util::stream;
use kvindex_client::{Client, ClientConfig, v1};
use kvindex_net::listen;
use kvindex_server::config::Config;
use kvindex_server::{App, RunningApp};
use kvindex_testkit::ReservedPort;
use serde_json::{Value, json};
use std::convert::Infallible;
use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use super::ext_proc::GatewayConnection;
use crate::budget::Budget;
use crate::picker::{Picker, PickerOptions};
use crate::{Fleet, GatewayOptions, Router, RouterOptions};
use kvindex_demo::testbed::{self, Reply, STEP_TIMEOUT};

pub(super) const PATH: &str = "/v1/completions";
/// The engines refuse this credential, and accept all others.
pub(super) const WRONG_KEY: &str = "Bearer wrong";
/// Response header with the address of the engine.
pub(super) const ENGINE: &str = "x-engine";

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Front {
    Picker,
    Router,
}

pub(super) const FRONTS: [Front; 2] = [Front::Picker, Front::Router];

pub(super) struct Rig {
    pub(super) front: Front,
    pub(super) address: SocketAddr,
    pub(super) budget: Arc<Budget>,
    pub(super) fleet: Arc<Fleet>,
    pub(super) index: Option<RunningApp>,
    pub(super) index_port: ReservedPort,
    pub(super) client: Client,
    pub(super) engines: Vec<ScriptedEngine>,
}

impl Rig {
    /// Starts a front with two engines, whose ids are their addresses.
    pub(super) async fn start(front: Front, options: GatewayOptions) -> Self {
        let index_port = ReservedPort::new().unwrap();
        let index = App::start(Config::defaults(), listen(index_port.address()).unwrap())
            .await
            .unwrap();
        let config = ClientConfig::new(index.local_addr().to_string());
        let client = Client::connect(
            config
                .routing_timeout(STEP_TIMEOUT)
                .admin_timeout(STEP_TIMEOUT),
        )
        .unwrap();
        let (address, budget, fleet) = start_front(front, &client, options).await;
        let engines = vec![ScriptedEngine::start().await, ScriptedEngine::start().await];
        let rig = Self {
            front,
            address,
            budget,
            fleet,
            index: Some(index),
            index_port,
            client,
            engines,
        };
        for engine in &rig.engines {
            rig.register(engine).await;
            rig.announce(engine, 0, &"-".repeat(16)).await;
        }
        until("the front has the engines", || rig.fleet.all().len() == 2).await;
        rig
    }

    /// Replaces the front with a new one, which remembers nothing: another replica.
    pub(super) async fn use_new_front(&mut self) {
        (self.address, self.budget, self.fleet) =
            start_front(self.front, &self.client, gateway_options()).await;
        until("the front has the engines", || self.fleet.all().len() == 2).await;
    }

    pub(super) async fn register(&self, engine: &ScriptedEngine) {
        let worker_id = engine.address.clone();
        let address = Some(engine.address.clone());
        let worker = v1::RegisterRequest {
            worker_id,
            address,
            model: "m".into(),
            ..Default::default()
        };
        self.client.register(worker).await.unwrap();
    }

    /// Tells the index that an engine has cached a text of whole blocks, without a salt.
    pub(super) async fn announce(&self, engine: &ScriptedEngine, seq: u64, text: &str) {
        let event = v1::PublishEvent {
            r#type: v1::EventType::Stored.into(),
            block_hashes: (0..text.len() as u64 / 16)
                .map(|block| 1000 * seq + block + 1)
                .collect(),
            token_ids: text.bytes().map(u32::from).collect(),
            block_size: 16,
            ..Default::default()
        };
        let worker_id = engine.address.clone();
        let events = vec![event];
        let batch = v1::PublishRequest {
            worker_id,
            generation: 1,
            seq,
            events,
            ..Default::default()
        };
        self.client.publish(batch).await.unwrap();
    }

    /// Sends a request with a credential, and asks for the explanation.
    pub(super) async fn post(&self, key: &str, body: &Value) -> Reply {
        self.post_to(PATH, &[("authorization", key)], body).await
    }

    /// Like [`Rig::post`], with any path and headers. A front reports the end of a request in the background. This waits
    /// until the node knows it, so that the next choice does not race with the report.
    pub(super) async fn post_to(
        &self,
        path: &str,
        headers: &[(&str, &str)],
        body: &Value,
    ) -> Reply {
        let reply = self.post_beside_others(path, headers, body).await;
        let began = Instant::now();
        while self.index.is_some() && self.load_at_node().await > 0 {
            assert!(
                began.elapsed() < STEP_TIMEOUT,
                "the node does not learn that the request has ended"
            );
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        reply
    }

    /// Like [`Rig::post_to`], for a test that keeps other requests open.
    pub(super) async fn post_beside_others(
        &self,
        path: &str,
        headers: &[(&str, &str)],
        body: &Value,
    ) -> Reply {
        let headers = [headers, &[("x-kvindex-explain", "1")]].concat();
        match self.front {
            Front::Picker => {
                GatewayConnection::open(self.address)
                    .await
                    .post(path, &headers, body)
                    .await
            }
            Front::Router => {
                testbed::post(&format!("http://{}{path}", self.address), &headers, body)
                    .await
                    .unwrap()
            }
        }
    }

    async fn load_at_node(&self) -> u64 {
        let status = self
            .client
            .schedule_status(v1::ScheduleStatusRequest::default())
            .await
            .unwrap();
        status
            .models
            .iter()
            .flat_map(|model| &model.engines)
            .map(|engine| engine.requests)
            .sum()
    }

    /// Returns the condition of an engine, as the front sees it.
    pub(super) fn condition(&self, engine: &ScriptedEngine) -> &'static str {
        let known = self
            .fleet
            .all()
            .into_iter()
            .find(|known| known.address.authority == engine.address);
        known.unwrap().condition_name()
    }

    /// Returns the number of requests that count as load.
    pub(super) fn load(&self) -> u64 {
        self.fleet
            .all()
            .iter()
            .map(|engine| engine.state.own_requests())
            .sum()
    }

    pub(super) fn tokenize_calls(&self) -> usize {
        self.engines
            .iter()
            .map(|engine| engine.script.tokenize_calls.load(Ordering::Relaxed))
            .sum()
    }
}

async fn start_front(
    front: Front,
    client: &Client,
    gateway: GatewayOptions,
) -> (SocketAddr, Arc<Budget>, Arc<Fleet>) {
    let listener = bind().await;
    let address = listener.local_addr().unwrap();
    let pipeline = if front == Front::Picker {
        let picker = Picker::new(
            client.clone(),
            PickerOptions {
                gateway,
                fallbacks: 1,
                ..Default::default()
            },
        );
        tokio::spawn(Arc::clone(&picker).serve(listener, bind().await, pending()));
        Arc::clone(&picker.pipeline)
    } else {
        let router = Router::new(
            client.clone(),
            RouterOptions {
                gateway,
                ..Default::default()
            },
        );
        tokio::spawn(Arc::clone(&router).serve(listener, None, pending()));
        Arc::clone(&router.pipeline)
    };
    (
        address,
        Arc::clone(&pipeline.budget),
        Arc::clone(&pipeline.fleet),
    )
}

/// Returns options with which a busy machine does not change the routing, and responses explain it.
pub(super) fn gateway_options() -> GatewayOptions {
    GatewayOptions {
        tokenize_timeout: STEP_TIMEOUT,
        explain_headers: true,
        ..GatewayOptions::default()
    }
}

/// Returns a request for a text.
pub(super) fn prompt(text: &str) -> Value {
    json!({"model": "m", "prompt": text})
}

/// Returns `request` with one more field.
pub(super) fn with(mut request: Value, name: &str, value: &str) -> Value {
    request[name] = value.into();
    request
}

pub(super) async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < STEP_TIMEOUT, "timed out: {what}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Waits until all threads of the runtime are parked. A task that spins prevents that.
pub(super) fn wait_until_idle() {
    let runtime = tokio::runtime::Handle::current().metrics();
    let began = Instant::now();
    let is_parked = |worker| runtime.worker_park_unpark_count(worker) % 2 == 1;
    while !(0..runtime.num_workers()).all(is_parked) {
        assert!(began.elapsed() < STEP_TIMEOUT, "the runtime is not idle");
        // Not tokio's timer, which would wake a thread.
        std::thread::sleep(Duration::from_millis(2));
    }
}

async fn bind() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.unwrap()
}

/// An engine with a token for each byte, which renders only texts. Its tokenizer hangs on prompts that start with `slow`.
/// The request's field `answer` may be `never`, `endless` or `invalid`.
pub(super) struct ScriptedEngine {
    pub(super) address: String,
    pub(super) script: Arc<Script>,
    stop: tokio::sync::oneshot::Sender<()>,
    serving: JoinHandle<std::io::Result<()>>,
}

/// What a test can change about an engine, and see of it.
#[derive(Default)]
pub(super) struct Script {
    address: String,
    tokenize_calls: AtomicUsize,
    pub(super) prompts: AtomicUsize,
    /// The tokenizer waits while a test holds this lock.
    pub(super) tokenizer: tokio::sync::Mutex<()>,
    /// The status and the body with which all prompts fail.
    pub(super) failure: parking_lot::Mutex<Option<(u16, &'static str)>>,
    pub(super) last_credential: parking_lot::Mutex<String>,
    pub(super) metrics: parking_lot::Mutex<&'static str>,
}

impl Script {
    /// Returns the id of all its responses.
    fn response_id(&self) -> String {
        self.address.replace("127.0.0.1:", "resp_")
    }
}

impl ScriptedEngine {
    async fn start() -> Self {
        let listener = bind().await;
        let address = listener.local_addr().unwrap().to_string();
        let script = Arc::new(Script {
            address: address.clone(),
            ..Script::default()
        });
        let routes = [PATH, "/v1/responses", "/v1/messages", "/v1/embeddings"]
            .into_iter()
            .fold(Routes::new(), |routes, path| {
                routes.route(path, post(complete))
            })
            .route("/tokenize", post(tokenize))
            .route(
                &format!("/v1/responses/{}", script.response_id()),
                get(async || "{}"),
            )
            .route(
                "/metrics",
                get(async |State(script): State<Arc<Script>>| *script.metrics.lock()),
            )
            .layer(DefaultBodyLimit::disable())
            .with_state(Arc::clone(&script));
        let (stop, stopped) = tokio::sync::oneshot::channel();
        let serving = axum::serve(listener, routes)
            .with_graceful_shutdown(async { stopped.await.unwrap_or(()) });
        Self {
            address,
            script,
            stop,
            serving: tokio::spawn(serving.into_future()),
        }
    }

    /// Closes the port and all connections.
    pub(super) async fn stop(self) {
        drop(self.stop);
        self.serving.await.unwrap().unwrap();
    }
}

async fn tokenize(State(script): State<Arc<Script>>, Json(request): Json<Value>) -> Json<Value> {
    script.tokenize_calls.fetch_add(1, Ordering::Relaxed);
    drop(script.tokenizer.lock().await);
    let text = request["prompt"].as_str().unwrap_or_default();
    if text.starts_with("slow") {
        pending::<()>().await;
    }
    Json(json!({"tokens": text.as_bytes()}))
}

async fn complete(
    State(script): State<Arc<Script>>,
    headers: HeaderMap,
    Json(request): Json<Value>,
) -> Response {
    script.prompts.fetch_add(1, Ordering::Relaxed);
    let credential = headers
        .get("authorization")
        .map_or("", |key| key.to_str().unwrap());
    *script.last_credential.lock() = credential.into();
    if let Some((status, body)) = *script.failure.lock() {
        return (
            StatusCode::from_u16(status).unwrap(),
            [(ENGINE, script.address.clone())],
            body,
        )
            .into_response();
    }
    let endless = stream::repeat(Ok::<_, Infallible>(Bytes::from(vec![b'.'; 16 << 10])));
    let response = match request["answer"].as_str() {
        _ if credential == WRONG_KEY => StatusCode::UNAUTHORIZED.into_response(),
        Some("invalid") => StatusCode::BAD_REQUEST.into_response(),
        Some("never") => pending().await,
        Some("endless") => Body::from_stream(endless).into_response(),
        _ => Json(json!({"id": script.response_id(), "choices": []})).into_response(),
    };
    ([(ENGINE, script.address.clone())], response).into_response()
}
