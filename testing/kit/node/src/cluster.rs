//! Clusters of nodes in the test's process, with real listeners and logs on disk.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use kvindex_core::replication::{Role, ShardStatus};
use kvindex_proto::v1;
use kvindex_proto::v1::cluster_service_client::ClusterServiceClient;
use kvindex_server::cluster::NotReady;
use kvindex_server::config::Config;
use kvindex_server::{RunningApp, StartError};
use kvindex_testkit::ReservedPort;
use kvindex_testkit::wait::{self, Outcome};
use tempfile::TempDir;
use tonic::transport::Channel;

use crate::node::{TestNode, config, until_available};

/// Number of shards. Few keep the tests fast, and with three each of three nodes leads one.
pub const SHARDS: u16 = 3;

/// Twice the default, because eight clusters may share two cores. Late heartbeats would cause
/// repeated elections.
const HEARTBEAT: Duration = Duration::from_millis(200);

/// The ports and the data directory of a node, which are kept over restarts.
#[derive(Debug)]
struct Slot {
    public: ReservedPort,
    peer: ReservedPort,
    data: TempDir,
    node: Option<TestNode>,
}

/// A cluster with numbered slots, in each of which a node can start and stop.
#[derive(Debug)]
pub struct TestCluster {
    /// Configuration of the nodes that start from now on. [`Self::config`] adds the addresses and
    /// the data directory.
    pub base: Config,
    slots: Vec<Slot>,
}

impl TestCluster {
    /// Starts a cluster of three nodes and waits until they are ready.
    pub async fn start_three() -> Self {
        let mut cluster = Self::with_slots(3);
        cluster.start_all().await;
        cluster.wait_ready().await;
        cluster
    }

    /// Creates `count` slots and starts no node.
    pub fn with_slots(count: usize) -> Self {
        let base = config(|config| {
            config.cluster.shards = Some(SHARDS);
            config.cluster.heartbeat = HEARTBEAT;
            config.ingest.idle_poll = Duration::from_millis(300);
            config.ingest.replay_timeout = Duration::from_secs(5);
        });
        let mut cluster = Self {
            base,
            slots: Vec::new(),
        };
        cluster.add_slots(count);
        cluster
    }

    /// Adds slots without nodes.
    pub fn add_slots(&mut self, count: usize) {
        for _ in 0..count {
            self.slots.push(Slot {
                public: ReservedPort::new().unwrap(),
                peer: ReservedPort::new().unwrap(),
                data: kvindex_testkit::temp_dir(),
                node: None,
            });
        }
    }

    /// Returns the address at which other nodes reach a slot.
    pub fn peer_address(&self, slot: usize) -> String {
        self.slots[slot].peer.address().to_string()
    }

    /// Returns the data directory of a slot.
    pub fn data_dir(&self, slot: usize) -> &Path {
        self.slots[slot].data.path()
    }

    /// Replaces the data directory of a slot by an empty one. Panics if the slot's node is running.
    pub fn wipe(&mut self, slot: usize) {
        assert!(self.slots[slot].node.is_none());
        self.slots[slot].data = kvindex_testkit::temp_dir();
    }

    /// Returns the configuration of a slot's node. Its peers are all slots.
    pub fn config(&self, slot: usize) -> Config {
        let mut config = self.base.clone();
        config.cluster.listen = Some(self.slots[slot].peer.address());
        config.cluster.peers = (0..self.slots.len())
            .map(|peer| self.peer_address(peer))
            .collect();
        config.cluster.data_dir = Some(self.data_dir(slot).to_owned());
        config
    }

    /// Starts a node.
    pub async fn start(&mut self, slot: usize) {
        self.start_as(slot, |_| ()).await.unwrap();
    }

    /// Starts a node with a changed configuration.
    ///
    /// # Errors
    /// Returns the reason why the node did not start.
    pub async fn start_as(
        &mut self,
        slot: usize,
        change: impl FnOnce(&mut Config),
    ) -> Result<(), StartError> {
        let mut config = self.config(slot);
        change(&mut config);
        let node = TestNode::start_on(&self.slots[slot].public, config).await?;
        self.slots[slot].node = Some(node);
        Ok(())
    }

    /// Starts all nodes at the same time.
    pub async fn start_all(&mut self) {
        self.start_some(0..self.slots.len(), |_, _| ()).await;
    }

    /// Starts some nodes at the same time. `change` gets the slot and the configuration of each.
    pub async fn start_some(&mut self, slots: Range<usize>, change: impl Fn(usize, &mut Config)) {
        let mut starts = Vec::new();
        for slot in slots.clone() {
            let mut config = self.config(slot);
            change(slot, &mut config);
            starts.push(TestNode::start_on(&self.slots[slot].public, config));
        }
        let nodes = join_all(starts).await;
        for (slot, node) in slots.zip(nodes) {
            self.slots[slot].node = Some(node.unwrap());
        }
    }

    /// Stops a node gracefully.
    pub async fn stop(&mut self, slot: usize) {
        self.slots[slot].node.take().unwrap().stop().await;
    }

    /// Stops all nodes at the same time.
    pub async fn stop_all(&mut self) {
        let nodes = self.slots.iter_mut().filter_map(|slot| slot.node.take());
        join_all(nodes.map(TestNode::stop)).await;
    }

    /// Returns the slots whose nodes are running.
    pub fn running_slots(&self) -> Vec<usize> {
        (0..self.slots.len())
            .filter(|slot| self.slots[*slot].node.is_some())
            .collect()
    }

    /// Returns a running node, for calls of its clients.
    pub fn node(&mut self, slot: usize) -> &mut TestNode {
        self.slots[slot].node.as_mut().unwrap()
    }

    /// Like [`Self::node`], without a mutable borrow.
    pub fn node_ref(&self, slot: usize) -> &TestNode {
        self.slots[slot].node.as_ref().unwrap()
    }

    /// Returns a running node, for checks of its internal state.
    pub fn running(&self, slot: usize) -> &RunningApp {
        &self.node_ref(slot).running
    }

    /// Returns the shards as a node sees them.
    pub fn shards(&self, slot: usize) -> Vec<ShardStatus> {
        self.running(slot).cluster().status()
    }

    /// Returns a node's id, or 0 if it has none yet.
    pub fn id(&self, slot: usize) -> u64 {
        let replica = self.running(slot).cluster().replica();
        replica.map_or(0, |replica| replica.identity().node.0)
    }

    /// Returns the reason why a node is not a member yet, or no longer one; empty while it is a
    /// member.
    pub fn not_joined_reason(&self, slot: usize) -> String {
        match self.running(slot).cluster().readiness() {
            Err(reason @ (NotReady::NotJoined { .. } | NotReady::Removed { .. })) => {
                reason.to_string()
            }
            _ => String::new(),
        }
    }

    /// Returns the slot that leads a shard, according to the leader itself.
    pub fn leader(&self, shard: usize) -> Option<usize> {
        let leads = |slot: &usize| {
            self.shards(*slot)
                .get(shard)
                .is_some_and(|status| status.role == Role::Leader)
        };
        self.running_slots().into_iter().find(leads)
    }

    /// Returns a client of a node's cluster service.
    pub fn cluster_client(&self, slot: usize) -> ClusterServiceClient<Channel> {
        ClusterServiceClient::new(self.node_ref(slot).channel())
    }

    /// Returns the cluster's status as a node reports it, with digests.
    pub async fn status(&self, slot: usize) -> v1::ClusterStatusResponse {
        let request = v1::ClusterStatusRequest {
            digests: true,
            probe: false,
        };
        let mut client = self.cluster_client(slot);
        client.cluster_status(request).await.unwrap().into_inner()
    }

    /// Returns the applied entry and the digest of each shard on a node.
    pub async fn digests(&self, slot: usize) -> Vec<(Option<u64>, Option<u64>)> {
        let shards = self.status(slot).await.shards;
        shards
            .iter()
            .map(|shard| (shard.applied, shard.digest))
            .collect()
    }

    /// Returns (id, is voter) of all nodes in the directory, as a node sees it.
    pub fn known(&self, slot: usize) -> Vec<(u64, bool)> {
        let directory = self.running(slot).cluster().directory();
        directory
            .nodes()
            .map(|(id, known)| (id.0, known.voter))
            .collect()
    }

    /// Returns (id, is voter) of the members of every shard, as a node sees them.
    pub fn members(&self, slot: usize) -> Vec<Vec<(u64, bool)>> {
        let members = |shard: &ShardStatus| {
            shard
                .members
                .iter()
                .map(|(id, member)| (id.0, member.voter))
                .collect()
        };
        self.shards(slot).iter().map(members).collect()
    }

    /// Asks the node in slot `through` to make the node in slot `target` the leader of a shard.
    pub async fn transfer_leadership(&self, through: usize, shard: usize, target: usize) {
        let request = v1::TransferLeadershipRequest {
            shard: shard as u32,
            node_id: self.id(target),
        };
        let mut client = self.cluster_client(through);
        until_available(async || client.transfer_leadership(request).await)
            .await
            .unwrap();
    }

    /// Calls [`Self::transfer_leadership`] and waits until the target leads. Asks again in each new term,
    /// because an election can undo a transfer before the test sees it.
    pub async fn move_leader(&self, through: usize, shard: usize, target: usize) {
        let mut asked_in_term = None;
        wait::until(format!("slot {target} leads shard {shard}"), async || {
            if let Some(leader) = self.leader(shard)
                && leader != target
            {
                let term = self.shards(leader)[shard].term;
                if asked_in_term.replace(term) != Some(term) {
                    self.transfer_leadership(through, shard, target).await;
                }
            }
            wait::equal(self.leader(shard), Some(target))
        })
        .await;
    }

    /// Calls [`wait::until`]. A timeout also shows the directory and the shards of every running
    /// node.
    pub async fn wait<O: Outcome>(&self, what: &str, condition: impl Fn(&Self) -> O) -> O::Value {
        wait::until(what, || {
            let outcome = condition(self).into_result();
            std::future::ready(outcome.map_err(|seen| (seen, NodeStates(self))))
        })
        .await
    }

    /// Waits until a shard has a leader, and returns its slot.
    pub async fn wait_leader(&self, shard: usize) -> usize {
        self.wait(&format!("shard {shard} has a leader"), |cluster| {
            cluster.leader(shard)
        })
        .await
    }

    /// Waits until all running nodes know the directory and are ready.
    pub async fn wait_ready(&self) {
        for slot in self.running_slots() {
            wait::until(format!("the node in slot {slot} is ready"), || async {
                let readiness = self.node_ref(slot).request("GET", "/readyz").send().await;
                if readiness.status == 200 && !self.known(slot).is_empty() {
                    Ok(())
                } else {
                    Err(NodeStates(self))
                }
            })
            .await;
        }
    }

    /// Waits until all running nodes have applied the same entries. Returns the digest of each
    /// shard.
    pub async fn wait_equal(&self) -> Vec<Option<u64>> {
        let all = wait::until("all nodes have applied the same entries", || async {
            let mut all = Vec::new();
            for slot in self.running_slots() {
                all.push(self.digests(slot).await);
            }
            wait::satisfies(all, |all| all.windows(2).all(|pair| pair[0] == pair[1]))
        })
        .await;
        all[0].iter().map(|(_, digest)| *digest).collect()
    }

    /// Waits until the directory and every shard have these members, as (id, is voter), on all
    /// running nodes.
    pub async fn wait_members(&self, expected: &[(u64, bool)]) {
        let has_members = |slot: usize| {
            self.known(slot) == expected
                && self.members(slot).iter().all(|members| members == expected)
                && self.shards(slot).iter().all(|shard| !shard.changing_voters)
        };
        let what = format!("the members are {expected:?}");
        self.wait(&what, |cluster| {
            cluster.running_slots().into_iter().all(has_members)
        })
        .await;
    }
}

/// Shows the directory and the shards of every running node.
struct NodeStates<'a>(&'a TestCluster);

impl std::fmt::Debug for NodeStates<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for slot in self.0.running_slots() {
            write!(
                f,
                "\nslot {slot}: {:?} {:?}",
                self.0.known(slot),
                self.0.shards(slot)
            )?;
        }
        Ok(())
    }
}
