//! Composition root: builds metrics, node, ingest and API, in that order, and stops them in reverse. The only module
//! that uses all others.

mod clustered;
mod listeners;
mod unprotected;

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::access::{Access, AccessError, AccessMetrics};
use crate::api::Api;
use crate::cluster::{Cluster, JoinError};
use crate::compat::{self, Tokenizers, tokenizer::TokenizerError};
use crate::config::{Config, LiveConfig};
use crate::discovery::{self, StaticWorkers};
use crate::engines::{EngineKeyError, Engines, Poller};
use crate::ingest::IngestError;
use crate::net::TlsError;
use crate::node::{LoadError, Metrics, Node, StoreError, snapshot_file};
use crate::tasks::{TaskFailure, Tasks};
use clustered::ClusterRuntime;
pub use listeners::{ListenError, Listeners};
pub use unprotected::{UnprotectedListener, unprotected};

/// Time that a failed node gets to stop gracefully, in addition to `server.drain`. Its other parts may wait for the one
/// that failed.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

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
    /// The engines' API key cannot be read.
    #[error(transparent)]
    EngineKey(#[from] EngineKeyError),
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
    /// A background task failed.
    #[error(transparent)]
    Task(#[from] TaskFailure),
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
        let mut tasks = Tasks::default();
        let node = Arc::new(Node::new(&config, Metrics::new()));
        let counters = AccessMetrics::default();
        node.metrics().register_module(|registry| counters.register(registry));
        let access = Arc::new(Access::open(&config, counters)?);
        let engines = Arc::new(Engines::open(config.engine_key_file.as_deref())?);
        let tokenizers = Tokenizers::open(&config.dialects, config.access.slots())?;
        if let (None, Some(wanted)) = (&listeners.metrics, config.net.metrics_listen) {
            listeners.metrics = Some(listeners::bind("server.metrics_listen", wanted)?);
        }
        let metrics_addr = listeners.metrics.as_ref().and_then(|listener| listener.local_addr().ok());
        let tls = listeners::load_tls(&config, node.metrics(), &mut tasks)?;
        if let Some(snapshot) = &config.snapshot {
            snapshot_file::restore(&node, snapshot, &config)?;
        }
        let clustered = match &config.cluster {
            Some(cluster) => Some(clustered::start(&config, cluster, local_addr, &node).await?),
            None => None,
        };
        let cluster = clustered.as_ref().map(|clustered| Arc::clone(&clustered.cluster));
        let live = LiveConfig::new(config.clone());
        let mut listed = StaticWorkers::new(
            &node,
            cluster.clone(),
            Arc::clone(&engines),
            live.subscribe(),
            tasks.stopping(),
        );
        if cluster.is_none() {
            listed.apply_once().await;
            node.start_ingest(config.ingest)?;
        }
        unprotected::warn(&config, local_addr, metrics_addr);
        access.watch_file(&mut tasks);
        engines.watch_key_file(&mut tasks);
        tasks.spawn(
            "engine poller",
            Poller::new(Arc::clone(&engines), Arc::clone(&node), cluster.clone()).run(),
        );
        let calls = compat::calls(&config.dialects);
        let api = Arc::new(Api::new(
            &config,
            Arc::clone(&node),
            cluster.clone(),
            access,
            engines,
            calls,
            &mut tasks,
        ));
        let dialects = compat::router(&api, tokenizers);
        listeners::serve(&live, listeners, tls.as_ref(), &api, dialects, node.metrics(), &mut tasks);
        let snapshots =
            snapshot_file::write_periodically(Arc::clone(&node), live.subscribe(), tasks.stopping());
        tasks.spawn_graceful("snapshot writer", snapshots);
        discovery::start(&node, cluster, live.subscribe(), &mut tasks);
        tasks.spawn_graceful("static workers", listed.run_until(tasks.stopping()));
        match &clustered {
            None => api.set_ready(true),
            Some(clustered) => {
                let (api, ready) = (Arc::clone(&api), clustered.ready());
                tasks.spawn("readiness", async move {
                    ready.await;
                    api.set_ready(true);
                    std::future::pending::<()>().await;
                });
            }
        }
        tracing::info!(%local_addr, workers = node.stats().workers, "serving");
        Ok(RunningApp { local_addr, metrics_addr, live, node, api, tasks, clustered })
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
    tasks: Tasks,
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

    /// Serves until `shutdown` resolves or a part of the node fails, then stops gracefully.
    ///
    /// # Errors
    /// Returns an error if the node fails while it runs or stops.
    pub async fn run_until(mut self, shutdown: impl Future<Output = ()>) -> Result<(), StopError> {
        let failure = tokio::select! {
            () = shutdown => return self.shutdown().await,
            failure = self.failed() => failure,
        };
        let timeout = self.live.get().drain + STOP_TIMEOUT;
        if tokio::time::timeout(timeout, self.shutdown()).await.is_err() {
            tracing::error!(?timeout, "graceful stop timed out; stopping at once");
        }
        Err(failure)
    }

    /// Resolves when a task or the cluster part has failed.
    async fn failed(&mut self) -> StopError {
        let Some(clustered) = &mut self.clustered else { return self.tasks.failed().await.into() };
        tokio::select! {
            failure = self.tasks.failed() => failure.into(),
            failure = clustered.failed() => failure,
        }
    }

    /// Stops accepting connections, waits for open calls, stops ingest and writes the snapshot.
    ///
    /// # Errors
    /// Returns an error if a task has failed, or if the snapshot cannot be written.
    pub async fn shutdown(mut self) -> Result<(), StopError> {
        self.api.set_ready(false);
        if let Some(clustered) = &self.clustered {
            clustered.transfer_leadership().await;
        }
        let mut stopped = self.tasks.stop().await;
        let node = Arc::clone(&self.node);
        // Joins threads. An error means that one panicked; the snapshot must be written even then.
        let _ = tokio::task::spawn_blocking(move || node.stop_ingest()).await;
        if let Some(clustered) = self.clustered.take() {
            stopped = stopped.and(clustered.shutdown().await);
        }
        if let Some(snapshot) = &self.live.get().snapshot {
            snapshot_file::store(Arc::clone(&self.node), snapshot.clone()).await?;
        }
        Ok(stopped?)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use futures_util::FutureExt;

    #[tokio::test(flavor = "multi_thread")]
    async fn node_stops_when_a_background_task_ends_or_panics() {
        let failing = [
            (async {}.boxed(), "ended unexpectedly"),
            (async { panic!("a bug") }.boxed(), "panicked: a bug"),
        ];
        for (task, cause) in failing {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let mut running = App::start(Config::defaults(), listener).await.unwrap();
            running.tasks.spawn("example", task);
            let error = running.run_until(std::future::pending()).await.unwrap_err().to_string();
            assert!(error.starts_with(&format!("the task \"example\" {cause}")), "{error}");
        }
    }
}
