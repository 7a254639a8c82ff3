//! The path of a request through a port: [`observe`] measures it, [`guard`] checks it, and a route answers it.
//!
//! These steps are plain function calls. As axum layers they would be cloned and boxed for every request.

use axum::Router;
use axum::extract::Request;
use axum::response::Response;
use std::sync::Arc;
use tonic::codegen::Service;

use super::grpc::{self, GrpcServices};
use super::guard::guard;
use super::observe::{Method, observe};
use super::{Api, http};
use kvindex_net::{RequestHandler, detach};

/// The routes of one port.
pub(crate) struct Routes {
    api: Arc<Api>,
    /// `None` on the metrics port.
    grpc: Option<GrpcServices>,
    others: Router,
}

impl Routes {
    /// Returns the routes of the public port: the native ones and those of `dialects`. `with_metrics` is false if
    /// metrics have a port of their own.
    pub(crate) fn public(api: &Arc<Api>, dialects: Router, with_metrics: bool) -> Self {
        let metrics = if with_metrics { http::metrics_router(api) } else { Router::new() };
        let page = if api.serves_ui { http::page_router() } else { Router::new() };
        let others = http::router(api).merge(dialects).merge(metrics).merge(page).fallback(grpc::no_route);
        Self { api: Arc::clone(api), grpc: Some(GrpcServices::new(api)), others }
    }

    /// Returns the routes of the metrics port: metrics, health and readiness.
    pub(crate) fn metrics(api: &Arc<Api>) -> Self {
        let others = http::metrics_router(api).merge(http::probes_router(api));
        Self { api: Arc::clone(api), grpc: None, others }
    }

    async fn route(&self, method: Method, request: Request) -> Response {
        // The admission queue decides whether a match needs a task.
        if !(method.is_native_grpc() && method.name() == "match") {
            detach().await;
        }
        if let Some(grpc) = self.grpc.as_ref().filter(|_| method.is_native_grpc()) {
            let Ok(response) =
                grpc.call(grpc::with_message_limits(request, method.name(), &self.api.limits)).await;
            return response.map(axum::body::Body::new);
        }
        // Boxed, so that its size does not add to the future of every call.
        let Ok(response) = Box::pin(self.others.clone().call(request)).await;
        response
    }
}

impl RequestHandler for Routes {
    fn handle(&self, request: Request) -> impl Future<Output = Response> + Send {
        let (api, method) = (&*self.api, Method::of(&request, &self.api.dialect_calls));
        observe(api, method, request, move |request| {
            guard(api, method, request, move |request| self.route(method, request))
        })
    }
}
