//! Reports which nodes cannot write to their disk. Each node's log detects this; see [`DiskFault`].

use futures_util::future::join_all;
use std::time::Duration;

use kvindex_core::internal::replication::log_store::DiskFault;

use super::messages::{MemberRequest, NodeResponse};
use crate::cluster::Cluster;

/// Timeout of the request to another node, which answers from memory.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the disk fault that currently prevents this node from writing, if any.
pub(crate) fn own_fault(cluster: &Cluster) -> Option<DiskFault> {
    cluster.replica()?.internal().disk_fault()
}

/// Returns this node's disk fault, if it has one, as the response to [`MemberRequest::DiskFault`].
pub(crate) fn handle(cluster: &Cluster) -> NodeResponse {
    let (Some(replica), Some(fault)) = (cluster.replica(), own_fault(cluster)) else {
        return NodeResponse::Done;
    };
    let node = replica.identity().node;
    NodeResponse::DiskFault(format!("{node}: {fault}; {}", fault.remedy()))
}

/// Asks all other nodes for their disk faults. Returns the node, cause and remedy of each fault.
/// Skips nodes that do not respond.
pub(crate) async fn faults_of_others(cluster: &Cluster) -> Vec<String> {
    let me = cluster.replica().map(|replica| replica.identity().node);
    let directory = cluster.directory();
    let mut calls = Vec::new();
    for (node, known) in directory.nodes() {
        if Some(node) != me {
            let request = MemberRequest::DiskFault;
            calls.push(cluster.call_member(&known.address.peer, request, REQUEST_TIMEOUT));
        }
    }
    let mut faults = Vec::new();
    for response in join_all(calls).await {
        if let Ok(NodeResponse::DiskFault(fault)) = response {
            faults.push(fault);
        }
    }
    faults
}
