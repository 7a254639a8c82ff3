//! What only kvindex's own command line and gateways need. It may change in any release.

use crate::config::ClientConfig;

pub use crate::address::{Scheme, server_url};

/// Returns `config` with `server` as its only address.
#[must_use]
pub fn with_server(config: ClientConfig, server: impl Into<String>) -> ClientConfig {
    config.with_server(server)
}

/// Returns the number of a client's requests that wait in a node's queue.
#[must_use]
pub fn queued_requests(client: &crate::Client) -> usize {
    client.balancer().reports.queued_count()
}
