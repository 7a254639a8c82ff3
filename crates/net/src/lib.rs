//! Networking for kvindex: parsing addresses, listening, connecting, TLS, connection limits and the state of paths to other nodes.
//! Knows HTTP and TLS, but not the services behind them.

mod address;
mod advertise;
mod coalescing;
mod dial;
mod eager;
mod endpoints;
mod file_watcher;
mod http_client;
mod limiter;
mod listen;
mod log_throttle;
mod metrics;
mod path;
mod protocol_detection;
mod remote;
mod response_body;
mod server;
#[cfg(test)]
#[path = "../../../testing/support/test_clock.rs"]
mod test_clock;
mod tls;
#[cfg(feature = "trace")]
pub mod trace;

#[cfg(test)]
#[path = "../../../testing/support/certificates.rs"]
mod certificates;

pub use address::{AddressError, AddressScope, Host, HostPort, canonical};
pub use advertise::{IpFamily, advertised_address, own_address};
pub use dial::{DialError, dial, race, resolve};
pub use eager::detach;
pub use endpoints::Endpoint;
pub use file_watcher::FileWatcher;
pub use http_client::HttpClient;
pub use limiter::{ConnectionLimiter, is_within_fair_share};
pub use listen::listen;
pub use log_throttle::LogThrottle;
pub use metrics::NetMetrics;
pub use path::{CallOutcome, PathHealth, PathState};
pub use remote::{Http2Settings, Remote};
pub use response_body::size_hint_with;
pub use server::{ConnectionInfo, RequestHandler, Server, Timeouts, TlsMode, mark_authorized, serve};
pub use tls::{CertificateReload, ClientAuth, PeerTls, TlsError, TlsFile, TlsFiles, examine_certificates};
pub use tls::{PublicTls, explain_tls_error};

/// The style sheet that the status pages of node and gateway share.
pub const PAGE_STYLE: &str = include_str!("page.css");
