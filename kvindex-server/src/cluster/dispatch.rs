//! Sends requests to other nodes, and dispatches incoming requests to their handlers.

use bytes::Bytes;
use std::time::Duration;

use kvindex_core::internal::replication::{
    Envelope, ReceivedRequest, Refusal, ReplyError, decode_response, encode_response,
};
use kvindex_core::replication::{ProposeError, Replica, Transport};

use super::Cluster;
use super::changes::{eviction, stream_claims};
use super::integrity::divergence;
use super::leadership::handover;
use super::membership::{commands, former_members};
use super::peers::application_calls::{Application, CarriedCall};
use super::peers::disk_faults;
use super::peers::error::PeerCallError;
use super::peers::messages::{MemberRequest, NodeRequest, NodeResponse};

/// Sends an encoded request.
pub(super) async fn send(
    transport: &dyn Transport,
    address: &str,
    request: Bytes,
    timeout: Duration,
) -> Result<NodeResponse, PeerCallError> {
    let response = transport.call(address, request, timeout).await?;
    match decode_response(&response) {
        Ok(response) => Ok(response),
        Err(ReplyError::Refused(reason)) => Ok(NodeResponse::Refused(reason)),
        Err(error) => Err(PeerCallError::Unanswered(error.to_string())),
    }
}

/// Returns the encoded response to an encoded request.
pub(super) async fn handle(
    cluster: &Cluster,
    bytes: &[u8],
    application: &dyn Application,
) -> Result<Bytes, Refusal> {
    let request = ReceivedRequest::parse(bytes)?;
    former_members::note_request(cluster, request.envelope());
    let receiver = cluster.replica().map(|replica| replica.identity());
    let replica = cluster.replica().ok_or(Refusal::NotJoined);
    let response = match request.envelope() {
        Envelope::AnyNode => handle_node_request(cluster, request.body_for(receiver)?).await,
        Envelope::Member(_) => {
            let replica = replica?;
            match request.body_for(receiver) {
                Err(Refusal::UnreadableBody(_)) => {
                    let call = CarriedCall::new(&request, replica.identity());
                    return application.answer(call).await;
                }
                own_request => handle_member_request(cluster, replica, own_request?).await,
            }
        }
        Envelope::Shard { .. } => return Ok(replica?.internal().handle(bytes).await),
    };
    Ok(encode_response(&response))
}

async fn handle_node_request(cluster: &Cluster, request: NodeRequest) -> NodeResponse {
    match request {
        NodeRequest::Hello(other) => cluster.handle_hello(&other),
        NodeRequest::Found(plan) => cluster.accept_plan(&plan).await,
        NodeRequest::Join {
            address,
            nonce,
            versions,
        } => cluster.accept_join(address, nonce, versions).await,
    }
}

async fn handle_member_request(
    cluster: &Cluster,
    replica: &Replica,
    request: MemberRequest,
) -> NodeResponse {
    match request {
        MemberRequest::Change { shard, command } => {
            cluster.handle_change(replica, shard, &command).await
        }
        MemberRequest::TransferLeadership { shard, to } => {
            match handover::transfer_on_request(cluster, replica, shard, to).await {
                Ok(()) => NodeResponse::Done,
                Err(ProposeError::NotLeader { leader, .. }) => NodeResponse::NotLeader(leader),
                Err(error) => NodeResponse::Refused(error.to_string()),
            }
        }
        MemberRequest::Candidacies { shards } => {
            NodeResponse::Candidacies(handover::answer_survey(cluster, replica, shards))
        }
        MemberRequest::Evict(request) => eviction::handle(cluster, replica, &request).await,
        MemberRequest::Digest { shard, index } => NodeResponse::Digest {
            from: replica.identity().node,
            digest: divergence::own_digest(cluster, shard, index).await,
        },
        MemberRequest::DiskFault => disk_faults::handle(cluster),
        MemberRequest::CanVote(node) => commands::can_vote(cluster, node),
        MemberRequest::Progress(command) => commands::report_progress(cluster, command).await,
        MemberRequest::ClaimStreams(claim) => {
            NodeResponse::StreamsClaimed(stream_claims::grant(cluster, &claim).await)
        }
        MemberRequest::ReleaseStreams { ticket } => {
            stream_claims::release(cluster, ticket).await;
            NodeResponse::Done
        }
    }
}
