//! Passes each request of another node to its handler.

use kvindex_core::replication::Replica;

use super::messages::{MemberRequest, NodeRequest, NodeResponse};
use super::{Cluster, eviction, leadership};

pub(super) async fn handle(cluster: &Cluster, request: NodeRequest) -> NodeResponse {
    match request {
        NodeRequest::Hello(other) => cluster.handle_hello(&other),
        NodeRequest::Found(plan) => cluster.accept_plan(&plan).await,
        NodeRequest::Join {
            address,
            nonce,
            versions,
        } => cluster.admit(address, nonce, versions).await,
        NodeRequest::Member(id, request) => match cluster.replica() {
            Some(replica) if replica.identity().cluster == id => {
                of_member(cluster, replica, request).await
            }
            _ => NodeResponse::Refused("this node belongs to another cluster, or to none".into()),
        },
    }
}

async fn of_member(cluster: &Cluster, replica: &Replica, request: MemberRequest) -> NodeResponse {
    match request {
        MemberRequest::Change { shard, command } => {
            cluster.handle_change(replica, shard, command).await
        }
        MemberRequest::HandOver { shard, to } => {
            match leadership::transfer_on_request(cluster, replica, shard, to).await {
                Ok(()) => NodeResponse::Done,
                Err(error) => NodeResponse::Refused(error.to_string()),
            }
        }
        MemberRequest::Candidacy { shard } => {
            NodeResponse::Candidacy(leadership::own_candidacy(cluster, replica, shard))
        }
        MemberRequest::Evict { node, keep } => eviction::handle(cluster, replica, node, keep).await,
        MemberRequest::Report(report) => {
            cluster.node.hits().report_route(report);
            NodeResponse::Done
        }
        MemberRequest::Schedule(model, call) => {
            NodeResponse::Schedule(cluster.schedulers.call(&model, call).await)
        }
        MemberRequest::Hits { models, window_ms } => {
            NodeResponse::Hits(cluster.node.hits().timelines(&models, window_ms))
        }
    }
}
