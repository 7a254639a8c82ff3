//! Clusters of real nodes in one process, with real listeners and logs on disk, and helpers that wait for conditions.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kvindex_core::replication::{Role, ShardStatus};
use kvindex_kubernetes::DiscoveryConfig;
use kvindex_proto::v1;
use kvindex_proto::v1::cluster_service_client::ClusterServiceClient;
use kvindex_proto::v1::ingest_service_client::IngestServiceClient;
use kvindex_proto::v1::query_service_client::QueryServiceClient;
use kvindex_server::config::{ClusterConfig, Config, TlsConfig};
use kvindex_server::{App, RunningApp, StartError};
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::Code;
use tonic::transport::Channel;

use crate::api_server::{Server, config};
use crate::ingest_node::free_ports;
use crate::ingest_rig::REPLAY_TIMEOUT;
use crate::patience::{PATIENCE, polls};

/// Few shards keep the tests fast; as many as nodes, so that each node leads one.
pub(crate) const SHARDS: u16 = 3;

/// A temporary folder, deleted on drop.
#[derive(Debug)]
pub(crate) struct Folder(PathBuf);

impl Folder {
    pub(crate) fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let name = format!(
            "cluster-{}-{}",
            std::process::id(),
            NEXT.fetch_add(1, Ordering::Relaxed)
        );
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
        let _ = std::fs::remove_dir_all(&path);
        std::fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Ports and data directory of a node, kept over restarts.
#[derive(Debug)]
pub(crate) struct Slot {
    public: u16,
    peer: u16,
    pub(crate) data: Folder,
    node: Option<Server>,
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Server")
            .field("running", &self.running)
            .finish_non_exhaustive()
    }
}

/// Blocks until fewer than two tests per core use clusters. Such tests mostly wait, but with many of them, heartbeats
/// starve and elections repeat.
fn wait_for_a_core() {
    static CORES: LazyLock<Semaphore> =
        LazyLock::new(|| Semaphore::new(2 * std::thread::available_parallelism().unwrap().get()));
    thread_local! {
        /// Released when the test's thread ends.
        static CORE: SemaphorePermit<'static> = loop {
            match CORES.try_acquire() {
                Ok(permit) => break permit,
                Err(_) => std::thread::sleep(Duration::from_millis(50)),
            }
        };
    }
    CORE.with(|_| ());
}

/// The slots of a cluster. Nodes can be started and stopped on them.
#[derive(Debug)]
pub(crate) struct Rig {
    pub(crate) slots: Vec<Slot>,
    /// Discovery settings of the nodes, if enabled.
    pub(crate) discovery: Option<DiscoveryConfig>,
    /// TLS settings of every node.
    pub(crate) tls: TlsConfig,
}

impl Rig {
    /// Creates a rig with `slots` slots and no running nodes.
    pub(crate) fn of(slots: usize) -> Self {
        wait_for_a_core();
        let mut rig = Self {
            slots: Vec::new(),
            discovery: None,
            tls: TlsConfig::default(),
        };
        rig.add_slots(slots);
        rig
    }

    /// Adds slots without nodes.
    pub(crate) fn add_slots(&mut self, more: usize) {
        for _ in 0..more {
            let public = free_ports(2);
            self.slots.push(Slot {
                public,
                peer: public + 1,
                data: Folder::new(),
                node: None,
            });
        }
    }

    /// Starts a cluster of three and waits until it is ready.
    pub(crate) async fn start_three() -> Self {
        let mut rig = Self::of(3);
        rig.start_all(|_| ()).await;
        rig.wait_ready().await;
        rig
    }

    pub(crate) fn peer_address(&self, slot: usize) -> String {
        format!("127.0.0.1:{}", self.slots[slot].peer)
    }

    /// Returns a node's configuration. Its peers are all slots; the first three bootstrap the cluster.
    pub(crate) fn config(&self, slot: usize, change: impl FnOnce(&mut ClusterConfig)) -> Config {
        let mut cluster = ClusterConfig {
            listen: Some(self.peer_address(slot).parse().unwrap()),
            peers: (0..self.slots.len())
                .map(|slot| self.peer_address(slot))
                .collect(),
            shards: Some(SHARDS),
            data_dir: Some(self.slots[slot].data.path().to_owned()),
            ..ClusterConfig::default()
        };
        change(&mut cluster);
        config(|config| {
            config.cluster = cluster;
            config.discovery = self.discovery.clone().unwrap_or_default();
            config.tls = self.tls.clone();
            config.ingest.idle_poll = Duration::from_millis(300);
            config.ingest.replay_timeout = REPLAY_TIMEOUT;
        })
    }

    pub(crate) async fn start(&mut self, slot: usize) {
        self.start_as(slot, |_| ()).await.unwrap();
    }

    /// Starts a node with a changed configuration.
    pub(crate) async fn start_as(
        &mut self,
        slot: usize,
        change: impl FnOnce(&mut ClusterConfig),
    ) -> Result<(), StartError> {
        let node = started(self.config(slot, change), self.slots[slot].public).await?;
        self.slots[slot].node = Some(node);
        Ok(())
    }

    /// Starts all nodes at the same time.
    pub(crate) async fn start_all(&mut self, change: impl Fn(&mut ClusterConfig)) {
        let configs =
            (0..self.slots.len()).map(|slot| (self.config(slot, &change), self.slots[slot].public));
        let nodes = join_all(configs.map(|(config, port)| started(config, port))).await;
        for (slot, node) in self.slots.iter_mut().zip(nodes) {
            slot.node = Some(node.unwrap());
        }
    }

    /// Starts some nodes at the same time with changed configurations.
    pub(crate) async fn start_some(
        &mut self,
        slots: Range<usize>,
        change: impl Fn(usize, &mut Config),
    ) {
        let configs = slots.clone().map(|slot| {
            let mut config = self.config(slot, |_| ());
            change(slot, &mut config);
            (config, self.slots[slot].public)
        });
        let nodes = join_all(configs.map(|(config, port)| started(config, port))).await;
        for (slot, node) in self.slots[slots].iter_mut().zip(nodes) {
            slot.node = Some(node.unwrap());
        }
    }

    pub(crate) async fn stop(&mut self, slot: usize) {
        self.slots[slot]
            .node
            .take()
            .unwrap()
            .running
            .shutdown()
            .await
            .unwrap();
        self.wait_unlocked(slot).await;
    }

    /// Waits until a stopped node's last task has dropped the log. A process would release the lock when it exits.
    async fn wait_unlocked(&self, slot: usize) {
        let Ok(lock) = std::fs::File::open(self.slots[slot].data.path().join("log/lock")) else {
            return;
        };
        self.wait("the log's lock", |_| lock.try_lock().is_ok())
            .await;
        lock.unlock().unwrap();
    }

    /// Deletes the data of a slot without a running node.
    pub(crate) fn wipe(&mut self, slot: usize) {
        assert!(self.slots[slot].node.is_none());
        self.slots[slot].data = Folder::new();
    }

    /// Stops all nodes at the same time.
    pub(crate) async fn stop_all(&mut self) {
        let nodes = self.slots.iter_mut().filter_map(|slot| slot.node.take());
        let stopped = join_all(nodes.map(|node| node.running.shutdown())).await;
        assert!(stopped.iter().all(Result::is_ok), "{stopped:?}");
        for slot in 0..self.slots.len() {
            self.wait_unlocked(slot).await;
        }
    }

    pub(crate) fn node(&mut self, slot: usize) -> &mut Server {
        self.slots[slot].node.as_mut().unwrap()
    }

    /// Returns the slots with running nodes.
    pub(crate) fn taken(&self) -> Vec<usize> {
        (0..self.slots.len())
            .filter(|slot| self.slots[*slot].node.is_some())
            .collect()
    }

    pub(crate) fn running(&self, slot: usize) -> &RunningApp {
        &self.server(slot).running
    }

    fn server(&self, slot: usize) -> &Server {
        self.slots[slot].node.as_ref().unwrap()
    }

    /// Returns the shards as a node sees them.
    pub(crate) fn shards(&self, slot: usize) -> Vec<ShardStatus> {
        self.server(slot).running.cluster().status()
    }

    /// Returns the node's id, or 0 if it has none yet.
    pub(crate) fn id(&self, slot: usize) -> u64 {
        let cluster = self.server(slot).running.cluster();
        cluster
            .replica()
            .map_or(0, |replica| replica.identity().node.0)
    }

    /// Returns what the node waits for before it is a member.
    pub(crate) fn waits_for(&self, slot: usize) -> String {
        self.server(slot).running.cluster().not_joined_reason()
    }

    /// Returns the slot that leads a shard, according to the leader itself.
    pub(crate) fn leader(&self, shard: usize) -> Option<usize> {
        let leads = |slot: &usize| {
            self.shards(*slot)
                .get(shard)
                .is_some_and(|s| s.role == Role::Leader)
        };
        self.taken().into_iter().find(leads)
    }

    /// Waits until a shard has a leader, and returns its slot.
    pub(crate) async fn wait_leader(&self, shard: usize) -> usize {
        for _ in 0..polls(10) {
            if let Some(slot) = self.leader(shard) {
                return slot;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("shard {shard} has no leader");
    }

    pub(crate) fn cluster_client(&self, slot: usize) -> ClusterServiceClient<Channel> {
        let address = self.server(slot).running.local_addr();
        ClusterServiceClient::new(channel(&format!("http://{address}")))
    }

    pub(crate) async fn status(&self, slot: usize) -> v1::ClusterStatusResponse {
        let request = v1::ClusterStatusRequest {
            digests: true,
            probe: false,
        };
        self.cluster_client(slot)
            .cluster_status(request)
            .await
            .unwrap()
            .into_inner()
    }

    /// Returns the applied entry and the digest of each shard on a node.
    pub(crate) async fn digests(&self, slot: usize) -> Vec<(Option<u64>, Option<u64>)> {
        self.status(slot)
            .await
            .shards
            .iter()
            .map(|shard| (shard.applied, shard.digest))
            .collect()
    }

    /// Returns (id, is voter) of all nodes in the directory as a node sees it.
    pub(crate) fn known(&self, slot: usize) -> Vec<(u64, bool)> {
        let directory = self.server(slot).running.cluster().directory();
        directory
            .nodes()
            .map(|(id, known)| (id.0, known.voter))
            .collect()
    }

    /// Returns (id, is voter) of the members of every shard as a node sees them.
    pub(crate) fn members(&self, slot: usize) -> Vec<Vec<(u64, bool)>> {
        let of = |shard: ShardStatus| {
            shard
                .members
                .iter()
                .map(|(id, m)| (id.0, m.voter))
                .collect()
        };
        self.shards(slot).into_iter().map(of).collect()
    }

    pub(crate) async fn wait(&self, what: &str, condition: impl Fn(&Self) -> bool) {
        let deadline = Instant::now() + PATIENCE;
        while !condition(self) {
            if Instant::now() >= deadline {
                let slots = self.taken();
                let states: Vec<_> = slots
                    .iter()
                    .map(|slot| (slot, self.known(*slot), self.shards(*slot)))
                    .collect();
                panic!("{what}: {states:#?}");
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Transfers a shard's leadership through one node. Retries while that node knows no leader, because on a busy
    /// machine elections happen now and then.
    pub(crate) async fn hand_over(&self, through: usize, shard: usize, target: usize) {
        let deadline = Instant::now() + PATIENCE;
        let request = v1::HandOverRequest {
            shard: shard as u32,
            node_id: self.id(target),
        };
        while let Err(refused) = self.cluster_client(through).hand_over(request).await {
            assert_eq!(refused.code(), Code::Unavailable, "{refused}");
            assert!(Instant::now() < deadline, "{refused}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until all running nodes are ready and have the complete directory.
    pub(crate) async fn wait_ready(&self) {
        self.wait("the directory", |rig| {
            rig.taken().iter().all(|slot| !rig.known(*slot).is_empty())
        })
        .await;
        for slot in self.taken() {
            let deadline = Instant::now() + PATIENCE;
            while self.server(slot).http("GET", "/readyz", "").await.0 != 200 {
                assert!(
                    Instant::now() < deadline,
                    "node {slot} is not ready: {:#?}",
                    self.shards(slot)
                );
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }

    /// Waits until all running nodes have applied the same entries. Returns the digests.
    pub(crate) async fn wait_equal(&self) -> Vec<Option<u64>> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let mut all = Vec::new();
            for slot in self.taken() {
                all.push(self.digests(slot).await);
            }
            if all.windows(2).all(|pair| pair[0] == pair[1]) {
                return all
                    .swap_remove(0)
                    .into_iter()
                    .map(|(_, digest)| digest)
                    .collect();
            }
            assert!(Instant::now() < deadline, "nodes differ: {all:#?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until the directory and every shard have these members on all running nodes.
    pub(crate) async fn wait_members(&self, expected: &[(u64, bool)]) {
        let as_expected = |rig: &Self, slot: &usize| {
            rig.known(*slot) == expected
                && rig.members(*slot).iter().all(|members| members == expected)
                && rig.shards(*slot).iter().all(|shard| !shard.changing_voters)
        };
        let what = format!("members {expected:?}");
        self.wait(&what, |rig| {
            rig.taken().iter().all(|slot| as_expected(rig, slot))
        })
        .await;
    }
}

async fn started(config: Config, port: u16) -> Result<Server, StartError> {
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", port))
        .await
        .unwrap();
    let running = App::start(config, listener).await?;
    let channel = channel(&format!("http://{}", running.local_addr()));
    let query = QueryServiceClient::new(channel.clone()).max_decoding_message_size(64 << 20);
    Ok(Server {
        running,
        query,
        ingest: IngestServiceClient::new(channel),
    })
}

fn channel(url: &str) -> Channel {
    Channel::from_shared(url.to_owned()).unwrap().connect_lazy()
}
