//! gRPC's health service. The node and each of its services are serving while `/readyz` succeeds.
//! [`FRESH_SERVICE`] is stricter, so that a client's load balancer can avoid outdated nodes.
//! Kubernetes probes must not use it, because a lost quorum would then empty the Service.

use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use futures_core::Stream;
use futures_util::StreamExt;
use http_body_util::Limited;
use kvindex_net::ConnectionInfo;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tower::service_fn;

use super::Api;
use super::endpoint::grpc_server;
use super::stream::{CUT_OFF_CHECK_INTERVAL, stopped};
use super::table::CALLS;

/// Is serving while the node is ready, and not cut off from its cluster.
const FRESH_SERVICE: &str = "kvindex.fresh";

/// Size and time limits for a request. Health checks are not authenticated, so the usual per-caller
/// limits do not apply to them.
const MAX_REQUEST_BYTES: usize = 1024;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Handles `grpc.health.v1.Health/Check`.
pub(super) async fn check(api: Arc<Api>, request: Request) -> Response {
    let mut server = grpc_server(&api).max_decoding_message_size(MAX_REQUEST_BYTES);
    let answer = move |request: tonic::Request<HealthCheckRequest>| {
        ready(match status(&api, &request.get_ref().service) {
            ServingStatus::ServiceUnknown => Err(Status::not_found(
                "unknown service; leave it empty for the whole node",
            )),
            status => Ok(tonic::Response::new(message(status))),
        })
    };
    with_timeout(server.unary(service_fn(answer), with_size_limit(request))).await
}

/// Handles `grpc.health.v1.Health/Watch`.
pub(super) async fn watch(api: Arc<Api>, request: Request) -> Response {
    let mut server = grpc_server(&api).max_decoding_message_size(MAX_REQUEST_BYTES);
    let answer = move |request: tonic::Request<HealthCheckRequest>| {
        ready(open_watch(Arc::clone(&api), request).map(tonic::Response::new))
    };
    with_timeout(server.server_streaming(service_fn(answer), with_size_limit(request))).await
}

/// Returns the stream of a watch, which counts against its client's address while it is open.
fn open_watch(
    api: Arc<Api>,
    request: tonic::Request<HealthCheckRequest>,
) -> Result<impl Stream<Item = Result<HealthCheckResponse, Status>>, Status> {
    let Some(connection) = request.extensions().get::<ConnectionInfo>() else {
        return Err(Status::internal("the request has no connection"));
    };
    let budget = api.access.open_health_watch(connection.client);
    let budget = budget.map_err(|error| Status::resource_exhausted(error.to_string()))?;
    let changes = status_changes(api, request.into_inner().service);
    Ok(changes.inspect(move |_| {
        let _held_by_the_stream = &budget;
    }))
}

fn status(api: &Api, service: &str) -> ServingStatus {
    let mut services = CALLS.iter().filter_map(|call| call.rpc?.split('/').nth(1));
    let needs_fresh = service == FRESH_SERVICE;
    if !(needs_fresh || service.is_empty() || services.any(|known| known == service)) {
        ServingStatus::ServiceUnknown
    } else if api.cluster.readiness().is_err() || (needs_fresh && api.node.is_cut_off()) {
        ServingStatus::NotServing
    } else {
        ServingStatus::Serving
    }
}

/// Yields the current status and then each change. Ends when the node stops, which would otherwise
/// wait for the call.
fn status_changes(
    api: Arc<Api>,
    service: String,
) -> impl Stream<Item = Result<HealthCheckResponse, Status>> {
    futures_util::stream::unfold((api, service, None), |(api, service, last)| async move {
        let mut stopping = api.stopping.clone();
        loop {
            let current = status(&api, &service);
            if last != Some(current) {
                return Some((Ok(message(current)), (api, service, Some(current))));
            }
            tokio::select! {
                () = sleep(CUT_OFF_CHECK_INTERVAL) => {}
                () = stopped(&mut stopping) => return None,
            }
        }
    })
}

fn message(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse {
        status: status.into(),
    }
}

fn with_size_limit(request: Request) -> Request {
    request.map(|body| Body::new(Limited::new(body, MAX_REQUEST_BYTES)))
}

async fn with_timeout(response: impl Future<Output = impl IntoResponse>) -> Response {
    match timeout(REQUEST_TIMEOUT, response).await {
        Ok(response) => response.into_response(),
        Err(_) => Status::deadline_exceeded("the request did not arrive in time").into_http(),
    }
}
