//! The gRPC calls that need custom handlers: watch, health and reflection.

use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use futures_util::TryStreamExt;
use http_body_util::Limited;
use kvindex_proto::v1;
use std::future::ready;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tonic::Status;
use tonic::service::Routes;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tower::{ServiceExt, service_fn};

use super::Api;
use super::endpoint::{RequestContext, grpc_server};
use super::table::CALLS;

/// Size and time limits for a health check request. Health checks are not authenticated, so the
/// usual per-caller limits do not apply to them.
const MAX_HEALTH_BYTES: usize = 1024;
const HEALTH_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn watch(api: Arc<Api>, request: Request) -> Response {
    let mut server = grpc_server(&api);
    let answer = move |request: tonic::Request<v1::WatchRequest>| {
        let context = RequestContext::from_extensions(&api, request.extensions());
        let changes = context.and_then(|context| api.watch(&context.caller, request.into_inner()));
        ready(
            changes
                .map(|changes| tonic::Response::new(changes.err_into::<Status>()))
                .map_err(Status::from),
        )
    };
    server
        .server_streaming(service_fn(answer), request)
        .await
        .into_response()
}

/// `grpc.health.v1.Health/Check`. The node and each of its services are serving while `/readyz`
/// succeeds.
pub(super) async fn health(api: Arc<Api>, request: Request) -> Response {
    let mut server = grpc_server(&api).max_decoding_message_size(MAX_HEALTH_BYTES);
    let status = if api.cluster.readiness().is_ok() {
        ServingStatus::Serving
    } else {
        ServingStatus::NotServing
    };
    let answer = move |request: tonic::Request<HealthCheckRequest>| {
        let service = &request.get_ref().service;
        let mut services = CALLS.iter().filter_map(|call| call.rpc?.split('/').nth(1));
        ready(
            match service.is_empty() || services.any(|known| known == service) {
                true => Ok(tonic::Response::new(HealthCheckResponse {
                    status: status.into(),
                })),
                false => Err(Status::not_found(
                    "unknown service; leave it empty for the whole node",
                )),
            },
        )
    };
    let request = request.map(|body| Body::new(Limited::new(body, MAX_HEALTH_BYTES)));
    match tokio::time::timeout(HEALTH_TIMEOUT, server.unary(service_fn(answer), request)).await {
        Ok(response) => response.into_response(),
        Err(_) => Status::deadline_exceeded("the request did not arrive in time").into_http(),
    }
}

/// Server reflection, in both versions that clients use.
pub(super) async fn reflection(_: Arc<Api>, request: Request) -> Response {
    static SERVICES: LazyLock<Routes> = LazyLock::new(|| {
        let builder = || {
            tonic_reflection::server::Builder::configure()
                .register_encoded_file_descriptor_set(kvindex_proto::FILE_DESCRIPTOR_SET)
                .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        };
        let valid = "the descriptors are generated";
        Routes::new(builder().build_v1().expect(valid))
            .add_service(builder().build_v1alpha().expect(valid))
    });
    SERVICES.clone().oneshot(request).await.into_response()
}
