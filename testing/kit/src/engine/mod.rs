//! An inference engine that does what a test tells it, over real HTTP and real ZeroMQ.
//!
//! A [`ScriptedEngine`] answers HTTP requests by a table of routes that the test may change at any
//! time, and records the requests. Its [`EventSocket`] publishes KV events. Further data-parallel
//! ranks, and engines of which a test needs only the events, are an [`EventSocket`] each.
//!
//! ```text
//! let engine = ScriptedEngine::start();
//! engine.answer("/version", Json(json!({"version": "0.35.0"})));
//! engine.answer_with("/tokenize", async |request| Json(json!({"tokens": [request.body.len()]})));
//! // Register `engine.address()` at a node here.
//! engine.events().wait_for_subscriber().await;
//! engine.events().publish(&[Event::stored(&[7], &[1, 2, 3, 4])]);
//! assert_eq!(engine.requests_to("/tokenize").len(), 0);
//! ```
//!
//! The engine runs on threads of its own, so it works the same in async and in blocking tests.

mod batch;
mod http;
mod sockets;

use std::net::SocketAddr;
use std::sync::Arc;

pub use axum::Json;
pub use axum::body::Body;
pub use axum::http::StatusCode;
pub use axum::response::{IntoResponse, Response};
use serde_json::json;

pub use self::batch::{Batch, Event};
pub use self::http::{OTHER_PATHS, Request};
use self::http::{Script, Server};
pub use self::sockets::{EventSocket, ReplayRequest, ReplaySocket};
use crate::ReservedPort;

/// An engine on loopback ports. It stops when it is dropped.
pub struct ScriptedEngine {
    script: Arc<Script>,
    /// `None` after [`Self::stop_http`].
    server: Option<Server>,
    port: ReservedPort,
    events: EventSocket,
}

impl ScriptedEngine {
    /// Starts an engine that describes itself as vLLM 0.34.0 does: it serves the model `llama`, has
    /// a cache of 4,096 tokens in blocks of 16, and publishes the events of rank 0 on
    /// [`Self::events`].
    pub fn start() -> Self {
        let engine = Self::without_routes();
        let models = json!({"data": [{"id": "llama", "owned_by": "vllm", "parent": null}]});
        let endpoint = format!("tcp://*:{}", engine.events.port());
        let sources = json!({"0": {"publisher": "zmq", "endpoint": endpoint}});
        let metrics = r#"vllm:cache_config_info{block_size="16",kv_cache_size_tokens="4096"} 1"#;
        engine.answer("/v1/models", Json(models));
        engine.answer("/version", Json(json!({"version": "0.34.0"})));
        engine.answer("/kv_event_sources", Json(sources));
        engine.answer("/metrics", metrics);
        engine
    }

    /// Starts an engine that answers every request with status 404.
    pub fn without_routes() -> Self {
        let script = Arc::<Script>::default();
        let port = ReservedPort::new().expect("a free port");
        Self {
            server: Some(Server::start(port.address(), Arc::clone(&script))),
            script,
            port,
            events: EventSocket::start(),
        }
    }

    /// Returns the address of the HTTP server.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// Returns the socket on which rank 0 publishes its events.
    pub fn events(&self) -> &EventSocket {
        &self.events
    }

    /// Answers all requests for `path`, of any method, with `response`: for example a text, a
    /// [`Json`], a [`StatusCode`], or a pair of a status and a body. `path` may be [`OTHER_PATHS`].
    pub fn answer<R>(&self, path: &str, response: R)
    where
        R: IntoResponse + Clone + Send + Sync + 'static,
    {
        self.answer_with(path, move |_| std::future::ready(response.clone()));
    }

    /// Like [`Self::answer`], with a response that `respond` computes. It may wait first, or return
    /// a stream with [`Body::from_stream`]. It must not block, because all requests share one
    /// thread.
    pub fn answer_with<F>(&self, path: &str, respond: impl Fn(Request) -> F + Send + Sync + 'static)
    where
        F: Future<Output: IntoResponse> + Send + 'static,
    {
        self.script.set_route(path, respond);
    }

    /// Accepts requests for `path`, and never answers them.
    pub fn hang(&self, path: &str) {
        self.answer_with(path, |_| std::future::pending::<()>());
    }

    /// Answers all requests that lack the bearer token `key` with status 401.
    pub fn require_key(&self, key: &str) {
        *self.script.authorization.lock() = Some(format!("Bearer {key}"));
    }

    /// Returns the requests that have arrived, answered or not, oldest first.
    pub fn requests(&self) -> Vec<Request> {
        self.script.requests.lock().clone()
    }

    /// Like [`Self::requests`], for one path.
    pub fn requests_to(&self, path: &str) -> Vec<Request> {
        let requests = self.script.requests.lock();
        let matching = requests.iter().filter(|request| request.path() == path);
        matching.cloned().collect()
    }

    /// Closes the HTTP port and all its connections. The port stays reserved, so it refuses
    /// connections.
    pub fn stop_http(&mut self) {
        self.server = None;
    }
}
