//! A cluster in one process.

use bytes::Bytes;
use kvindex_core::internal::replication::log_store::{LogBackend, LogStore, MemoryBackend};
use kvindex_core::internal::replication::{
    LogPosition, MemorySnapshotStore, ReadLevel, ReplicaInternals, ReplicaParts, ShardCommand,
    SnapshotStore,
};
use kvindex_core::replication::{
    ClusterId, NodeAddress, NodeId, NodeIdentity, ProposeError, RaftSettings, Replica, Role,
    ShardId,
};
use kvindex_testkit::wait;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::machine::Counting;
use super::network::{Wire, Wires};

/// State of a node that survives a restart.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    pub(crate) backend: Arc<MemoryBackend>,
    pub(crate) snapshots: Arc<MemorySnapshotStore>,
}

#[derive(Debug)]
pub(crate) struct RunningNode {
    pub(crate) replica: Arc<Replica>,
    pub(crate) machine: Arc<Counting>,
}

#[derive(Debug)]
pub(crate) struct Rig {
    pub(crate) wires: Arc<Wires>,
    pub(crate) disks: BTreeMap<u64, Disk>,
    pub(crate) nodes: BTreeMap<u64, RunningNode>,
    pub(crate) shards: u16,
}

pub(crate) fn address(node: u64) -> NodeAddress {
    NodeAddress {
        peer: format!("node-{node}:1"),
        public: format!("node-{node}:2"),
    }
}

pub(crate) fn settings(node: u64) -> RaftSettings {
    RaftSettings::default().with_seed(node).with_keep_entries(3)
}

impl Rig {
    /// Pauses the clock, starts the nodes 1 to `nodes` and creates a cluster of them. Call it once
    /// per test.
    pub(crate) async fn found(nodes: u64, shards: u16) -> Self {
        kvindex_testkit::test_clock::skip_idle_time();
        let mut rig = Self {
            wires: Arc::default(),
            disks: BTreeMap::new(),
            nodes: BTreeMap::new(),
            shards,
        };
        for node in 1..=nodes {
            rig.start(node).await;
        }
        let voters: BTreeMap<NodeId, NodeAddress> = (1..=nodes)
            .map(|node| (NodeId(node), address(node)))
            .collect();
        rig.nodes[&1]
            .replica
            .internal()
            .initialize(&voters)
            .await
            .unwrap();
        for shard in 0..shards {
            rig.established_leader(ShardId(shard)).await;
        }
        rig
    }

    pub(crate) async fn start(&mut self, node: u64) {
        self.start_at(node, &address(node).peer).await;
    }

    pub(crate) async fn start_at(&mut self, node: u64, own: &str) {
        let snapshots = Arc::clone(&self.disks.entry(node).or_default().snapshots);
        self.start_with(node, own, snapshots).await;
    }

    pub(crate) async fn start_with(
        &mut self,
        node: u64,
        own: &str,
        snapshots: Arc<dyn SnapshotStore>,
    ) {
        // Nodes whose timers fire at the same instant could split their votes repeatedly.
        tokio::time::sleep(Duration::from_millis(7)).await;
        let disk = self.disks.entry(node).or_default();
        let own = own.to_owned();
        let machine = Arc::new(Counting::default());
        let deps = ReplicaParts {
            logs: LogStore::start(Arc::clone(&disk.backend) as Arc<dyn LogBackend>),
            snapshots,
            machine: Arc::clone(&machine) as _,
            transport: Arc::new(Wire {
                wires: Arc::clone(&self.wires),
                own: own.clone(),
            }),
        }
        .into_deps();
        let identity = NodeIdentity {
            cluster: ClusterId(7),
            node: NodeId(node),
            shards: self.shards,
        };
        let replica = Arc::new(
            ReplicaInternals::start(identity, settings(node), deps)
                .await
                .unwrap(),
        );
        self.wires.join(&own, &replica);
        self.nodes.insert(node, RunningNode { replica, machine });
    }

    pub(crate) async fn stop(&mut self, node: u64) {
        self.wires.leave(&address(node).peer);
        let stopped = self.nodes.remove(&node).unwrap();
        stopped.replica.internal().shutdown().await;
    }

    /// Returns the node that a majority and the node itself regard as leader.
    pub(crate) fn leader(&self, shard: u16) -> Option<u64> {
        let leads = |node: &RunningNode| {
            node.replica
                .shard_status(ShardId(shard))
                .is_some_and(|status| status.role == Role::Leader)
        };
        let mut leaders: Vec<(u64, u64)> = self
            .nodes
            .iter()
            .filter(|(_, node)| leads(node))
            .map(|(id, node)| (node.replica.shard_status(ShardId(shard)).unwrap().term, *id))
            .collect();
        leaders.sort_unstable();
        leaders.last().map(|(_, id)| *id)
    }

    /// Waits until a quorum has confirmed the shard's leader, and returns it. A node that has only
    /// just been elected has no lease yet, and refuses entries.
    async fn established_leader(&self, shard: ShardId) -> u64 {
        wait::until("a quorum confirms the leader", async || {
            let leader = self.leader(shard.0)?;
            let replica = self.replica(leader).internal();
            let read = replica.barrier([shard], ReadLevel::Linearizable, wait::TIMEOUT);
            read.await.is_ok().then_some(leader)
        })
        .await
    }

    pub(crate) fn replica(&self, node: u64) -> &Arc<Replica> {
        &self.nodes[&node].replica
    }

    /// Proposes commands on the shard's leader, once there is one. Returns their position and the
    /// result of applying them.
    pub(crate) async fn propose(
        &self,
        shard: ShardId,
        commands: &[ShardCommand],
    ) -> (LogPosition, Bytes) {
        wait::until("a leader accepts the commands", async || {
            let leader = self.replica(self.leader(shard.0)?);
            let entry = leader.internal().encode(commands).unwrap();
            match leader
                .internal()
                .propose_as_leader(shard, entry, wait::TIMEOUT)
                .await
            {
                Err(ProposeError::NotLeader { .. }) => None,
                result => Some(result.unwrap()),
            }
        })
        .await
    }

    /// Transfers the leadership of a shard to `node`, and waits until it accepts entries.
    pub(crate) async fn make_leader(&self, shard: ShardId, node: u64) {
        let leader = self.established_leader(shard).await;
        if leader != node {
            let transfer = self
                .replica(leader)
                .transfer_leadership(shard, NodeId(node));
            transfer.await.unwrap();
        }
        self.until("the node leads", |rig| rig.leader(shard.0) == Some(node))
            .await;
        self.established_leader(shard).await;
    }

    /// Waits until `holds` returns true. A timeout shows the status of every shard on every node.
    pub(crate) async fn until(&self, what: &str, holds: impl Fn(&Self) -> bool) {
        wait::until(what, async || {
            if holds(self) {
                Ok(())
            } else {
                Err(self.statuses())
            }
        })
        .await;
    }

    fn statuses(&self) -> Vec<String> {
        self.nodes
            .values()
            .flat_map(|node| node.replica.status())
            .map(|status| format!("{status:?}"))
            .collect()
    }

    pub(crate) async fn until_all_have(&self, shard: u16, words: &[&str]) {
        let all = |rig: &Self| {
            rig.nodes
                .values()
                .all(|node| node.machine.words(shard) == words)
        };
        self.until("all nodes have the same words", all).await;
    }
}
