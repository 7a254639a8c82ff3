//! Middleware that records the arrival, duration and outcome of every call.

use axum::extract::Request;
use axum::response::Response;

use tracing::{Instrument, Span};

use super::Api;
use super::arrived::Arrived;
use super::call::Method;
use super::error::{ApiErrorKind, grpc_code_name, http_code_name};
use crate::node::metrics::CallLabels;
use kvindex_net::trace::{self, Transport};

/// Records when the request's headers arrived, and counts the call when the headers of its answer
/// are ready, or when its caller gives up.
pub(super) async fn observe<F: Future<Output = Response>>(
    api: &Api,
    method: Method,
    mut request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    let arrived = Arrived::now(request.headers());
    let transport = if method.is_grpc {
        Transport::Grpc
    } else {
        Transport::Http
    };
    request.extensions_mut().insert(arrived);
    let mut call = ObservedCall {
        api,
        arrived,
        span: trace::call_span(method.spec.name, transport, request.headers()),
        labels: CallLabels {
            method: method.spec.name,
            transport: transport.name(),
            // If the caller hangs up or resets its stream, hyper drops this future.
            code: ApiErrorKind::Cancelled.name(),
        },
    };
    let response = next(request).instrument(call.span.clone()).await;
    call.labels.code = match transport {
        Transport::Grpc => grpc_code(&response),
        Transport::Http => http_code_name(response.status()),
    };
    if let Some(CallName(name)) = response.extensions().get() {
        call.span.record("otel.name", name);
        call.labels.method = name;
    }
    response
}

/// A call that is counted when it is dropped.
struct ObservedCall<'a> {
    api: &'a Api,
    arrived: Arrived,
    span: Span,
    labels: CallLabels,
}

impl Drop for ObservedCall<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.labels.code = ApiErrorKind::Internal.name();
        }
        self.span.record("code", self.labels.code);
        // A cancelled call may have waited for an engine, which says nothing about the node's speed.
        let is_answered = self.labels.code != ApiErrorKind::Cancelled.name();
        let took = is_answered.then(|| self.arrived.elapsed());
        self.api.node.metrics().record_call(&self.labels, took);
    }
}

/// Response extension with the name of a call that could be identified only after its body was
/// read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CallName(pub(crate) &'static str);

/// Returns the name of the answer's gRPC code. Answers with a body count as `ok`.
fn grpc_code(response: &Response) -> &'static str {
    let code = response
        .headers()
        .get("grpc-status")
        .map(|value| tonic::Code::from_bytes(value.as_bytes()));
    grpc_code_name(code.unwrap_or(tonic::Code::Ok))
}
