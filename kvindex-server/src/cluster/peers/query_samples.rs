//! Computes the block hashes (*chains*) of a sample of this node's queries, and sends them to all
//! other nodes. Prefix recovery uses them to find cached prefixes whose events the index missed.
//! They must be sent because only a shard's leader inserts recovered prefixes, but a router may
//! query any node.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::repeat;
use kvindex_ingest::internal::SampledChains;

use super::messages::MemberRequest;
use crate::cluster::Cluster;

/// Time limit of a call. Lost chains are not sent again, because later queries have the same
/// prefixes.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of sampled queries being sent at once. Fewer than this are sampled within one
/// `TIMEOUT`, so an unresponsive node does not delay the chains for other nodes.
const MAX_IN_FLIGHT: usize = 256;

pub(crate) async fn run(cluster: Arc<Cluster>) {
    let sampled = repeat(()).filter_map(|()| cluster.node.hash_next_sample());
    sampled
        .for_each_concurrent(MAX_IN_FLIGHT, |chains| send_to_peers(&cluster, chains))
        .await;
}

async fn send_to_peers(cluster: &Cluster, chains: SampledChains) {
    let me = cluster.replica().map(|replica| replica.identity().node);
    let directory = cluster.directory();
    let peers = directory.nodes().filter(|(node, _)| Some(*node) != me);
    let calls = peers.map(|(_, known)| {
        let request = MemberRequest::SampledChains(chains.clone());
        cluster.call_member(&known.address.peer, request, TIMEOUT)
    });
    join_all(calls).await;
}
