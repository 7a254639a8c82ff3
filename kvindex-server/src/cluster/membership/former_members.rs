//! Keeps the members of a cluster that lost its majority ("former members") apart from the cluster
//! that was recovered from one surviving node.
//!
//! Both clusters have the same `cluster.peers`, so their nodes greet each other (exchange their
//! identities). The cluster ids show which cluster is newer (see [`ClusterId::replaces`]), and that
//! cluster always wins: its members and new nodes ignore the former members, and a former member
//! stops.

use std::sync::Arc;
use std::time::Duration;

use kvindex_core::internal::replication::Envelope;
use kvindex_core::replication::ClusterId;

use super::join::GreetingReplies;
use crate::cluster::Cluster;
use crate::cluster::peers::messages::Greeting;

/// Minimum interval between greeting rounds triggered by requests from former members.
const GREETING_PAUSE: Duration = Duration::from_secs(1);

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

/// Greets the peers whenever a former member sends a request. The greeting makes that member stop.
/// Former members that form a majority send no greetings themselves, but their leaders keep sending
/// requests to the surviving node's address.
pub(crate) async fn run(cluster: Arc<Cluster>) {
    loop {
        cluster.former_member_seen.notified().await;
        cluster.greet(cluster.greeting()).await;
        tokio::time::sleep(GREETING_PAUSE).await;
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
pub(super) fn stop_if_replaced(cluster: &Cluster, own: &Greeting, other: &Greeting) {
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

/// Removes the greetings of former members, whose cluster was replaced by that of this node or of
/// another peer.
pub(super) fn ignore_former_members(replies: &mut GreetingReplies, own: &Greeting) {
    let peers = replies.greetings.values().map(|(_, greeting)| greeting);
    let clusters: Vec<ClusterId> = peers.chain([own]).filter_map(sender_cluster).collect();
    replies.greetings.retain(|_, (address, greeting)| {
        let Some(former) = sender_cluster(greeting) else {
            return true;
        };
        let Some(recovered) = clusters.iter().find(|cluster| cluster.replaces(former)) else {
            return true;
        };
        tracing::warn!(%address, %former, %recovered, "peer belongs to a replaced cluster; ignored");
        false
    });
}

fn sender_cluster(greeting: &Greeting) -> Option<ClusterId> {
    greeting.member.map(|(cluster, _)| cluster)
}
