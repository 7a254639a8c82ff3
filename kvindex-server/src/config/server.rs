//! Keys for a node's logs, metrics listener, status page and traces.

use std::net::SocketAddr;

use super::ConfigError;
use super::forms::{Count, Listen, OneOf, Optional, Share, Switch, Text};
use super::keys::{FromKeys, Key, Section, Shown, section};
use super::load::Reader;

/// Format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// Readable text.
    Text,
    /// One JSON object per line.
    Json,
}

const LOG_FORMATS: [(&str, LogFormat); 2] = [("text", LogFormat::Text), ("json", LogFormat::Json)];

// The default filter suppresses messages of libraries about each late heartbeat, refused request or written table,
// because kvindex logs their consequences itself.
section! {
    /// Format and filter of logs.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct LogConfig {
        /// Format of log lines: text or json.
        pub format: LogFormat = "server.log_format", "text", OneOf(&LOG_FORMATS);
        /// Log filter, such as info or kvindex=debug.
        pub filter: String = "server.log_filter",
            "info,openraft=error,kube_runtime=error,kube_client=off", Text, essential, live;
    }
}

section! {
    /// Configuration of the metrics listener, connections and the status page.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct NetConfig {
        /// Separate address and port for metrics and health probes; the public port then serves no metrics.
        pub metrics_listen: Option<SocketAddr> = "server.metrics_listen", "", Optional("", Listen(9592));
        /// Maximum open client connections; further ones are closed immediately.
        pub max_connections: usize = "limits.max_connections", "4096", Count(1..=1 << 20);
        /// Serve the status page at /ui on the public port; its data needs a token if an access file is set.
        pub ui: bool = "server.ui", "true", Switch;
    }
}

/// Configuration of traces.
#[derive(Debug, Clone, PartialEq)]
pub struct TraceConfig {
    /// URL of the collector.
    pub endpoint: String,
    /// Share of calls that start a trace, from 0 to 1.
    pub share: f64,
}

// Routers send a query for each of their requests, so tracing all of them would cost more than it is worth.
section! {
    pub(super) struct TraceKeys {
        /// Collector for traces by OTLP over gRPC, such as http://otel-collector:4317; without it there are no traces.
        endpoint: String = "trace.endpoint", "", Text;
        /// Share of calls that are traced, from 0 to 1; a request's own trace context takes precedence.
        share: f64 = "trace.share", "0.01", Share;
    }
}

impl FromKeys for Option<TraceConfig> {
    type Keys = TraceKeys;

    fn from_keys(keys: TraceKeys, from: &Reader) -> Result<Self, ConfigError> {
        let TraceKeys { endpoint, share } = keys;
        if endpoint.is_empty() {
            return Ok(None);
        }
        let uri: Result<axum::http::Uri, _> = endpoint.parse();
        if !uri.is_ok_and(|uri| uri.scheme_str() == Some("http") && uri.authority().is_some()) {
            let reason = "must look like http://otel-collector:4317; for a collector with TLS, run an agent next to \
                          the node";
            return Err(from.invalid("trace.endpoint", &endpoint, reason));
        }
        Ok(Some(TraceConfig { endpoint, share }))
    }

    fn to_keys(&self) -> TraceKeys {
        let defaults = || TraceKeys::default();
        self.clone().map_or_else(defaults, |TraceConfig { endpoint, share }| TraceKeys { endpoint, share })
    }
}
