//! Runs a node as a member of a cluster: the listener for other nodes, ingest that proposes events instead of applying
//! them, readiness and shutdown.

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;

use kvindex_core::replication::{NodeAddress, RaftSettings};

use super::{StartError, StopError, listeners};
use crate::cluster::{
    Cluster, ClusterDeps, ClusterSettings, DataDirectory, EngineStreams, GrpcTransport, LinkSettings,
    PeerHandler, PeerListener, serve_peers,
};
use crate::config::{ClusterConfig, Config};
use crate::net::{HostPort, IpFamily, PeerTls, advertised_address};
use crate::node::Node;
use crate::tasks::{TaskFailure, Tasks};

/// Time limit for a change of a worker or node.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time between two comparisons of digests.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);
/// Interval of the readiness check.
const READY_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The cluster part of a running node.
#[derive(Debug)]
pub(crate) struct ClusterRuntime {
    pub(crate) cluster: Arc<Cluster>,
    tasks: Tasks,
    /// Tasks of the peer listener, which stop after the shards.
    peer_tasks: Tasks,
}

/// Passes messages from other nodes to the cluster.
#[derive(Debug)]
struct PeerAcceptor(Arc<Cluster>);

impl PeerHandler for PeerAcceptor {
    fn handle(&self, request: Bytes) -> BoxFuture<'_, Bytes> {
        async move { self.0.handle(request).await }.boxed()
    }
}

/// Binds the listener for other nodes and starts the cluster part of the node.
pub(crate) async fn start(
    config: &Config,
    cluster: &ClusterConfig,
    public: SocketAddr,
    node: &Arc<Node>,
) -> Result<ClusterRuntime, StartError> {
    let wanted = cluster.listen.unwrap_or(public);
    let listener = listeners::bind("cluster.listen", wanted)?;
    let local = listener.local_addr().map_err(StartError::Listener)?;
    let (mut tasks, mut peer_tasks) = (Tasks::default(), Tasks::default());
    let tls = peer_tls(config, node, &mut peer_tasks)?;
    let metrics = node.metrics().net().clone();
    let address = addresses(cluster, (local, public), config.discovery.family)?;
    tracing::info!(peer = address.peer, public = address.public, "advertised addresses");
    let transport = GrpcTransport::with(LinkSettings::default(), tls.clone(), metrics.clone());
    let cluster = Cluster::new(cluster_deps(cluster, address, node, transport)?);
    cluster.rejoin().await?;
    let options = PeerListener { tls, metrics };
    let handler = Arc::new(PeerAcceptor(Arc::clone(&cluster)));
    peer_tasks
        .spawn_graceful("peer listener", serve_peers(listener, options, handler, peer_tasks.stopping()));
    node.start_ingest_for(config.ingest, &cluster.wiring(&Handle::current()))?;
    for (name, task) in cluster.tasks() {
        tasks.spawn(name, task);
    }
    tracing::info!(peer_address = %local, "listening for peers");
    Ok(ClusterRuntime { cluster, tasks, peer_tasks })
}

fn peer_tls(config: &Config, node: &Node, tasks: &mut Tasks) -> Result<Option<PeerTls>, StartError> {
    let Some(tls) = &config.tls.peer else { return Ok(None) };
    let metrics = node.metrics().net();
    Ok(Some(PeerTls::load(&tls.files, tls.name.as_deref(), metrics, tasks)?))
}

/// Returns the addresses to advertise: the configured ones, else the listen addresses, else an address of this machine.
fn addresses(
    config: &ClusterConfig,
    (local, public): (SocketAddr, SocketAddr),
    family: IpFamily,
) -> Result<NodeAddress, StartError> {
    let no_address = |key| move |reason| StartError::NoAddress { key, reason };
    let peer = advertised_address(config.peer_address.as_deref(), local, family)
        .map_err(no_address("cluster.advertise"))?;
    let public = match &config.client_address {
        // Clients can use the host at which peers reach this node.
        None if public.ip().is_unspecified() => HostPort { host: peer.host.clone(), port: public.port() },
        advertised => advertised_address(advertised.as_deref(), public, family)
            .map_err(no_address("server.advertise"))?,
    };
    Ok(NodeAddress { peer: peer.to_string(), public: public.to_string() })
}

fn cluster_deps(
    config: &ClusterConfig,
    address: NodeAddress,
    node: &Arc<Node>,
    transport: GrpcTransport,
) -> Result<ClusterDeps, StartError> {
    // From the operating system, because two starts must never get the same number.
    let run = getrandom::u64()?;
    let raft = RaftSettings {
        heartbeat: config.heartbeat,
        // The upper bound is also the lease. No node becomes a candidate before the old leader's lease is over, so an
        // election follows after six to eight heartbeats of silence.
        election: (config.heartbeat * 2, config.heartbeat * 4),
        snapshot_after: config.snapshot_after,
        seed: getrandom::u64()?,
        ..RaftSettings::default()
    };
    Ok(ClusterDeps {
        settings: ClusterSettings {
            address,
            peers: config.peers.clone(),
            size: config.size,
            shards: config.shards,
            standby: config.standby,
            raft,
            change_timeout: CHANGE_TIMEOUT,
            checkpoint_interval: CHECKPOINT_INTERVAL,
        },
        node: Arc::clone(node),
        storage: Arc::new(DataDirectory {
            path: config.data_dir.clone(),
            backend: config.log_store,
            durability: config.durability,
            shards: config.shards,
        }),
        durability: config.durability,
        transport: Arc::new(transport),
        streams: Arc::new(EngineStreams::new(Arc::clone(node))),
        observer: None,
        process_nonce: run,
        clock: crate::node::unix_ms,
    })
}

impl ClusterRuntime {
    /// Resolves once the cluster is founded, and this node has applied everything that was committed before it started
    /// and is not so far behind that it counts as cut off.
    pub(crate) fn ready(&self) -> impl Future<Output = ()> + Send + use<> {
        let cluster = Arc::clone(&self.cluster);
        async move {
            cluster.until_joined().await;
            // No node can join before the directory lists the founding nodes.
            while cluster.directory().is_empty() || !cluster.is_up_to_date() {
                tokio::time::sleep(READY_CHECK_INTERVAL).await;
            }
        }
    }

    /// Transfers leadership to other nodes. Ingest still runs, so no event is lost in between.
    pub(crate) async fn transfer_leadership(&self) {
        self.cluster.transfer_all_leadership().await;
    }

    /// Resolves when the node must stop, because a shard or a task has failed.
    pub(crate) async fn failed(&mut self) -> StopError {
        tokio::select! {
            reason = self.cluster.until_failed() => StopError::Cluster(reason),
            failure = self.tasks.failed() => failure.into(),
            failure = self.peer_tasks.failed() => failure.into(),
        }
    }

    /// Stops the cluster part. Must be called after ingest has stopped.
    pub(crate) async fn shutdown(mut self) -> Result<(), TaskFailure> {
        let stopped = self.tasks.stop().await;
        self.cluster.shutdown().await;
        stopped.and(self.peer_tasks.stop().await)
    }
}
