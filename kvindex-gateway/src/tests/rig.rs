//! A picker or a router with a real index, and engines that do what a request tells them.

use axum::body::{Body, Bytes};
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Json, Router as Routes};
use futures_util::stream;
use kvindex_client::{Client, ClientConfig, v1};
use kvindex_recording::ReservedPort;
use kvindex_server::config::Config;
use kvindex_server::net::listen;
use kvindex_server::{App, RunningApp};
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
use crate::budget::{Budget, MAX_HELD_BYTES};
use crate::picker::{Picker, PickerOptions};
use crate::testbed::{self, Reply, STEP_TIMEOUT};
use crate::{Fleet, Router, RouterOptions};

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

pub(super) struct RigOptions {
    pub(super) explain_headers: bool,
    pub(super) max_held_bytes: usize,
    pub(super) tokenize_timeout: Duration,
}

impl Default for RigOptions {
    fn default() -> Self {
        Self { explain_headers: true, max_held_bytes: MAX_HELD_BYTES, tokenize_timeout: STEP_TIMEOUT }
    }
}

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
    pub(super) async fn start(front: Front, options: RigOptions) -> Self {
        let index_port = ReservedPort::new().unwrap();
        let index = App::start(Config::defaults(), listen(index_port.address()).unwrap()).await.unwrap();
        let config = ClientConfig::new(index.local_addr().to_string()).speculative_ttl(10 * STEP_TIMEOUT);
        let client =
            Client::connect(config.routing_timeout(STEP_TIMEOUT).admin_timeout(STEP_TIMEOUT)).unwrap();
        let listener = bind().await;
        let address = listener.local_addr().unwrap();
        let RigOptions { explain_headers, max_held_bytes, tokenize_timeout } = options;
        let (budget, fleet) = if front == Front::Picker {
            let options =
                PickerOptions { explain_headers, max_held_bytes, tokenize_timeout, ..Default::default() };
            let picker = Picker::new(client.clone(), options);
            tokio::spawn(Arc::clone(&picker).serve(listener, bind().await, pending()));
            (Arc::clone(&picker.budget), Arc::clone(&picker.scheduler.fleet))
        } else {
            let options =
                RouterOptions { explain_headers, max_held_bytes, tokenize_timeout, ..Default::default() };
            let router = Router::new(client.clone(), options);
            tokio::spawn(Arc::clone(&router).serve(listener, pending()));
            (Arc::clone(&router.budget), Arc::clone(router.fleet()))
        };
        let engines = vec![ScriptedEngine::start().await, ScriptedEngine::start().await];
        let rig = Self { front, address, budget, fleet, index: Some(index), index_port, client, engines };
        for engine in &rig.engines {
            rig.register(engine).await;
            rig.announce(engine, 0, &"-".repeat(16)).await;
        }
        until("the front has the engines", || rig.fleet.all().len() == 2).await;
        rig
    }

    pub(super) async fn register(&self, engine: &ScriptedEngine) {
        let (worker_id, address) = (engine.address.clone(), Some(engine.address.clone()));
        let worker = v1::RegisterRequest { worker_id, address, model: "m".into(), ..Default::default() };
        self.client.register(worker).await.unwrap();
    }

    /// Tells the index that an engine has cached a text of whole blocks, without a salt.
    pub(super) async fn announce(&self, engine: &ScriptedEngine, seq: u64, text: &str) {
        let event = v1::PublishEvent {
            r#type: "stored".into(),
            block_hashes: (0..text.len() as u64 / 16).map(|block| 1000 * seq + block + 1).collect(),
            token_ids: text.bytes().map(u32::from).collect(),
            block_size: 16,
            ..Default::default()
        };
        let (worker_id, events) = (engine.address.clone(), vec![event]);
        let batch = v1::PublishRequest { worker_id, generation: 1, seq, events, ..Default::default() };
        self.client.publish(batch).await.unwrap();
    }

    /// Sends a request with a credential, and asks for the explanation.
    pub(super) async fn post(&self, key: &str, body: &Value) -> Reply {
        let headers = [("authorization", key), ("x-kvindex-explain", "1")];
        match self.front {
            Front::Picker => GatewayConnection::open(self.address).await.post(&headers, body).await,
            Front::Router => {
                testbed::post(&format!("http://{}{PATH}", self.address), &headers, body).await.unwrap()
            }
        }
    }

    /// Returns the number of requests that count as load.
    pub(super) fn load(&self) -> u64 {
        self.fleet.all().iter().map(|engine| engine.own_requests()).sum()
    }

    pub(super) fn tokenize_calls(&self) -> usize {
        self.engines.iter().map(|engine| engine.tokenize_calls.load(Ordering::Relaxed)).sum()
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
    let (runtime, began) = (tokio::runtime::Handle::current().metrics(), Instant::now());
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

/// An engine with a token for each byte. Its tokenizer hangs on prompts that start with `slow`. The request's field
/// `answer` may be `never`, `endless` or `invalid`.
pub(super) struct ScriptedEngine {
    pub(super) address: String,
    tokenize_calls: Arc<AtomicUsize>,
    stop: tokio::sync::oneshot::Sender<()>,
    serving: JoinHandle<std::io::Result<()>>,
}

impl ScriptedEngine {
    async fn start() -> Self {
        let (listener, tokenize_calls) = (bind().await, Arc::<AtomicUsize>::default());
        let address = listener.local_addr().unwrap().to_string();
        let routes = Routes::new()
            .route("/tokenize", post(tokenize).with_state(Arc::clone(&tokenize_calls)))
            .route(PATH, post(complete).with_state(address.clone()))
            .layer(DefaultBodyLimit::disable());
        let (stop, stopped) = tokio::sync::oneshot::channel();
        let serving =
            axum::serve(listener, routes).with_graceful_shutdown(async { stopped.await.unwrap_or(()) });
        Self { address, tokenize_calls, stop, serving: tokio::spawn(serving.into_future()) }
    }

    /// Closes the port and all connections.
    pub(super) async fn stop(self) {
        drop(self.stop);
        self.serving.await.unwrap().unwrap();
    }
}

async fn tokenize(State(calls): State<Arc<AtomicUsize>>, Json(request): Json<Value>) -> Json<Value> {
    calls.fetch_add(1, Ordering::Relaxed);
    let text = request["prompt"].as_str().unwrap_or_default();
    if text.starts_with("slow") {
        pending::<()>().await;
    }
    Json(json!({"tokens": text.as_bytes()}))
}

async fn complete(State(address): State<String>, headers: HeaderMap, Json(request): Json<Value>) -> Response {
    let endless = stream::repeat(Ok::<_, Infallible>(Bytes::from(vec![b'.'; 16 << 10])));
    let response = match request["answer"].as_str() {
        _ if headers.get("authorization").is_some_and(|key| key == WRONG_KEY) => {
            StatusCode::UNAUTHORIZED.into_response()
        }
        Some("invalid") => StatusCode::BAD_REQUEST.into_response(),
        Some("never") => pending().await,
        Some("endless") => Body::from_stream(endless).into_response(),
        _ => Json(json!({"choices": []})).into_response(),
    };
    ([(ENGINE, address)], response).into_response()
}
