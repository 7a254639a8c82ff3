//! What nodes exchange beside their logs: statistics, scrapes, samples and the scheduler's calls.
//! The cluster carries these messages without knowing them.

#[cfg(test)]
mod formats_test;
pub(crate) mod query_samples;
pub(crate) mod statistics;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use std::time::Duration;

use kvindex_core::internal::replication::{Refusal, encode_response};
use kvindex_core::replication::NodeId;
use kvindex_ingest::internal::SampledChains;
use kvindex_traffic::Window;

use crate::cluster::{Application, CarriedCall, CarryError, Cluster, PeerHandler};
use crate::node::{AgedScrape, Node, RecentQueries, TrafficCounts, TrafficKey, TrafficSelection};
use kvindex_hits::{ModelTimeline, RouteReport};

/// A request to another node. A variant must not have the name of one of the cluster's own member
/// requests, with which it shares the wire.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(strum::VariantNames))]
pub(crate) enum ExchangeRequest {
    /// Forwards a router's report of where it sent a request, whose query the receiver sampled for
    /// hit statistics.
    Report(RouteReport),
    /// Asks for the receiver's hit statistics of some tenants' models.
    Hits {
        models: Vec<(String, String)>,
        window_ms: u64,
    },
    /// Carries a call to the receiver's schedulers.
    #[serde(rename = "Carried")]
    #[cfg_attr(test, strum(serialize = "Carried"))]
    Scheduler(Bytes),
    /// Asks for the receiver's scrapes of engine metrics that are newer than the scrape `last_id`.
    Scrapes { last_id: Option<u64> },
    /// Asks for the receiver's recent traffic counts.
    Traffic(TrafficSelection),
    /// Asks for the queries that the node has received, for the self-check.
    RecentQueries(Window),
    /// Forwards the block hashes of a query that the sender sampled for prefix recovery, which
    /// restores blocks that are missing from the index.
    SampledChains(SampledChains),
}

/// The reply to an [`ExchangeRequest`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(strum::VariantNames))]
pub(crate) enum ExchangeReply {
    Done,
    Hits(Vec<ModelTimeline>),
    #[serde(rename = "Carried")]
    #[cfg_attr(test, strum(serialize = "Carried"))]
    Scheduler(Bytes),
    Scrapes(Vec<AgedScrape>),
    Traffic(Vec<(TrafficKey, TrafficCounts)>),
    RecentQueries(RecentQueries),
}

/// Passes `call` to the schedulers of another node, and returns their reply.
pub(crate) async fn call_scheduler(
    cluster: &Cluster,
    node: NodeId,
    call: Bytes,
    timeout: Duration,
) -> Result<Bytes, CarryError> {
    let request = ExchangeRequest::Scheduler(call);
    match cluster.carry(node, &request, timeout).await? {
        ExchangeReply::Scheduler(reply) => Ok(reply),
        other => Err(CarryError::Unanswered {
            reason: format!("unexpected response: {other:?}"),
        }),
    }
}

/// Answers the requests of other nodes.
pub(crate) struct Responder<'a> {
    pub(crate) node: &'a Node,
    pub(crate) schedulers: &'a dyn PeerHandler,
}

impl Responder<'_> {
    async fn reply_to(&self, request: ExchangeRequest) -> ExchangeReply {
        let node = self.node;
        match request {
            ExchangeRequest::Report(report) => {
                node.hits().report_route(report);
                ExchangeReply::Done
            }
            ExchangeRequest::SampledChains(chains) => {
                node.add_sampled_chains(chains);
                ExchangeReply::Done
            }
            ExchangeRequest::Scheduler(call) => {
                ExchangeReply::Scheduler(self.schedulers.handle(call).await)
            }
            ExchangeRequest::RecentQueries(window) => {
                ExchangeReply::RecentQueries(node.recent_queries(window))
            }
            ExchangeRequest::Traffic(selection) => {
                ExchangeReply::Traffic(node.traffic().counts(&selection))
            }
            ExchangeRequest::Scrapes { last_id } => {
                ExchangeReply::Scrapes(node.scrapes().own_after(last_id))
            }
            ExchangeRequest::Hits { models, window_ms } => {
                ExchangeReply::Hits(node.hits().timelines(&models, window_ms))
            }
        }
    }
}

impl Application for Responder<'_> {
    fn answer<'a>(&'a self, call: CarriedCall<'a>) -> BoxFuture<'a, Result<Bytes, Refusal>> {
        Box::pin(async move { Ok(encode_response(&self.reply_to(call.decode()?).await)) })
    }
}
