//! The gRPC services.

use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;

use futures_core::Stream;
use kvindex_proto::servers::v1::cluster_service_server::{ClusterService, ClusterServiceServer};
use kvindex_proto::servers::v1::ingest_service_server::{IngestService, IngestServiceServer};
use kvindex_proto::servers::v1::query_service_server::{QueryService, QueryServiceServer};
use kvindex_proto::servers::v1::schedule_service_server::{ScheduleService, ScheduleServiceServer};
use kvindex_proto::{Encoded, v1};
use tokio_stream::StreamExt;
use tonic::codegen::{BoxFuture, Service};
use tonic::{Request, Response as Reply, Status, Streaming};

use super::Api;
use super::arrived::Arrived;
use super::error::{ApiError, ApiErrorKind};
use super::message_limits::MessageLimits;
use super::schedule::call_name;
use super::wire_scanner::ScannedBody;
use crate::access::Caller;
use crate::config::ApiLimits;

type BoxStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Implements the gRPC services.
#[derive(Debug)]
struct Grpc {
    api: Arc<Api>,
}

/// All gRPC services of the native API.
pub(super) struct GrpcServices {
    query: QueryServiceServer<Grpc>,
    schedule: ScheduleServiceServer<Grpc>,
    ingest: IngestServiceServer<Grpc>,
    cluster: ClusterServiceServer<Grpc>,
}

impl GrpcServices {
    pub(super) fn new(api: &Arc<Api>) -> Self {
        let (grpc, limit) = (|| Grpc { api: Arc::clone(api) }, api.limits.body_bytes);
        Self {
            query: QueryServiceServer::new(grpc()).max_decoding_message_size(limit),
            schedule: ScheduleServiceServer::new(grpc()).max_decoding_message_size(limit),
            ingest: IngestServiceServer::new(grpc()).max_decoding_message_size(limit),
            cluster: ClusterServiceServer::new(grpc()).max_decoding_message_size(limit),
        }
    }

    /// Passes a call to its service.
    pub(super) fn call(
        &self,
        request: axum::extract::Request,
    ) -> BoxFuture<Response<tonic::body::Body>, Infallible> {
        match request.uri().path() {
            path if path.starts_with("/kvindex.v1.QueryService/") => self.query.clone().call(request),
            path if path.starts_with("/kvindex.v1.IngestService/") => self.ingest.clone().call(request),
            path if path.starts_with("/kvindex.v1.ScheduleService/") => self.schedule.clone().call(request),
            _ => self.cluster.clone().call(request),
        }
    }
}

/// Makes the body of a request check its messages against the limits of the named call before they are decoded.
pub(crate) fn with_message_limits(
    request: axum::extract::Request,
    call: &str,
    limits: &ApiLimits,
) -> axum::extract::Request {
    let bounds = MessageLimits::of(call, limits);
    request.map(|body| ScannedBody::wrap(body, bounds))
}

/// Returns the error response for an unknown path or gRPC method.
pub(super) async fn no_route(headers: HeaderMap, uri: axum::http::Uri) -> Response {
    let content_type = headers.get("content-type").map(|value| value.as_bytes());
    if content_type.is_some_and(|value| value.starts_with(b"application/grpc")) {
        return Status::unimplemented(format!("no method {}", uri.path())).into_http::<axum::body::Body>();
    }
    ApiError::new(ApiErrorKind::NotFound, format!("no route {}; see /openapi.json", uri.path()))
        .into_response()
}

/// Returns the caller and the arrival time, which the middleware adds to every request.
///
/// # Errors
/// Returns an error if the request has no caller, because it did not pass the guard.
pub(crate) fn caller_and_arrival<T>(request: &Request<T>) -> Result<(Caller, Arrived), Status> {
    let caller = request.extensions().get::<Caller>().cloned();
    let caller = caller.ok_or_else(|| Status::unauthenticated("request was not authenticated"))?;
    let arrived = request.extensions().get::<Arrived>().copied();
    Ok((caller, arrived.unwrap_or_else(|| Arrived::now(request.metadata().as_ref()))))
}

#[tonic::async_trait]
impl QueryService for Grpc {
    async fn r#match(&self, request: Request<v1::MatchRequest>) -> Result<Reply<Encoded>, Status> {
        let (caller, arrived) = caller_and_arrival(&request)?;
        Ok(Reply::new(self.api.find_encoded(&caller, request.get_ref(), arrived).await?))
    }

    async fn match_batch(
        &self,
        request: Request<v1::MatchBatchRequest>,
    ) -> Result<Reply<v1::MatchBatchResponse>, Status> {
        let (caller, arrived) = caller_and_arrival(&request)?;
        Ok(Reply::new(self.api.find_batch(&caller, request.get_ref(), arrived).await?))
    }

    type MatchStreamStream = BoxStream<v1::MatchStreamResponse>;

    async fn match_stream(
        &self,
        request: Request<Streaming<v1::MatchStreamRequest>>,
    ) -> Result<Reply<Self::MatchStreamStream>, Status> {
        let (caller, _) = caller_and_arrival(&request)?;
        let answers = self.api.match_stream(caller, request.into_inner())?;
        Ok(Reply::new(Box::pin(answers)))
    }

    async fn explain(
        &self,
        request: Request<v1::ExplainRequest>,
    ) -> Result<Reply<v1::ExplainResponse>, Status> {
        let (caller, arrived) = caller_and_arrival(&request)?;
        Ok(Reply::new(self.api.explain(&caller, request.get_ref(), arrived).await?))
    }

    async fn tokenize(
        &self,
        request: Request<v1::TokenizeRequest>,
    ) -> Result<Reply<v1::TokenizeResponse>, Status> {
        let (caller, _) = caller_and_arrival(&request)?;
        Ok(Reply::new(self.api.tokenize(&caller, request.get_ref()).await?))
    }

    async fn list_workers(
        &self,
        request: Request<v1::ListWorkersRequest>,
    ) -> Result<Reply<v1::ListWorkersResponse>, Status> {
        let (caller, arrived) = caller_and_arrival(&request)?;
        Ok(Reply::new(self.api.list_workers(&caller, request.get_ref(), arrived).await?))
    }

    async fn report_route(
        &self,
        request: Request<v1::ReportRouteRequest>,
    ) -> Result<Reply<v1::ReportRouteResponse>, Status> {
        let (caller, _) = caller_and_arrival(&request)?;
        Ok(Reply::new(self.api.report_route(&caller, request.into_inner()).await?))
    }

    async fn hits(&self, request: Request<v1::HitsRequest>) -> Result<Reply<v1::HitsResponse>, Status> {
        let (caller, arrived) = caller_and_arrival(&request)?;
        Ok(Reply::new(self.api.hits(&caller, request.get_ref(), arrived).await?))
    }

    async fn hot_prefixes(
        &self,
        request: Request<v1::HotPrefixesRequest>,
    ) -> Result<Reply<v1::HotPrefixesResponse>, Status> {
        let (caller, arrived) = caller_and_arrival(&request)?;
        Ok(Reply::new(self.api.hot_prefixes(&caller, request.get_ref(), arrived).await?))
    }

    type WatchStream = BoxStream<v1::WatchEvent>;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Result<Reply<Self::WatchStream>, Status> {
        let (caller, _) = caller_and_arrival(&request)?;
        let changes = self.api.watch(&caller, request.into_inner())?;
        Ok(Reply::new(Box::pin(changes.map(|change| change.map_err(Status::from)))))
    }
}

#[tonic::async_trait]
impl ScheduleService for Grpc {
    async fn schedule(
        &self,
        request: Request<v1::ScheduleRequest>,
    ) -> Result<Reply<v1::ScheduleResponse>, Status> {
        let (caller, arrived) = caller_and_arrival(&request)?;
        let mut reply = Reply::new(self.api.schedule(&caller, request.get_ref(), arrived).await?);
        let name = call_name(reply.get_ref());
        reply.extensions_mut().insert(name);
        Ok(reply)
    }

    async fn report_progress(
        &self,
        request: Request<v1::ReportProgressRequest>,
    ) -> Result<Reply<v1::ReportProgressResponse>, Status> {
        let (caller, _) = caller_and_arrival(&request)?;
        Ok(Reply::new(self.api.report_progress(&caller, request.get_ref()).await?))
    }

    async fn schedule_status(
        &self,
        request: Request<v1::ScheduleStatusRequest>,
    ) -> Result<Reply<v1::ScheduleStatusResponse>, Status> {
        let (caller, arrived) = caller_and_arrival(&request)?;
        Ok(Reply::new(self.api.schedule_status(&caller, request.get_ref(), arrived).await?))
    }
}

#[tonic::async_trait]
impl IngestService for Grpc {
    async fn register(
        &self,
        request: Request<v1::RegisterRequest>,
    ) -> Result<Reply<v1::RegisterResponse>, Status> {
        let (caller, _) = caller_and_arrival(&request)?;
        Ok(Reply::new(self.api.register(&caller, request.into_inner()).await?))
    }

    async fn unregister(
        &self,
        request: Request<v1::UnregisterRequest>,
    ) -> Result<Reply<v1::UnregisterResponse>, Status> {
        let (caller, _) = caller_and_arrival(&request)?;
        Ok(Reply::new(self.api.unregister(&caller, request.into_inner()).await?))
    }

    async fn clear(&self, request: Request<v1::ClearRequest>) -> Result<Reply<v1::ClearResponse>, Status> {
        let (caller, _) = caller_and_arrival(&request)?;
        Ok(Reply::new(self.api.clear(&caller, request.into_inner()).await?))
    }

    async fn drain(&self, request: Request<v1::DrainRequest>) -> Result<Reply<v1::DrainResponse>, Status> {
        let (caller, _) = caller_and_arrival(&request)?;
        Ok(Reply::new(self.api.drain(&caller, request.into_inner()).await?))
    }

    async fn publish(
        &self,
        request: Request<v1::PublishRequest>,
    ) -> Result<Reply<v1::PublishResponse>, Status> {
        let (caller, _) = caller_and_arrival(&request)?;
        Ok(Reply::new(self.api.publish(&caller, request.into_inner()).await?))
    }
}

#[tonic::async_trait]
impl ClusterService for Grpc {
    async fn cluster_status(
        &self,
        request: Request<v1::ClusterStatusRequest>,
    ) -> Result<Reply<v1::ClusterStatusResponse>, Status> {
        let (caller, _) = caller_and_arrival(&request)?;
        Ok(Reply::new(self.api.cluster_status(&caller, request.into_inner()).await?))
    }

    async fn remove_node(
        &self,
        request: Request<v1::RemoveNodeRequest>,
    ) -> Result<Reply<v1::ClusterChangeResponse>, Status> {
        let (caller, _) = caller_and_arrival(&request)?;
        Ok(Reply::new(self.api.remove_node(&caller, request.into_inner()).await?))
    }

    async fn set_voter(
        &self,
        request: Request<v1::SetVoterRequest>,
    ) -> Result<Reply<v1::ClusterChangeResponse>, Status> {
        let (caller, _) = caller_and_arrival(&request)?;
        Ok(Reply::new(self.api.set_voter(&caller, request.into_inner()).await?))
    }

    async fn hand_over(
        &self,
        request: Request<v1::HandOverRequest>,
    ) -> Result<Reply<v1::ClusterChangeResponse>, Status> {
        let (caller, _) = caller_and_arrival(&request)?;
        Ok(Reply::new(self.api.hand_over(&caller, request.into_inner()).await?))
    }
}
