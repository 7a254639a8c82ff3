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
    mut config: ClientConfig,
    transport: &Arc<dyn Transport>,
    id_seed: Option<u64>,
) -> Result<Client, ConnectError> {
    config.id_seed = id_seed;
    Client::start(config, Some(transport))
}

/// Returns `config` with `server` as its only address.
#[must_use]
pub fn with_server(config: ClientConfig, server: impl Into<String>) -> ClientConfig {
    config.with_server(server)
}

/// Waits until a background task of the client has ended or panicked, and returns the task's name.
/// That is a bug, after which the client no longer notices changes to its nodes or its token file.
pub async fn failed_task(client: &Client) -> &'static str {
    client.failed_task().await
}

/// Declares that a reservation is one attempt at a request, whose result the caller
/// [reports](Client::report) itself. Otherwise each attempt counts as a request.
#[cfg(feature = "schedule")]
pub fn into_attempt(mut reservation: crate::Reservation) -> crate::Reservation {
    reservation.has_result = false;
    reservation
}

/// Like [`Client::cluster_status`], but the answering node also checks which other nodes are down.
/// Takes a second if any is down.
///
/// # Errors
/// The same as for `Client::cluster_status`.
#[cfg(feature = "admin")]
pub async fn probe_cluster(
    client: &Client,
    digests: crate::Digests,
) -> Result<crate::v1::ClusterStatusResponse, crate::CallError> {
    let request = crate::v1::ClusterStatusRequest {
        digests: digests == crate::Digests::Compute,
        probe: true,
    };
    client.status(request).await
}
