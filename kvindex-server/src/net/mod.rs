//! Networking: parsing addresses, listening, connecting, TLS, connection limits and the state of paths to other nodes.
//! Knows HTTP and TLS, but not the services behind them.

mod address;
mod advertise;
mod coalescing;
mod dial;
mod eager;
mod endpoints;
mod http_client;
mod limiter;
mod listen;
mod metrics;
mod path;
mod protocol_detection;
mod response_body;
mod server;
mod socket;
#[cfg(test)]
pub(crate) mod test_clock;
mod tls;

#[cfg(test)]
#[path = "../../tests/it/certificates.rs"]
mod certificates;

pub use address::{AddressError, AddressScope, Host, HostPort, canonical};
pub use advertise::{IpFamily, advertised_address, own_address};
pub(crate) use dial::{DialError, dial, race, resolve};
pub(crate) use eager::detach;
pub(crate) use endpoints::Endpoint;
pub(crate) use http_client::HttpClient;
pub(crate) use limiter::{ConnectionLimiter, ConnectionPermit, is_within_fair_share};
pub use listen::listen;
pub use metrics::NetMetrics;
pub use path::{CallOutcome, PathHealth, PathState};
pub(crate) use protocol_detection::{ClientProtocol, detect_protocol, reject_connection};
pub(crate) use response_body::size_hint_with;
pub(crate) use server::{ConnectionInfo, RequestHandler, Server, Timeouts, TlsMode, mark_authorized, serve};
pub(crate) use socket::tune_peer;
pub use tls::{ClientAuth, PeerTls, TlsError, TlsFile, TlsFiles, examine_certificates};
pub(crate) use tls::{PublicTls, explain_tls_error};
