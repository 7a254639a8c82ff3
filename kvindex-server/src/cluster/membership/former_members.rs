//! Keeps the members of a cluster that lost its majority ("former members") apart from the cluster
//! that was recovered from one surviving node.
//!
//! Both clusters have the same `cluster.peers`, so their nodes exchange handshakes, which carry
//! their identities. The cluster ids show which cluster is newer (see [`ClusterId::replaces`]), and
//! that cluster always wins: its members and new nodes ignore the former members, and a former
//! member stops.
//!
//! If two survivors are both recovered once, neither cluster replaces the other. They are reported
//! like any two clusters with the same peers.

use std::sync::Arc;
use std::time::Duration;

use kvindex_core::internal::replication::Envelope;
use kvindex_core::replication::ClusterId;

use super::join::HandshakeReplies;
use crate::cluster::Cluster;
use crate::cluster::peers::messages::Handshake;

/// Minimum interval between handshake rounds triggered by requests from former members.
const HANDSHAKE_PAUSE: Duration = Duration::from_secs(1);

/// A node's cluster was replaced by a recovered one. The node must stop, and keeps its data.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "this node belongs to cluster {ours}, which `kvindex cluster recover` has replaced by cluster {theirs} at \
     {address}: empty the data directory, and start this node again to let it join there"
)]
pub struct Replaced {
    /// Cluster of this node.
    ours: ClusterId,
    /// The recovered cluster.
    theirs: ClusterId,
    /// Peer address of a member of the recovered cluster.
    address: String,
}

/// Sends handshakes to the peers whenever a former member sends a request. That makes it stop.
/// Former members that form a majority send no handshakes themselves, but their leaders keep
/// sending requests to the surviving node's address.
pub(crate) async fn run(cluster: Arc<Cluster>) {
    loop {
        cluster.former_member_seen.notified().await;
        cluster.exchange_handshakes(cluster.handshake()).await;
        tokio::time::sleep(HANDSHAKE_PAUSE).await;
    }
}

/// Wakes [`run`] if a request comes from a cluster that this node's cluster replaced.
pub(crate) fn note_request(cluster: &Cluster, envelope: Envelope) {
    if let Envelope::Shard { sender, .. } = envelope
        && let Some(replica) = cluster.replica()
        && replica.identity().cluster.replaces(sender.cluster)
    {
        cluster.former_member_seen.notify_one();
    }
}

/// Stops this node if the cluster in `other` replaces the cluster in `own`.
pub(super) fn stop_if_replaced(cluster: &Cluster, own: &Handshake, other: &Handshake) {
    if let Some(ours) = sender_cluster(own)
        && let Some(theirs) = sender_cluster(other)
        && theirs.replaces(ours)
    {
        cluster.replaced.get_or_init(|| Replaced {
            ours,
            theirs,
            address: other.address.peer.clone(),
        });
    }
}

/// Removes the handshakes of former members, whose cluster was replaced by that of this node or of
/// another peer.
pub(super) fn ignore_former_members(replies: &mut HandshakeReplies, own: &Handshake) {
    let peers = replies.handshakes.values().map(|(_, handshake)| handshake);
    let clusters: Vec<ClusterId> = peers.chain([own]).filter_map(sender_cluster).collect();
    replies.handshakes.retain(|_, (address, handshake)| {
        let Some(former) = sender_cluster(handshake) else {
            return true;
        };
        let Some(recovered) = clusters.iter().find(|cluster| cluster.replaces(former)) else {
            return true;
        };
        tracing::warn!(%address, %former, %recovered, "peer belongs to a replaced cluster; ignored");
        false
    });
}

fn sender_cluster(handshake: &Handshake) -> Option<ClusterId> {
    handshake.member.map(|(cluster, _)| cluster)
}
