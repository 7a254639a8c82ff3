//! The HTTP server and client, with TLS and connection limits. A program that only subscribes to
//! engines' events does not compile this module.

mod accept;
mod activity;
mod allowance;
mod client;
mod coalescing;
mod connector;
mod dropped_logs;
mod limiter;
mod metrics;
mod origin;
mod overload;
mod protocol_detection;
mod repoll;
mod response_body;
mod server;
mod tls;

pub use accept::{
    ByteStream, ConnectionGate, HandshakeError, accept_connections, handshake, registered, stopped,
};
pub use allowance::{MAX_OVERHEAD_BYTES, ReceivedBody};
pub use client::{HttpClient, HttpClientOptions, HttpError, ServerTrust, next_chunk, read_body};
pub use connector::ConnectionBudget;
pub use dropped_logs::{count_dropped_log_lines_with, register_dropped_log_lines};
pub use kvindex_os::SocketUser;
pub use limiter::{ConnectionLimiter, is_within_fair_share};
pub use metrics::NetMetrics;
pub use origin::{HostCheck, has_foreign_origin};
pub use overload::{OverloadGate, ServerLoad};
pub use protocol_detection::HttpVersion;
pub use response_body::size_hint_with;
pub use server::{
    ConnectionInfo, RequestHandler, Server, Timeouts, TlsMode, mark_authorized, serve,
};
pub use tls::{
    CertificateReload, ClientAuth, PeerTls, TlsError, TlsFile, TlsFiles, examine_peer_certificate,
    examine_public_certificate,
};
pub use tls::{PublicTls, explain_tls_error};
pub use tokio_rustls::rustls::pki_types::ServerName;

/// The style sheet that the status pages of node and gateway share.
pub const PAGE_STYLE: &str = include_str!("page.css");
