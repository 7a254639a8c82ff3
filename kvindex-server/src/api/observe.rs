//! Middleware that records the arrival, duration and outcome of every call.

use axum::extract::Request;
use axum::response::Response;

use tracing::Instrument;

use super::Api;
use super::arrived::Arrived;
use super::call::Method;
use super::error::{grpc_code_name, http_code_name};
use crate::node::metrics::CallLabels;
use kvindex_net::trace::{self, Transport};

/// Records when the request's headers arrived, and counts the call when the headers of its answer
/// are ready.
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
    let span = trace::call_span(method.spec.name, transport, request.headers());
    let response = next(request).instrument(span.clone()).await;
    let code = match transport {
        Transport::Grpc => grpc_code(&response),
        Transport::Http => http_code_name(response.status()),
    };
    span.record("code", code);
    let method = match response.extensions().get() {
        Some(CallName(name)) => {
            span.record("otel.name", name);
            name
        }
        None => method.spec.name,
    };
    api.node.metrics().record_call(
        CallLabels {
            method,
            transport: transport.name(),
            code,
        },
        arrived.elapsed(),
    );
    response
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
