//! The reference router and its HTTP routes: OpenAI's completions and models, and a health check.

use axum::extract::{DefaultBodyLimit, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router as Routes};
use bytes::Bytes;
use kvindex_client::Client;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::fleet::{Backend, Fleet};
use crate::forward::{ForwardError, Forwarder, inspect_body, with_load_guards, without_hop_by_hop};
use crate::headers::{DECODE, MATCHED, PREFILL, UNKNOWN, WORKER, is_reserved};
use crate::request::{MAX_BODY, RequestBody, TRANSFER, error_body};
use crate::route::{Route, RouteTarget, Scheduler};
use crate::tokens::TOKENIZE_TIMEOUT;

/// Maximum number of engines tried for a request.
const MAX_ATTEMPTS: usize = 3;

/// Options of the router.
#[derive(Debug, Clone)]
pub struct RouterOptions {
    /// Proxy that calls the pair of a prefill-decode group, as `host:port`; it gets the pair in headers. `None`: the
    /// router calls both engines.
    pub proxy: Option<String>,
    /// Maximum time until an engine's response starts; without streaming that is the whole response. After it, the
    /// engine is excluded for a while and one other is tried.
    pub answer_timeout: Duration,
    /// Time for which a request waits for its token ids.
    pub tokenize_timeout: Duration,
}

impl Default for RouterOptions {
    fn default() -> Self {
        Self { proxy: None, answer_timeout: Duration::from_secs(600), tokenize_timeout: TOKENIZE_TIMEOUT }
    }
}

/// The router.
#[derive(Debug)]
pub struct Router {
    scheduler: Scheduler,
    forward: Forwarder,
    options: RouterOptions,
}

impl Router {
    /// Creates a router on the index of `client`. Serve it with [`Self::routes`].
    #[must_use]
    pub fn new(client: Client, options: RouterOptions) -> Arc<Self> {
        let scheduler = Scheduler::new(client, options.tokenize_timeout);
        Arc::new(Self { scheduler, forward: Forwarder::new(options.answer_timeout), options })
    }

    /// Returns the list of engines.
    #[must_use]
    pub fn fleet(&self) -> &Arc<Fleet> {
        &self.scheduler.fleet
    }

    /// Returns the HTTP routes. Must be called inside a tokio runtime: starts a task that refreshes the list of
    /// engines.
    pub fn routes(self: &Arc<Self>) -> Routes {
        tokio::spawn(Arc::clone(&self.scheduler.fleet).refresh_loop());
        Routes::new()
            .route("/v1/chat/completions", post(complete))
            .route("/v1/completions", post(complete))
            .route("/v1/models", get(models))
            .route("/healthz", get(async || "ok\n"))
            .layer(DefaultBodyLimit::max(MAX_BODY))
            .with_state(Arc::clone(self))
    }

    /// Sends the whole request to one engine.
    async fn forward_single(&self, call: &Call, target: &RouteTarget) -> Result<Response, ForwardError> {
        let (engine, rank, guard) = (&target.engine, target.rank(), target.add_request(call.tokens));
        let sent = self.forward.send(engine, &call.path, &call.headers, call.body.clone(), rank).await;
        sent.inspect_err(|error| exclude_on_error(engine, error))
            .map(|answer| with_load_guards(answer, vec![guard]))
    }

    /// Sends vLLM's two requests: the prefill engine computes the prompt and returns where its blocks can be read, then
    /// the decode engine continues.
    async fn forward_pair(
        &self,
        call: &Call,
        prefill: &RouteTarget,
        decode: &RouteTarget,
    ) -> Result<Response, ForwardError> {
        let (first, second) = (&prefill.engine, &decode.engine);
        let mut headers = call.headers.clone();
        insert(&mut headers, PREFILL, &first.address);
        insert(&mut headers, DECODE, &second.address);
        let guard = prefill.add_request(call.tokens);
        let decoding = decode.add_request(0);
        if let Some(proxy) = &self.options.proxy {
            let proxy = first.with_address(proxy);
            let sent = self.forward.send(&proxy, &call.path, &headers, call.body.clone(), None).await;
            // No retry: another pair would use the same proxy, and the error does not tell which engine failed.
            let sent = sent.map_err(|error| ForwardError { max_retries: 0, ..error })?;
            return Ok(with_load_guards(sent, vec![guard, decoding]));
        }
        let body = prefill_request(call.request.clone());
        let sent = self.forward.send(first, &call.path, &headers, body, prefill.rank()).await;
        let computed = sent.inspect_err(|error| exclude_on_error(first, error))?;
        if !computed.status().is_success() {
            // Return the engine's own error, for example for a prompt that is too long.
            return Ok(computed);
        }
        let transfer = transfer_of(computed, &first.worker).await?;
        drop(guard);
        let mut request = call.request.clone();
        request.set(TRANSFER, transfer.to_string());
        let body = request.to_bytes();
        let sent = self.forward.send(second, &call.path, &headers, body, decode.rank()).await;
        sent.inspect_err(|error| exclude_on_error(second, error))
            .map(|answer| with_load_guards(answer, vec![decoding]))
    }
}

/// Excludes the engine, unless the connection broke during the request: the next one may work.
fn exclude_on_error(engine: &Backend, error: &ForwardError) {
    if error.max_retries > 0 {
        engine.exclude();
    }
}

/// Returns the prefill request: computes the prompt and keeps its blocks for the decode engine.
fn prefill_request(mut request: RequestBody) -> Bytes {
    request.set("max_tokens", "1");
    request.set("stream", "false");
    request.set(TRANSFER, r#"{"do_remote_decode": true, "do_remote_prefill": false}"#);
    for field in ["stream_options", "min_tokens", "max_completion_tokens"] {
        request.remove(field);
    }
    request.to_bytes()
}

/// Reads the `kv_transfer_params` from the prefill engine's response.
async fn transfer_of(computed: Response, worker: &str) -> Result<Value, ForwardError> {
    let broken = |reason: String| ForwardError { max_retries: 0, reason: format!("{worker}: {reason}") };
    let bytes = axum::body::to_bytes(computed.into_body(), MAX_BODY).await;
    let bytes = bytes.map_err(|error| broken(error.to_string()))?;
    let mut answer: Value = serde_json::from_slice(&bytes).map_err(|error| broken(error.to_string()))?;
    match answer.get_mut(TRANSFER).map(Value::take) {
        Some(params) if params.is_object() => Ok(params),
        _ => Err(broken(
            "its response has no kv_transfer_params: configure it for disaggregated prefill".into(),
        )),
    }
}

fn remove_reserved_headers(headers: &mut HeaderMap) {
    let reserved: Vec<HeaderName> =
        headers.keys().filter(|name| is_reserved(name.as_str())).cloned().collect();
    for name in reserved {
        headers.remove(name);
    }
}

fn insert(headers: &mut HeaderMap, name: &'static str, value: &str) {
    // Skip values that are not valid in a header.
    if let Ok(value) = HeaderValue::from_str(value) {
        headers.insert(name, value);
    }
}

/// A client's request.
#[derive(Clone)]
struct Call {
    path: String,
    headers: HeaderMap,
    body: Bytes,
    request: RequestBody,
    /// Length of the prompt.
    tokens: u64,
}

fn error_response(status: StatusCode, message: &str) -> Response {
    (status, Json(error_body(status.as_u16(), message))).into_response()
}

async fn complete(State(router): State<Arc<Router>>, uri: Uri, headers: HeaderMap, body: Bytes) -> Response {
    let request = match RequestBody::parse(&body) {
        Ok(request) => request,
        Err(error) => return error_response(StatusCode::BAD_REQUEST, &error),
    };
    let Some(model) = request.get::<String>("model") else {
        return error_response(StatusCode::BAD_REQUEST, "model: is required and must be a string");
    };
    // First remove hop-by-hop headers: a `connection` header of the client must not remove the router's own headers
    // later.
    let mut headers = without_hop_by_hop(&headers);
    remove_reserved_headers(&mut headers);
    let (scheduler, authorization) =
        (&router.scheduler, headers.get("authorization").map(HeaderValue::as_bytes));
    let matched = scheduler.match_prompt(&request, authorization, &scheduler.fleet.of_model(&model)).await;
    let body = request.changed_text().unwrap_or(body);
    let call = Call { path: uri.path().to_owned(), headers, body, request, tokens: matched.tokens };
    let mut failed = format!("no engine serves model {model:?}, or none is reachable");
    let mut left = MAX_ATTEMPTS;
    while left > 0
        && let Some(route) = scheduler.choose(&matched, &scheduler.fleet.of_model(&model))
    {
        let routed =
            scheduler.record(&matched, &route, route.decode.is_none() || router.options.proxy.is_none());
        let mut call = call.clone();
        if scheduler.needs_report(&matched, &route) {
            call.request.request_report();
            call.body = call.request.to_bytes();
        }
        let sent = match &route.decode {
            None => router.forward_single(&call, &route.prefill).await,
            Some(decode) => router.forward_pair(&call, &route.prefill, decode).await,
        };
        match sent {
            Ok(mut answer) => {
                if answer.status().is_success()
                    && let Some(mut reporter) = routed.confirm()
                {
                    answer = inspect_body(answer, move |piece| reporter.read(piece));
                }
                return with_route_headers(answer, &route, matched.blind);
            }
            Err(failure) => {
                failed = failure.reason;
                left = (left - 1).min(failure.max_retries);
            }
        }
    }
    error_response(StatusCode::SERVICE_UNAVAILABLE, &failed)
}

/// Adds the headers that explain the choice.
fn with_route_headers(mut answer: Response, route: &Route, blind: Option<&str>) -> Response {
    let headers = answer.headers_mut();
    insert(headers, WORKER, &route.prefill.engine.worker);
    insert(headers, MATCHED, &route.prefill.candidate.cached.to_string());
    if let Some(reason) = blind {
        insert(headers, UNKNOWN, reason);
    }
    if let Some(decode) = &route.decode {
        insert(headers, PREFILL, &route.prefill.engine.address);
        insert(headers, DECODE, &decode.engine.address);
    }
    answer
}

async fn models(State(router): State<Arc<Router>>) -> Json<Value> {
    let models: BTreeSet<String> = router.fleet().all().iter().map(|engine| engine.model.clone()).collect();
    let data: Vec<Value> = models
        .into_iter()
        .map(|id| json!({"id": id, "object": "model", "owned_by": "kvindex-router"}))
        .collect();
    Json(json!({"object": "list", "data": data}))
}
