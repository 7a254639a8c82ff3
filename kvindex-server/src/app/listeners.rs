//! A node's listeners for clients: binding, TLS and serving.

use axum::Router;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::api::{self, Api};
use crate::config::{Config, DescriptorBudget, LiveConfig};
use crate::node::Metrics;
use kvindex_net::{
    ConnectionLimiter, PublicTls, Remote, Server, Tasks, Timeouts, TlsError, TlsMode,
};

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
    kvindex_net::listen(address).map_err(|source| ListenError {
        key,
        address,
        source,
    })
}

impl Listeners {
    /// Binds the configured addresses. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// Returns an error if an address cannot be bound.
    pub fn bind(config: &Config) -> Result<Self, ListenError> {
        let public = bind("server.listen", config.listen)?;
        let metrics = config
            .net
            .metrics_listen
            .map(|address| bind("server.metrics_listen", address))
            .transpose()?;
        Ok(Self { public, metrics })
    }
}

impl From<TcpListener> for Listeners {
    fn from(public: TcpListener) -> Self {
        Self {
            public,
            metrics: None,
        }
    }
}

/// Loads the certificates of the public listener, if configured.
pub(crate) fn load_tls(
    config: &Config,
    metrics: &Metrics,
    tasks: &mut Tasks,
) -> Result<Option<PublicTls>, TlsError> {
    let load = |tls: &crate::config::PublicTlsConfig| {
        let (tls, reload) = PublicTls::load(&tls.files, tls.client_auth, metrics.net())?;
        tasks.spawn("certificate reload", reload);
        Ok(tls)
    };
    config.tls.public.as_ref().map(load).transpose()
}

/// Starts a task for each listener. When the tasks stop, open calls have `server.drain` to end.
pub(crate) fn serve(
    live: &LiveConfig,
    listeners: Listeners,
    tls: Option<&PublicTls>,
    api: &Arc<Api>,
    dialects: Router,
    metrics: &Metrics,
    tasks: &mut Tasks,
) {
    let config = live.get();
    let budget = DescriptorBudget::of(&config);
    if budget.public_connections < config.net.max_connections {
        tracing::warn!(
            open_files = config.limits.open_files,
            connections = budget.public_connections,
            "the limit of open files is too low for limits.max_connections; accepting fewer"
        );
    }
    let timeouts = Timeouts {
        write: config.access.body_timeout,
        ..Timeouts::default()
    };
    let tls_mode = |of: fn(PublicTls) -> TlsMode| tls.cloned().map_or(TlsMode::Plaintext, of);
    let limiter = |server, limit| ConnectionLimiter::new(server, limit, metrics.net().clone());
    let separate_metrics = listeners.metrics.is_some();
    let public = Server {
        listener: listeners.public,
        remote: Remote::Client,
        limiter: limiter("public", budget.public_connections),
        tls_mode: tls_mode(TlsMode::Public),
        timeouts,
    };
    let routes = if separate_metrics {
        api::Routes::public_without_metrics(api, dialects)
    } else {
        api::Routes::public(api, dialects)
    };
    tasks.spawn_graceful(
        "public listener",
        serve_and_drain(public, routes, live.clone(), tasks.stopping()),
    );
    if let Some(listener) = listeners.metrics {
        let limiter = limiter("metrics", budget.side_connections);
        let server = Server {
            listener,
            remote: Remote::Client,
            limiter,
            tls_mode: tls_mode(TlsMode::Metrics),
            timeouts,
        };
        let served = serve_and_drain(
            server,
            api::Routes::metrics(api),
            live.clone(),
            tasks.stopping(),
        );
        tasks.spawn_graceful("metrics listener", served);
    }
}

async fn serve_and_drain(
    server: Server,
    routes: api::Routes,
    live: LiveConfig,
    mut stopping: watch::Receiver<bool>,
) {
    let served = kvindex_net::serve(server, Arc::new(routes), stopping.clone());
    let drain_timeout = async {
        // An error means that the node was dropped, which is a stop too.
        let _ = stopping.wait_for(|stop| *stop).await;
        let timeout = live.get().drain;
        tokio::time::sleep(timeout).await;
        tracing::warn!(?timeout, "drain timeout reached; closed open calls");
    };
    tokio::select! {
        biased;
        () = served => {}
        () = drain_timeout => {}
    }
}
