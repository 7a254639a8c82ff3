//! Reports of where requests were routed, and the hit statistics that nodes derive from them.

use kvindex_proto::v1;
use std::sync::atomic::Ordering;

use crate::calls::{RetryRule, query_client};
use crate::client::Client;
use crate::error::CallError;

impl Client {
    /// Reports that a worker has served a request. `worker` is that worker's entry in the answer to
    /// the request's query. `cached_tokens` is `usage.prompt_tokens_details.cached_tokens` from the
    /// engine's response. Call this when the response ends.
    ///
    /// Returns at once. A report is sent in the background, but only if the node sampled the query
    /// for its hit statistics, and the query was made after the first call of this function. A
    /// request routed with [`Client::schedule`] needs no such report.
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
        self.parts.has_routes.store(true, Ordering::Relaxed);
        let v1::WorkerMatch {
            sample_id: sample_id @ 1..,
            dp_rank,
            ..
        } = *worker
        else {
            return;
        };
        let step = v1::ReservedStep::new(v1::StepKind::Serve, &worker.worker_id, dp_rank);
        self.report(v1::RequestReport {
            request: Some(v1::RoutedRequest {
                sample_id,
                plan: vec![step],
                ..v1::RoutedRequest::default()
            }),
            state: v1::RequestState::Ended.into(),
            cached_tokens,
            ..v1::RequestReport::default()
        });
    }

    pub(crate) fn will_report(&self) -> bool {
        self.parts.has_routes.load(Ordering::Relaxed)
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
        self.admin(RetryRule::Always, call).await
    }
}
