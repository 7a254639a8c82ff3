//! A trace span for each call. If the caller sent a W3C Trace Context, the span is part of that
//! trace. Spans contain no prompt data.

use axum::http::HeaderMap;
use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use std::collections::HashMap;
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

/// Target of call spans. Log layers filter it out, so spans cost nothing unless traces are
/// exported.
pub const CALL_TARGET: &str = "kvindex::call";
/// The headers of W3C Trace Context.
pub const CONTEXT_HEADERS: [&str; 2] = ["traceparent", "tracestate"];
/// Maximum length of a trace header that is read or forwarded, as W3C Trace Context asks for.
/// Clients control the content.
const MAX_HEADER_BYTES: usize = 512;

/// The protocol by which a call arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Transport {
    /// gRPC.
    Grpc,
    /// HTTP, usually with JSON.
    Http,
}

impl Transport {
    /// Returns the name that spans and metrics use.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Returns the span of a call; disabled if traces are not exported.
#[must_use]
pub fn call_span(method: &'static str, transport: Transport, headers: &HeaderMap) -> Span {
    let span = tracing::info_span!(
        target: CALL_TARGET,
        "call",
        otel.name = method,
        otel.kind = "server",
        transport = transport.name(),
        code = tracing::field::Empty,
    );
    if !span.is_disabled() {
        let parent = TraceContextPropagator::new().extract(&Headers(headers));
        // Fails only if traces are not exported.
        let _ = span.set_parent(parent);
    }
    span
}

/// Returns the headers that make another server's span a child of `span`; empty if traces are not
/// exported.
#[must_use]
pub fn propagation_headers(span: &Span) -> HeaderMap {
    if span.is_disabled() {
        return HeaderMap::new();
    }
    let mut fields = HashMap::new();
    TraceContextPropagator::new().inject_context(&span.context(), &mut fields);
    fields.retain(|_, value: &mut String| !value.is_empty());
    HeaderMap::try_from(&fields).unwrap_or_default()
}

/// Adds an attribute to a span. Costs nothing if traces are not exported.
pub fn set_attribute(span: &Span, name: &'static str, value: &str) {
    if !span.is_disabled() {
        span.set_attribute(name, value.to_owned());
    }
}

struct Headers<'a>(&'a HeaderMap);

impl Extractor for Headers<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0
            .get(key)
            .filter(|value| value.len() <= MAX_HEADER_BYTES)?
            .to_str()
            .ok()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(axum::http::HeaderName::as_str).collect()
    }
}
