//! Cluster-wide statistics: collects counts from all nodes, and forwards *route reports*. A route
//! report names the engine to which a router sent a request, and goes to the node that sampled the
//! request's query for hit statistics.

use futures_util::future::join_all;
use kvindex_core::replication::NodeId;
use kvindex_traffic::Window;
use std::time::Duration;

use super::{ExchangeReply, ExchangeRequest};
use crate::cluster::Cluster;
use crate::node::{AgedScrape, RecentQueries, TrafficCounts, TrafficKey, TrafficSelection};
use kvindex_hits::{ModelTimeline, RouteReport};

const TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for fetching another node's scrapes of engine metrics. A later reply would be of little
/// use, because each engine is scraped once a second.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Forwards a route report to another node, without retries.
pub(crate) async fn forward_report(cluster: &Cluster, node: NodeId, report: RouteReport) {
    let request = ExchangeRequest::Report(report);
    _ = cluster
        .carry::<ExchangeReply>(node, &request, TIMEOUT)
        .await;
}

/// Returns the hit counts of each other node, or its id if it does not respond.
pub(crate) async fn hits_of_peers(
    cluster: &Cluster,
    models: Vec<(String, String)>,
    window_ms: u64,
) -> Vec<Result<Vec<ModelTimeline>, NodeId>> {
    let request = ExchangeRequest::Hits { models, window_ms };
    ask_peers(cluster, request, |response| match response {
        ExchangeReply::Hits(timelines) => Some(timelines),
        _ => None,
    })
    .await
}

/// Returns the recent traffic counts of each other node, or its id if it does not respond.
pub(crate) async fn traffic_of_peers(
    cluster: &Cluster,
    selection: TrafficSelection,
) -> Vec<Result<Vec<(TrafficKey, TrafficCounts)>, NodeId>> {
    let request = ExchangeRequest::Traffic(selection);
    ask_peers(cluster, request, |response| match response {
        ExchangeReply::Traffic(counts) => Some(counts),
        _ => None,
    })
    .await
}

/// Returns the recent queries of each other node that responds.
pub(crate) async fn queries_of_peers(
    cluster: &Cluster,
    window: Window,
) -> Vec<Result<RecentQueries, NodeId>> {
    let request = ExchangeRequest::RecentQueries(window);
    let answers = ask_peers(cluster, request, |response| match response {
        ExchangeReply::RecentQueries(queries) => Some(queries),
        _ => None,
    });
    answers.await
}

/// Fetches a node's engine scrapes that are newer than `last_id`. Returns an empty list if the node
/// does not reply.
pub(crate) async fn fetch_scrapes(
    cluster: &Cluster,
    node: NodeId,
    last_id: Option<u64>,
) -> Vec<AgedScrape> {
    let request = ExchangeRequest::Scrapes { last_id };
    let error = match cluster.carry(node, &request, FETCH_TIMEOUT).await {
        Ok(ExchangeReply::Scrapes(scrapes)) => return scrapes,
        Ok(other) => format!("unexpected response: {other:?}"),
        Err(error) => error.to_string(),
    };
    tracing::debug!(%node, error, "scrapes of engines not fetched; retrying");
    Vec::new()
}

/// Sends a request to all other nodes concurrently. `expected` extracts the payload from a response
/// of the expected variant.
async fn ask_peers<T>(
    cluster: &Cluster,
    request: ExchangeRequest,
    expected: fn(ExchangeReply) -> Option<T>,
) -> Vec<Result<T, NodeId>> {
    let request = &request;
    let calls = cluster.other_nodes().into_iter().map(|node| async move {
        let reply = cluster.carry(node, request, TIMEOUT).await;
        reply.ok().and_then(expected).ok_or(node)
    });
    join_all(calls).await
}
