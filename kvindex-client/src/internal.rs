//! Internal API for kvindex's own command line and gateways. It may change in any release.

use std::sync::Arc;

use crate::client::Client;
use crate::config::ClientConfig;
use crate::error::ConnectError;

pub use crate::address::{Scheme, server_url};
pub use crate::channel::{Transport, TransportResponse};

/// Like [`Client::connect`], but all calls go through `transport`. With an `id_seed`, the client
/// draws the same ids in each run.
///
/// # Errors
/// The same as for `Client::connect`.
pub fn connect_through(
    config: ClientConfig,
    transport: &Arc<dyn Transport>,
    id_seed: Option<u64>,
) -> Result<Client, ConnectError> {
    Client::start(config, Some(transport), id_seed)
}

/// Returns `config` with `server` as its only address.
#[must_use]
pub fn with_server(config: ClientConfig, server: impl Into<String>) -> ClientConfig {
    config.with_server(server)
}
