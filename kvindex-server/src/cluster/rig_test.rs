//! Runs whole nodes in tests with a paused clock. Disks can be slow, and messages can be lost.

#![allow(
    clippy::disallowed_methods,
    reason = "a test's tasks need no supervisor"
)]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use kvindex_core::command::{Command, GapPolicy};
use kvindex_core::ids::{Generation, Registration};
use kvindex_core::internal::replication::log_store::{
    LogBackend, LogChange, LogError, MemoryBackend, StoredShard,
};
use kvindex_core::internal::replication::{ReceivedRequest, ShardCommand, SnapshotStore};
use kvindex_core::replication::{NodeAddress, RaftSettings, Role, TransportError};
use kvindex_core::{DpRank, StreamId};
use kvindex_ingest::internal::Reception;
use kvindex_ingest::{CommandSink, IngestError, Resume, Subscription};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::*;
use crate::config::Config;
use crate::node::{IfDifferent, Metrics, WorkerOrigin};
use kvindex_engines::workers::RawWorker;

pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// A log in memory whose commits take time.
#[derive(Debug, Clone, Default)]
pub(crate) struct SlowDisk {
    log: MemoryBackend,
    pub(crate) delay: Arc<Mutex<Duration>>,
}

impl LogBackend for SlowDisk {
    fn commit(&self, changes: Vec<LogChange>) -> BoxFuture<'_, Result<(), LogError>> {
        sleep(*self.delay.lock())
            .then(|()| self.log.commit(changes))
            .boxed()
    }
    fn read(
        &self,
        shard: ShardId,
        first: u64,
        last: u64,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Vec<(u64, Bytes)>, LogError>> {
        self.log.read(shard, first, last, max_bytes)
    }
    fn shard(&self, shard: ShardId) -> BoxFuture<'_, Result<StoredShard, LogError>> {
        self.log.shard(shard)
    }
    fn close(&self) -> BoxFuture<'_, Result<(), LogError>> {
        self.log.close()
    }
    fn location(&self) -> String {
        self.log.location()
    }
}

impl NodeStorage for SlowDisk {
    fn load(&self) -> Result<Option<NodeRecord>, IdentityError> {
        InMemory.load()
    }
    fn store(&self, record: &NodeRecord) -> Result<(), IdentityError> {
        InMemory.store(record)
    }
    fn logs(&self) -> Result<Arc<dyn LogBackend>, StorageError> {
        Ok(Arc::new(self.clone()))
    }
    fn snapshots(&self) -> Result<Arc<dyn SnapshotStore>, StorageError> {
        InMemory.snapshots()
    }
}

/// The network between the nodes, and the ingest of one stream.
#[derive(Debug, Default)]
pub(crate) struct Rig {
    pub(crate) nodes: Mutex<BTreeMap<String, Arc<Cluster>>>,
    /// Address of a node, and the shard of which it receives no requests.
    pub(crate) lagging: Mutex<Option<(String, ShardId)>>,
    /// The delay of the messages from one node's address to another's.
    pub(crate) delays: Mutex<BTreeMap<(String, String), Duration>>,
    /// Whether all requests for the copy of a shard are lost.
    pub(crate) loses_copies: AtomicBool,
    /// Replaces the usual time between two checkpoints, for nodes that start from now on.
    pub(crate) checkpoint_interval: Mutex<Option<Duration>>,
    pub(crate) is_led: AtomicBool,
    /// When the last node subscribed. All nodes count as connected since then.
    subscribed_at: Mutex<Option<tokio::time::Instant>>,
}

impl Transport for Rig {
    fn call<'a>(
        &'a self,
        address: &'a str,
        request: Bytes,
        _: Duration,
    ) -> BoxFuture<'a, Result<Bytes, TransportError>> {
        let envelope = ReceivedRequest::parse(&request).unwrap().envelope();
        let lagging = self.lagging.lock().clone();
        let is_lost = lagging.is_some_and(|(node, shard)| {
            node == address
                && matches!(envelope, Envelope::Shard { sender, .. } if sender.shard == shard)
        });
        // msgpack contains the name of the request.
        let is_copy = request.windows(4).any(|bytes| bytes == b"Copy");
        let is_lost = is_lost || (is_copy && self.loses_copies.load(Relaxed));
        let node = self.nodes.lock().get(address).filter(|_| !is_lost).cloned();
        Box::pin(async move {
            sleep(SECOND / 1000).await;
            let unreachable = TransportError::Unreachable {
                address: address.into(),
                reason: "lost".into(),
            };
            Ok(node
                .ok_or(unreachable)?
                .handle(request, &NoApplication)
                .await)
        })
    }
}

/// One node's access to the network, with [`Rig::delays`].
#[derive(Debug)]
struct RigLink {
    rig: Arc<Rig>,
    from: String,
}

impl Transport for RigLink {
    fn call<'a>(
        &'a self,
        address: &'a str,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Bytes, TransportError>> {
        let delays = self.rig.delays.lock();
        if delays.is_empty() {
            return self.rig.call(address, request, timeout);
        }
        let delay = |from: &str, to: &str| delays.get(&(from.into(), to.into())).copied();
        let outbound = delay(&self.from, address).unwrap_or_default();
        let inbound = delay(address, &self.from).unwrap_or_default();
        let rig = Arc::clone(&self.rig);
        let target = address.to_owned();
        // A late request arrives even if its sender has given up.
        let delivery = tokio::spawn(async move {
            sleep(outbound).await;
            let response = rig.call(&target, request, timeout).await;
            sleep(inbound).await;
            response
        });
        Box::pin(async move {
            let timed_out = TransportError::Timeout {
                address: address.into(),
                after: timeout,
            };
            let response = tokio::time::timeout(timeout, delivery).await;
            response.map_or(Err(timed_out), Result::unwrap)
        })
    }
}

struct NoApplication;

impl super::Application for NoApplication {
    fn answer<'a>(
        &'a self,
        _: super::CarriedCall<'a>,
    ) -> BoxFuture<'a, Result<Bytes, kvindex_core::internal::replication::Refusal>> {
        panic!("these nodes have no application")
    }
}

impl Streams for Rig {
    fn subscribe(&self, _: Subscription, _: Arc<dyn CommandSink>) -> Result<(), IngestError> {
        *self.subscribed_at.lock() = Some(tokio::time::Instant::now());
        Ok(())
    }
    fn reception(&self, _: &StreamId) -> Option<Reception> {
        self.subscribed_at.lock().map(|at| Reception {
            connected_for: at.elapsed(),
            last_batch: None,
            lag: Duration::ZERO,
        })
    }
    fn update(&self, _: Subscription) {}
    fn unsubscribe<'a>(&'a self, stream: &'a StreamId) -> BoxFuture<'a, ()> {
        self.stand_by(stream)
    }
    fn lead(&self, _: &StreamId, _: Option<Resume>) {
        self.is_led.store(true, Relaxed);
    }
    fn stand_by<'a>(&'a self, _: &'a StreamId) -> BoxFuture<'a, ()> {
        async { self.is_led.store(false, Relaxed) }.boxed()
    }
}

pub(crate) fn address(number: u16) -> NodeAddress {
    NodeAddress {
        peer: format!("node-{number}:9591"),
        public: format!("node-{number}:9590"),
    }
}

impl Rig {
    /// Starts three nodes, and waits until each leads a shard.
    pub(crate) async fn start_three(self: &Arc<Self>) -> [Arc<Cluster>; 3] {
        let nodes = [1, 2, 3].map(|number| self.start(number, 3, SlowDisk::default()));
        sleep(20 * SECOND).await;
        nodes
    }

    /// Starts one of `size` founding nodes, with three shards.
    pub(crate) fn start(self: &Arc<Self>, number: u16, size: u16, disk: SlowDisk) -> Arc<Cluster> {
        self.start_with_streams(number, size, disk, Arc::clone(self) as _)
    }

    /// Like [`Self::start`], for a node with an ingest of its own.
    pub(crate) fn start_with_streams(
        self: &Arc<Self>,
        number: u16,
        size: u16,
        disk: SlowDisk,
        streams: Arc<dyn Streams>,
    ) -> Arc<Cluster> {
        let cluster = Cluster::new(ClusterDeps {
            settings: ClusterSettings {
                address: address(number),
                peers: (1..=size).map(|number| address(number).peer).collect(),
                size,
                shards: Some(3),
                raft: RaftSettings::default().with_seed(number.into()),
                snapshot_content: SnapshotContent::Full,
                change_timeout: 10 * SECOND,
                checkpoint_interval: self.checkpoint_interval.lock().unwrap_or(60 * SECOND),
            },
            node: Arc::new(Node::new(&Config::defaults(), Metrics::new())),
            storage: Arc::new(disk),
            transport: Arc::new(RigLink {
                rig: Arc::clone(self),
                from: address(number).peer,
            }),
            streams,
            observer: None,
            process_nonce: number.into(),
        });
        self.nodes
            .lock()
            .insert(address(number).peer, Arc::clone(&cluster));
        for (_, task) in cluster.tasks() {
            tokio::spawn(task);
        }
        cluster
    }
}

/// Registers the worker `w` with one stream.
pub(crate) async fn register_worker(cluster: &Cluster) {
    let endpoint = "tcp://127.0.0.1:1".into();
    let worker = RawWorker {
        worker_id: "w".into(),
        model: "m".into(),
        endpoint,
        ..RawWorker::default()
    };
    cluster
        .register(
            worker.check(GapPolicy::Purge).unwrap(),
            WorkerOrigin::Registered,
            IfDifferent::Refuse,
        )
        .await
        .unwrap();
}

/// Returns the node behind a cluster.
pub(crate) fn node(cluster: &Cluster) -> &Arc<Node> {
    &cluster.node
}

pub(crate) fn leads(cluster: &Cluster, shard: ShardId) -> bool {
    cluster.status()[usize::from(shard.0)].role == Role::Leader
}

/// Returns a command as ingest proposes them. It belongs to no worker, so it changes no block.
pub(crate) fn ingest_command() -> Command {
    Command::NewGeneration {
        stream: StreamId::new(WorkerId::new("unknown").unwrap(), DpRank(0)),
        generation: Generation(1),
        at_ms: 0,
        registration: Registration(0),
    }
}

/// Commits [`ingest_command`] in a shard.
pub(crate) async fn commit_entry(leader: &Cluster, shard: ShardId) {
    let replica = leader.replica().unwrap().internal();
    let entry = replica
        .encode(&[ShardCommand::Index(ingest_command())])
        .unwrap();
    replica
        .propose_as_leader(shard, entry, SECOND)
        .await
        .unwrap();
}
