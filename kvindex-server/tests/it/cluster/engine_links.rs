//! Only some nodes receive an engine's events. The shard moves to them, and matches are suspect
//! until then.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use kvindex_core::{DpRank, StreamId, WorkerId};
use kvindex_proto::v1;
use kvindex_server::node::{Trust, TrustState};
use kvindex_testkit::engine::EventSocket;
use kvindex_testkit_node::TestCluster;
use parking_lot::{Condvar, Mutex};

/// One node's connection through a [`RelayedEngine`].
struct RelayedConnection {
    node: TcpStream,
    /// A frozen connection stays open and delivers nothing.
    is_frozen: Mutex<bool>,
    thawed: Condvar,
}

impl RelayedConnection {
    fn forward(self: &Arc<Self>, from: &TcpStream, to: &TcpStream) {
        let connection = Arc::clone(self);
        let mut from = from.try_clone().unwrap();
        let mut to = to.try_clone().unwrap();
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(read @ 1..) = from.read(&mut bytes) {
                let thawed = &connection.thawed;
                thawed.wait_while(&mut connection.is_frozen.lock(), |is_frozen| *is_frozen);
                if to.write_all(&bytes[..read]).is_err() {
                    break;
                }
            }
        });
    }

    fn set_frozen(&self, is_frozen: bool) {
        *self.is_frozen.lock() = is_frozen;
        self.thawed.notify_all();
    }

    fn close(&self) {
        self.node.shutdown(Shutdown::Both).unwrap();
    }
}

/// An engine without a replay socket, behind a relay.
struct RelayedEngine {
    socket: EventSocket,
    stream: StreamId,
    connections: Arc<Mutex<Vec<Arc<RelayedConnection>>>>,
    refuses: Arc<AtomicBool>,
}

impl RelayedEngine {
    /// Starts and registers the engine, and waits until all nodes are connected.
    async fn register(rig: &mut TestCluster, name: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("tcp://{}", listener.local_addr().unwrap());
        let engine = Self {
            socket: EventSocket::start(),
            stream: StreamId {
                worker: WorkerId::new(name).unwrap(),
                dp_rank: DpRank(0),
            },
            connections: Arc::default(),
            refuses: Arc::default(),
        };
        engine.relay(listener);
        let request = v1::RegisterRequest {
            worker_id: name.into(),
            model: "m".into(),
            endpoint,
            ..v1::RegisterRequest::default()
        };
        rig.node(0).register_as(request).await;
        engine.wait_connected(rig).await;
        engine
    }

    fn relay(&self, listener: TcpListener) {
        let address = self.socket.address();
        let connections = Arc::clone(&self.connections);
        let refuses = Arc::clone(&self.refuses);
        std::thread::spawn(move || {
            for node in listener.incoming().flatten() {
                if refuses.load(SeqCst) {
                    continue;
                }
                let Ok(engine) = TcpStream::connect(address) else {
                    return;
                };
                let connection = Arc::new(RelayedConnection {
                    node,
                    is_frozen: Mutex::new(false),
                    thawed: Condvar::new(),
                });
                connections.lock().push(Arc::clone(&connection));
                connection.forward(&connection.node, &engine);
                connection.forward(&engine, &connection.node);
            }
        });
    }

    fn disconnected_slot(&self, rig: &TestCluster) -> Option<usize> {
        (0..3).find(|slot| {
            let status = rig
                .running(*slot)
                .node()
                .stream_statuses()
                .get(&self.stream);
            !status.is_some_and(|status| status.connected)
        })
    }

    async fn wait_connected(&self, rig: &TestCluster) {
        rig.wait("all nodes are connected", |rig| {
            self.disconnected_slot(rig).is_none() && self.connections.lock().len() >= 3
        })
        .await;
    }

    /// Closes the connection of `slot` and refuses new ones. The relay cannot tell the nodes apart,
    /// so it tries each connection.
    async fn cut_off(&self, rig: &TestCluster, slot: usize) {
        loop {
            self.refuses.store(true, SeqCst);
            self.connections.lock().remove(0).close();
            let disconnected =
                rig.wait("a node is disconnected", |rig| self.disconnected_slot(rig));
            if disconnected.await == slot {
                return;
            }
            self.reconnect(rig).await;
        }
    }

    async fn reconnect(&self, rig: &TestCluster) {
        self.refuses.store(false, SeqCst);
        self.wait_connected(rig).await;
    }

    /// Returns the connection of `slot`, and removes it from the list.
    async fn take_connection(&self, rig: &TestCluster, slot: usize) -> Arc<RelayedConnection> {
        self.cut_off(rig, slot).await;
        self.reconnect(rig).await;
        self.connections.lock().pop().unwrap()
    }

    fn trust(&self, rig: &TestCluster, slot: usize) -> Trust {
        let mut workers = rig.running(slot).node().list_workers();
        workers.retain(|listed| listed.definition.spec.id == self.stream.worker);
        workers.remove(0).streams.remove(0).trust
    }

    /// Publishes a batch. Returns true if `slot` has applied batches, and none has waited for long.
    fn is_followed_at(&self, rig: &TestCluster, slot: usize) -> bool {
        self.socket.publish(&[]);
        let state = self.trust(rig, slot).state;
        matches!(state, TrustState::Live | TrustState::Partial)
    }

    /// Returns true if all nodes have applied the last published batch.
    fn is_applied_everywhere(&self, rig: &TestCluster) -> bool {
        let applied_at = |slot| self.trust(rig, slot).applied.map(|seq| seq.0);
        (0..3).all(|slot| applied_at(slot) == self.socket.last_seq())
    }
}

/// Starts three nodes with one shard. Returns them with the slot of the shard's preferred leader,
/// which leads.
async fn start() -> (TestCluster, usize) {
    let mut rig = TestCluster::with_slots(3);
    rig.base.cluster.shards = Some(1);
    rig.start_all().await;
    rig.wait_ready().await;
    let preferred = (0..3).min_by_key(|slot| rig.id(*slot)).unwrap();
    rig.move_leader(preferred, 0, preferred).await;
    (rig, preferred)
}

#[tokio::test(flavor = "multi_thread")]
async fn shard_leaves_a_leader_that_cannot_reach_its_engine() {
    let (mut rig, old) = start().await;
    let engine = RelayedEngine::register(&mut rig, "a").await;
    engine.cut_off(&rig, old).await;
    rig.wait("the other nodes apply the engine's batches", |rig| {
        let mut others = (0..3).filter(|slot| *slot != old);
        others.all(|slot| engine.is_followed_at(rig, slot))
    })
    .await;
    assert_ne!(rig.leader(0), Some(old));
}

#[tokio::test(flavor = "multi_thread")]
async fn matches_are_suspect_while_batches_reach_only_nodes_that_do_not_lead() {
    check_missed_batches(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_that_misses_the_same_batches_as_its_leader_is_suspect_too() {
    check_missed_batches(1).await;
}

/// The leader and `silent_followers` followers stop receiving engine A, and all followers stop
/// receiving engine B.
async fn check_missed_batches(silent_followers: usize) {
    let (mut rig, old) = start().await;
    let engines = [
        RelayedEngine::register(&mut rig, "a").await,
        RelayedEngine::register(&mut rig, "b").await,
    ];
    let leader_to_a = engines[0].take_connection(&rig, old).await;
    engines[1].take_connection(&rig, old).await;
    let followers_to_b = engines[1].connections.lock().clone();
    let all_are_followed = |rig: &TestCluster| {
        let mut is_followed = true;
        for engine in &engines {
            is_followed &= (0..3).all(|slot| engine.is_followed_at(rig, slot));
        }
        is_followed
    };
    rig.wait("all nodes follow both engines", all_are_followed)
        .await;
    // A batch that is still on its way could reach a silent follower but not the leader. That
    // follower would then report a waiting batch, and never a missed one.
    rig.wait("no batch is on its way", |rig| {
        engines
            .iter()
            .all(|engine| engine.is_applied_everywhere(rig))
    })
    .await;

    // Each node receives one engine, so no leader would be better.
    leader_to_a.set_frozen(true);
    let followers_to_a = engines[0].connections.lock().clone();
    for connection in &followers_to_a[..silent_followers] {
        connection.set_frozen(true);
    }
    for connection in &followers_to_b {
        connection.set_frozen(true);
    }
    rig.wait("the leader and a follower report the delay", |rig| {
        for engine in &engines {
            engine.socket.publish(&[]);
        }
        engines.iter().any(|engine| {
            let trusts = [0, 1, 2].map(|slot| engine.trust(rig, slot));
            let reports = |cause: &str| {
                let suspect = trusts
                    .iter()
                    .filter(|trust| trust.state == TrustState::Suspect);
                suspect
                    .filter(|trust| trust.reason_text().contains(cause))
                    .count()
            };
            reports("batches have waited") > 0
                && reports("did not reach this node") > silent_followers
        })
    })
    .await;

    for connection in followers_to_a.iter().chain(&followers_to_b) {
        connection.set_frozen(false);
    }
    rig.wait("a node that receives both engines leads", |rig| {
        all_are_followed(rig) && rig.leader(0) != Some(old)
    })
    .await;
}
