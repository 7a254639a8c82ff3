//! Middleware that records the arrival, duration and outcome of every call.

use axum::extract::Request;
use axum::http::HeaderValue;
use axum::response::Response;

use tracing::Instrument;

use super::Api;
use super::arrived::Arrived;
use super::error::{grpc_code_name, http_code_name};
use crate::access::Right;
use crate::node::metrics::CallLabels;
use kvindex_net::trace;

const GRPC_PREFIX: &str = "/kvindex.v1.";

/// Name of all requests that are not a known call.
const OTHER: &str = "other";

/// Records when the request's headers arrived, and counts the call when the headers of its answer are ready.
pub(super) async fn observe<F: Future<Output = Response>>(
    api: &Api,
    method: Method,
    mut request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    let arrived = Arrived::now(request.headers());
    let is_grpc = method.is_grpc();
    request.extensions_mut().insert(arrived);
    let span = trace::span_of(method.name, is_grpc, request.headers());
    let mut response = next(request).instrument(span.clone()).await;
    let (transport, code) = if is_grpc {
        ("grpc", grpc_code(&mut response, method.dialect.is_none()))
    } else {
        ("http", http_code_name(response.status()))
    };
    span.record("code", code);
    let method = match response.extensions().get() {
        Some(CallName(name)) => {
            span.record("otel.name", name);
            name
        }
        None => method.name,
    };
    api.node.metrics().record_call(CallLabels { method, transport, code }, arrived.elapsed());
    response
}

/// Name of a call that was identified only when its body was read. Added to the answer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CallName(pub(crate) &'static str);

/// Returns the name of the answer's gRPC code. Answers with a body count as `ok`. tonic reports a message above the
/// size limit as `OUT_OF_RANGE`; for native calls this is changed to `RESOURCE_EXHAUSTED`, the code of all other
/// limits.
fn grpc_code(response: &mut Response, is_native: bool) -> &'static str {
    let code = response.headers().get("grpc-status").map(|value| tonic::Code::from_bytes(value.as_bytes()));
    if is_native && code == Some(tonic::Code::OutOfRange) {
        response
            .headers_mut()
            .insert("grpc-status", HeaderValue::from(tonic::Code::ResourceExhausted as i32));
        return grpc_code_name(tonic::Code::ResourceExhausted);
    }
    grpc_code_name(code.unwrap_or(tonic::Code::Ok))
}

/// Properties of a dialect's call, for access control and metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CallSpec {
    /// Name in metrics and traces: the dialect and the operation.
    pub(crate) name: &'static str,
    /// Right that the caller must have on at least one tenant; `None` if none is needed.
    pub(crate) right: Option<Right>,
    /// Whether it is a query, which may be rejected when the node is overloaded.
    pub(crate) is_query: bool,
    /// Whether it is a gRPC call.
    pub(crate) is_grpc: bool,
    /// Whether it is a health check, which is answered without a token.
    pub(crate) is_health: bool,
}

impl CallSpec {
    /// Creates a query about prompts or workers.
    pub(crate) const fn query(name: &'static str) -> Self {
        Self { name, right: Some(Right::Read), is_query: true, is_grpc: false, is_health: false }
    }

    /// Creates a query over gRPC.
    pub(crate) const fn grpc(name: &'static str) -> Self {
        Self { is_grpc: true, ..Self::query(name) }
    }

    /// Creates a call that registers or unregisters workers.
    pub(crate) const fn change(name: &'static str) -> Self {
        Self { right: Some(Right::Admin), is_query: false, ..Self::query(name) }
    }

    /// Creates a health check.
    pub(crate) const fn health(name: &'static str) -> Self {
        Self { right: None, is_query: false, is_health: true, ..Self::query(name) }
    }
}

/// A dialect's call with its HTTP method and path.
pub(crate) type DialectCall = (&'static str, String, CallSpec);

/// A call, identified by method and path. The set of names is fixed, so that arbitrary paths do not create new metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Method {
    name: &'static str,
    /// The dialect's call; `None` for a native call.
    dialect: Option<CallSpec>,
    is_grpc: bool,
}

impl Method {
    pub(super) fn of(request: &Request, dialects: &[DialectCall]) -> Self {
        let method = Self::native(request);
        if method.name != OTHER {
            return method;
        }
        let (verb, path) = (verb(request), request.uri().path());
        // tonic accepts any method, so the method does not matter here. The guard rejects all but POST.
        let is_called =
            |(method, call_path, call): &&DialectCall| (*method == verb || call.is_grpc) && call_path == path;
        match dialects.iter().find(is_called) {
            Some((_, _, call)) => Self { name: call.name, dialect: Some(*call), is_grpc: call.is_grpc },
            None => method,
        }
    }

    /// Identifies a native call.
    fn native(request: &Request) -> Self {
        let path = request.uri().path();
        Self { name: name(verb(request), path), dialect: None, is_grpc: path.starts_with(GRPC_PREFIX) }
    }

    /// Returns whether the answer must be in gRPC format.
    pub(super) fn is_grpc(self) -> bool {
        self.is_grpc
    }

    /// Returns whether it is a known method of kvindex's own gRPC services.
    pub(super) fn is_native_grpc(self) -> bool {
        self.is_grpc && self.dialect.is_none() && self.name != OTHER
    }

    /// Returns whether it contains several queries, which are charged once their number is known.
    pub(super) fn is_batch(self) -> bool {
        self.name == "match_batch"
    }

    /// Returns the right that the caller must have on at least one tenant. Checked before the body is read.
    pub(super) fn right(self) -> Option<Right> {
        if let Some(call) = self.dialect {
            return call.right;
        }
        match self.name {
            "match" | "match_batch" | "match_stream" | "explain" | "tokenize" | "list_workers"
            | "hot_prefixes" | "hits" | "report_route" | "watch" | "schedule" | "report_progress"
            | "schedule_status" => Some(Right::Read),
            "publish" => Some(Right::Publish),
            "metrics" => Some(Right::Metrics),
            "register" | "unregister" | "clear" | "drain" | "cluster_status" | "remove_node"
            | "set_voter" | "hand_over" => Some(Right::Admin),
            _ => None,
        }
    }

    /// Returns whether it changes workers, their blocks or the cluster.
    pub(super) fn is_change(self) -> bool {
        matches!(self.right(), Some(Right::Publish | Right::Admin)) && self.name != "cluster_status"
    }

    /// Returns the call's name in metrics and traces.
    pub(super) fn name(self) -> &'static str {
        self.name
    }

    /// Returns whether it is a health check, which is always answered, without a token.
    pub(super) fn is_health(self) -> bool {
        matches!(self.name, "healthz" | "readyz") || self.dialect.is_some_and(|call| call.is_health)
    }

    /// Returns whether it requests a file of the status page. These are static and contain no data of the node.
    pub(super) fn is_page(self) -> bool {
        self.name == "ui"
    }

    /// Returns whether it is a query, which may be refused when the node is overloaded.
    pub(super) fn is_query(self) -> bool {
        matches!(
            self.name,
            "match"
                | "match_batch"
                | "explain"
                | "tokenize"
                | "list_workers"
                | "hot_prefixes"
                | "hits"
                | "schedule"
                | "schedule_status"
        ) || self.dialect.is_some_and(|call| call.is_query)
    }

    /// Returns whether its request is a stream of messages.
    pub(super) fn has_request_stream(self) -> bool {
        self.name == "match_stream"
    }

    /// Returns whether it is a long-lived stream.
    pub(super) fn is_stream(self) -> bool {
        matches!(self.name, "match_stream" | "watch")
    }
}

/// Returns the request's method, with HEAD as GET, because both use the same routes.
fn verb(request: &Request) -> &str {
    if request.method() == axum::http::Method::HEAD { "GET" } else { request.method().as_str() }
}

/// Returns the name of a native call. A gRPC method that is missing here is not served.
fn name(method: &str, path: &str) -> &'static str {
    if method == "POST"
        && let Some(rest) = path.strip_prefix(GRPC_PREFIX)
    {
        return match rest {
            "QueryService/Match" => "match",
            "QueryService/MatchBatch" => "match_batch",
            "QueryService/MatchStream" => "match_stream",
            "QueryService/Explain" => "explain",
            "QueryService/ListWorkers" => "list_workers",
            "QueryService/HotPrefixes" => "hot_prefixes",
            "QueryService/Hits" => "hits",
            "QueryService/ReportRoute" => "report_route",
            "QueryService/Tokenize" => "tokenize",
            "QueryService/Watch" => "watch",
            "ScheduleService/Schedule" => "schedule",
            "ScheduleService/ReportProgress" => "report_progress",
            "ScheduleService/ScheduleStatus" => "schedule_status",
            "IngestService/Register" => "register",
            "IngestService/Unregister" => "unregister",
            "IngestService/Clear" => "clear",
            "IngestService/Drain" => "drain",
            "IngestService/Publish" => "publish",
            "ClusterService/ClusterStatus" => "cluster_status",
            "ClusterService/RemoveNode" => "remove_node",
            "ClusterService/SetVoter" => "set_voter",
            "ClusterService/HandOver" => "hand_over",
            _ => OTHER,
        };
    }
    match (method, path) {
        ("POST", "/v1/match") => "match",
        ("POST", "/v1/match_batch") => "match_batch",
        ("POST", "/v1/explain") => "explain",
        ("GET", "/v1/workers") => "list_workers",
        ("GET", "/v1/hot") => "hot_prefixes",
        ("GET", "/v1/hits") => "hits",
        ("POST", "/v1/report_route") => "report_route",
        ("POST", "/v1/schedule") => "schedule",
        ("POST", "/v1/report_progress") => "report_progress",
        ("GET", "/v1/schedule") => "schedule_status",
        ("GET", "/v1/watch") => "watch",
        ("POST", "/v1/workers") => "register",
        ("POST", "/v1/tokenize") => "tokenize",
        ("POST", "/v1/clear") => "clear",
        ("POST", "/v1/drain") => "drain",
        ("POST", "/v1/publish") => "publish",
        ("GET", "/v1/cluster") => "cluster_status",
        ("POST", "/v1/cluster/remove_node") => "remove_node",
        ("POST", "/v1/cluster/set_voter") => "set_voter",
        ("POST", "/v1/cluster/hand_over") => "hand_over",
        ("GET", "/metrics") => "metrics",
        ("GET", "/healthz") => "healthz",
        ("GET", "/readyz") => "readyz",
        ("GET", "/openapi.json") => "openapi",
        ("DELETE", path) if path.starts_with("/v1/workers/") => "unregister",
        ("GET", path) if matches!(path, "/" | "/ui") || path.starts_with("/ui/") => "ui",
        _ => OTHER,
    }
}
