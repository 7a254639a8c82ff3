//! The HTTP server of a scripted engine: it records each request and looks its path up in the
//! script.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::thread::JoinHandle;

use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::oneshot;

/// Stands for all paths that have no route of their own.
pub const OTHER_PATHS: &str = "*";

/// A request that an engine has received.
#[derive(Debug, Clone)]
pub struct Request {
    /// The HTTP method.
    pub method: Method,
    /// The path and the query.
    pub uri: Uri,
    /// All headers.
    pub headers: HeaderMap,
    /// The whole body.
    pub body: Bytes,
}

impl Request {
    /// Returns the path, without the query.
    pub fn path(&self) -> &str {
        self.uri.path()
    }

    /// Returns the first value of a header, or an empty text if the request lacks it.
    pub fn header(&self, name: &str) -> &str {
        let value = self.headers.get(name);
        value.map_or("", |value| value.to_str().expect("an ASCII header"))
    }

    /// Returns the body as text. Panics if it is not UTF-8.
    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.body).expect("a UTF-8 body")
    }

    /// Returns the body as JSON. Panics if it is not JSON.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).expect("a JSON body")
    }
}

type Route = Arc<dyn Fn(Request) -> Pin<Box<dyn Future<Output = Response> + Send>> + Send + Sync>;

/// The state that a test shares with the server.
#[derive(Default)]
pub(super) struct Script {
    routes: Mutex<HashMap<String, Route>>,
    /// The value of the `authorization` header that requests must have.
    pub(super) authorization: Mutex<Option<String>>,
    pub(super) requests: Mutex<Vec<Request>>,
}

impl Script {
    pub(super) fn set_route<F>(
        &self,
        path: &str,
        respond: impl Fn(Request) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output: IntoResponse> + Send + 'static,
    {
        let route: Route = Arc::new(move |request| {
            let response = respond(request);
            Box::pin(async move { response.await.into_response() })
        });
        self.routes.lock().insert(path.to_owned(), route);
    }

    fn route(&self, path: &str) -> Option<Route> {
        let routes = self.routes.lock();
        routes.get(path).or(routes.get(OTHER_PATHS)).cloned()
    }

    fn is_authorized(&self, request: &Request) -> bool {
        let required = self.authorization.lock();
        required
            .as_deref()
            .is_none_or(|required| request.header("authorization") == required)
    }
}

async fn respond(
    State(script): State<Arc<Script>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let request = Request {
        method,
        uri,
        headers,
        body,
    };
    // Chosen before the request is recorded: a test that has seen the request may change the route
    // for the next one.
    let route = script.route(request.path());
    let is_authorized = script.is_authorized(&request);
    script.requests.lock().push(request.clone());
    if !is_authorized {
        return StatusCode::UNAUTHORIZED.into_response();
    }
    match route {
        Some(route) => route(request).await,
        None => StatusCode::NOT_FOUND.into_response(),
    }
}

/// A server on a thread of its own. Dropping it closes the port and all connections.
pub(super) struct Server {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Server {
    /// Starts a server, which accepts connections when this returns.
    pub(super) fn start(address: SocketAddr, script: Arc<Script>) -> Self {
        let listener = std::net::TcpListener::bind(address).expect("a reserved port");
        listener.set_nonblocking(true).expect("an open socket");
        let routes = axum::Router::new()
            .fallback(respond)
            .layer(DefaultBodyLimit::disable())
            .with_state(script);
        let (stop, stopped) = oneshot::channel::<()>();
        let serve = async move {
            let listener = tokio::net::TcpListener::from_std(listener).expect("an open socket");
            tokio::spawn(axum::serve(listener, routes).into_future());
            let _ = stopped.await;
        };
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("a runtime");
            runtime.block_on(serve);
        });
        Self {
            stop: Some(stop),
            thread: Some(thread),
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            // The thread has printed its own panic.
            let _ = thread.join();
        }
    }
}
