//! Request handling on a port: [`observe`] measures a request, [`guard`] checks it, and a route
//! answers it.
//!
//! These steps are plain function calls. As axum layers they would be cloned and boxed for every
//! request.

use axum::Router;
use axum::extract::Request;
use axum::http::{self, HeaderMap, HeaderValue, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, on};
use futures_util::future::BoxFuture;
use kvindex_net::{ConnectionInfo, RequestHandler};
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;
use tonic::codegen::Service;

use super::Api;
use super::call::{CallKind, CallSpec, GRPC, Method};
use super::endpoint::{Handler, NativeCall};
use super::error::{ApiError, ApiErrorKind};
use super::guard::guard;
use super::observe::observe;
use super::table::CALLS;
use super::wire_scanner::with_message_limits;

/// Age from which an outdated node closes the connection of a dialect's caller. Concurrent calls can
/// fail in the caller's client at each close, and without a quorum every node is outdated.
const MIN_AGE_TO_CLOSE: Duration = Duration::from_secs(30);

/// The routes of one port.
pub(crate) struct Routes {
    api: Arc<Api>,
    calls: Vec<&'static NativeCall>,
    http: Router,
}

impl Routes {
    /// Returns the routes of the public port: those of kvindex's own API, and those in `dialects`,
    /// which emulate the APIs of other indexers.
    pub(crate) fn public(api: &Arc<Api>, dialects: Router) -> Self {
        Self::with_status_page(api, dialects, |_| true)
    }

    /// Returns the routes of the public port if metrics have a port of their own.
    pub(crate) fn public_without_metrics(api: &Arc<Api>, dialects: Router) -> Self {
        Self::with_status_page(api, dialects, |kind| kind != CallKind::Metrics)
    }

    fn with_status_page(
        api: &Arc<Api>,
        dialects: Router,
        serves: impl Fn(CallKind) -> bool,
    ) -> Self {
        let page = if api.serves_ui {
            crate::ui::router()
        } else {
            Router::new()
        };
        Self::new(api, dialects.merge(page), serves)
    }

    /// Returns the routes of the metrics port: metrics, health and readiness.
    pub(crate) fn metrics(api: &Arc<Api>) -> Self {
        Self::new(api, Router::new(), |kind| {
            matches!(kind, CallKind::Metrics | CallKind::Probe)
        })
    }

    fn new(api: &Arc<Api>, mut http: Router, serves: impl Fn(CallKind) -> bool) -> Self {
        let calls: Vec<_> = CALLS.iter().filter(|call| serves(call.spec.kind)).collect();
        for &call in &calls {
            let (Some((method, path)), Some((handle, _))) = (call.route, &call.http) else {
                continue;
            };
            let filter = method
                .parse::<http::Method>()
                .ok()
                .and_then(|method| MethodFilter::try_from(method).ok());
            let api = Arc::clone(api);
            let handle = move |request: Request| handle(api, request);
            http = http.route(
                path,
                on(filter.expect("a row has a standard method"), handle),
            );
        }
        let http = http
            .method_not_allowed_fallback(method_not_allowed)
            .fallback(no_route);
        Self {
            api: Arc::clone(api),
            calls,
            http,
        }
    }

    /// Returns the call of a request, and its handler if it is a native gRPC call.
    fn identify(&self, request: &Request) -> (Method, Option<&'static Handler>) {
        let path = request.uri().path();
        // Match gRPC calls by path alone, because `guard` rejects all HTTP methods but POST.
        if let Some(&call) = self.calls.iter().find(|call| call.rpc == Some(path)) {
            return (
                Method {
                    spec: call.spec,
                    is_grpc: true,
                    is_dialect: false,
                },
                call.grpc.as_ref(),
            );
        }
        // Route HEAD like GET.
        let verb = if request.method() == http::Method::HEAD {
            "GET"
        } else {
            request.method().as_str()
        };
        let mut dialects = self.api.dialect_calls.iter();
        let (spec, is_grpc) =
            if let Some(call) = self.calls.iter().find(|call| call.has_route(verb, path)) {
                (call.spec, false)
            } else if let Some(call) =
                dialects.find(|call| call.path == path && [verb, GRPC].contains(&call.method))
            {
                let method = Method {
                    spec: call.spec,
                    is_grpc: call.method == GRPC,
                    is_dialect: true,
                };
                return (method, None);
            } else if verb == "GET" && (matches!(path, "/" | "/ui") || path.starts_with("/ui/")) {
                (CallSpec::new("ui", CallKind::Page), false)
            } else {
                (
                    CallSpec::new("other", CallKind::Description),
                    has_grpc_body(request.headers()),
                )
            };
        let method = Method {
            spec,
            is_grpc,
            is_dialect: false,
        };
        (method, None)
    }

    async fn route(&self, method: Method, grpc: Option<&Handler>, request: Request) -> Response {
        if let Some(handle) = grpc {
            return handle(
                Arc::clone(&self.api),
                with_message_limits(request, method.spec, &self.api.limits),
            )
            .await;
        }
        let connection = request.extensions().get::<ConnectionInfo>();
        let may_close = connection.is_some_and(|connection| connection.age >= MIN_AGE_TO_CLOSE);
        // Box the HTTP router's future, so that it does not enlarge the future of every call.
        let Ok(mut response) = Box::pin(self.http.clone().call(request)).await;
        if method.is_dialect && may_close && self.api.is_outdated() {
            // A load balancer may lead the caller's next connection to another node.
            let close = HeaderValue::from_static("close");
            response.headers_mut().insert(header::CONNECTION, close);
        }
        response
    }
}

impl RequestHandler for Routes {
    fn handle(&self, request: Request) -> BoxFuture<'_, Response> {
        let api = &*self.api;
        let (method, grpc) = self.identify(&request);
        Box::pin(observe(api, method, request, move |request| {
            guard(api, method, request, move |request| {
                self.route(method, grpc, request)
            })
        }))
    }
}

fn has_grpc_body(headers: &HeaderMap) -> bool {
    headers
        .get("content-type")
        .is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

async fn no_route(headers: HeaderMap, uri: Uri) -> Response {
    if has_grpc_body(&headers) {
        return Status::unimplemented(format!("no method {}", uri.path())).into_http();
    }
    ApiError::new(
        ApiErrorKind::NotFound,
        format!("no route {}; see /openapi.json", uri.path()),
    )
    .into_response()
}

async fn method_not_allowed(method: http::Method, uri: Uri) -> ApiError {
    ApiError::new(
        ApiErrorKind::MethodNotAllowed,
        format!("{} does not support {method}", uri.path()),
    )
}
