//! Whole nodes on a paused clock, with a slow disk or with one shard far behind the others.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use kvindex_core::StreamId;
use kvindex_core::command::GapPolicy;
use kvindex_core::internal::replication::log_store::{
    LogBackend, LogChange, LogError, MemoryBackend, StoredShard,
};
use kvindex_core::internal::replication::{ReceivedRequest, SnapshotStore, Versions};
use kvindex_core::replication::{NodeAddress, RaftSettings, Role, TransportError};
use kvindex_ingest::internal::Reception;
use kvindex_ingest::{CommandSink, IngestError, Resume, Subscription};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::*;
use crate::config::Config;
use crate::node::{IfDifferent, Metrics, PushedBatch, PushedContent, TrustState, WorkerOrigin};
use kvindex_engines::workers::RawWorker;

const SECOND: Duration = Duration::from_secs(1);

/// A log in memory whose commits take time.
#[derive(Debug, Clone, Default)]
pub(super) struct SlowDisk {
    log: MemoryBackend,
    delay: Arc<Mutex<Duration>>,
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
pub(super) struct Rig {
    nodes: Mutex<BTreeMap<String, Arc<Cluster>>>,
    /// Address of the node that receives no messages of shard 0.
    lagging: Mutex<Option<String>>,
    /// Whether all requests for the copy of a shard are lost.
    pub(super) loses_copies: AtomicBool,
    /// Replaces the usual time between two checkpoints, for nodes that start from now on.
    pub(super) checkpoint_interval: Mutex<Option<Duration>>,
    is_led: AtomicBool,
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
        let is_of_shard_0 =
            matches!(envelope, Envelope::Shard { sender, .. } if sender.shard == ShardId(0));
        let is_lost = is_of_shard_0 && self.lagging.lock().as_deref() == Some(address);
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

struct NoApplication;

impl super::PeerHandler for NoApplication {
    fn handle(&self, _: Bytes) -> BoxFuture<'_, Bytes> {
        panic!("these nodes schedule nothing")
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

fn address(number: u16) -> NodeAddress {
    NodeAddress {
        peer: format!("node-{number}:9591"),
        public: format!("node-{number}:9590"),
    }
}

impl Rig {
    /// Starts one of `size` founding nodes, with three shards.
    pub(super) fn start(self: &Arc<Self>, number: u16, size: u16, disk: SlowDisk) -> Arc<Cluster> {
        self.start_with_streams(number, size, disk, Arc::clone(self) as _)
    }

    /// Like [`Self::start`], for a node with an ingest of its own.
    pub(super) fn start_with_streams(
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
            transport: Arc::clone(self) as _,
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
pub(super) async fn register_worker(cluster: &Cluster) {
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

#[tokio::test(start_paused = true)]
async fn stream_is_led_again_although_commits_are_slow() {
    let rig = Arc::<Rig>::default();
    let disk = SlowDisk::default();
    let cluster = rig.start(1, 1, disk.clone());
    sleep(20 * SECOND).await;
    register_worker(&cluster).await;
    for delay in [Duration::ZERO, SECOND / 2, 2 * SECOND] {
        *disk.delay.lock() = delay;
        rig.is_led.store(false, Relaxed);
        cluster
            .assignment
            .wakeups
            .fell_back(cluster.node.subscriptions().remove(0).0.stream);
        sleep(30 * SECOND).await;
        assert!(rig.is_led.load(Relaxed), "commits take {delay:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn pushed_stream_is_suspect_while_its_batch_waits_for_the_disk() {
    let disk = SlowDisk::default();
    let cluster = Arc::<Rig>::default().start(1, 1, disk.clone());
    sleep(20 * SECOND).await;
    let worker = RawWorker {
        worker_id: "w".into(),
        model: "m".into(),
        ..RawWorker::default()
    };
    let definition = worker.check(GapPolicy::Purge).unwrap();
    let stream = StreamId {
        worker: definition.spec.id.clone(),
        dp_rank: kvindex_core::DpRank(0),
    };
    cluster
        .register(definition, WorkerOrigin::Registered, IfDifferent::Refuse)
        .await
        .unwrap();
    let push = |seq| {
        let batch = PushedBatch {
            stream: stream.clone(),
            generation: kvindex_core::ids::Generation(0),
            seq: kvindex_core::BatchSeq(seq),
            content: PushedContent::Events(kvindex_core::EventBatch::new(Vec::new())),
        };
        cluster.publish(batch.hash(&cluster.node).unwrap())
    };
    let state_after = async |seconds: u32| {
        sleep(seconds * SECOND).await;
        cluster.node.list_workers()[0].streams[0].trust.state
    };
    push(0).await.unwrap();
    *disk.delay.lock() = 6 * SECOND;
    let (pushed, early, late) = tokio::join!(push(1), state_after(2), state_after(4));
    pushed.unwrap();
    assert_eq!((early, late), (TrustState::Live, TrustState::Suspect));
    assert_eq!(state_after(1).await, TrustState::Live);
}

#[tokio::test(start_paused = true)]
async fn leader_with_an_outdated_directory_undoes_no_change_of_members() {
    let node = NodeId(1);
    let shard = ShardId(1);
    for change in [
        DirectoryChange::Join {
            address: address(4),
            nonce: 4,
            size: 3,
            versions: Versions::OWN,
        },
        DirectoryChange::Move {
            node,
            address: NodeAddress {
                public: "new:9590".into(),
                ..address(1)
            },
        },
    ] {
        let rig = Arc::<Rig>::default();
        let [first, second, third] =
            [1, 2, 3].map(|number| rig.start(number, 3, SlowDisk::default()));
        let members = |cluster: &Cluster| {
            let members = cluster.status().remove(1).members.into_iter();
            members
                .map(|(id, member)| (id, member.address, member.voter))
                .collect::<Vec<_>>()
        };
        sleep(30 * SECOND).await;
        let before = members(&second);
        *rig.lagging.lock() = Some(address(3).peer);
        first.change_directory(change.clone()).await.unwrap();
        sleep(5 * SECOND).await;
        let changed = members(&second);
        assert!(
            changed != before && third.directory() != first.directory(),
            "{change:?}"
        );

        first.transfer_leadership(shard, NodeId(3)).await.unwrap();
        sleep(3 * SECOND).await;
        assert_eq!(
            (third.status()[1].role, members(&third)),
            (Role::Leader, changed)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn removed_node_leaves_the_shard_that_it_leads() {
    for removed in [1, 2, 3].map(NodeId) {
        let rig = Arc::<Rig>::default();
        let nodes = [1, 2, 3].map(|number| rig.start(number, 3, SlowDisk::default()));
        sleep(20 * SECOND).await;
        let other = &nodes[removed.0 as usize % 3];
        assert!(
            other
                .status()
                .iter()
                .any(|shard| shard.leader == Some(removed))
        );
        other
            .change_members(MemberCommand::Remove(removed))
            .await
            .unwrap();
        sleep(SECOND).await;
        for shard in other.status() {
            assert!(
                shard.members.len() == 2 && !shard.members.contains_key(&removed),
                "{shard:?}"
            );
        }
    }
}

/// Asks `member` to accept a node without data at the address of node `number`.
async fn ask_to_join(member: &Cluster, number: u16) -> NodeResponse {
    member.accept_join(address(number), 99, Versions::OWN).await
}

#[tokio::test(start_paused = true)]
async fn join_without_a_quorum_is_not_committed_later() {
    let rig = Arc::<Rig>::default();
    let nodes = [1, 2].map(|number| rig.start(number, 2, SlowDisk::default()));
    sleep(30 * SECOND).await;
    let before = nodes[0].directory();
    let leads = |node: &&Arc<Cluster>| node.status()[0].role == Role::Leader;
    let leader = nodes.iter().find(leads).unwrap();
    let follower = if leads(&&nodes[0]) { 2 } else { 1 };
    let reachable = std::mem::take(&mut *rig.nodes.lock());
    let answer = ask_to_join(leader, follower).await;
    assert!(matches!(answer, NodeResponse::Refused(_)), "{answer:?}");
    *rig.nodes.lock() = reachable;
    sleep(30 * SECOND).await;
    assert_eq!(leader.directory(), before);
}

#[tokio::test(start_paused = true)]
async fn join_does_not_wait_for_a_lost_quorum() {
    let rig = Arc::<Rig>::default();
    let [first, _] = [1, 2].map(|number| rig.start(number, 2, SlowDisk::default()));
    sleep(20 * SECOND).await;
    rig.nodes.lock().clear();
    sleep(20 * SECOND).await;
    let answer = ask_to_join(&first, 2).now_or_never();
    assert!(
        matches!(answer, Some(NodeResponse::Refused(_))),
        "{answer:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn running_node_fails_if_another_is_accepted_at_its_address() {
    let rig = Arc::<Rig>::default();
    let [first, _, third] = [1, 2, 3].map(|number| rig.start(number, 3, SlowDisk::default()));
    sleep(30 * SECOND).await;
    let join = DirectoryChange::Join {
        address: address(3),
        nonce: 99,
        size: 3,
        versions: Versions::OWN,
    };
    first.change_directory(join).await.unwrap();
    let reason = tokio::time::timeout(60 * SECOND, third.until_failed()).await;
    assert!(reason.unwrap().contains("accepted at its address"));
}

/// A node with a new subscription, for example after its restart, lacks the batches that the engine
/// published just before. No engine without a replay socket can send them again.
#[tokio::test(start_paused = true)]
async fn preferred_node_leads_only_when_its_subscriptions_are_old() {
    let rig = Arc::<Rig>::default();
    let nodes = [1, 2, 3].map(|number| rig.start(number, 3, SlowDisk::default()));
    sleep(30 * SECOND).await;
    let worker = kvindex_core::WorkerId::new("w").unwrap();
    let shard = nodes[0].replica().unwrap().worker_shard(&worker);
    let leader = || nodes[0].status()[usize::from(shard.0)].leader.unwrap();
    let preferred = leader();
    let other = NodeId(preferred.0 % 3 + 1);
    nodes[0].transfer_leadership(shard, other).await.unwrap();
    // Without a subscription, the other node would hand the shard back after 5 s.
    sleep(4 * SECOND).await;
    register_worker(&nodes[0]).await;
    for _ in 0..4 {
        sleep(SECOND).await;
        assert_eq!(leader(), other);
    }
    sleep(4 * SECOND).await;
    assert_eq!(leader(), preferred);
}
