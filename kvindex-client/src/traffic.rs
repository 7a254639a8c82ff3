//! Reports about requests that have ended, and the figures that nodes derive from them.

use kvindex_net::LogThrottle;
use kvindex_proto::v1;
use kvindex_proto::v1::traffic_service_client::TrafficServiceClient;
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;

use crate::balancer::{Balancer, Health};
use crate::calls::Retry;
use crate::error::{CallError, with_timeout};
use crate::flush::Delivery;
use crate::routing::Client;

/// Time between two rounds of reports. Only screens depend on them, so few calls matter more than quick ones.
const PAUSE: Duration = Duration::from_millis(200);
/// Reports in one call: half of what a node accepts.
const BATCH: usize = 512;
/// Reports that are kept while a node is slow: a few megabytes, and several rounds of the busiest router.
const MAX_UNSENT: usize = 16_384;

/// Reports how requests have ended for their clients; see [`Client::request_reporter`].
#[derive(Debug, Clone)]
pub struct RequestReporter {
    client: Client,
    tenant: Arc<str>,
}

impl Client {
    /// Returns a reporter for the requests of a tenant; an empty name means the default tenant.
    ///
    /// Without a reporter, [`Client::traffic`] counts each [`Reservation`](crate::Reservation) as a request. It then
    /// misses the requests that a router refuses, and takes a failed attempt for an error even if a retry succeeds. After
    /// this call, the reservations of this client and its clones no longer count, so report every request.
    ///
    /// ```no_run
    /// use kvindex_client::{Client, v1};
    ///
    /// # fn example(client: Client) {
    /// let reporter = client.request_reporter("");
    /// reporter.report(v1::FinishedRequest {
    ///     model: "llama".into(),
    ///     worker_id: "vllm-0".into(),
    ///     result: v1::RequestResult::Served.into(),
    ///     first_token_ms: Some(84.0),
    ///     ..Default::default()
    /// });
    /// # }
    /// ```
    #[must_use]
    pub fn request_reporter(&self, tenant: &str) -> RequestReporter {
        let finished = &self.balancer().finished_requests;
        finished.has_reporter.store(true, Ordering::Relaxed);
        RequestReporter {
            client: self.clone(),
            tenant: tenant.into(),
        }
    }

    /// Returns the last minutes of each model: hit rate, time to first token, errors and waiting requests.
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
        self.admin(Retry::Always, call).await
    }
}

impl RequestReporter {
    /// Reports a request, once, when it has ended. Returns at once; a background task sends the reports in batches.
    ///
    /// A report is lost if no node accepts it, or if 16,384 others wait for a slow node. That is logged as a warning.
    pub fn report(&self, request: v1::FinishedRequest) {
        let balancer = self.client.balancer();
        let finished = &balancer.finished_requests;
        let mut unsent = finished.unsent();
        if unsent.requests.len() >= MAX_UNSENT {
            drop(unsent);
            finished.count_lost(1, &"too many reports wait for a slow node");
            return;
        }
        unsent.requests.push((Arc::clone(&self.tenant), request));
        if unsent.delivery.is_none() {
            unsent.delivery = Some(balancer.deliveries.begin());
            finished.has_unsent.notify_one();
        }
    }

    /// Returns the number of lost reports so far, of all reporters of the client.
    #[must_use]
    pub fn lost_reports(&self) -> u64 {
        let finished = &self.client.balancer().finished_requests;
        finished.lost.load(Ordering::Relaxed)
    }
}

/// The reports of all reporters of a client.
#[derive(Debug, Default)]
pub(crate) struct FinishedRequests {
    has_reporter: AtomicBool,
    unsent: Mutex<UnsentRequests>,
    has_unsent: Notify,
    is_flushed: Notify,
    lost: AtomicU64,
    loss_warning: LogThrottle,
}

#[derive(Debug, Default)]
struct UnsentRequests {
    /// Each with its tenant.
    requests: Vec<(Arc<str>, v1::FinishedRequest)>,
    /// `None` while there are no requests.
    delivery: Option<Delivery>,
}

impl FinishedRequests {
    /// Returns true if the client's user reports its requests, so that nodes must not count its reservations.
    pub(crate) fn has_reporter(&self) -> bool {
        self.has_reporter.load(Ordering::Relaxed)
    }

    /// Ends the pause between two rounds, because a flush waits.
    pub(crate) fn hurry(&self) {
        self.is_flushed.notify_one();
    }

    fn count_lost(&self, count: u64, cause: &dyn Display) {
        let lost_so_far = self.lost.fetch_add(count, Ordering::Relaxed) + count;
        if self.loss_warning.is_due() {
            tracing::warn!(
                %cause,
                lost_so_far,
                "no node was told about some requests, so `kvindex top` and the status page lack them; \
                 check the nodes with `kvindex doctor`"
            );
        }
    }

    fn unsent(&self) -> MutexGuard<'_, UnsentRequests> {
        // No code panics while holding the lock.
        self.unsent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take_unsent(&self) -> UnsentRequests {
        std::mem::take(&mut *self.unsent())
    }
}

/// Never returns.
pub(crate) async fn run(balancer: Arc<Balancer>, timeout: Duration) {
    let finished = &balancer.finished_requests;
    loop {
        finished.has_unsent.notified().await;
        let UnsentRequests { requests, delivery } = finished.take_unsent();
        let mut outcome = Ok(());
        for batch in batches(requests) {
            let count = batch.requests.len() as u64;
            // After a failure, the other batches would only wait for the same node.
            if outcome.is_ok() {
                outcome = send(&balancer, batch, timeout).await;
            }
            if let Err(error) = &outcome {
                finished.count_lost(count, error);
            }
        }
        if let Some(delivery) = delivery {
            delivery.finish(outcome);
        }
        let _ = tokio::time::timeout(PAUSE, finished.is_flushed.notified()).await;
    }
}

fn batches(mut requests: Vec<(Arc<str>, v1::FinishedRequest)>) -> Vec<v1::ReportRequestsRequest> {
    requests.sort_by(|(one, _), (other, _)| one.cmp(other));
    let mut batches: Vec<v1::ReportRequestsRequest> = Vec::new();
    for (tenant, request) in requests {
        match batches.last_mut() {
            Some(batch) if batch.tenant == *tenant && batch.requests.len() < BATCH => {
                batch.requests.push(request);
            }
            _ => batches.push(v1::ReportRequestsRequest {
                tenant: tenant.to_string(),
                requests: vec![request],
            }),
        }
    }
    batches
}

/// Does not retry, because a node would count a repeated report twice. A failure does not count against the node:
/// statistics must not affect routing.
async fn send(
    balancer: &Balancer,
    batch: v1::ReportRequestsRequest,
    timeout: Duration,
) -> Result<(), CallError> {
    let Some(endpoint) = balancer.pick(Health::Open, &[]) else {
        return Err(balancer.no_usable_endpoint());
    };
    let mut service = TrafficServiceClient::new(endpoint.call_channel(Some(timeout)));
    let answer = with_timeout(timeout, service.report_requests(batch)).await;
    answer.map(drop).map_err(|(error, _)| error)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::ClientConfig;

    #[test]
    fn batch_has_one_tenant_and_a_bounded_size() {
        let tenants = ["a", "b"].repeat(BATCH).into_iter().chain(["a"]);
        let requests = tenants.map(|tenant| (Arc::from(tenant), v1::FinishedRequest::default()));
        let batches = batches(requests.collect());
        let sizes = batches
            .iter()
            .map(|batch| (batch.tenant.as_str(), batch.requests.len()));
        assert_eq!(
            Vec::from_iter(sizes),
            [("a", BATCH), ("a", 1), ("b", BATCH)]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn reports_for_a_silent_node_are_bounded_and_count_as_lost() {
        let silent_node = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let config = ClientConfig::new(silent_node.local_addr().unwrap().to_string());
        let client = Client::connect(config).unwrap();
        let reporter = client.request_reporter("");
        for _ in 0..MAX_UNSENT + 5 {
            reporter.report(v1::FinishedRequest::default());
        }
        assert_eq!(reporter.lost_reports(), 5);
        client.flush().await.unwrap_err();
        assert_eq!(reporter.lost_reports(), MAX_UNSENT as u64 + 5);
    }
}
