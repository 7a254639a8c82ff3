//! Reports about routes, and the hit statistics that nodes derive from them.

use kvindex_proto::v1;
use std::sync::atomic::Ordering;

use crate::balancer::Health;
use crate::calls::{Retry, query_client};
use crate::error::{self, CallError};
use crate::routing::Client;

impl Client {
    /// Reports that a worker has served a request. `worker` is its match for that request, and `cached_tokens` the
    /// response's `usage.prompt_tokens_details.cached_tokens`. Call it when the response ends.
    ///
    /// Returns at once. Only sampled queries are reported, by a task on the current tokio runtime, and only those sent
    /// after the first call of this function. A request of [`Client::schedule`] needs no such report.
    ///
    /// ```no_run
    /// # use kvindex_client::{Client, PromptTokens};
    /// # async fn example(client: Client) {
    /// let answer = client.match_tokens(&PromptTokens::new("llama", &[101, 102, 103])).await;
    /// if let Some(best) = answer.workers().first() {
    ///     // Send the request there. Its response says that 96 tokens were cached.
    ///     client.served(best, Some(96));
    /// }
    /// # }
    /// ```
    pub fn served(&self, worker: &v1::WorkerMatch, cached_tokens: Option<u64>) {
        self.balancer().has_routes.store(true, Ordering::Relaxed);
        let v1::WorkerMatch {
            sample_id: sample_id @ 1..,
            dp_rank,
            ..
        } = *worker
        else {
            return;
        };
        self.report_route(v1::ReportRouteRequest {
            sample_id,
            worker_id: worker.worker_id.clone(),
            dp_rank,
            served: true,
            cached_tokens,
            ..v1::ReportRouteRequest::default()
        });
    }

    pub(crate) fn will_report(&self) -> bool {
        self.balancer().has_routes.load(Ordering::Relaxed)
    }

    /// Like [`Client::served`], with all fields of a report. Use it for a request that had no query, or whose query had
    /// only the prompt's beginning.
    pub fn report_route(&self, request: v1::ReportRouteRequest) {
        let balancer = self.balancer();
        let delivery = balancer.deliveries.begin();
        let Ok(runtime) = tokio::runtime::Handle::try_current() else {
            return;
        };
        let Some(endpoint) = balancer.pick(Health::Behind, &[]) else {
            delivery.finish(Err(balancer.no_usable_endpoint()));
            return;
        };
        let timeout = self.config.admin_timeout;
        let mut query = query_client(
            endpoint.call_channel(Some(timeout)),
            self.config.max_answer_bytes,
        );
        // Not retried, and not counted against the node: statistics must not affect routing.
        runtime.spawn(async move {
            match error::with_timeout(timeout, query.report_route(request)).await {
                Ok(_) => delivery.finish(Ok(())),
                Err((error, _)) => {
                    tracing::debug!(%error, "route not reported");
                    delivery.finish(Err(error));
                }
            }
        });
    }

    /// Explains the hit rate of each model, for the queries of all nodes.
    ///
    /// ```no_run
    /// # use kvindex_client::{Client, v1};
    /// # async fn example(client: Client) -> Result<(), kvindex_client::CallError> {
    /// let last_hour = v1::HitsRequest { minutes: 60, ..Default::default() };
    /// for model in client.hits(last_hour).await?.models {
    ///     println!("{}: {}", model.model, model.summary);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If no node is reachable, the node does not answer in time, or `minutes` is too large.
    pub async fn hits(&self, request: v1::HitsRequest) -> Result<v1::HitsResponse, CallError> {
        let max_bytes = self.config.max_answer_bytes;
        let call = |channel| {
            let request = request.clone();
            async move { query_client(channel, max_bytes).hits(request).await }
        };
        self.admin(Retry::Always, call).await
    }
}
