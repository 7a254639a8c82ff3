//! The reference router and its HTTP routes: OpenAI's completions and models, and a health check.

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri};
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Extension, Json, Router as Routes};
use bytes::Bytes;
use futures_util::StreamExt;
use hyper::body::Body as _;
use kvindex_client::Client;
use kvindex_server::net::HostPort;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::oneshot;

use crate::address::AddressForm;
use crate::block_buffer::BlockBuffer;
use crate::budget::{Budget, Lease, MAX_HELD_BYTES, Wait};
use crate::caller::CREDENTIAL_HEADERS;
use crate::fleet::{Backend, Fleet};
use crate::forward::{ForwardError, Forwarder, inspect_body, with_load_guards, without_hop_by_hop};
use crate::headers::{DECODE, MATCHED, PREFILL, UNKNOWN, WORKER, is_reserved};
use crate::large_work;
use crate::request::{MAX_BODY, MAX_MODEL_BYTES, RequestBody, TRANSFER, body_too_large};
use crate::route::{MatchedPrompt, Route, RouteTarget, RoutedGuard, Scheduler};
use crate::server::{Server, error_response};
use crate::supervisor::Supervisor;
use crate::tokens::TOKENIZE_TIMEOUT;

/// Maximum number of engines tried for a request.
const MAX_ATTEMPTS: usize = 3;

/// Options of the router.
#[derive(Debug, Clone)]
pub struct RouterOptions {
    /// Proxy that calls the pair of a prefill-decode group; it gets the pair in headers. `None`: the
    /// router calls both engines.
    pub proxy: Option<HostPort>,
    /// Maximum time until an engine's response starts; without streaming that is the whole response. After it, the
    /// engine is excluded for a while and one other is tried. At most [`IDLE_TIMEOUT`](crate::IDLE_TIMEOUT).
    pub answer_timeout: Duration,
    /// Time for which a request waits for its token ids.
    pub tokenize_timeout: Duration,
    /// Whether accepted requests get headers that explain the choice. They show engines and cached prefixes.
    pub explain_headers: bool,
    /// Memory for connections, requests and unread responses.
    pub max_held_bytes: usize,
}

impl Default for RouterOptions {
    fn default() -> Self {
        Self {
            proxy: None,
            answer_timeout: Duration::from_secs(600),
            tokenize_timeout: TOKENIZE_TIMEOUT,
            explain_headers: false,
            max_held_bytes: MAX_HELD_BYTES,
        }
    }
}

/// The router.
#[derive(Debug)]
pub struct Router {
    scheduler: Scheduler,
    forward: Forwarder,
    pub(crate) budget: Arc<Budget>,
    options: RouterOptions,
}

impl Router {
    /// Creates a router on the index of `client`.
    #[must_use]
    pub fn new(client: Client, options: RouterOptions) -> Arc<Self> {
        let scheduler = Scheduler::new(client, options.tokenize_timeout, AddressForm::HostPort);
        let budget = Budget::new(options.max_held_bytes);
        Arc::new(Self { scheduler, forward: Forwarder::new(options.answer_timeout), budget, options })
    }

    /// Returns the list of engines.
    #[must_use]
    pub fn fleet(&self) -> &Arc<Fleet> {
        &self.scheduler.fleet
    }

    /// Serves clients on `listener`. After `shutdown` has resolved, it returns when the last response has ended.
    ///
    /// # Errors
    /// If a background task fails.
    pub async fn serve(
        self: Arc<Self>,
        listener: TcpListener,
        shutdown: impl Future<Output = ()>,
    ) -> anyhow::Result<()> {
        let mut supervisor = Supervisor::default();
        supervisor.spawn("worker list", Arc::clone(self.fleet()).refresh_loop(|| {}));
        let routes = Routes::new()
            .route("/v1/chat/completions", post(complete))
            .route("/v1/completions", post(complete))
            .route("/v1/models", get(models))
            .route("/healthz", get(async || "ok\n"))
            .with_state(Arc::clone(&self));
        let server = Server { routes, tls: None, budget: Arc::clone(&self.budget) };
        supervisor.run(&self.scheduler.client, server.serve(listener, shutdown)).await
    }

    /// Sends a request to the best engine, and to others while that fails.
    async fn route(&self, call: Call, model: &str, matched: MatchedPrompt, lease: &Lease) -> Response {
        let scheduler = &self.scheduler;
        let mut failed = format!("no engine serves model {model:?}, or none is reachable");
        let mut left = MAX_ATTEMPTS;
        let mut kept = Some((call, matched));
        while left > 0
            && let Some((call, matched)) = &kept
            && let Some(route) = scheduler.choose(matched, &scheduler.fleet.of_model(model))
        {
            let routed =
                scheduler.record(matched, &route, route.decode.is_none() || self.options.proxy.is_none());
            let mut call = call.clone();
            if scheduler.needs_report(matched, &route) {
                call.request.request_report();
                call.body = call.request.to_bytes();
            }
            lease.hold(call.held_bytes(&route) + matched.held_bytes());
            lease.wait_for(Wait::Engine);
            let blind = matched.blind;
            let release_unless_cheap = || {
                // Only a retry after a timeout needs the request now. That must not cost other requests their memory.
                if self.budget.held_bytes() > self.budget.max_bytes() / 4 {
                    kept = None;
                    lease.hold(0);
                }
            };
            let sent = self.forward_call(call, &route, release_unless_cheap).await;
            match sent {
                Ok(answer) => return self.pass_on(answer, routed, &route, blind),
                Err(failure) => {
                    let worker = &route.prefill.engine.worker;
                    let decode = route.decode.as_ref().map(|decode| &decode.engine.worker);
                    let is_body_kept = kept.is_some();
                    tracing::warn!(worker, decode, is_body_kept, error = failure.reason, "forwarding failed");
                    failed = failure.reason;
                    left = (left - 1).min(failure.max_retries);
                }
            }
        }
        error_response(503, &failed)
    }

    /// Returns an engine's response for the client.
    fn pass_on(
        &self,
        mut answer: Response,
        routed: RoutedGuard,
        route: &Route,
        blind: Option<&str>,
    ) -> Response {
        let Some(routed) = self.scheduler.check_response(routed, answer.status().as_u16()) else {
            return answer;
        };
        if let Some(mut reporter) = self.scheduler.confirm(routed) {
            answer = inspect_body(answer, move |piece| reporter.read(piece));
        }
        if self.options.explain_headers { with_route_headers(answer, route, blind) } else { answer }
    }

    /// Sends a request to the engines of `route`. Calls `on_written` when the last of them has been sent the body.
    async fn forward_call(
        &self,
        call: Call,
        route: &Route,
        on_written: impl FnOnce(),
    ) -> Result<Response, ForwardError> {
        let (writing, written) = oneshot::channel();
        let mut sending = pin!(async move {
            match &route.decode {
                None => self.forward_single(call, &route.prefill, writing).await,
                Some(decode) => self.forward_pair(call, &route.prefill, decode, writing).await,
            }
        });
        tokio::select! {
            // First, because a failure to connect drops the body too.
            biased;
            sent = &mut sending => return sent,
            _ = written => on_written(),
        }
        sending.await
    }

    /// Sends the whole request to one engine.
    async fn forward_single(
        &self,
        mut call: Call,
        target: &RouteTarget,
        writing: WriteGuard,
    ) -> Result<Response, ForwardError> {
        let (engine, rank, guard) = (&target.engine, target.rank(), target.add_request(call.tokens));
        let body = call.take_body(writing);
        let sent = self.forward.send(engine, &call.path, &call.headers, body, rank).await;
        sent.inspect_err(|error| exclude_on_error(engine, error))
            .map(|answer| with_load_guards(answer, vec![guard]))
    }

    /// Sends vLLM's two requests: the prefill engine computes the prompt and returns where its blocks can be read, then
    /// the decode engine continues.
    async fn forward_pair(
        &self,
        mut call: Call,
        prefill: &RouteTarget,
        decode: &RouteTarget,
        writing: WriteGuard,
    ) -> Result<Response, ForwardError> {
        let (first, second) = (&prefill.engine, &decode.engine);
        let mut headers = call.headers.clone();
        insert(&mut headers, PREFILL, &first.address);
        insert(&mut headers, DECODE, &second.address);
        let guard = prefill.add_request(call.tokens);
        let decoding = decode.add_request(0);
        if let Some(proxy) = &self.options.proxy {
            let (proxy, body) = (first.with_address(proxy), call.take_body(writing));
            let sent = self.forward.send(&proxy, &call.path, &headers, body, None).await;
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
        let transfer = transfer_of(computed).await?;
        drop(guard);
        call.request.set(TRANSFER, transfer.to_string());
        call.body = call.request.to_bytes();
        let body = call.take_body(writing);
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
async fn transfer_of(computed: Response) -> Result<Value, ForwardError> {
    let broken =
        |reason: String| ForwardError { max_retries: 0, reason: format!("the prefill engine: {reason}") };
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
    /// Length of the body that the client sent. `request` keeps it in memory.
    received_bytes: usize,
    /// Length of the prompt.
    tokens: u64,
}

/// Dropped when a body has been written.
type WriteGuard = oneshot::Sender<()>;

/// A body on its way to an engine. hyper drops it when it has written the last byte.
struct OutgoingBody {
    text: Bytes,
    _writing: WriteGuard,
}

impl AsRef<[u8]> for OutgoingBody {
    fn as_ref(&self) -> &[u8] {
        &self.text
    }
}

impl Call {
    /// Returns the body for the last engine, and keeps no reference to its memory.
    fn take_body(&mut self, writing: WriteGuard) -> Bytes {
        self.request = RequestBody::default();
        Bytes::from_owner(OutgoingBody { text: std::mem::take(&mut self.body), _writing: writing })
    }

    /// Returns the memory of the request while it is at the engines of `route`.
    fn held_bytes(&self, route: &Route) -> usize {
        let copies = usize::from(self.request.is_changed()) + usize::from(route.decode.is_some());
        self.received_bytes + copies * self.body.len() + 2 * self.request.overhead_bytes()
    }
}

/// Reads a client's body, and counts it in the lease as it arrives. An error is a status and a text.
async fn read_body(body: Body, lease: &Lease) -> Result<Bytes, (u16, String)> {
    if body.size_hint().lower() > MAX_BODY as u64 {
        return Err((413, body_too_large()));
    }
    let (mut pieces, mut text) = (body.into_data_stream(), BlockBuffer::default());
    while let Some(piece) = pieces.next().await {
        let piece = piece.map_err(|error| (400, format!("the body is incomplete: {error}")))?;
        if text.len() + piece.len() > MAX_BODY {
            return Err((413, body_too_large()));
        }
        text.push(&piece);
        lease.hold(text.held_bytes());
    }
    Ok(text.take_after(&[]).into())
}

async fn complete(
    State(router): State<Arc<Router>>,
    Extension(lease): Extension<Arc<Lease>>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Response {
    let response = handle(&router, &lease, &uri, &headers, body).await;
    lease.hold(0);
    lease.wait_for(Wait::Engine);
    response.unwrap_or_else(|(status, message)| error_response(status, &message))
}

async fn handle(
    router: &Router,
    lease: &Lease,
    uri: &Uri,
    headers: &HeaderMap,
    body: Body,
) -> Result<Response, (u16, String)> {
    let body = read_body(body, lease).await?;
    let request =
        large_work::run(body.len(), || RequestBody::parse(&body)).await.map_err(|error| (400, error))?;
    let Some(model) = request.model() else {
        return Err((
            400,
            format!("model: is required and must be a string of at most {MAX_MODEL_BYTES} bytes"),
        ));
    };
    // First remove hop-by-hop headers: a `connection` header of the client must not remove the router's own headers
    // later.
    let mut headers = without_hop_by_hop(headers);
    remove_reserved_headers(&mut headers);
    let engines = router.fleet().of_model(&model);
    let matched = router.scheduler.match_prompt(&request, credentials(&headers), &engines).await;
    let (received_bytes, body) = (body.len(), request.changed_text().unwrap_or(body));
    let call =
        Call { path: uri.path().to_owned(), headers, body, request, received_bytes, tokens: matched.tokens };
    Ok(router.route(call, &model, matched, lease).await)
}

fn credentials(headers: &HeaderMap) -> HeaderMap {
    let named = headers.iter().filter(|(name, _)| CREDENTIAL_HEADERS.contains(&name.as_str()));
    named.map(|(name, value)| (name.clone(), value.clone())).collect()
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
