//! Composition root: builds metrics, node, ingest and API, in that order, and stops them in reverse. The only module
//! that uses all others.

mod clustered;
mod listeners;
mod unprotected;

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::access::{Access, AccessError, AccessMetrics};
use crate::api::Api;
use crate::cluster::{Cluster, JoinError};
use crate::compat::{self, Tokenizers, tokenizer::TokenizerError};
use crate::config::{Config, LiveConfig};
use crate::discovery::{self, StaticWorkers};
use crate::ingest::IngestError;
use crate::net::TlsError;
use crate::node::{LoadError, Metrics, Node, StoreError, snapshot_file};
use clustered::ClusterRuntime;
pub use listeners::{ListenError, Listeners};
pub use unprotected::{UnprotectedListener, unprotected};

/// Reason why a node could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The address of the listener cannot be read.
    #[error("cannot read the address of the listener: {0}")]
    Listener(#[source] std::io::Error),
    /// The snapshot cannot be read.
    #[error(transparent)]
    Snapshot(#[from] LoadError),
    /// A configured address cannot be bound.
    #[error(transparent)]
    NotBound(#[from] ListenError),
    /// Certificates cannot be loaded.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// There is no address to advertise.
    #[error("no address to advertise: {reason}; set {key}")]
    NoAddress {
        /// Configuration key that sets the address.
        key: &'static str,
        /// Why no address was found.
        reason: String,
    },
    /// The access file is invalid.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// A configured tokenizer cannot be loaded.
    #[error("compat.llmd_tokenizers: {0}")]
    Tokenizer(#[from] TokenizerError),
    /// The operating system provides no random bytes.
    #[error("the operating system returned no random bytes: {0}")]
    Random(#[from] getrandom::Error),
    /// The node cannot join its cluster.
    #[error(transparent)]
    Cluster(#[from] JoinError),
    /// Ingest cannot start.
    #[error("ingest: {0}")]
    Ingest(#[from] IngestError),
}

/// Reason why a node did not stop cleanly.
#[derive(Debug, thiserror::Error)]
pub enum StopError {
    /// The server failed while it was running.
    #[error("the server failed: {0}")]
    Server(#[source] std::io::Error),
    /// The last snapshot could not be written.
    #[error(transparent)]
    Snapshot(#[from] StoreError),
    /// The node can no longer be a member of its cluster.
    #[error("this node must stop: {0}")]
    Cluster(String),
}

/// The kvindex server.
#[derive(Debug)]
pub struct App;

impl App {
    /// Serves on `listeners` until `shutdown` resolves, then stops gracefully.
    ///
    /// # Errors
    /// Returns an error if the node cannot start, or if it fails while it runs or stops.
    pub async fn run(
        config: Config,
        listeners: impl Into<Listeners>,
        shutdown: impl Future<Output = ()>,
    ) -> Result<(), AppError> {
        Ok(Self::start(config, listeners).await?.run_until(shutdown).await?)
    }

    /// Starts a node on bound listeners; it is serving when this returns. Binds the metrics listener if it is
    /// configured but missing in `listeners`.
    ///
    /// # Errors
    /// Returns an error if the snapshot cannot be read, an address cannot be bound, or another part cannot start.
    pub async fn start(config: Config, listeners: impl Into<Listeners>) -> Result<RunningApp, StartError> {
        let mut listeners = listeners.into();
        let local_addr = listeners.public.local_addr().map_err(StartError::Listener)?;
        let (stop, stopping) = watch::channel(false);
        let node = Arc::new(Node::new(&config, Metrics::new()));
        let counters = AccessMetrics::default();
        node.metrics().register_module(|registry| counters.register(registry));
        let access = Arc::new(Access::open(&config.access, counters)?);
        let tokenizers = Tokenizers::open(&config.dialects, config.access.slots())?;
        if let (None, Some(wanted)) = (&listeners.metrics, config.net.metrics_listen) {
            listeners.metrics = Some(listeners::bind("server.metrics_listen", wanted)?);
        }
        let metrics_addr = listeners.metrics.as_ref().and_then(|listener| listener.local_addr().ok());
        let tls = listeners::load_tls(&config, node.metrics(), &stopping)?;
        if let Some(snapshot) = &config.snapshot {
            snapshot_file::restore(&node, snapshot, &config)?;
        }
        let clustered = match &config.cluster {
            Some(cluster) => Some(clustered::start(&config, cluster, local_addr, &node).await?),
            None => None,
        };
        let cluster = clustered.as_ref().map(|clustered| Arc::clone(&clustered.cluster));
        let live = LiveConfig::new(config.clone());
        let mut listed = StaticWorkers::new(&node, cluster.clone(), live.subscribe(), stopping.clone());
        if cluster.is_none() {
            listed.apply_once().await;
            node.start_ingest(config.ingest)?;
        }
        unprotected::warn(&config, local_addr, metrics_addr);
        tokio::spawn(Arc::clone(&access).watch_file(stopping.clone()));
        let calls = compat::calls(&config.dialects);
        let api = Api::new(&config, Arc::clone(&node), cluster, access, calls, stopping.clone());
        let api = Arc::new(api);
        let dialects = compat::router(&api, tokenizers);
        let server =
            listeners::serve(&config, listeners, tls.as_ref(), &api, dialects, node.metrics(), &stopping);
        let mut stop_signal = stopping.clone();
        let snapshot_task = snapshot_file::spawn_writer(&node, live.subscribe(), stopping.clone());
        let discovery_cluster = clustered.as_ref().map(|clustered| Arc::clone(&clustered.cluster));
        let discovery = discovery::start(&node, discovery_cluster, live.subscribe(), stopping.clone());
        let static_workers = listed.spawn(stopping);
        match &clustered {
            None => api.set_ready(true),
            Some(clustered) => {
                let (api, ready) = (Arc::downgrade(&api), clustered.ready());
                tokio::spawn(async move {
                    tokio::select! {
                        () = ready => {}
                        // This task would otherwise keep the log open until the process ends.
                        _ = stop_signal.wait_for(|stop| *stop) => return,
                    }
                    if let Some(api) = api.upgrade() {
                        api.set_ready(true);
                    }
                });
            }
        }
        tracing::info!(%local_addr, workers = node.stats().workers, "serving");
        Ok(RunningApp {
            local_addr,
            metrics_addr,
            live,
            node,
            api,
            stop,
            server,
            snapshot_task,
            static_workers,
            discovery,
            clustered,
        })
    }
}

/// Reason why [`App::run`] failed.
#[derive(Debug, thiserror::Error)]
pub enum AppError {
    /// The node could not start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The node did not stop cleanly.
    #[error(transparent)]
    Stop(#[from] StopError),
}

/// A running node.
#[derive(Debug)]
pub struct RunningApp {
    local_addr: SocketAddr,
    metrics_addr: Option<SocketAddr>,
    live: LiveConfig,
    node: Arc<Node>,
    api: Arc<Api>,
    stop: watch::Sender<bool>,
    server: JoinHandle<std::io::Result<()>>,
    snapshot_task: JoinHandle<()>,
    static_workers: JoinHandle<()>,
    discovery: JoinHandle<()>,
    clustered: Option<ClusterRuntime>,
}

impl RunningApp {
    /// Returns the address of the public listener.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Returns the address of the metrics listener, if there is one.
    #[must_use]
    pub fn metrics_addr(&self) -> Option<SocketAddr> {
        self.metrics_addr
    }

    /// Returns the node, for programs that embed the server.
    #[must_use]
    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// Returns the cluster part, for programs that embed the server; `None` for a single node.
    #[must_use]
    pub fn cluster(&self) -> Option<&Arc<Cluster>> {
        self.clustered.as_ref().map(|clustered| &clustered.cluster)
    }

    /// Returns the current configuration, which may change in part at run time.
    #[must_use]
    pub fn live_config(&self) -> &LiveConfig {
        &self.live
    }

    /// Serves until `shutdown` resolves, then stops gracefully.
    ///
    /// # Errors
    /// Returns an error if the node fails while it runs or stops.
    pub async fn run_until(mut self, shutdown: impl Future<Output = ()>) -> Result<(), StopError> {
        let failure = tokio::select! {
            () = shutdown => None,
            failure = self.failed() => failure,
        };
        let stopped = self.shutdown().await;
        match failure {
            Some(reason) => Err(StopError::Cluster(reason)),
            None => stopped,
        }
    }

    /// Resolves when the node fails: with the reason if its cluster part must stop, with `None` if the server has
    /// ended.
    async fn failed(&mut self) -> Option<String> {
        let cluster = self.cluster().cloned();
        let cluster_failed = async {
            match cluster {
                Some(cluster) => cluster.until_failed().await,
                None => std::future::pending().await,
            }
        };
        let server_failed = async {
            while !self.server.is_finished() {
                tokio::time::sleep(std::time::Duration::from_millis(250)).await;
            }
        };
        tokio::select! {
            reason = cluster_failed => Some(reason),
            () = server_failed => None,
        }
    }

    /// Stops accepting connections, waits for open calls, stops ingest and writes the snapshot.
    ///
    /// # Errors
    /// Returns an error if the server has failed, or if the snapshot cannot be written.
    pub async fn shutdown(mut self) -> Result<(), StopError> {
        self.api.set_ready(false);
        if let Some(clustered) = &self.clustered {
            clustered.transfer_leadership().await;
        }
        self.stop.send_replace(true);
        let config = self.live.get();
        let served = match tokio::time::timeout(config.drain, &mut self.server).await {
            Ok(Ok(served)) => served.map_err(StopError::Server),
            Ok(Err(panicked)) => Err(StopError::Server(std::io::Error::other(panicked))),
            Err(_) => {
                tracing::warn!(timeout = ?config.drain, "drain timeout reached; closed open calls");
                self.server.abort();
                Ok(())
            }
        };
        // The stop signal ends all three tasks. A snapshot that is being written is finished first.
        let _ = self.snapshot_task.await;
        let _ = self.static_workers.await;
        let _ = self.discovery.await;
        let node = Arc::clone(&self.node);
        // Joins threads. An error means that one panicked; the snapshot must be written even then.
        let _ = tokio::task::spawn_blocking(move || node.stop_ingest()).await;
        if let Some(clustered) = self.clustered.take() {
            clustered.shutdown().await;
        }
        if let Some(snapshot) = &config.snapshot {
            snapshot_file::store(Arc::clone(&self.node), snapshot.clone()).await?;
        }
        served
    }
}
