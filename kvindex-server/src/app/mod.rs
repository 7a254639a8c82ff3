//! Composition root: builds metrics, node, ingest and API, in that order, and stops them in
//! reverse. The only module that uses all others.

mod cluster;
#[cfg(test)]
mod consistency_test;
mod listeners;
mod services;
mod unprotected;

use futures_util::future::BoxFuture;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::access::{Access, AccessError};
use crate::cluster::{Cluster, JoinError};
use crate::compat;
use crate::config::{Config, LiveConfig, OpenPeerPort};
use crate::engines::{ConnectionOpener, EngineKeyError, MetricsReader, Poller};
use crate::node::{Metrics, Node, TenantStreamLimits};
use crate::workers::{StaticWorkers, discovery};
use cluster::ClusterRuntime;
pub use cluster::read_data_dir;
use kvindex_ingest::IngestError;
use kvindex_net::{ServerTrust, TaskFailure, Tasks, TlsError};
pub use listeners::{ListenError, Listeners};
pub use services::Services;
pub use unprotected::{UnprotectedListener, unprotected};

/// Timeout for the graceful shutdown of a failed node, in addition to `server.drain`. It is needed
/// because other components may be waiting for the failed one.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Reason why a node could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The address of the listener cannot be read.
    #[error("cannot read the address of the listener: {0}")]
    Listener(#[source] std::io::Error),
    /// The threads for replication cannot be started.
    #[error("cannot start the threads for replication: {0}")]
    Threads(#[source] std::io::Error),
    /// The node failed before it was ready.
    #[error(transparent)]
    Stopped(#[from] StopError),
    /// A configured address cannot be bound.
    #[error(transparent)]
    NotBound(#[from] ListenError),
    /// The peer port would be open to any host.
    #[error(transparent)]
    OpenPeerPort(#[from] OpenPeerPort),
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
    #[error("{0}; this is a bug, restart the node and report it")]
    Task(TaskFailure),
    /// The node can no longer be a member of its cluster.
    #[error("this node must stop: {0}")]
    Cluster(String),
}

// Implemented by hand, because `#[from]` would also make the failure the error's source, and it
// would be printed twice.
impl From<TaskFailure> for StopError {
    fn from(failure: TaskFailure) -> Self {
        Self::Task(failure)
    }
}

fn log_task_failure(failure: &TaskFailure) {
    tracing::error!(
        task = failure.task,
        cause = failure.cause,
        "background task failed; stopping the node"
    );
}

impl TenantStreamLimits for Access {
    fn max_event_streams(&self, tenant: &str) -> Option<usize> {
        self.event_stream_limit(tenant)
    }
}

/// Starts a node. The [crate's page](crate) has an example.
#[derive(Debug)]
pub struct App;

impl App {
    /// Starts a node on bound listeners. When this returns, the node is serving, and a node without
    /// a peer port is also ready. While it starts, the node answers only probes and metrics, and
    /// other calls wait. Binds the metrics listener if it is configured but missing in `listeners`.
    ///
    /// # Errors
    /// Returns an error if the stored data cannot be read, an address cannot be bound, or another
    /// part cannot start.
    pub fn start(
        config: Config,
        listeners: Listeners,
    ) -> BoxFuture<'static, Result<RunningApp, StartError>> {
        Self::start_with_engine_trust(config, listeners, ServerTrust::AnyCertificate)
    }

    /// Like [`Self::start`], but the node makes HTTP calls only to engines that `engine_trust`
    /// accepts.
    ///
    /// # Errors
    /// Returns the errors of [`Self::start`].
    pub fn start_with_engine_trust(
        config: Config,
        listeners: Listeners,
        engine_trust: ServerTrust,
    ) -> BoxFuture<'static, Result<RunningApp, StartError>> {
        Box::pin(Self::start_parts(config, listeners, engine_trust))
    }

    async fn start_parts(
        config: Config,
        mut listeners: Listeners,
        engine_trust: ServerTrust,
    ) -> Result<RunningApp, StartError> {
        config.check_peer_port()?;
        let local_addr = listeners
            .public
            .local_addr()
            .map_err(StartError::Listener)?;
        let mut tasks = Tasks::reporting_to(log_task_failure);
        let node = Arc::new(Node::new(&config, Metrics::new()));
        if let (None, Some(wanted)) = (&listeners.metrics, config.net.metrics_listen) {
            listeners.metrics = Some(listeners::bind("server.metrics_listen", wanted)?);
        }
        let metrics_addr = listeners
            .metrics
            .as_ref()
            .and_then(|listener| listener.local_addr().ok());
        let tls = listeners::load_tls(&config, node.metrics(), &mut tasks)?;
        let (member, peer_port) = cluster::create(&config, local_addr, &node)?;
        let cluster = Arc::clone(&member.cluster);
        let live = LiveConfig::new(config.clone());
        let services = Arc::new(Services::new(
            &config,
            &node,
            &cluster,
            engine_trust,
            &mut tasks,
        )?);
        let Services {
            access,
            engines,
            schedulers,
            api,
            ..
        } = &*services;
        // Start serving before loading the index, which can take minutes, so that probes and
        // metrics respond in the meantime.
        let calls_may_begin = listeners::serve(
            &live,
            listeners,
            tls.as_ref(),
            api,
            compat::router(api),
            node.metrics(),
            &mut tasks,
        );
        let member = match member.load(peer_port, Arc::clone(&services) as _).await {
            Ok(member) => member,
            Err(error) => {
                // Free the addresses before returning, so that the caller can bind them again.
                drop(calls_may_begin);
                let _ = tasks.stop().await;
                return Err(error);
            }
        };
        let mut listed = StaticWorkers::new(
            &node,
            Arc::clone(&cluster),
            Arc::clone(engines),
            live.subscribe(),
        );
        if cluster.settings().is_alone() {
            // A standalone node is already ready. Register the configured workers now, so that its
            // first answer can include them all.
            listed.apply_once().await;
        }
        unprotected::warn(&config, local_addr, metrics_addr);
        if !kvindex_os::CAN_SET_ACK_TIMEOUT {
            tracing::warn!(
                "cannot set a time limit for TCP acknowledgements on this system, so a client that vanishes can hold \
                 its connection for minutes; use Linux in production"
            );
        }
        if !kvindex_os::CAN_FIND_SOCKET_USER && access.is_open() {
            tracing::warn!(
                "cannot find the user of a connection on this system, so every local user and proxy may change this \
                 node; on a shared machine, set access.file"
            );
        }
        access.watch_file(&mut tasks);
        engines.watch_key_file(&mut tasks);
        tasks.spawn(
            "engine poller",
            Poller::new(Arc::clone(engines), Arc::clone(&node), Arc::clone(&cluster)).run(),
        );
        tasks.spawn(
            "engine metrics",
            MetricsReader::new(
                Arc::clone(engines),
                Arc::clone(&node),
                Arc::clone(&cluster),
                Arc::clone(schedulers),
                config.pools.clone(),
            )
            .run(),
        );
        let opener = ConnectionOpener::new(
            Arc::clone(engines),
            Arc::clone(&node),
            Arc::clone(schedulers),
        );
        tasks.spawn("self-check", Arc::clone(&services.api).repeat_self_check());
        tasks.spawn("connections between peers", opener.run());
        for (name, task) in services.tasks() {
            tasks.spawn(name, task);
        }
        calls_may_begin.send_replace(true);
        discovery::start(&node, cluster, live.subscribe(), &mut tasks);
        tasks.spawn("static workers", listed.run());
        tracing::info!(%local_addr, workers = node.stats().workers, "serving");
        Ok(RunningApp {
            local_addr,
            metrics_addr,
            live,
            node,
            tasks,
            member,
            services: Arc::clone(&services),
        })
    }
}

/// A running node.
#[derive(Debug)]
pub struct RunningApp {
    local_addr: SocketAddr,
    metrics_addr: Option<SocketAddr>,
    live: LiveConfig,
    node: Arc<Node>,
    tasks: Tasks,
    member: ClusterRuntime,
    services: Arc<Services>,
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

    /// Returns a handler for calls from this process. See [`Services::request_handler`].
    #[must_use]
    pub fn request_handler(&self) -> Arc<dyn kvindex_net::RequestHandler> {
        self.services.request_handler()
    }

    /// Returns the cluster part, for programs that embed the server.
    #[must_use]
    pub fn cluster(&self) -> &Arc<Cluster> {
        &self.member.cluster
    }

    /// Returns the current configuration. Some of its settings may change at run time.
    #[must_use]
    pub fn live_config(&self) -> &LiveConfig {
        &self.live
    }

    /// Serves until `shutdown` resolves or a part of the node fails, then stops gracefully.
    ///
    /// # Errors
    /// Returns an error if the node fails while it runs or stops.
    pub fn run_until(
        mut self,
        shutdown: BoxFuture<'_, ()>,
    ) -> BoxFuture<'_, Result<(), StopError>> {
        Box::pin(async move {
            let failure = tokio::select! {
                () = shutdown => return self.shutdown().await,
                failure = self.failed() => failure,
            };
            let timeout = self.live.get().drain + STOP_TIMEOUT;
            if tokio::time::timeout(timeout, self.shutdown())
                .await
                .is_err()
            {
                tracing::error!(?timeout, "graceful stop timed out; stopping at once");
            }
            Err(failure)
        })
    }

    /// Resolves when a task or the cluster part has failed.
    async fn failed(&mut self) -> StopError {
        tokio::select! {
            failure = self.tasks.failed() => failure.into(),
            failure = self.member.failed() => failure,
        }
    }

    /// Stops accepting connections, waits for open calls, and stops ingest and the shards.
    ///
    /// # Errors
    /// Returns an error if a task has failed.
    pub fn shutdown(mut self) -> BoxFuture<'static, Result<(), StopError>> {
        Box::pin(async move {
            // Hand over shard leadership while ingest still runs, so that no event is lost while
            // other nodes take over.
            self.member.cluster.prepare_stop().await;
            let stopped = self.tasks.stop().await;
            Ok(stopped.and(self.member.shutdown().await)?)
        })
    }
}

#[cfg(test)]
mod tests {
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
            let mut running = App::start(Config::defaults(), listener.into())
                .await
                .unwrap();
            running.tasks.spawn("example", task);
            let error = running
                .run_until(std::future::pending().boxed())
                .await
                .unwrap_err()
                .to_string();
            assert!(
                error.starts_with(&format!("the task \"example\" {cause}")),
                "{error}"
            );
        }
    }
}
