//! The gRPC calls that need custom handlers: watch and reflection.

use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use futures_util::TryStreamExt;
use kvindex_proto::v1;
use std::future::ready;
use std::sync::{Arc, LazyLock};
use tonic::Status;
use tonic::service::Routes;
use tower::{ServiceExt, service_fn};

use super::Api;
use super::endpoint::{RequestContext, grpc_server};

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
