//! Keys for a node's logs, metrics listener and status page.

use std::net::SocketAddr;
use strum::VariantArray;

use super::ConfigError;
use super::forms::{Count, Listen, OneOf, Optional, Switch, Text};
use super::keys::{Key, Section, Shown, section};
use super::load::Reader;

/// Format of log lines.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr, strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum LogFormat {
    /// Readable text.
    Text,
    /// One JSON object per line.
    Json,
}

// The default filter suppresses messages of libraries about each late heartbeat, refused request or
// written table, because kvindex logs their consequences itself.
section! {
    /// Format and filter of logs.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct LogConfig {
        /// Format of log lines: text or json.
        pub format: LogFormat = "server.log_format", "text", OneOf(LogFormat::VARIANTS);
        /// Log filter, such as info or kvindex=debug.
        pub filter: String = "server.log_filter",
            "info,openraft=error,kube_runtime=error,kube_client=off", Text, essential, live;
    }
}

section! {
    /// Configuration of the metrics listener, connections and the status page.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct NetConfig {
        /// Separate address and port for metrics and health probes; the public port then serves no
        /// metrics.
        pub metrics_listen: Option<SocketAddr> = "server.metrics_listen", "", Optional("", Listen(9592));
        /// Maximum open client connections; fewer if the limit of open files is low. A further one
        /// replaces an idle one.
        pub max_connections: usize = "limits.max_connections", "4096", Count(1..=1 << 20);
        /// Serve the status page at /ui on the public port; its data needs a token if an access
        /// file is set.
        pub ui: bool = "server.ui", "true", Switch;
    }
}
