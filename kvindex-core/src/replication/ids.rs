//! Ids of shards and nodes, and the addresses of nodes.

use serde::{Deserialize, Serialize};
use std::fmt;

use super::cluster_id::ClusterId;

/// Id of a shard (one Raft group), counted from 0. The number of shards is fixed when a cluster is
/// created.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize,
)]
pub struct ShardId(pub u16);

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "shard {}", self.0)
    }
}

/// Id of a node, valid for as long as the node keeps its data. A node that lost its data must
/// rejoin under a new id: under the old one it would break its earlier votes and acknowledgements.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize,
)]
pub struct NodeId(pub u64);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {}", self.0)
    }
}

/// Addresses of a node.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct NodeAddress {
    /// Address for other nodes, `host:port`.
    pub peer: String,
    /// Address for clients, `host:port`.
    pub public: String,
}

impl fmt::Display for NodeAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.peer)
    }
}

/// Identity of a node in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeIdentity {
    /// Cluster that the node's data belong to.
    pub cluster: ClusterId,
    /// Id of the node.
    pub node: NodeId,
    /// Number of shards of the cluster.
    pub shards: u16,
}
