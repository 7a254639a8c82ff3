//! Reports about requests without a reservation, and the traffic statistics that nodes derive from
//! all reports.

use kvindex_proto::v1;
use kvindex_proto::v1::traffic_service_client::TrafficServiceClient;

use crate::calls::RetryRule;
use crate::client::Client;
use crate::error::CallError;

impl Client {
    /// Sends a report that is not covered by a [`Reservation`](crate::Reservation). Returns at
    /// once; a background task sends it within a second. Use it for:
    ///
    /// - the `result` of a request that your router has refused, or that had [several
    ///   attempts](crate::Reservation::into_attempt), so that [`Client::traffic`] counts each
    ///   request once, with the result that your client saw;
    /// - the engine to which you sent a request without querying the index, or after querying only
    ///   a prefix of the prompt, so that [`Client::hits`] includes it.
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

    /// Returns each model's statistics for the last few minutes: hit rate, time to first token,
    /// errors and waiting requests.
    ///
    /// ```no_run
    /// # async fn example(client: kvindex_client::Client) -> Result<(), kvindex_client::CallError> {
    /// let total = client.traffic(Default::default()).await?.total.unwrap_or_default();
    /// println!("hit rate: {:?}", total.summary.unwrap_or_default().hit_rate);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If no node is reachable, the node does not answer in time, or `minutes` is too large.
    pub async fn traffic(
        &self,
        request: v1::TrafficRequest,
    ) -> Result<v1::TrafficResponse, CallError> {
        let max_bytes = self.config.max_answer_bytes;
        let call = |channel| {
            let mut service =
                TrafficServiceClient::new(channel).max_decoding_message_size(max_bytes);
            let request = request.clone();
            async move { service.traffic(request).await }
        };
        self.admin(RetryRule::Always, call).await
    }
}
