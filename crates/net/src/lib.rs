//! Networking code that the crates of kvindex share.
//!
//! **This crate has no stable API. Do not depend on it.** It is published only because
//! `kvindex-ingest` and `kvindex-client` need it, and any release may change or remove any item.
//! Neither of them has a type of this crate in its public API.
//!
//! - To follow engines and match prompts in your own process, use
//!   [`kvindex-ingest`](https://docs.rs/kvindex-ingest).
//! - To call a kvindex server, use [`kvindex-client`](https://docs.rs/kvindex-client).
//!
//! The crate parses addresses, listens, connects, tracks the state of paths to other nodes, parses
//! metrics scrapes, reads text files and supervises background tasks. The default feature `http`
//! adds the HTTP server and client, with TLS and connection limits, but not the services behind
//! them.
//!
//! # When a peer vanishes
//!
//! A machine that loses power, or disappears behind a firewall, does not close its connections. So
//! each lasting connection has its own way to notice that:
//!
//! | connection | noticed by | ends after |
//! |---|---|---|
//! | to an engine's events, connected or accepted | TCP keepalive | 60 s |
//! | to a replay socket | the replay's timeout | seconds |
//! | to an engine, a render service or a pool | the call's timeout | that timeout |
//! | the same, for a streamed response | TCP keepalive | 60 s of silence |
//! | node to node | HTTP/2 pings | 4 s |
//! | a client's, at a node | HTTP/2 pings, or TCP keepalive | 30 to 40 s |
//! | the Rust or Python client's, to a node | HTTP/2 pings | 15 s |
//! | a client's, at router or picker | HTTP/2 pings, or TCP keepalive | 60 s; 150 s for HTTP/1 |
//! | discovery's watch | the watch's timeout | `discovery.resync` and 5 s |
//!
//! The peer's kernel answers TCP keepalive, so an idle, slow or paused engine keeps its connection
//! and its blocks. Pings need the peer's process, but no progress of a call.
//!
//! There are two exceptions. Linux sends no probes while data is unacknowledged, so a request that
//! is sent to an engine just after it has vanished ends only by the call's timeout, the router's
//! health checks or `net.ipv4.tcp_retries2`. And `kvindex record` has no keepalive.

mod address;
mod advertise;
mod dial;
mod endpoints;
mod file_watcher;
#[cfg(feature = "http")]
mod http;
mod listen;
mod log_throttle;
mod lookup;
mod path;
mod port;
mod prometheus;
#[cfg(feature = "http")]
mod refused_files;
mod remote;
mod renewable;
mod tasks;
#[cfg(feature = "connect")]
mod tcp_connector;
mod text_files;
#[cfg(feature = "connect")]
mod tls_client;
#[cfg(feature = "trace")]
pub mod trace;

pub use address::{AddressError, AddressScope, Host, HostPort, canonical};
pub use advertise::{AdvertiseError, IpFamily, advertised_address, own_address};
pub use dial::{DialError, dial, resolve};
pub use endpoints::{Endpoint, InvalidEndpoint};
pub use file_watcher::FileWatcher;
#[cfg(feature = "http")]
pub use http::*;
pub use listen::listen;
pub use log_throttle::LogThrottle;
pub use lookup::{NameOwner, look_up, look_up_address, look_up_in_background};
pub use path::{CallOutcome, PathHealth, PathState};
pub use port::ReservedPort;
pub use prometheus::{MetricSample, metric_samples, metric_value};
#[cfg(feature = "http")]
pub use refused_files::RefusedFiles;
pub use remote::{Http2Settings, Remote, enable_keepalive};
pub use renewable::{Renewable, Renewal};
pub use tasks::{CaughtPanic, TaskFailure, Tasks, catch_panic, panic_message};
#[cfg(feature = "connect")]
pub use tcp_connector::{OwnerResolver, TcpConnector, tcp_connector};
pub use text_files::{MAX_CREDENTIAL_BYTES, decode_text, read_pem_file, read_text, read_text_file};
#[cfg(feature = "connect")]
pub use tls_client::{CERTIFICATE_RECIPE, TlsCause, TlsClient, tls_provider};
