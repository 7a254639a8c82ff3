//! Cluster settings of a node.

use std::time::Duration;

use kvindex_core::replication::{NodeAddress, RaftSettings};

/// Cluster settings of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterSettings {
    /// Addresses at which other nodes and clients reach this node. The peer address is empty if the
    /// node has no peer port.
    pub address: NodeAddress,
    /// Peers to contact: `host:port`, or `dns:host:port` for every address of a DNS name.
    pub peers: Vec<String>,
    /// Intended number of voters. This number of nodes founds the cluster together.
    pub size: u16,
    /// Required number of shards; `None` accepts that of an existing cluster, and means
    /// [`DEFAULT_SHARDS`](crate::config::DEFAULT_SHARDS) for a new one.
    pub shards: Option<u16>,
    /// Raft timing and snapshot settings of the shards.
    pub raft: RaftSettings,
    /// Content of the node's snapshots.
    pub snapshot_content: SnapshotContent,
    /// Time limit for a replicated change, such as registering a worker or adding a node.
    pub change_timeout: Duration,
    /// Interval at which the replicas of a shard compare hashes of their state, as long as the
    /// shard keeps changing.
    pub checkpoint_interval: Duration,
}

impl ClusterSettings {
    /// Returns true if the node has no peer port. It is then the only node of its cluster.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.address.peer.is_empty()
    }
}

/// Content of a node's snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotContent {
    /// The shard's state.
    Full,
    /// No content, for a node whose snapshots are never read by a peer or after a restart. A
    /// snapshot then only serves to truncate the log.
    Empty,
}
