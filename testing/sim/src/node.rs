//! Simulated node: a permanent disk and a sequence of processes that use it. Each process is built
//! from the server's own cluster code in the same way as in the server, with simulated
//! dependencies.

use bytes::Bytes;
use kvindex_core::replication::{NodeId, Replica, Role, ShardId};
use kvindex_net::{RequestHandler, ServerTrust, Tasks};
use kvindex_server::Services;
use kvindex_server::cluster::{
    Cluster, ClusterDeps, ClusterSettings, PeerHandler, SnapshotContent,
};
use kvindex_server::config::Config;
use kvindex_server::node::{Metrics, Node as Server};
use parking_lot::Mutex;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use crate::disk::{Disk, OpenDisk};
use crate::faults::Kind;
use crate::ingest;
use crate::network::{SimTransport, address};
use crate::plan::CHANGE_TIMEOUT;
use crate::process::{Pause, ProcessRun};
use crate::recorder::{Recorder, RecorderAdapter};
use crate::rng::Rng;
use crate::storage::SimStorage;
use crate::world::World;

/// Wall clock at the start of a run, in milliseconds since the Unix epoch.
const WALL_MS: i64 = 1_700_000_000_000;

/// Time between two comparisons of digests.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(500);

/// A running process.
pub(crate) struct Running {
    /// The run of the process.
    pub process: Arc<ProcessRun>,
    /// The server's cluster component.
    pub cluster: Arc<Cluster>,
    /// Index and workers.
    pub server: Arc<Server>,
    /// API and schedulers.
    pub services: Services,
    /// Handles the calls of clients.
    pub api: Arc<dyn RequestHandler>,
    /// Dropping them would tell the API that the node stops.
    _api_tasks: Tasks,
    /// Observes what is applied.
    pub recorder: Arc<Recorder>,
}

impl fmt::Debug for Running {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.process.fmt(f)
    }
}

impl Running {
    /// Returns the shard replicas, or `None` before the node is a member.
    pub(crate) fn replica(&self) -> Option<&Arc<Replica>> {
        self.cluster.replica()
    }

    /// Returns the node id, or `None` before the node is a member.
    pub(crate) fn id(&self) -> Option<NodeId> {
        Some(self.replica()?.identity().node)
    }

    /// Returns true if the process considers itself the leader of the shard.
    pub(crate) fn leads(&self, shard: ShardId) -> bool {
        let status = self
            .replica()
            .and_then(|replica| replica.shard_status(shard));
        status.is_some_and(|status| status.role == Role::Leader)
    }

    /// Handles a request of another node.
    pub(crate) async fn handle(&self, request: Bytes) -> Bytes {
        self.services.handle(request).await
    }
}

/// A simulated node.
#[derive(Debug)]
pub(crate) struct Node {
    /// Number of the node, from which its address is derived.
    pub number: u64,
    /// The node's disk.
    pub disk: Arc<Disk>,
    /// Pauses the node.
    pub pause: Arc<Pause>,
    clock_offset_ms: AtomicI64,
    processes: Mutex<(u64, Option<Arc<ProcessRun>>)>,
}

impl Node {
    /// Creates a node without a process.
    #[must_use]
    pub(crate) fn new(number: u64, disk: Arc<Disk>) -> Arc<Self> {
        let pause = Arc::default();
        let processes = Mutex::default();
        Arc::new(Self {
            number,
            disk,
            pause,
            clock_offset_ms: AtomicI64::new(0),
            processes,
        })
    }

    /// Sets the offset of the node's wall clock.
    pub(crate) fn set_clock(&self, offset_ms: i64) {
        self.clock_offset_ms.store(offset_ms, Ordering::Relaxed);
    }

    /// Returns the node's wall clock time.
    pub(crate) fn wall_ms(&self, world: &World) -> u64 {
        let now = i64::try_from(world.trace.now_ms()).unwrap_or(i64::MAX);
        u64::try_from(WALL_MS + now + self.clock_offset_ms.load(Ordering::Relaxed)).unwrap_or(0)
    }

    /// Returns true if a process is running or starting.
    pub(crate) fn is_running(&self) -> bool {
        self.processes
            .lock()
            .1
            .as_ref()
            .is_some_and(|process| !process.is_killed())
    }

    /// Starts a process unless one is running or the node was removed, because a removed node would
    /// join again.
    pub(crate) fn start(self: &Arc<Self>, world: &Arc<World>) {
        if self.is_running() || world.is_removed(self.number) {
            return;
        }
        let process = {
            let mut processes = self.processes.lock();
            processes.0 += 1;
            let process = ProcessRun::start(self.number, processes.0, Arc::clone(&self.pause));
            processes.1 = Some(Arc::clone(&process));
            process
        };
        world
            .trace
            .log("starts", self.number, format!("run {}", process.number));
        tokio::spawn(run(Arc::clone(world), Arc::clone(self), process));
    }

    /// Kills the running process, if any. Written data is kept.
    pub(crate) fn kill(&self, world: &World) {
        let Some(process) = self.processes.lock().1.take() else {
            return;
        };
        world
            .trace
            .log("killed", self.number, format!("run {}", process.number));
        process.kill();
        if let Some(running) = world.network.running(self.number) {
            world.network.leave(self.number);
            // The shutdown only ends the tasks; disk and network are already disconnected.
            tokio::spawn(async move { running.cluster.shutdown().await });
        }
    }
}

/// Builds the server's components with simulated dependencies.
fn build(world: &Arc<World>, node: &Arc<Node>, process: &Arc<ProcessRun>) -> Running {
    let plan = &world.plan;
    let mut config = Config::defaults();
    config.access.remote_queries = true;
    config.limits.index_bytes = plan.caps.for_node(node.number).unwrap_or(0);
    // The journal for `explain` would take most of such a small index.
    config.index.journal_removals = 0;
    // The time only goes into explanations and statistics. A real clock would change the digests of
    // the logs.
    let clock = || WALL_MS.unsigned_abs();
    let server = Arc::new(Server::with_clock(&config, Metrics::new(), clock));
    let checker = Arc::clone(&world.checker);
    let recorder = Recorder::new(
        Arc::clone(process),
        Arc::clone(&checker),
        world.mutation,
        Arc::clone(&server),
    );
    let recorder = Arc::new(recorder);
    let disk = Arc::new(OpenDisk {
        disk: Arc::clone(&node.disk),
        process: Arc::clone(process),
    });
    let cluster = Cluster::new(ClusterDeps {
        settings: ClusterSettings {
            address: address(node.number),
            peers: plan.peers(),
            size: plan.size_with(world.nodes_created()),
            shards: Some(plan.shards),
            raft: plan.settings(node.number, process.number),
            snapshot_content: SnapshotContent::Full,
            change_timeout: CHANGE_TIMEOUT,
            checkpoint_interval: CHECKPOINT_INTERVAL,
        },
        node: Arc::clone(&server),
        storage: Arc::new(SimStorage { disk, checker }),
        transport: Arc::new(SimTransport {
            network: Arc::clone(&world.network),
            process: Arc::clone(process),
        }),
        streams: Arc::new(ingest::Streams::new(world, node, process, &server)),
        observer: Some(Arc::new(RecorderAdapter(Arc::clone(&recorder)))),
        process_nonce: Rng::from_seed(
            plan.seed,
            &format!("run {} of node {}", process.number, node.number),
        )
        .next(),
    });
    let mut api_tasks = Tasks::default();
    let trust = ServerTrust::AnyCertificate;
    let services = Services::new(&config, &server, &cluster, trust, &mut api_tasks)
        .expect("the default configuration names no file");
    world.requests.process_started(&server);
    Running {
        api: services.request_handler(),
        services,
        _api_tasks: api_tasks,
        process: Arc::clone(process),
        cluster,
        server,
        recorder,
    }
}

/// Starts the components of a process in the same order as the server.
async fn run(world: Arc<World>, node: Arc<Node>, process: Arc<ProcessRun>) {
    let running = Arc::new(build(&world, &node, &process));
    let came_back = running.cluster.rejoin().await;
    if process.is_killed() {
        running.cluster.shutdown().await;
        return;
    }
    if let Err(error) = came_back {
        node.kill(&world);
        world.start_failed(&node, &error.to_string());
        return;
    }
    world.network.join(&running);
    let mut tasks = running.cluster.tasks();
    tasks.extend(running.services.tasks());
    crate::workers::describe_engines(&running.server, &world.plan.engines);
    let spawned = tasks.into_iter().map(|(_, task)| tokio::spawn(task));
    process.add_tasks(spawned.collect());
    process.spawn(watch_digests(Arc::clone(&world), Arc::clone(&running)));
    process.spawn(crate::overdue::watch(
        Arc::clone(&world),
        Arc::clone(&running),
    ));
    process.spawn(supervise(world, node, running));
}

/// Fails the run if the node reports a different digest, unless a fault of the plan causes one.
async fn watch_digests(world: Arc<World>, running: Arc<Running>) {
    let mut faults = world.plan.faults.iter();
    if faults.any(|fault| fault.kind == Kind::Divergence) {
        return;
    }
    loop {
        tokio::time::sleep(CHECKPOINT_INTERVAL / 2).await;
        if let Some(shard) = world
            .shards()
            .find(|shard| running.cluster.has_diverged(*shard))
        {
            world.checker.fail(
                "no divergence reported",
                format!("node {} reports {shard}", running.process.node),
            );
        }
    }
}

/// Ends the process when its log or a shard has failed, as the server does.
async fn supervise(world: Arc<World>, node: Arc<Node>, running: Arc<Running>) {
    let reason = running.cluster.until_failed().await;
    world.stopped_itself(&node, &reason);
    node.kill(&world);
}
