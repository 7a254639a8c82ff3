//! Hit statistics in a cluster: reports go to the node that sampled the query, and counts come from all nodes.

use futures_util::future::join_all;
use kvindex_core::replication::NodeId;
use std::time::Duration;

use super::Cluster;
use super::messages::{MemberRequest, NodeResponse};
use crate::hits::{ModelTimeline, RouteReport};

const TIMEOUT: Duration = Duration::from_secs(2);

/// Sends a report to another node. A report that does not arrive is not sent again.
pub(crate) async fn forward_report(cluster: &Cluster, node: NodeId, report: RouteReport) {
    if let Some(known) = cluster.directory().get(node) {
        let _ = cluster
            .call_member(&known.address.peer, MemberRequest::Report(report), TIMEOUT)
            .await;
    }
}

/// Returns the counts of each other node, or its id if it does not respond.
pub(crate) async fn hits_of_peers(
    cluster: &Cluster,
    models: Vec<(String, String)>,
    window_ms: u64,
) -> Vec<Result<Vec<ModelTimeline>, NodeId>> {
    let Some(me) = cluster.replica().map(|replica| replica.identity()) else {
        return Vec::new();
    };
    let directory = cluster.directory();
    let request = &MemberRequest::Hits { models, window_ms };
    let calls = directory
        .nodes()
        .filter(|(id, _)| *id != me.node)
        .map(|(id, known)| async move {
            match cluster
                .call_member(&known.address.peer, request.clone(), TIMEOUT)
                .await
            {
                Ok(NodeResponse::Hits(timelines)) => Ok(timelines),
                _ => Err(id),
            }
        });
    join_all(calls).await
}
