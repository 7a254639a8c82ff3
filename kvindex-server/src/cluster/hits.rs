//! Hit statistics in a cluster: reports go to the node that sampled the query, and counts come from all nodes.

use futures_util::future::join_all;
use kvindex_core::replication::{ClusterId, NodeId};
use std::time::Duration;

use super::Cluster;
use super::messages::{NodeRequest, NodeResponse};
use crate::hits::{ModelTimeline, RouteReport};

const TIMEOUT: Duration = Duration::from_secs(2);

impl Cluster {
    /// Sends a report to another node. A report that does not arrive is not sent again.
    pub(crate) async fn forward_report(&self, node: NodeId, report: RouteReport) {
        if let Some((replica, known)) = self.replica().zip(self.directory().get(node)) {
            let request = NodeRequest::Report { cluster: replica.identity().cluster, report };
            let _ = self.call_peer(&known.address.peer, &request, TIMEOUT).await;
        }
    }

    /// Returns the counts of each other node, or its id if it does not respond.
    pub(crate) async fn hits_of_peers(
        &self,
        models: Vec<(String, String)>,
        window_ms: u64,
    ) -> Vec<Result<Vec<ModelTimeline>, NodeId>> {
        let Some(me) = self.replica().map(|replica| replica.identity()) else { return Vec::new() };
        let (directory, request) =
            (self.directory(), &NodeRequest::Hits { cluster: me.cluster, models, window_ms });
        let calls = directory.nodes().filter(|(id, _)| *id != me.node).map(|(id, known)| async move {
            match self.call_peer(&known.address.peer, request, TIMEOUT).await {
                Ok(NodeResponse::Hits(timelines)) => Ok(timelines),
                _ => Err(id),
            }
        });
        join_all(calls).await
    }

    /// Calls `respond` if this node belongs to `cluster`.
    pub(super) fn if_member_of(
        &self,
        cluster: ClusterId,
        respond: impl FnOnce() -> NodeResponse,
    ) -> NodeResponse {
        match self.replica() {
            Some(replica) if replica.identity().cluster == cluster => respond(),
            _ => NodeResponse::Refused("this node is not a member of that cluster".into()),
        }
    }
}
