//! Computes the block hashes (*chains*) of a sample of this node's queries, and sends them to all
//! other nodes. Prefix recovery uses them to find cached prefixes whose events the index missed.
//! They must be sent because only a shard's leader inserts recovered prefixes, but a router may
//! query any node.
//!
//! Token ids never leave a node. A sample helps only if it reaches the leader before the engine's
//! store event does, so a lost or late message delays recovery, and does no other harm.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::repeat;
use kvindex_ingest::internal::SampledChains;

use super::{ExchangeReply, ExchangeRequest};
use crate::cluster::Cluster;
use crate::node::Node;

/// Time limit of a call. Lost chains are not sent again, because later queries have the same
/// prefixes.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of sampled queries being sent at once. Fewer than this are sampled within one
/// `TIMEOUT`, so an unresponsive node does not delay the chains for other nodes.
const MAX_IN_FLIGHT: usize = 256;

pub(crate) async fn run(node: Arc<Node>, cluster: Arc<Cluster>) {
    let sampled = repeat(()).filter_map(|()| node.hash_next_sample());
    sampled
        .for_each_concurrent(MAX_IN_FLIGHT, |chains| send_to_peers(&cluster, chains))
        .await;
}

async fn send_to_peers(cluster: &Cluster, chains: SampledChains) {
    let request = ExchangeRequest::SampledChains(chains);
    let peers = cluster.other_nodes().into_iter();
    let calls = peers.map(|node| cluster.carry::<ExchangeReply>(node, &request, TIMEOUT));
    join_all(calls).await;
}
