//! The HTTP routes: OpenAI's completions and models, and a health check.

use axum::body::Body;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router as Routes};
use bytes::Bytes;
use kvindex_client::{Answer, Client, PromptTokens};
use serde_json::{Value, json};
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use crate::choose::{Choice, choose};
use crate::fleet::{Backend, BestMatch, Fleet, best_matches, candidates};
use crate::forward::{ForwardError, Forwarder, RANK, with_load_guards, without_hop_by_hop};
use crate::tokens::tokens_of;

/// Maximum number of engines tried for a request.
const MAX_ATTEMPTS: usize = 3;

/// Maximum size of a request: a million tokens of text and some images.
const MAX_BODY: usize = 64 << 20;

/// Headers in which InferNex's proxies expect the chosen pair, as `host:port`.
const PREFILL: HeaderName = HeaderName::from_static("x-openfuyao-prefill-pod-address-port");
const DECODE: HeaderName = HeaderName::from_static("x-openfuyao-decode-pod-address-port");

/// vLLM's field for the source of a prompt's blocks. Only set by the router.
const TRANSFER: &str = "kv_transfer_params";

/// Request fields that select an engine's peer or rank. Removed from client requests, because only the router may set
/// them. vLLM's fields for blocks and encoded images, and SGLang's for prefill-decode pairs.
const RESERVED_FIELDS: [&str; 7] = [
    TRANSFER,
    "ec_transfer_params",
    "bootstrap_host",
    "bootstrap_port",
    "bootstrap_room",
    "bootstrap_pair_key",
    "data_parallel_rank",
];

/// Response headers that explain the choice: the worker, its matched tokens, and, if the index gave no answer, the
/// reason.
const WORKER: HeaderName = HeaderName::from_static("x-kvindex-worker");
const MATCHED: HeaderName = HeaderName::from_static("x-kvindex-matched-tokens");
const UNKNOWN: HeaderName = HeaderName::from_static("x-kvindex-unknown");

/// Options of the router.
#[derive(Debug, Clone)]
pub struct RouterOptions {
    /// Proxy that calls the pair of a prefill-decode group, as `host:port`; it gets the pair in headers. `None`: the
    /// router calls both engines.
    pub proxy: Option<String>,
    /// Maximum time until an engine's response starts; without streaming that is the whole response. After it, the
    /// engine is excluded for a while and one other is tried.
    pub answer_timeout: Duration,
}

impl Default for RouterOptions {
    fn default() -> Self {
        Self { proxy: None, answer_timeout: Duration::from_secs(600) }
    }
}

/// The router.
#[derive(Debug)]
pub struct Router {
    client: Client,
    fleet: Arc<Fleet>,
    forward: Forwarder,
    options: RouterOptions,
}

/// The choice for one request, and the data behind it.
struct Route {
    choice: Choice,
    engines: HashMap<String, Backend>,
    matches: HashMap<String, BestMatch>,
    prompt_tokens: u64,
}

impl Route {
    /// Returns the worker's matched tokens, weighted by trust.
    fn cached_tokens(&self, worker: &str) -> u64 {
        self.matches.get(worker).map_or(0, |held| held.tokens)
    }

    /// Returns the data-parallel rank with the match, or `None` if nothing matched and the engine may choose.
    fn rank(&self, worker: &str) -> Option<u32> {
        self.matches.get(worker).filter(|held| held.tokens > 0).map(|held| held.row.dp_rank)
    }

    /// Returns the number of prompt tokens that the worker has to compute.
    fn to_compute(&self, worker: &str) -> u64 {
        self.prompt_tokens.saturating_sub(self.cached_tokens(worker))
    }
}

impl Router {
    /// Creates a router on the index of `client`. Serve it with [`Self::routes`].
    #[must_use]
    pub fn new(client: Client, options: RouterOptions) -> Arc<Self> {
        let fleet = Fleet::new(client.clone());
        Arc::new(Self { client, fleet, forward: Forwarder::new(options.answer_timeout), options })
    }

    /// Returns the list of engines.
    #[must_use]
    pub fn fleet(&self) -> &Arc<Fleet> {
        &self.fleet
    }

    /// Returns the HTTP routes. Must be called inside a tokio runtime: starts a task that refreshes the list of
    /// engines.
    pub fn routes(self: &Arc<Self>) -> Routes {
        tokio::spawn(Arc::clone(&self.fleet).refresh_loop());
        Routes::new()
            .route("/v1/chat/completions", post(complete))
            .route("/v1/completions", post(complete))
            .route("/v1/models", get(models))
            .route("/healthz", get(async || "ok\n"))
            .layer(DefaultBodyLimit::max(MAX_BODY))
            .with_state(Arc::clone(self))
    }

    /// Selects the engines for a request; `None` if there are none. The second value is an error if the index gave no
    /// answer; the request is routed anyway.
    async fn route(
        &self,
        prompt: Option<&PromptTokens>,
        tokens: u64,
        model: &str,
    ) -> (Option<Route>, Result<(), String>) {
        let engines = self.fleet.of_model(model);
        let mut index_status = Ok(());
        let matches = match prompt {
            None => {
                index_status = Err("cannot get the prompt's token ids".to_owned());
                HashMap::new()
            }
            Some(prompt) => match self.client.match_tokens(prompt).await {
                Answer::Known(answer) => best_matches(answer.workers),
                Answer::Unknown { reason } => {
                    index_status = Err(reason.to_string());
                    HashMap::new()
                }
            },
        };
        let route = choose(tokens, &candidates(&engines, &matches)).map(|choice| {
            let engines = engines.into_iter().map(|engine| (engine.worker.clone(), engine)).collect();
            Route { choice, engines, matches, prompt_tokens: tokens }
        });
        (route, index_status)
    }

    /// Counts the prompt as cached at the chosen engines until they report it.
    fn record_routed(&self, route: &Route, prompt: Option<&PromptTokens>) -> RoutedGuard {
        let (workers, sends_rank) = match &route.choice {
            Choice::Single(worker) => (vec![worker], true),
            Choice::Pair { prefill, decode } => (vec![prefill, decode], self.options.proxy.is_none()),
        };
        // Without a given rank, an engine chooses one itself, and the router cannot know which.
        let has_known_rank = |worker: &&String| {
            let chooses = route.engines.get(*worker).is_some_and(Backend::has_ranks);
            !chooses || sends_rank && route.rank(worker).is_some()
        };
        let workers = workers.into_iter().filter(has_known_rank);
        let rows = workers.filter_map(|worker| Some((prompt?, route.matches.get(worker)?)));
        let choices = rows.map(|(prompt, held)| self.client.routed(prompt.message(), &held.row)).collect();
        RoutedGuard { client: self.client.clone(), choices }
    }

    /// Sends the whole request to one engine.
    async fn forward_single(
        &self,
        call: &Call,
        route: &Route,
        worker: &str,
    ) -> Result<Response, ForwardError> {
        let engine = engine_of(route, worker)?;
        let guard = engine.add_request(route.to_compute(worker));
        let rank = route.rank(worker);
        let sent = self.forward.send(engine, &call.path, &call.headers, call.body.clone(), rank).await;
        sent.inspect_err(|error| exclude_on_error(engine, error))
            .map(|answer| with_load_guards(answer, vec![guard]))
    }

    /// Sends vLLM's two requests: the prefill engine computes the prompt and returns where its blocks can be read, then
    /// the decode engine continues.
    async fn forward_pair(
        &self,
        call: &Call,
        route: &Route,
        (prefill, decode): (&str, &str),
    ) -> Result<Response, ForwardError> {
        let (first, second) = (engine_of(route, prefill)?, engine_of(route, decode)?);
        let mut headers = call.headers.clone();
        insert(&mut headers, PREFILL, &first.address);
        insert(&mut headers, DECODE, &second.address);
        let mut guard = first.add_request(route.to_compute(prefill));
        let decoding = second.add_request(0);
        if let Some(proxy) = &self.options.proxy {
            let proxy = first.with_address(proxy);
            let sent = self.forward.send(&proxy, &call.path, &headers, call.body.clone(), None).await;
            // No retry: another pair would use the same proxy, and the error does not tell which engine failed.
            let sent = sent.map_err(|error| ForwardError { max_retries: 0, ..error })?;
            return Ok(with_load_guards(sent, vec![guard, decoding]));
        }
        let body = Bytes::from(prefill_request(&call.request).to_string());
        let sent = self.forward.send(first, &call.path, &headers, body, route.rank(prefill)).await;
        let computed = sent.inspect_err(|error| exclude_on_error(first, error))?;
        if !computed.status().is_success() {
            // Return the engine's own error, for example for a prompt that is too long.
            return Ok(computed);
        }
        let transfer = transfer_of(computed, &first.worker).await?;
        guard.mark_prefilled();
        drop(guard);
        let mut request = call.request.clone();
        if let Some(fields) = request.as_object_mut() {
            fields.insert(TRANSFER.into(), transfer);
        }
        let body = Bytes::from(request.to_string());
        let sent = self.forward.send(second, &call.path, &headers, body, route.rank(decode)).await;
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

fn engine_of<'a>(route: &'a Route, worker: &str) -> Result<&'a Backend, ForwardError> {
    let gone =
        || ForwardError { max_retries: usize::MAX, reason: format!("{worker} is no longer registered") };
    route.engines.get(worker).ok_or_else(gone)
}

/// Returns the prefill request: computes the prompt and keeps its blocks for the decode engine.
fn prefill_request(request: &Value) -> Value {
    let mut request = request.clone();
    if let Some(fields) = request.as_object_mut() {
        fields.insert("max_tokens".into(), json!(1));
        fields.insert("stream".into(), json!(false));
        for field in ["stream_options", "min_tokens", "max_completion_tokens"] {
            fields.remove(field);
        }
        let params = json!({"do_remote_decode": true, "do_remote_prefill": false});
        fields.insert(TRANSFER.into(), params);
    }
    request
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

/// Removes headers that only the router may set. A client could use them to choose an engine, or the host that an
/// engine connects to.
fn remove_reserved_headers(headers: &mut HeaderMap) {
    let is_reserved = |name: &&HeaderName| {
        let name = name.as_str();
        name == RANK.as_str() || name.starts_with("x-openfuyao-") && name.ends_with("-pod-address-port")
    };
    let reserved: Vec<HeaderName> = headers.keys().filter(is_reserved).cloned().collect();
    for name in reserved {
        headers.remove(name);
    }
}

fn insert(headers: &mut HeaderMap, name: HeaderName, value: &str) {
    // Skip values that are not valid in a header.
    if let Ok(value) = HeaderValue::from_str(value) {
        headers.insert(name, value);
    }
}

/// Routed prompts that are withdrawn on drop: the engine refused the request, or the client disconnected before the
/// answer.
struct RoutedGuard {
    client: Client,
    choices: Vec<kvindex_client::Routed>,
}

impl Drop for RoutedGuard {
    fn drop(&mut self) {
        self.choices.drain(..).for_each(|choice| self.client.not_routed(choice));
    }
}

/// A client's request.
struct Call {
    path: String,
    headers: HeaderMap,
    body: Bytes,
    request: Value,
}

fn error_response(status: StatusCode, message: impl Into<String>) -> Response {
    let kind = if status.is_client_error() { "invalid_request_error" } else { "server_error" };
    let error = json!({"error": {"message": message.into(), "type": kind, "code": status.as_u16()}});
    (status, Json(error)).into_response()
}

async fn complete(
    State(router): State<Arc<Router>>,
    uri: Uri,
    headers: HeaderMap,
    mut body: Bytes,
) -> Response {
    let mut request: Value = match serde_json::from_slice(&body) {
        Ok(request) => request,
        Err(error) => {
            return error_response(StatusCode::BAD_REQUEST, format!("the body is not valid JSON: {error}"));
        }
    };
    // First remove hop-by-hop headers: a `connection` header of the client must not remove the router's own headers
    // later.
    let mut headers = without_hop_by_hop(&headers);
    remove_reserved_headers(&mut headers);
    if let Some(fields) = request.as_object_mut() {
        let original_len = fields.len();
        fields.retain(|name, _| !RESERVED_FIELDS.contains(&name.as_str()));
        if fields.len() < original_len {
            body = Bytes::from(request.to_string());
        }
    }
    let Some(model) = request.get("model").and_then(Value::as_str).map(str::to_owned) else {
        return error_response(StatusCode::BAD_REQUEST, "model: is required and must be a string");
    };
    let call = Call { path: uri.path().to_owned(), headers, body, request };
    let ids = tokens_of(&router.forward, &router.fleet.of_model(&model), &call.request).await;
    let tokens = ids.as_ref().map_or(0, |ids| ids.len() as u64);
    let prompt = ids.map(|ids| PromptTokens::new(model.as_str(), &ids)).map(|prompt| {
        match call.request.get("cache_salt").and_then(Value::as_str) {
            Some(salt) => prompt.cache_salt(salt),
            None => prompt,
        }
    });
    let mut failed = format!("no engine serves model {model:?}, or none is reachable");
    let mut left = MAX_ATTEMPTS;
    while left > 0 {
        let (route, index_status) = router.route(prompt.as_ref(), tokens, &model).await;
        let Some(route) = route else { break };
        let mut routed = router.record_routed(&route, prompt.as_ref());
        let (worker, sent) = match &route.choice {
            Choice::Single(worker) => (worker, router.forward_single(&call, &route, worker).await),
            Choice::Pair { prefill, decode } => {
                (prefill, router.forward_pair(&call, &route, (prefill, decode)).await)
            }
        };
        if sent.as_ref().is_ok_and(|answer| answer.status().is_success()) {
            routed.choices.clear();
        }
        match sent {
            Ok(answer) => return with_route_headers(answer, &route, worker, index_status),
            Err(failure) => {
                failed = failure.reason;
                left = (left - 1).min(failure.max_retries);
            }
        }
    }
    error_response(StatusCode::SERVICE_UNAVAILABLE, failed)
}

/// Adds the headers that explain the choice.
fn with_route_headers(
    mut answer: Response<Body>,
    route: &Route,
    worker: &str,
    index_status: Result<(), String>,
) -> Response {
    let headers = answer.headers_mut();
    insert(headers, WORKER, worker);
    insert(headers, MATCHED, &route.cached_tokens(worker).to_string());
    if let Err(reason) = index_status {
        insert(headers, UNKNOWN, &reason);
    }
    if let Choice::Pair { prefill, decode } = &route.choice {
        for (name, worker) in [(PREFILL, prefill), (DECODE, decode)] {
            if let Some(engine) = route.engines.get(worker) {
                insert(headers, name, &engine.address);
            }
        }
    }
    answer
}

async fn models(State(router): State<Arc<Router>>) -> Json<Value> {
    let models: BTreeSet<String> = router.fleet.all().into_iter().map(|engine| engine.model).collect();
    let data: Vec<Value> = models
        .into_iter()
        .map(|id| json!({"id": id, "object": "model", "owned_by": "kvindex-router"}))
        .collect();
    Json(json!({"object": "list", "data": data}))
}
