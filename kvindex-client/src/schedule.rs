//! Scheduling: the index chooses the engine, and the caller reports what becomes of the request.

use kvindex_proto::v1;
use kvindex_proto::v1::schedule_service_client::ScheduleServiceClient;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tonic::codegen::http::HeaderMap;
use tonic::metadata::MetadataMap;

use crate::balancer::{CallChannel, Health};
use crate::calls::{QuerySize, Retry};
use crate::error::{CallError, with_timeout};
use crate::prompt::{PromptHashes, PromptTokens};
use crate::reports::{LEASE_MS, Urgency};
use crate::routing::{Client, age_of_freshness};

/// A node answers for a held request at this interval.
const HEARTBEAT_MS: u32 = 250;
/// The protocol's default.
const DEFAULT_MAX_HOLD_MS: u32 = 30_000;

/// Returns the time without a heartbeat after which a node counts as frozen. A heartbeat may be late by one interval, or
/// by as much as any routing call.
fn heartbeat_timeout(routing_timeout: Duration) -> Duration {
    let interval = Duration::from_millis(HEARTBEAT_MS.into());
    interval + interval.max(routing_timeout)
}

impl From<&PromptTokens> for v1::ScheduleRequest {
    fn from(prompt: &PromptTokens) -> Self {
        Self {
            prompt: Some(prompt.message().clone()),
            ..Self::default()
        }
    }
}

impl From<&PromptHashes> for v1::ScheduleRequest {
    fn from(prompt: &PromptHashes) -> Self {
        Self {
            prompt: Some(prompt.message().clone()),
            ..Self::default()
        }
    }
}

/// A request in flight. It counts as load of its engine until this value is dropped. No method waits or fails.
#[derive(Debug)]
#[must_use = "dropping it ends the request"]
pub struct Reservation {
    client: Client,
    record: v1::Reservation,
    /// Without the record.
    progress: v1::Progress,
    arrived: Instant,
    /// The state to report on drop.
    ending: v1::ProgressState,
}

impl Client {
    /// Returns the engines for a request, and reserves them. Waits while the request is held; dropping the future gives
    /// up its place. The response always has an `engine`.
    ///
    /// ```no_run
    /// # use kvindex_client::{CallError, Client, PromptTokens};
    /// # async fn send(_: Option<kvindex_client::v1::ScheduledEngine>) {}
    /// # async fn route(client: Client) -> Result<(), CallError> {
    /// let (choice, mut reservation) = client.schedule(&PromptTokens::new("llama", &[101, 102, 103])).await?;
    /// send(choice.engine).await;
    /// reservation.first_token(); // Keep it until the response ends.
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns an error if no node answers within the routing timeout, a held request gets no heartbeat for 500 ms
    /// (longer with a routing timeout above 250 ms), or the request is refused. Choose an engine yourself then, and
    /// [announce](Self::announce) it.
    pub async fn schedule(
        &self,
        request: impl Into<v1::ScheduleRequest>,
    ) -> Result<(v1::ScheduleResponse, Reservation), CallError> {
        self.schedule_with_headers(request.into(), HeaderMap::new())
            .await
    }

    /// Like [`schedule`](Self::schedule), with further headers on the first call, such as a trace's `traceparent`.
    ///
    /// # Errors
    /// The same as for `schedule`.
    pub async fn schedule_with_headers(
        &self,
        request: v1::ScheduleRequest,
        headers: HeaderMap,
    ) -> Result<(v1::ScheduleResponse, Reservation), CallError> {
        let (model, tenant) = request
            .prompt
            .as_ref()
            .map(|it| (it.model.clone(), it.tenant.clone()))
            .unwrap_or_default();
        let mut reservation = Reservation::new(
            self,
            v1::Reservation {
                model,
                tenant,
                ..v1::Reservation::default()
            },
        );
        let request = v1::ScheduleRequest {
            request_id: reservation.record.request_id,
            lease_ms: LEASE_MS,
            wait_ms: Some(0),
            ..request
        };
        let is_repeated = AtomicBool::new(request.skip_hits);
        let call = |channel| {
            let mut service = self.schedule_service(channel);
            let mut request = request.clone();
            request.skip_hits = is_repeated.swap(true, Ordering::Relaxed);
            let request = tonic::Request::from_parts(
                MetadataMap::from_headers(headers.clone()),
                Default::default(),
                request,
            );
            async move { service.schedule(request).await }
        };
        let age = |response: &v1::ScheduleResponse| age_of_freshness(response.freshness.as_ref());
        let mut response = self
            .routing_call(QuerySize::of_prompts(&request.prompt), call, age)
            .await?;
        while response.engine.is_none() {
            response = self
                .await_heartbeat(&request, reservation.arrived.elapsed())
                .await?;
        }
        reservation.record = v1::Reservation {
            request_id: request.request_id,
            ..response.reservation.clone().unwrap_or_default()
        };
        reservation.open(Urgency::WithNextRenewal);
        Ok((response, reservation))
    }

    /// Repeats the call of a held request, at another node if one has gone.
    async fn await_heartbeat(
        &self,
        request: &v1::ScheduleRequest,
        held: Duration,
    ) -> Result<v1::ScheduleResponse, CallError> {
        let max_hold =
            Duration::from_millis(request.max_hold_ms.unwrap_or(DEFAULT_MAX_HOLD_MS).into());
        let timeout = heartbeat_timeout(self.config.routing_timeout);
        if held > max_hold + timeout {
            return Err(CallError::TimedOut { after: held });
        }
        let max_hold_ms = Some(max_hold.saturating_sub(held).as_millis() as u32);
        let mut tried = Vec::new();
        while let Some(endpoint) = self.balancer().pick(Health::HalfOpen, &tried) {
            let request = v1::ScheduleRequest {
                wait_ms: Some(HEARTBEAT_MS),
                max_hold_ms,
                skip_hits: true,
                ..request.clone()
            };
            let mut service = self.schedule_service(endpoint.call_channel(Some(timeout)));
            match with_timeout(timeout, service.schedule(request)).await {
                Err((CallError::Unreachable { .. }, _)) => tried.push(endpoint),
                answered => return answered.map_err(|(error, _)| error),
            }
        }
        Err(self.balancer().no_usable_endpoint())
    }

    /// Tells the scheduler about a request whose engine the caller has chosen. The record needs the model, the worker and
    /// the prompt's length.
    pub fn announce(&self, record: v1::Reservation) -> Reservation {
        let mut reservation = Reservation::new(self, record);
        reservation.open(Urgency::Now);
        reservation
    }

    /// Returns the queue, the engines' load and the last decisions of each model that is being scheduled.
    ///
    /// # Errors
    /// Returns an error if no node answers in time.
    pub async fn schedule_status(
        &self,
        request: v1::ScheduleStatusRequest,
    ) -> Result<v1::ScheduleStatusResponse, CallError> {
        let call = |channel| {
            let mut service = self.schedule_service(channel);
            let request = request.clone();
            async move { service.schedule_status(request).await }
        };
        self.admin(Retry::Always, call).await
    }

    fn schedule_service(&self, channel: CallChannel) -> ScheduleServiceClient<CallChannel> {
        ScheduleServiceClient::new(channel).max_decoding_message_size(self.config.max_answer_bytes)
    }
}

impl Reservation {
    fn new(client: &Client, record: v1::Reservation) -> Self {
        // Not `fastrand`, whose seed two processes that start together may share.
        let request_id =
            std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), ()).max(1);
        Self {
            client: client.clone(),
            record: v1::Reservation {
                request_id,
                lease_ms: LEASE_MS,
                ..record
            },
            progress: v1::Progress {
                state: v1::ProgressState::Sent.into(),
                ..v1::Progress::default()
            },
            arrived: Instant::now(),
            ending: v1::ProgressState::Cancelled,
        }
    }

    fn open(&mut self, urgency: Urgency) {
        self.ending = v1::ProgressState::Ended;
        self.publish(urgency);
    }

    fn message(&self) -> v1::Progress {
        v1::Progress {
            reservation: Some(self.record.clone()),
            ..self.progress.clone()
        }
    }

    fn publish(&self, urgency: Urgency) {
        self.client
            .balancer()
            .reports
            .set(self.record.request_id, self.message(), urgency);
    }

    /// Counts the time to first token from this moment, not from the call.
    pub fn set_arrival(&mut self, arrived: Instant) {
        self.arrived = arrived;
    }

    /// Reports that the first token of a streamed response has just arrived. Further calls do nothing.
    pub fn first_token(&mut self) {
        if self.progress.first_token_ms.is_none() {
            self.progress.first_token_ms = Some(self.elapsed_ms());
            self.prefilled();
        }
    }

    /// Reports that the prefill engine of a pair has just answered.
    pub fn prefilled(&mut self) {
        self.progress.state = v1::ProgressState::Prefilled.into();
        self.publish(Urgency::Now);
    }

    /// Changes the record, for example because the request went to a fallback.
    pub fn update(&mut self, change: impl FnOnce(&mut v1::Reservation)) {
        let request_id = self.record.request_id;
        change(&mut self.record);
        self.record.request_id = request_id;
        self.publish(Urgency::Now);
    }

    /// Ends the request, with its response's `cached_tokens` for [`Client::hits`] and its number of generated tokens.
    pub fn end(mut self, cached_tokens: Option<u64>, output_tokens: u64) {
        let first_token_ms = self.progress.first_token_ms.filter(|_| output_tokens > 1);
        self.progress.token_ms = first_token_ms
            .map(|first| (self.elapsed_ms() - first).max(0.0) / (output_tokens - 1) as f64);
        self.progress.cached_tokens = cached_tokens;
    }

    /// Ends a request that was not sent, or that the engine refused for the request's own fault.
    pub fn cancel(mut self) {
        self.ending = v1::ProgressState::Cancelled;
    }

    /// Ends a request that failed because of its engine. The scheduler avoids that engine for a few seconds.
    pub fn fail(mut self) {
        self.ending = v1::ProgressState::Failed;
    }

    fn elapsed_ms(&self) -> f64 {
        self.arrived.elapsed().as_secs_f64() * 1e3
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.progress.state = self.ending.into();
        self.client
            .balancer()
            .reports
            .end(self.record.request_id, self.message());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frozen_node_is_noticed_after_500_ms_by_default() {
        assert_eq!(
            heartbeat_timeout(crate::DEFAULT_ROUTING_TIMEOUT),
            Duration::from_millis(500)
        );
    }
}
