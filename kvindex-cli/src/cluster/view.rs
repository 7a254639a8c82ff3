//! Status of a cluster, collected from all its nodes. Only a shard's leader knows its followers'
//! progress, and only nodes that respond count towards a quorum.

use kvindex_client::internal::with_server;
use kvindex_client::{Client, ClientConfig, Digests, v1};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::task::JoinSet;

use crate::connect::ServerArgs;
use crate::{connect, failure};

/// Time limit for the response of another node.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// Status of a cluster, as reported by its nodes.
#[derive(Debug, Default)]
pub(super) struct ClusterView {
    /// Response of the queried node.
    pub(super) queried: v1::ClusterStatusResponse,
    /// Nodes that responded, including the queried one.
    pub(super) responding: BTreeSet<u64>,
    /// Each shard as reported by its leader, or else by the queried node.
    pub(super) shards: BTreeMap<u32, v1::ShardState>,
}

impl ClusterView {
    /// Queries the node at `server` and all other nodes that it lists.
    pub(super) async fn fetch(client: &Client, server: &ServerArgs) -> anyhow::Result<Self> {
        let queried = client.cluster_status(Digests::Skip).await;
        let queried = queried.map_err(|error| failure::from_call(server.address(), error))?;
        if queried.cluster_id.is_empty() {
            anyhow::bail!("{} is not ready: {}", server.address(), queried.waits_for);
        }
        let others = queried
            .nodes
            .iter()
            .filter(|node| node.node_id != queried.node_id)
            .cloned();
        let config = connect::config(server)?.with_admin_timeout(PEER_TIMEOUT);
        let status_of = |node: v1::ClusterNode| {
            let at = node.address.clone();
            fetch_status(node, with_server(config.clone(), at))
        };
        let statuses = others
            .map(status_of)
            .collect::<JoinSet<_>>()
            .join_all()
            .await;
        Ok(Self::new(queried, statuses.into_iter().flatten()))
    }

    /// Combines the responses of the nodes.
    pub(super) fn new(
        queried: v1::ClusterStatusResponse,
        others: impl IntoIterator<Item = v1::ClusterStatusResponse>,
    ) -> Self {
        let mut view = Self {
            responding: BTreeSet::from([queried.node_id]),
            shards: queried
                .shards
                .iter()
                .map(|shard| (shard.shard, shard.clone()))
                .collect(),
            queried,
        };
        for other in others
            .into_iter()
            .filter(|other| other.cluster_id == view.queried.cluster_id)
        {
            view.responding.insert(other.node_id);
            let led = other
                .shards
                .into_iter()
                .filter(|shard| shard.leader == other.node_id);
            for shard in led {
                let entry = view.shards.entry(shard.shard).or_default();
                if shard.term >= entry.term {
                    *entry = shard;
                }
            }
        }
        view
    }

    /// Returns the node's entry in the cluster's node list.
    pub(super) fn node(&self, node: u64) -> Option<&v1::ClusterNode> {
        self.queried
            .nodes
            .iter()
            .find(|entry| entry.node_id == node)
    }
}

/// Returns the status reported by another node, or `None` if it is unreachable.
async fn fetch_status(
    node: v1::ClusterNode,
    config: ClientConfig,
) -> Option<v1::ClusterStatusResponse> {
    let answer = Client::connect(config)
        .ok()?
        .cluster_status(Digests::Skip)
        .await;
    // Check the id, because a different node may now use this address.
    answer.ok().filter(|answer| answer.node_id == node.node_id)
}
