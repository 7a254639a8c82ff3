//! A node's listeners for clients: binding, TLS and serving.

use axum::Router;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::api::{self, Api};
use crate::config::Config;
use crate::net::{self, ConnectionLimiter, PublicTls, Server, Timeouts, TlsError, TlsMode};
use crate::node::Metrics;

/// Maximum number of connections to the metrics listener: a few scrapers and probes.
const METRICS_CONNECTIONS: usize = 256;

/// A node's listeners for clients.
#[derive(Debug)]
pub struct Listeners {
    /// Listener for gRPC and HTTP.
    pub public: TcpListener,
    /// Listener for metrics and probes, if it is separate.
    pub metrics: Option<TcpListener>,
}

/// An error while binding an address.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}: {source}; is another kvindex running? ({key})")]
pub struct ListenError {
    /// Configuration key of the address.
    pub key: &'static str,
    /// The address.
    pub address: SocketAddr,
    /// Error of the operating system.
    pub source: io::Error,
}

/// Binds the address configured by `key`.
pub(crate) fn bind(key: &'static str, address: SocketAddr) -> Result<TcpListener, ListenError> {
    net::listen(address).map_err(|source| ListenError { key, address, source })
}

impl Listeners {
    /// Binds the configured addresses. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// Returns an error if an address cannot be bound.
    pub fn bind(config: &Config) -> Result<Self, ListenError> {
        let public = bind("server.listen", config.listen)?;
        let metrics =
            config.net.metrics_listen.map(|address| bind("server.metrics_listen", address)).transpose()?;
        Ok(Self { public, metrics })
    }
}

impl From<TcpListener> for Listeners {
    fn from(public: TcpListener) -> Self {
        Self { public, metrics: None }
    }
}

/// Loads the certificates of the public listener, if configured.
pub(crate) fn load_tls(
    config: &Config,
    metrics: &Metrics,
    stopping: &watch::Receiver<bool>,
) -> Result<Option<PublicTls>, TlsError> {
    let load = |tls: &crate::config::PublicTlsConfig| {
        PublicTls::load(&tls.files, tls.client_auth, metrics.net(), stopping.clone())
    };
    config.tls.public.as_ref().map(load).transpose()
}

/// Serves clients until `stopping` is true. Aborting the task closes open calls.
pub(crate) fn serve(
    config: &Config,
    listeners: Listeners,
    tls: Option<&PublicTls>,
    api: &Arc<Api>,
    dialects: Router,
    metrics: &Metrics,
    stopping: &watch::Receiver<bool>,
) -> JoinHandle<io::Result<()>> {
    let timeouts = Timeouts { write: config.access.body_timeout, ..Timeouts::default() };
    let tls_mode = |of: fn(PublicTls) -> TlsMode| tls.cloned().map_or(TlsMode::Plaintext, of);
    let limiter = |server, limit| ConnectionLimiter::new(server, limit, metrics.net().clone());
    let separate_metrics = listeners.metrics.is_some();
    let public = Server {
        listener: listeners.public,
        limiter: limiter("public", config.net.max_connections),
        tls_mode: tls_mode(TlsMode::Public),
        timeouts,
    };
    let public = net::serve(public, api::Routes::public(api, dialects, !separate_metrics), stopping.clone());
    let for_metrics = listeners.metrics.map(|listener| {
        let limiter = limiter("metrics", METRICS_CONNECTIONS);
        let server = Server { listener, limiter, tls_mode: tls_mode(TlsMode::Metrics), timeouts };
        net::serve(server, api::Routes::metrics(api), stopping.clone())
    });
    tokio::spawn(async move {
        let for_metrics = async {
            if let Some(serving) = for_metrics {
                serving.await;
            }
        };
        tokio::join!(public, for_metrics);
        Ok(())
    })
}
