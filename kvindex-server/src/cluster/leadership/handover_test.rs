//! Whole nodes on a paused clock, whose connections to an engine come and go.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kvindex_core::{StreamId, WorkerId};
use kvindex_ingest::internal::Reception;
use kvindex_ingest::{CommandSink, IngestError, Resume, Subscription};

use super::*;
use crate::cluster::rig_test::{Rig, SECOND, SlowDisk, register_worker};
use crate::cluster::streams::subscriptions::Streams;

/// One node's connection to an idle engine: the time when it was made.
#[derive(Debug, Default)]
struct EngineConnection(Mutex<Option<Instant>>);

impl EngineConnection {
    fn connect(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    fn disconnect(&self) {
        *self.0.lock() = None;
    }
}

impl Streams for EngineConnection {
    fn subscribe(&self, _: Subscription, _: Arc<dyn CommandSink>) -> Result<(), IngestError> {
        self.connect();
        Ok(())
    }
    fn update(&self, _: Subscription) {}
    fn unsubscribe<'a>(&'a self, _: &'a StreamId) -> BoxFuture<'a, ()> {
        async {}.boxed()
    }
    fn lead(&self, _: &StreamId, _: Option<Resume>) {}
    fn stand_by<'a>(&'a self, _: &'a StreamId) -> BoxFuture<'a, ()> {
        async {}.boxed()
    }
    fn reception(&self, _: &StreamId) -> Option<Reception> {
        self.0.lock().map(|since| Reception {
            connected_for: since.elapsed(),
            last_batch: None,
            lag: Duration::ZERO,
        })
    }
}

/// Three nodes with one worker, whose shard is at its preferred leader.
struct ThreeNodes {
    nodes: Vec<Arc<Cluster>>,
    connections: [Arc<EngineConnection>; 3],
    shard: ShardId,
}

impl ThreeNodes {
    async fn start() -> Self {
        let rig = Arc::<Rig>::default();
        let connections: [Arc<EngineConnection>; 3] = Default::default();
        let mut nodes = Vec::new();
        for (number, connection) in (1..).zip(&connections) {
            let streams = Arc::clone(connection);
            nodes.push(rig.start_with_streams(number, 3, SlowDisk::default(), streams));
        }
        sleep(10 * SECOND).await;
        register_worker(&nodes[0]).await;
        sleep(7 * SECOND).await;
        let worker = WorkerId::new("w").unwrap();
        let shard = nodes[0].replica().unwrap().worker_shard(&worker);
        Self {
            nodes,
            connections,
            shard,
        }
    }

    fn status(&self, node: usize) -> ShardStatus {
        let replica = self.nodes[node].replica().unwrap();
        replica.shard_status(self.shard).unwrap()
    }

    fn leader(&self) -> usize {
        let leads = |node: &usize| self.status(*node).role == Role::Leader;
        (0..3).find(leads).unwrap()
    }

    fn id(&self, node: usize) -> NodeId {
        self.nodes[node].replica().unwrap().identity().node
    }
}

#[tokio::test(start_paused = true)]
async fn flapping_connection_moves_the_shard_once_and_it_returns_later() {
    let cluster = ThreeNodes::start().await;
    let preferred = cluster.leader();
    let term = cluster.status(0).term;
    for _ in 0..2 {
        cluster.connections[preferred].disconnect();
        sleep(8 * SECOND).await;
        assert_ne!(cluster.leader(), preferred);
        cluster.connections[preferred].connect();
        sleep(8 * SECOND).await;
    }
    assert_eq!(cluster.status(0).term, term + 1);
    tokio::time::advance(PAUSE_AFTER_YIELDING).await;
    sleep(10 * SECOND).await;
    assert_eq!(cluster.leader(), preferred);
}

#[tokio::test(start_paused = true)]
async fn engine_that_restarts_or_is_down_moves_no_shard() {
    let cluster = ThreeNodes::start().await;
    let leader = cluster.leader();
    let term = cluster.status(0).term;
    for downtime in [0u32, 12] {
        for connection in &cluster.connections {
            connection.disconnect();
        }
        sleep(downtime * SECOND).await;
        // The leader is the last node to reconnect, after the longest pause between two attempts.
        cluster.connections[(leader + 1) % 3].connect();
        cluster.connections[(leader + 2) % 3].connect();
        sleep(6 * SECOND).await;
        cluster.connections[leader].connect();
        sleep(6 * SECOND).await;
    }
    assert_eq!(cluster.status(0).term, term);
}

#[tokio::test(start_paused = true)]
async fn stopping_node_hands_over_to_a_connected_voter_and_gets_nothing_back() {
    let cluster = ThreeNodes::start().await;
    let stopping = cluster.leader();
    let connected = (stopping + 1) % 3;
    cluster.connections[(stopping + 2) % 3].disconnect();
    let node = &cluster.nodes[stopping];
    node.lifecycle.set_stopping();
    transfer_all(node, node.replica().unwrap()).await;
    sleep(SECOND).await;
    let term = cluster.status(connected).term;
    let refused = cluster.nodes[connected]
        .transfer_leadership(cluster.shard, cluster.id(stopping))
        .await;
    assert!(refused.unwrap_err().to_string().contains("it is stopping"));
    sleep(10 * SECOND).await;
    assert_eq!(cluster.leader(), connected);
    assert_eq!(cluster.status(connected).term, term);
}

#[tokio::test(start_paused = true)]
async fn elected_node_with_a_new_connection_hands_over_at_once() {
    let cluster = ThreeNodes::start().await;
    let leader = cluster.leader();
    let restarted = (leader + 1) % 3;
    let term = cluster.status(0).term;
    cluster.connections[restarted].connect();
    // Raft's own transfer considers no connections, like an election.
    let replica = cluster.nodes[leader].replica().unwrap();
    let elected = replica.transfer_leadership(cluster.shard, cluster.id(restarted));
    elected.await.unwrap();
    sleep(2 * SECOND).await;
    assert_ne!(cluster.leader(), restarted);
    assert_eq!(cluster.status(0).term, term + 2);
}

#[tokio::test(start_paused = true)]
async fn transfer_that_reaches_a_former_leader_is_no_success() {
    let cluster = ThreeNodes::start().await;
    let leader = cluster.leader();
    let asked = &cluster.nodes[(leader + 1) % 3];
    let to = cluster.id((leader + 2) % 3);
    let replica = asked.replica().unwrap();
    let result = transfer_on_request(asked, replica, cluster.shard, to).await;
    assert!(
        matches!(result, Err(ProposeError::NotLeader { .. })),
        "{result:?}"
    );
}
