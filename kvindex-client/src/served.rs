//! Reports of where requests were routed, from which nodes derive their hit statistics.

use kvindex_proto::v1;
use std::sync::atomic::Ordering;

use crate::client::Client;

impl Client {
    /// Reports that a worker has served a request. `worker` is that worker's entry in the answer to
    /// the request's query. `cached_tokens` is `usage.prompt_tokens_details.cached_tokens` from the
    /// engine's response. Call this when the response ends.
    ///
    /// Returns at once. A report is sent in the background, but only if the node sampled the query
    /// for its hit statistics, and the query was made after the first call of this function. A
    /// request routed with `schedule` needs no such report.
    ///
    /// ```no_run
    /// # use kvindex_client::{Client, PromptTokens};
    /// # async fn example(client: Client) {
    /// let answer = client.match_prompt(&PromptTokens::new("llama", &[101, 102, 103])).await;
    /// if let Some(worker) = answer.worker("10.0.0.7:8000") {
    ///     // The request went there, and its response says that 96 tokens were cached.
    ///     client.served(&worker, Some(96));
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

    /// Sends a report about a request. Returns at once; a background task sends it within a second.
    /// Use it for:
    ///
    /// - the `result` of a request that had no reservation, so that the status page counts it;
    /// - the engine to which you sent a request without querying the index, or after querying only
    ///   a prefix of the prompt, so that `kvindex hits` includes it.
    ///
    /// A report is lost if no node accepts it, or if 16,384 others wait for a slow node. That is
    /// logged as a warning, and counts in
    /// [`ClientStats::lost_reports`](crate::ClientStats::lost_reports).
    ///
    /// ```no_run
    /// use kvindex_client::{Client, v1};
    ///
    /// # fn example(client: Client) {
    /// client.report(v1::RequestReport {
    ///     request: Some(v1::RoutedRequest { model: "llama".into(), ..Default::default() }),
    ///     result: v1::RequestResult::Invalid.into(),
    ///     ..Default::default()
    /// });
    /// # }
    /// ```
    pub fn report(&self, report: v1::RequestReport) {
        self.reports().add(report);
    }

    pub(crate) fn will_report(&self) -> bool {
        self.parts.has_routes.load(Ordering::Relaxed)
    }
}
