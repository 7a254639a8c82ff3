//! HTTP/JSON routes, with the same calls and messages as gRPC.

use axum::extract::{Path, Query, State};
use axum::http::{StatusCode, header};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post};
use axum::{Extension, Json, Router};
use std::convert::Infallible;
use std::sync::Arc;

use kvindex_proto::v1;
use serde::Deserialize;
use tokio_stream::{Stream, StreamExt};

use super::Api;
use super::arrived::Arrived;
use super::body::{JsonBody, JsonEvents, JsonQuery};
use super::error::{ApiError, ApiErrorKind, ErrorBody};
use super::openapi;
use super::schedule::call_name;
use crate::access::{Caller, Right};

type JsonResult<T> = Result<Json<T>, ApiError>;

/// Returns the routes of all calls. New routes must be added to `openapi.rs` too, which a test checks.
pub(super) fn router(api: &Arc<Api>) -> Router {
    Router::new()
        .route("/v1/match", post(find))
        .route("/v1/match_batch", post(find_batch))
        .route("/v1/explain", post(explain))
        .route("/v1/workers", get(list_workers).post(register))
        // Ids may contain slashes.
        .route("/v1/workers/{*worker_id}", delete(unregister))
        .route("/v1/tokenize", post(tokenize))
        .route("/v1/clear", post(clear))
        .route("/v1/drain", post(drain))
        .route("/v1/hot", get(hot_prefixes))
        .route("/v1/hits", get(hits))
        .route("/v1/report_route", post(report_route))
        .route("/v1/schedule", post(schedule).get(schedule_status))
        .route("/v1/report_progress", post(report_progress))
        .route("/v1/publish", post(publish))
        .route("/v1/watch", get(watch))
        .route("/v1/cluster", get(cluster_status))
        .route("/v1/cluster/remove_node", post(remove_node))
        .route("/v1/cluster/set_voter", post(set_voter))
        .route("/v1/cluster/hand_over", post(hand_over))
        .route("/openapi.json", get(openapi_json))
        .with_state(Arc::clone(api))
        .merge(probes_router(api))
        .method_not_allowed_fallback(method_not_allowed)
}

/// Returns the routes of the health and readiness checks.
pub(super) fn probes_router(api: &Arc<Api>) -> Router {
    let routes = Router::new().route("/healthz", get(healthz)).route("/readyz", get(readyz));
    routes.method_not_allowed_fallback(method_not_allowed).with_state(Arc::clone(api))
}

/// Returns the route of the metrics, which may have a port of their own.
pub(super) fn metrics_router(api: &Arc<Api>) -> Router {
    let routes = Router::new().route("/metrics", get(metrics));
    routes.method_not_allowed_fallback(method_not_allowed).with_state(Arc::clone(api))
}

/// Returns the routes of the status page.
pub(super) fn page_router() -> Router {
    crate::ui::router().method_not_allowed_fallback(method_not_allowed)
}

async fn method_not_allowed(method: axum::http::Method, uri: axum::http::Uri) -> ApiError {
    ApiError::new(
        ApiErrorKind::MethodNotAllowed,
        format!("{} does not support {method}; see /openapi.json", uri.path()),
    )
}

/// Returns the length of the cached prefix of one prompt for each worker.
#[utoipa::path(post, path = "/v1/match", request_body = v1::MatchRequest, responses(
    (status = 401, description = "The token is missing, unknown or expired", body = ErrorBody),
    (status = 403, description = "The token lacks a right or a tenant", body = ErrorBody),
    (status = 429, description = "Over a rate limit or overloaded; see the retry-after header", body = ErrorBody),
    (status = 200, description = "Best first", body = v1::MatchResponse),
    (status = 400, description = "Invalid query", body = ErrorBody),
    (status = 413, description = "Over a limit", body = ErrorBody)))]
pub(super) async fn find(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    Extension(arrived): Extension<Arrived>,
    JsonQuery(request): JsonQuery<v1::MatchRequest>,
) -> JsonResult<v1::MatchResponse> {
    api.find(&caller, &request, arrived).await.map(Json)
}

/// Matches many prompts in one call.
#[utoipa::path(post, path = "/v1/match_batch", request_body = v1::MatchBatchRequest, responses(
    (status = 401, description = "The token is missing, unknown or expired", body = ErrorBody),
    (status = 403, description = "The token lacks a right or a tenant", body = ErrorBody),
    (status = 429, description = "Over a rate limit or overloaded; see the retry-after header", body = ErrorBody),
    (status = 200, description = "In the order of the queries", body = v1::MatchBatchResponse),
    (status = 400, description = "Malformed request", body = ErrorBody),
    (status = 413, description = "Over a limit", body = ErrorBody)))]
pub(super) async fn find_batch(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    Extension(arrived): Extension<Arrived>,
    JsonQuery(request): JsonQuery<v1::MatchBatchRequest>,
) -> JsonResult<v1::MatchBatchResponse> {
    api.find_batch(&caller, &request, arrived).await.map(Json)
}

/// Returns where each worker's match ends, and why.
#[utoipa::path(post, path = "/v1/explain", request_body = v1::ExplainRequest, responses(
    (status = 401, description = "The token is missing, unknown or expired", body = ErrorBody),
    (status = 403, description = "The token lacks a right or a tenant", body = ErrorBody),
    (status = 429, description = "Over a rate limit or overloaded; see the retry-after header", body = ErrorBody),
    (status = 200, description = "Best match first", body = v1::ExplainResponse),
    (status = 400, description = "Invalid query", body = ErrorBody),
    (status = 413, description = "Over a limit", body = ErrorBody)))]
pub(super) async fn explain(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    Extension(arrived): Extension<Arrived>,
    JsonQuery(request): JsonQuery<v1::ExplainRequest>,
) -> JsonResult<v1::ExplainResponse> {
    api.explain(&caller, &request, arrived).await.map(Json)
}

/// Converts a request or a text to the prompt for a query, with one of the model's engines.
#[utoipa::path(post, path = "/v1/tokenize", request_body = v1::TokenizeRequest, responses(
    (status = 401, description = "The token is missing, unknown or expired", body = ErrorBody),
    (status = 403, description = "The token lacks a right or a tenant", body = ErrorBody),
    (status = 429, description = "Over a rate limit or overloaded; see the retry-after header", body = ErrorBody),
    (status = 200, description = "The prompt", body = v1::TokenizeResponse),
    (status = 404, description = "Unknown model", body = ErrorBody),
    (status = 412, description = "No engine rendered the request", body = ErrorBody)))]
pub(super) async fn tokenize(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    JsonQuery(request): JsonQuery<v1::TokenizeRequest>,
) -> JsonResult<v1::TokenizeResponse> {
    api.tokenize(&caller, &request).await.map(Json)
}

/// Returns the registered workers with their event streams.
#[utoipa::path(get, path = "/v1/workers", params(
    ("model" = Option<String>, Query, description = "Only workers of this model"),
    ("tenant" = Option<String>, Query, description = "Only workers of this tenant")),
    responses(
    (status = 401, description = "The token is missing, unknown or expired", body = ErrorBody),
    (status = 403, description = "The token lacks a right or a tenant", body = ErrorBody),
    (status = 429, description = "Over a rate limit or overloaded; see the retry-after header", body = ErrorBody),
    (status = 200, description = "By worker id", body = v1::ListWorkersResponse)))]
pub(super) async fn list_workers(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    Extension(arrived): Extension<Arrived>,
    request: Result<Query<v1::ListWorkersRequest>, axum::extract::rejection::QueryRejection>,
) -> JsonResult<v1::ListWorkersResponse> {
    let Query(request) = request.map_err(|error| ApiError::new(ApiErrorKind::Invalid, error.body_text()))?;
    api.list_workers(&caller, &request, arrived).await.map(Json)
}

/// Explains the hit rate of each model.
#[utoipa::path(get, path = "/v1/hits", params(
    ("model" = Option<String>, Query, description = "Only this model"),
    ("tenant" = Option<String>, Query, description = "Only this tenant"),
    ("minutes" = Option<u32>, Query, description = "How far to look back, up to 1440; default: 15")),
    responses(
    (status = 401, description = "The token is missing, unknown or expired", body = ErrorBody),
    (status = 403, description = "The token lacks a right or a tenant", body = ErrorBody),
    (status = 429, description = "Over a rate limit or overloaded; see the retry-after header", body = ErrorBody),
    (status = 200, description = "By tenant and model", body = v1::HitsResponse)))]
pub(super) async fn hits(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    Extension(arrived): Extension<Arrived>,
    request: Result<Query<v1::HitsRequest>, axum::extract::rejection::QueryRejection>,
) -> JsonResult<v1::HitsResponse> {
    let Query(request) = request.map_err(|error| ApiError::new(ApiErrorKind::Invalid, error.body_text()))?;
    api.hits(&caller, &request, arrived).await.map(Json)
}

/// Reports which worker got a sampled query, and how much its engine reused.
#[utoipa::path(post, path = "/v1/report_route", request_body = v1::ReportRouteRequest, responses(
    (status = 401, description = "The token is missing, unknown or expired", body = ErrorBody),
    (status = 403, description = "The token lacks a right or a tenant", body = ErrorBody),
    (status = 429, description = "Over a rate limit or overloaded; see the retry-after header", body = ErrorBody),
    (status = 200, description = "Received", body = v1::ReportRouteResponse)))]
pub(super) async fn report_route(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    JsonBody(request): JsonBody<v1::ReportRouteRequest>,
) -> JsonResult<v1::ReportRouteResponse> {
    api.report_route(&caller, request).await.map(Json)
}

/// Chooses and reserves the engines for a request. Waits while the request is held.
#[utoipa::path(post, path = "/v1/schedule", request_body = v1::ScheduleRequest, responses(
    (status = 401, description = "The token is missing, unknown or expired", body = ErrorBody),
    (status = 403, description = "The token lacks a right or a tenant", body = ErrorBody),
    (status = 429, description = "Over a rate limit or overloaded; see the retry-after header", body = ErrorBody),
    (status = 200, description = "The engines, and the reservation to report", body = v1::ScheduleResponse),
    (status = 400, description = "Invalid request", body = ErrorBody),
    (status = 404, description = "Unknown model", body = ErrorBody),
    (status = 409, description = "The request's id is in use", body = ErrorBody),
    (status = 412, description = "No candidate can serve the request", body = ErrorBody),
    (status = 413, description = "Over a limit", body = ErrorBody)))]
pub(super) async fn schedule(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    Extension(arrived): Extension<Arrived>,
    JsonQuery(request): JsonQuery<v1::ScheduleRequest>,
) -> Result<impl IntoResponse, ApiError> {
    let response = api.schedule(&caller, &request, arrived).await?;
    Ok((Extension(call_name(&response)), Json(response)))
}

/// Reports the state of scheduled requests, and renews their reservations.
#[utoipa::path(post, path = "/v1/report_progress", request_body = v1::ReportProgressRequest, responses(
    (status = 401, description = "The token is missing, unknown or expired", body = ErrorBody),
    (status = 403, description = "The token lacks a right or a tenant", body = ErrorBody),
    (status = 429, description = "Over a rate limit or overloaded; see the retry-after header", body = ErrorBody),
    (status = 200, description = "Received", body = v1::ReportProgressResponse),
    (status = 400, description = "Invalid report", body = ErrorBody),
    (status = 413, description = "Over a limit", body = ErrorBody)))]
pub(super) async fn report_progress(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    JsonBody(request): JsonBody<v1::ReportProgressRequest>,
) -> JsonResult<v1::ReportProgressResponse> {
    api.report_progress(&caller, &request).await.map(Json)
}

/// Returns the queue, the engines' load and the last decisions of each model.
#[utoipa::path(get, path = "/v1/schedule", params(
    ("model" = Option<String>, Query, description = "Only this model"),
    ("tenant" = Option<String>, Query, description = "Only this tenant")),
    responses(
    (status = 401, description = "The token is missing, unknown or expired", body = ErrorBody),
    (status = 403, description = "The token lacks a right or a tenant", body = ErrorBody),
    (status = 429, description = "Over a rate limit or overloaded; see the retry-after header", body = ErrorBody),
    (status = 200, description = "By tenant and model", body = v1::ScheduleStatusResponse)))]
pub(super) async fn schedule_status(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    Extension(arrived): Extension<Arrived>,
    request: Result<Query<v1::ScheduleStatusRequest>, axum::extract::rejection::QueryRejection>,
) -> JsonResult<v1::ScheduleStatusResponse> {
    let Query(request) = request.map_err(|error| ApiError::new(ApiErrorKind::Invalid, error.body_text()))?;
    api.schedule_status(&caller, &request, arrived).await.map(Json)
}

/// Returns the most frequently queried prefixes.
#[utoipa::path(get, path = "/v1/hot", params(
    ("model" = Option<String>, Query, description = "Only prefixes of this model"),
    ("tenant" = Option<String>, Query, description = "Only prefixes of this tenant"),
    ("sequence_hash" = Option<u64>, Query, description = "Only this prefix, with the hashes of all its blocks"),
    ("limit" = Option<u32>, Query, description = "Maximum number of prefixes, up to 256; default: 20")),
    responses(
    (status = 401, description = "The token is missing, unknown or expired", body = ErrorBody),
    (status = 403, description = "The token lacks a right or a tenant", body = ErrorBody),
    (status = 429, description = "Over a rate limit or overloaded; see the retry-after header", body = ErrorBody),
    (status = 200, description = "Most frequently queried first", body = v1::HotPrefixesResponse),
    (status = 413, description = "Over a limit", body = ErrorBody)))]
pub(super) async fn hot_prefixes(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    Extension(arrived): Extension<Arrived>,
    request: Result<Query<v1::HotPrefixesRequest>, axum::extract::rejection::QueryRejection>,
) -> JsonResult<v1::HotPrefixesResponse> {
    let Query(request) = request.map_err(|error| ApiError::new(ApiErrorKind::Invalid, error.body_text()))?;
    api.hot_prefixes(&caller, &request, arrived).await.map(Json)
}

/// Registers a worker and subscribes to its event streams.
#[utoipa::path(post, path = "/v1/workers", request_body = v1::RegisterRequest, responses(
    (status = 401, description = "The token is missing, unknown or expired", body = ErrorBody),
    (status = 403, description = "The token lacks a right or a tenant", body = ErrorBody),
    (status = 200, description = "Registered", body = v1::RegisterResponse),
    (status = 400, description = "Malformed definition", body = ErrorBody),
    (status = 409, description = "Already registered with another definition", body = ErrorBody),
    (status = 429, description = "Too many workers", body = ErrorBody)))]
pub(super) async fn register(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    JsonBody(request): JsonBody<v1::RegisterRequest>,
) -> JsonResult<v1::RegisterResponse> {
    api.register(&caller, request).await.map(Json)
}

/// Removes a worker and all its blocks from the index.
#[utoipa::path(delete, path = "/v1/workers/{worker_id}",
    params(("worker_id" = String, Path, description = "The worker")),
    responses(
    (status = 401, description = "The token is missing, unknown or expired", body = ErrorBody),
    (status = 403, description = "The token lacks a right or a tenant", body = ErrorBody),
    (status = 200, description = "Removed, or was not registered", body = v1::UnregisterResponse)))]
pub(super) async fn unregister(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    Path(worker_id): Path<String>,
) -> JsonResult<v1::UnregisterResponse> {
    api.unregister(&caller, v1::UnregisterRequest { worker_id }).await.map(Json)
}

/// Removes all blocks of a worker, which stays registered.
#[utoipa::path(post, path = "/v1/clear", request_body = v1::ClearRequest, responses(
    (status = 401, description = "The token is missing, unknown or expired", body = ErrorBody),
    (status = 403, description = "The token lacks a right or a tenant", body = ErrorBody),
    (status = 200, description = "Cleared", body = v1::ClearResponse),
    (status = 404, description = "Unknown worker", body = ErrorBody)))]
pub(super) async fn clear(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    JsonBody(request): JsonBody<v1::ClearRequest>,
) -> JsonResult<v1::ClearResponse> {
    api.clear(&caller, request).await.map(Json)
}

/// Tells routers to send no new requests to a worker, or to use it again.
#[utoipa::path(post, path = "/v1/drain", request_body = v1::DrainRequest, responses(
    (status = 401, description = "The token is missing, unknown or expired", body = ErrorBody),
    (status = 403, description = "The token lacks a right or a tenant", body = ErrorBody),
    (status = 200, description = "The worker has the requested state", body = v1::DrainResponse),
    (status = 404, description = "Unknown worker", body = ErrorBody)))]
pub(super) async fn drain(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    JsonBody(request): JsonBody<v1::DrainRequest>,
) -> JsonResult<v1::DrainResponse> {
    api.drain(&caller, request).await.map(Json)
}

/// Publishes one event batch of an engine that has no ZeroMQ publisher.
#[utoipa::path(post, path = "/v1/publish", request_body = v1::PublishRequest, responses(
    (status = 401, description = "The token is missing, unknown or expired", body = ErrorBody),
    (status = 403, description = "The token lacks a right or a tenant", body = ErrorBody),
    (status = 200, description = "Applied, or a duplicate", body = v1::PublishResponse),
    (status = 400, description = "Malformed batch", body = ErrorBody),
    (status = 404, description = "Unknown worker", body = ErrorBody),
    (status = 412, description = "Not the next batch of the stream", body = ErrorBody)))]
pub(super) async fn publish(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    JsonEvents(request): JsonEvents<v1::PublishRequest>,
) -> JsonResult<v1::PublishResponse> {
    api.publish(&caller, request).await.map(Json)
}

/// Parameters of [`watch`] in the query string.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct WatchParams {
    worker_ids: String,
    model: Option<String>,
}

/// Streams changes of the index as server-sent events. Each event is a `WatchEvent` as JSON and has its kind as name.
#[utoipa::path(get, path = "/v1/watch", params(
    ("worker_ids" = Option<String>, Query, description = "Only these workers, separated by commas"),
    ("model" = Option<String>, Query, description = "Only workers of this model")),
    responses(
    (status = 401, description = "The token is missing, unknown or expired", body = ErrorBody),
    (status = 403, description = "The token lacks a right or a tenant", body = ErrorBody),
    (status = 200, description = "A stream of changes", body = v1::WatchEvent, content_type = "text/event-stream"),
    (status = 429, description = "Too many streams", body = ErrorBody)))]
pub(super) async fn watch(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    params: Result<Query<WatchParams>, axum::extract::rejection::QueryRejection>,
) -> Result<Sse<impl Stream<Item = Result<Event, Infallible>>>, ApiError> {
    let Query(params) = params.map_err(|error| ApiError::new(ApiErrorKind::Invalid, error.body_text()))?;
    let worker_ids = params.worker_ids.split(',').filter(|id| !id.is_empty()).map(str::to_owned).collect();
    let changes = api.watch(&caller, v1::WatchRequest { worker_ids, model: params.model })?;
    let events = changes.map(|change| {
        // Serializing plain structs cannot fail.
        Ok(match change {
            Ok(change) => {
                let data = serde_json::to_string(&change).unwrap_or_default();
                Event::default().event(change.kind).data(data)
            }
            Err(error) => {
                let data = serde_json::to_string(&error.to_message()).unwrap_or_default();
                Event::default().event("error").data(data)
            }
        })
    });
    Ok(Sse::new(events).keep_alive(KeepAlive::default()))
}

/// Returns the nodes and shards of the cluster.
#[utoipa::path(get, path = "/v1/cluster", params(
    ("probe" = Option<bool>, Query, description = "Also check which nodes respond"),
    ("digests" = Option<bool>, Query, description = "Also compute a digest of every shard's part of the index")),
    responses(
    (status = 401, description = "The token is missing, unknown or expired", body = ErrorBody),
    (status = 403, description = "The token lacks a right or a tenant", body = ErrorBody),
    (status = 200, description = "Nodes and shards", body = v1::ClusterStatusResponse)))]
pub(super) async fn cluster_status(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    request: Result<Query<v1::ClusterStatusRequest>, axum::extract::rejection::QueryRejection>,
) -> JsonResult<v1::ClusterStatusResponse> {
    let Query(request) = request.map_err(|error| ApiError::new(ApiErrorKind::Invalid, error.body_text()))?;
    api.cluster_status(&caller, request).await.map(Json)
}

/// Removes a node permanently.
#[utoipa::path(post, path = "/v1/cluster/remove_node", request_body = v1::RemoveNodeRequest, responses(
    (status = 401, description = "The token is missing, unknown or expired", body = ErrorBody),
    (status = 403, description = "The token lacks a right or a tenant", body = ErrorBody),
    (status = 200, description = "Accepted", body = v1::ClusterChangeResponse),
    (status = 404, description = "No such node", body = ErrorBody),
    (status = 412, description = "The remaining nodes would have no quorum", body = ErrorBody)))]
pub(super) async fn remove_node(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    JsonBody(request): JsonBody<v1::RemoveNodeRequest>,
) -> JsonResult<v1::ClusterChangeResponse> {
    api.remove_node(&caller, request).await.map(Json)
}

/// Makes a node a voter or a learner.
#[utoipa::path(post, path = "/v1/cluster/set_voter", request_body = v1::SetVoterRequest, responses(
    (status = 401, description = "The token is missing, unknown or expired", body = ErrorBody),
    (status = 403, description = "The token lacks a right or a tenant", body = ErrorBody),
    (status = 200, description = "Accepted", body = v1::ClusterChangeResponse),
    (status = 404, description = "No such node", body = ErrorBody),
    (status = 412, description = "The node is the last voter, or the others would have no quorum", body = ErrorBody)))]
pub(super) async fn set_voter(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    JsonBody(request): JsonBody<v1::SetVoterRequest>,
) -> JsonResult<v1::ClusterChangeResponse> {
    api.set_voter(&caller, request).await.map(Json)
}

/// Transfers the leadership of a shard to another node.
#[utoipa::path(post, path = "/v1/cluster/hand_over", request_body = v1::HandOverRequest, responses(
    (status = 401, description = "The token is missing, unknown or expired", body = ErrorBody),
    (status = 403, description = "The token lacks a right or a tenant", body = ErrorBody),
    (status = 200, description = "Accepted", body = v1::ClusterChangeResponse),
    (status = 412, description = "The node is not a voter", body = ErrorBody)))]
pub(super) async fn hand_over(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    JsonBody(request): JsonBody<v1::HandOverRequest>,
) -> JsonResult<v1::ClusterChangeResponse> {
    api.hand_over(&caller, request).await.map(Json)
}

async fn openapi_json() -> Response {
    ([(header::CONTENT_TYPE, "application/json")], openapi::document()).into_response()
}

/// Returns the metrics in OpenMetrics text format.
#[utoipa::path(get, path = "/metrics", responses((status = 200, description = "Prometheus text", body = String)))]
pub(super) async fn metrics(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
) -> Result<Response, ApiError> {
    caller.require_global(Right::Metrics, "/metrics")?;
    let text = api.render_metrics().await;
    let content_type = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    Ok(([(header::CONTENT_TYPE, content_type)], text).into_response())
}

/// Returns 200 while the process runs.
#[utoipa::path(get, path = "/healthz", responses((status = 200, description = "Running", body = String)))]
pub(super) async fn healthz(State(api): State<Arc<Api>>) -> Response {
    healthy(&api, "ok\n")
}

fn healthy(api: &Api, text: &'static str) -> Response {
    if api.dialects.served.infernex {
        Json(serde_json::json!({"status": "ok"})).into_response()
    } else {
        text.into_response()
    }
}

/// Returns 200 while the node accepts calls: after it has loaded its snapshots and has applied everything
/// committed before, until it stops. Engines that are still loading have no effect.
#[utoipa::path(get, path = "/readyz", responses(
    (status = 200, description = "Ready", body = String),
    (status = 503, description = "Not ready; the text contains the reason", body = String)))]
pub(super) async fn readyz(State(api): State<Arc<Api>>) -> Response {
    let waits_for = api.waits_for();
    if api.is_ready() && waits_for.is_empty() {
        return healthy(&api, "ready\n");
    }
    let reason =
        if waits_for.is_empty() { "the node is starting, catching up or stopping" } else { &waits_for };
    (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}\n")).into_response()
}
