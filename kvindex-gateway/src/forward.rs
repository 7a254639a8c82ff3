//! Forwards requests to engines. Response bodies are streamed.

use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri, header};
use axum::response::Response;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use std::time::Duration;
use tokio_stream::StreamExt;

use crate::fleet::{Backend, LoadGuard};
use crate::headers::RANK;
use crate::server::BUFFER_BYTES;

/// Connection timeout. Short, so that another engine is tried soon.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Time for which an idle connection is reused. vLLM closes it after five seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// Hop-by-hop headers (RFC 9110, 7.6.1), which are not forwarded. Headers named by `connection` are removed too.
const HOP_BY_HOP: [HeaderName; 10] = [
    header::HOST,
    header::CONNECTION,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::CONTENT_LENGTH,
    header::UPGRADE,
];

/// HTTP client for all engines.
#[derive(Debug, Clone)]
pub(crate) struct Forwarder {
    client: Client<HttpConnector, Body>,
    /// Maximum time until an engine's response starts.
    timeout: Duration,
}

/// A failed request to an engine.
#[derive(Debug)]
pub(crate) struct ForwardError {
    /// Maximum number of other engines to try. Unlimited if the request was not sent. One after a timeout: the engine
    /// stops the request when the connection closes, but a request this slow would time out at every engine. None if
    /// the connection broke during the request.
    pub(crate) max_retries: usize,
    /// For the client, so it does not name the engine.
    pub(crate) reason: String,
}

impl Forwarder {
    pub(crate) fn new(timeout: Duration) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        connector.set_nodelay(true);
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .http1_max_buf_size(BUFFER_BYTES)
            .build(connector);
        Self { client, timeout }
    }

    /// Returns status and body for a GET request; `None` if they do not arrive in time. Marks an engine as down if it accepts
    /// no connection.
    pub(crate) async fn get(
        &self,
        engine: &Backend,
        path: &str,
        max_bytes: usize,
    ) -> Option<(StatusCode, Bytes)> {
        let call = async {
            let response = self.client.get(uri(engine, path).ok()?).await;
            if response.as_ref().is_err_and(|error| error.is_connect()) {
                engine.set_down();
            }
            let (head, body) = response.ok()?.into_parts();
            Some((head.status, axum::body::to_bytes(Body::new(body), max_bytes).await.ok()?))
        };
        tokio::time::timeout(self.timeout, call).await.ok()?
    }

    /// Sends a request to an engine. Returns once the response's headers have arrived.
    pub(crate) async fn send(
        &self,
        engine: &Backend,
        path: &str,
        headers: &HeaderMap,
        body: Bytes,
        rank: Option<u32>,
    ) -> Result<Response, ForwardError> {
        let uri = uri(engine, path).map_err(|error| ForwardError {
            max_retries: usize::MAX,
            reason: format!("the engine has no usable address: {error}"),
        })?;
        let mut request = Request::new(Body::from(body));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = uri;
        *request.headers_mut() = headers.clone();
        request.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if let Some(rank) = rank {
            request.headers_mut().insert(RANK, HeaderValue::from(rank));
        }
        let answer = tokio::time::timeout(self.timeout, self.client.request(request)).await;
        let answer = answer.map_err(|_| ForwardError {
            max_retries: 1,
            reason: format!("the engine gave no answer within {} s", self.timeout.as_secs_f64()),
        })?;
        let answer = answer.map_err(|error| ForwardError {
            max_retries: if error.is_connect() { usize::MAX } else { 0 },
            reason: format!("the engine gave no answer: {error}"),
        })?;
        let (mut head, body) = answer.into_parts();
        head.headers = without_hop_by_hop(&head.headers);
        Ok(Response::from_parts(head, Body::new(body)))
    }
}

fn uri(engine: &Backend, path: &str) -> Result<Uri, axum::http::Error> {
    Uri::builder().scheme("http").authority(engine.address.as_str()).path_and_query(path).build()
}

pub(crate) fn without_hop_by_hop(headers: &HeaderMap) -> HeaderMap {
    let mut passed = headers.clone();
    let named = headers.get_all(header::CONNECTION).iter().filter_map(|value| value.to_str().ok());
    for name in named.flat_map(|names| names.split(',')) {
        passed.remove(name.trim());
    }
    for name in HOP_BY_HOP {
        passed.remove(name);
    }
    passed
}

/// Wraps the response so that the engines' load is released when its body ends or the client disconnects.
pub(crate) fn with_load_guards(response: Response, mut guards: Vec<LoadGuard>) -> Response {
    inspect_body(response, move |_| guards.iter_mut().for_each(LoadGuard::mark_prefilled))
}

/// Calls `inspect` for each piece of the body, and drops it with the body.
pub(crate) fn inspect_body(response: Response, mut inspect: impl FnMut(&[u8]) + Send + 'static) -> Response {
    response.map(|body| {
        Body::from_stream(body.into_data_stream().map(move |piece| piece.inspect(|piece| inspect(piece))))
    })
}
