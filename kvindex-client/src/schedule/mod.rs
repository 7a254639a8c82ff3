//! Scheduling: the index chooses the engine, and the caller reports the request's progress and
//! outcome.

pub(crate) mod engine_list;
pub(crate) mod options;
mod pull;

use kvindex_proto::v1;
use kvindex_proto::v1::schedule_service_client::ScheduleServiceClient;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Code;
use tonic::codegen::http::HeaderMap;
use tonic::metadata::MetadataMap;

use crate::balancer::CallChannel;
use crate::calls::RetryRule;
use crate::client::Client;
use crate::error::CallError;
use crate::limits::{CallLimits, MAX_TIMEOUT, QuerySize};
use crate::reports::{LEASE_MS, OpenReport, SendTime};
use crate::routing::age_of_freshness;
use crate::schedule_state::waiting::{WaitEnd, poll_timeout};
use engine_list::{EngineSelection, send_schedule};
use options::ScheduleOptions;

/// The protocol's default for `queue_timeout_ms`.
const DEFAULT_QUEUE_TIMEOUT_MS: u32 = 30_000;
/// Number of times that a queued request may be lost, for example in a failover, before it is
/// resubmitted with a queue timeout of zero. Bounds how often its prompt is resent.
const MAX_LOSSES: u32 = 3;
/// A wait this long resets a request's loss count, so that the request survives a rolling restart.
const STABLE_WAIT: Duration = Duration::from_secs(10);
/// The interval at which the `new_engines` callback is called while a request waits.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// Why [`Client::schedule`] returned no engine.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum ScheduleError {
    /// The node refused the request: it is `sheddable` and would wait long, its `at_deadline` is
    /// `refuse`, or `admission` finds no free KV-cache capacity for it and it cannot wait. Answer
    /// its client with status 429.
    #[error("all engines are busy; try again in {} ms", retry_after.as_millis())]
    Shed {
        /// The time after which a new attempt may succeed.
        retry_after: Duration,
    },
    /// No node returned a decision. Choose an engine yourself, and [announce](Client::announce) it.
    #[error(transparent)]
    Call(#[from] CallError),
}

/// A request in flight. It counts as load of its engine until this value is dropped. No method
/// waits or fails.
///
/// The client renews all reservations once a second, in shared calls. If the router dies, its
/// reservations end after 3 s.
///
/// Each method is O(1). Reports are sent in the background, and [`Client::flush`] waits for them.
///
/// ```no_run
/// use kvindex_client::{Client, PromptTokens, ScheduleError, v1};
///
/// # struct Response { cached_tokens: Option<u64> }
/// # impl Response { async fn next_token(&mut self) -> Option<u32> { None } }
/// # async fn send<E>(_engine: E) -> std::io::Result<Response> { Ok(Response { cached_tokens: None }) }
/// # async fn route(client: Client, prompt: PromptTokens) -> Result<(), ScheduleError> {
/// let request = v1::ScheduleRequest { streamed: true, ..(&prompt).into() };
/// let (choice, mut reservation) = client.schedule(request).await?;
///
/// // `send` stands for your own call to the engine.
/// let Ok(mut response) = send(choice.prompt_engine()).await else {
///     reservation.fail();
///     return Ok(());
/// };
/// let mut output_tokens = 0;
/// while let Some(_token) = response.next_token().await {
///     reservation.first_token();
///     output_tokens += 1;
///     reservation.set_output_tokens(output_tokens);
/// }
/// // If this future is dropped earlier, dropping the reservation ends the request.
/// reservation.end(response.cached_tokens, output_tokens);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "dropping it ends the request"]
pub struct Reservation {
    client: Client,
    record: v1::RoutedRequest,
    /// The engine from which the plan pulls (copies) a cached prefix. Cleared when the plan
    /// changes.
    pull: Option<v1::PullSource>,
    /// The report to send, except for its `request` field, which is filled from `record`.
    progress: v1::RequestReport,
    output_tokens: Arc<AtomicU64>,
    arrived: Instant,
    /// The state to report on drop.
    ending: v1::RequestState,
    /// Whether the final report includes a result, so that `Traffic` counts the reservation as a
    /// request.
    pub(crate) has_result: bool,
}

impl Client {
    /// Returns the plan for a request, and reserves its engines. The response's `plan` is never
    /// empty.
    ///
    /// Without prefill/decode disaggregation, send the request to the
    /// [`prompt_engine`](v1::ScheduleResponse::prompt_engine). If you set `accepts_pulls`, the plan
    /// may include a *pull*, in which that engine copies a cached prefix from another engine, so
    /// add the [`kv_transfer_params`](Reservation::kv_transfer_params) to the request's body.
    ///
    /// Pass a prompt, or a [`v1::ScheduleRequest`] for more options. The client sets its
    /// `request_id`, `client_id` and `lease_ms`, and ignores your values for them.
    ///
    /// The call takes one round trip. Its timeout is a quarter of the prompt's prefill time, but at
    /// most 500 ms and at least the routing timeout. The request may then wait in the queue for its
    /// `queue_timeout_ms`, 30 s by default, or for longer if `admission` makes it wait for free
    /// KV-cache capacity. After a failover, the client submits it again with its age, so it keeps
    /// its deadline and its position within its flow (a group of requests with one fair share).
    ///
    /// ```no_run
    /// use kvindex_client::{Client, PromptTokens, ScheduleError, v1};
    ///
    /// # async fn route(client: Client, prompt: PromptTokens) {
    /// let request = v1::ScheduleRequest { streamed: true, ..(&prompt).into() };
    /// match client.schedule(request).await {
    ///     Ok((choice, mut reservation)) => {
    ///         println!("send the request to {:?}", choice.prompt_engine());
    ///         reservation.first_token(); // Keep the reservation until the response ends.
    ///     }
    ///     Err(ScheduleError::Shed { retry_after }) => println!("answer 429; retry after {retry_after:?}"),
    ///     Err(error) => println!("choose an engine yourself, and announce it: {error}"),
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`ScheduleError::Shed`] if a sheddable request is refused. Returns
    /// [`ScheduleError::Call`] if no node answers in time, all nodes are silent for 2 s while the
    /// request waits, or a node rejects the call.
    ///
    /// # Cancel safety
    /// Dropping the future gives up the request's queue position, and cancels whatever a node has
    /// reserved for it.
    ///
    /// # Stability
    /// Experimental: everything behind the feature `schedule` may change in any release.
    pub async fn schedule(
        &self,
        request: impl Into<v1::ScheduleRequest>,
    ) -> Result<(v1::ScheduleResponse, Reservation), ScheduleError> {
        self.schedule_with(request, ScheduleOptions::default())
            .await
    }

    /// Like [`schedule`](Self::schedule), with a list of engines or further headers.
    ///
    /// ```no_run
    /// # use kvindex_client::{Client, EngineList, ListedEngine, PromptTokens, ScheduleOptions};
    /// # async fn example(client: Client) -> Result<(), kvindex_client::ScheduleError> {
    /// let engines = ["10.0.0.1:8000", "10.0.0.2:8000"].map(ListedEngine::new);
    /// let list = EngineList::new(engines).expect("the list has engines");
    /// let prompt = PromptTokens::new("llama", &[101, 102, 103]);
    /// let options = ScheduleOptions::default().with_engines(list.all());
    /// let (choice, reservation) = client.schedule_with(&prompt, options).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The same as for `schedule`.
    pub async fn schedule_with(
        &self,
        request: impl Into<v1::ScheduleRequest>,
        options: ScheduleOptions<'_>,
    ) -> Result<(v1::ScheduleResponse, Reservation), ScheduleError> {
        let request = request.into();
        let (model, tenant) = request
            .prompt
            .as_ref()
            .map(|prompt| (prompt.model.clone(), prompt.tenant.clone()))
            .unwrap_or_default();
        let mut reservation = Reservation::new(
            self,
            v1::RoutedRequest {
                model,
                tenant,
                ..v1::RoutedRequest::default()
            },
        );
        let request_id = reservation.record.request_id;
        let request = v1::ScheduleRequest {
            request_id,
            client_id: self.parts.scheduling.wait_lists.client_id,
            lease_ms: LEASE_MS,
            ..request
        };
        // After an error, dropping the reservation cancels whatever a node still reserves for the
        // request.
        let response = self.decision(request, options).await?;
        if let Some(retry_after_ms) = response.retry_after_ms {
            let retry_after = Duration::from_millis(retry_after_ms.into());
            return Err(ScheduleError::Shed { retry_after });
        }
        reservation.record = v1::RoutedRequest {
            request_id,
            ..response.reservation.clone().unwrap_or_default()
        };
        reservation.pull = response.pull().cloned();
        reservation.open(SendTime::WithNextRenewal);
        Ok((response, reservation))
    }

    /// Returns the decision about a request. Submits the request again if the nodes lose it or its
    /// engines change.
    async fn decision(
        &self,
        mut request: v1::ScheduleRequest,
        options: ScheduleOptions<'_>,
    ) -> Result<v1::ScheduleResponse, CallError> {
        let ScheduleOptions {
            mut engines,
            ref headers,
            mut new_engines,
        } = options;
        let scheduling = &self.parts.scheduling;
        let routing_timeout = self.config.routing_timeout;
        let arrived = Instant::now();
        let mut expected = scheduling
            .wait_lists
            .expect_decision(request.request_id, arrived);
        let timeout = scheduling.prefill_speeds.timeout(&request);
        let response = self
            .submit(&request, engines.as_ref(), headers, timeout)
            .await?;
        if is_decided(&response) {
            return Ok(response);
        }
        expected.join(response);

        let _queued = self.reports().mark_queued();
        let time_limit = longest_wait(&request) + arrived.elapsed() + poll_timeout(routing_timeout);
        let first_age = Duration::from_millis(request.age_ms.into());
        let wait = async move {
            let mut losses = 0;
            let mut lost_at = arrived;
            let mut is_outdated = false;
            loop {
                let is_lost = match tokio::time::timeout(UPDATE_INTERVAL, expected.end()).await {
                    Ok(WaitEnd::Decided(decided)) => return Ok(*decided),
                    Ok(WaitEnd::Failed(error)) => return Err(error),
                    Ok(WaitEnd::Lost) => true,
                    Err(_elapsed) => false,
                };
                if let Some(selection) = new_engines() {
                    engines = Some(selection);
                    is_outdated = true;
                }
                if is_lost {
                    losses = if lost_at.elapsed() < STABLE_WAIT {
                        losses + 1
                    } else {
                        1
                    };
                    lost_at = Instant::now();
                    expected.renew(arrived);
                } else if !is_outdated {
                    continue;
                }
                if losses >= MAX_LOSSES {
                    request.queue_timeout_ms = Some(0);
                }
                // The semaphore is never closed.
                let _permit = scheduling.wait_lists.resubmissions.acquire().await;
                let age = first_age + arrived.elapsed();
                request.age_ms = age.as_millis().try_into().unwrap_or(u32::MAX);
                match self
                    .submit(&request, engines.as_ref(), headers, MAX_TIMEOUT)
                    .await
                {
                    Ok(response) if is_decided(&response) => return Ok(response),
                    Ok(response) => expected.join(response),
                    // The update failed, but the request is still queued with its old engines.
                    // Retry later.
                    Err(error) if !is_lost && is_transient(&error) => continue,
                    Err(error) => return Err(error),
                }
                is_outdated = false;
            }
        };
        // Box the future, so that only the few requests that wait pay for its size.
        let decided = tokio::time::timeout_at(arrived + time_limit, Box::pin(wait)).await;
        decided.unwrap_or(Err(CallError::TimedOut { after: time_limit }))
    }

    /// Calls `Schedule` once.
    async fn submit(
        &self,
        request: &v1::ScheduleRequest,
        engines: Option<&EngineSelection>,
        headers: &HeaderMap,
        timeout: Duration,
    ) -> Result<v1::ScheduleResponse, CallError> {
        let limits = CallLimits {
            size: QuerySize::from_prompts(&request.prompt),
            timeout,
        };
        let make_request = || {
            let metadata = MetadataMap::from_headers(headers.clone());
            tonic::Request::from_parts(metadata, Default::default(), request.clone())
        };
        let call = |channel| send_schedule(self.schedule_service(channel), make_request, engines);
        let age = |response: &v1::ScheduleResponse| age_of_freshness(response.freshness.as_ref());
        let response = self.routing_call(limits, call, age).await?;
        self.parts
            .scheduling
            .prefill_speeds
            .record(request, &response);
        Ok(response)
    }

    /// Notifies the scheduler of a request whose engine the caller chose. The record needs the
    /// model, the plan and the prompt's length.
    ///
    /// Keep the [`Reservation`] while the request runs, because dropping it ends the request.
    ///
    /// Returns at once, and sends the record in the background. [`flush`](Self::flush) reports
    /// whether it reached a node.
    ///
    /// ```no_run
    /// # use kvindex_client::{Client, v1};
    /// # async fn example(client: Client) {
    /// let reservation = client.announce(v1::RoutedRequest {
    ///     model: "llama".into(),
    ///     plan: vec![v1::ReservedStep::new(v1::StepKind::Serve, "vllm-0", 0)],
    ///     prompt_tokens: 1200,
    ///     ..Default::default()
    /// });
    /// # }
    /// ```
    pub fn announce(&self, record: v1::RoutedRequest) -> Reservation {
        let mut reservation = Reservation::new(self, record);
        reservation.open(SendTime::Now);
        reservation
    }

    /// Returns the queue, the engines' load and the last decisions of each model that is being
    /// scheduled.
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
        self.admin(RetryRule::Always, call).await
    }

    fn schedule_service(&self, channel: CallChannel) -> ScheduleServiceClient<CallChannel> {
        ScheduleServiceClient::new(channel).max_decoding_message_size(self.config.max_answer_bytes)
    }
}

/// Returns the longest time that a node may take to decide on a request.
fn longest_wait(request: &v1::ScheduleRequest) -> Duration {
    // A request that admission control holds back until KV memory is free keeps waiting past its
    // deadline, unless the deadline action is `Refuse`.
    let timeout_ms = if request.admission && request.at_deadline() != v1::DeadlineAction::Refuse {
        u32::MAX
    } else {
        request.queue_timeout_ms.unwrap_or(DEFAULT_QUEUE_TIMEOUT_MS)
    };
    Duration::from_millis(timeout_ms.saturating_sub(request.age_ms).into())
}

fn is_transient(error: &CallError) -> bool {
    match error {
        CallError::Refused { code, .. } => {
            matches!(code, Code::Unavailable | Code::ResourceExhausted)
        }
        CallError::TimedOut { .. } | CallError::Unreachable { .. } => true,
    }
}

fn is_decided(response: &v1::ScheduleResponse) -> bool {
    !response.plan.is_empty() || response.retry_after_ms.is_some()
}

impl Reservation {
    fn new(client: &Client, record: v1::RoutedRequest) -> Self {
        Self {
            client: client.clone(),
            record: v1::RoutedRequest {
                request_id: client.parts.scheduling.ids.next(),
                lease_ms: LEASE_MS,
                ..record
            },
            pull: None,
            progress: v1::RequestReport {
                state: v1::RequestState::Sent.into(),
                ..v1::RequestReport::default()
            },
            output_tokens: Arc::default(),
            arrived: Instant::now(),
            ending: v1::RequestState::Cancelled,
            has_result: false,
        }
    }

    fn open(&mut self, urgency: SendTime) {
        self.ending = v1::RequestState::Ended;
        self.has_result = true;
        self.publish(urgency);
    }

    fn report(&self) -> OpenReport {
        OpenReport {
            progress: v1::RequestReport {
                request: Some(self.record.clone()),
                ..self.progress.clone()
            },
            output_tokens: Arc::clone(&self.output_tokens),
        }
    }

    fn publish(&self, urgency: SendTime) {
        self.client
            .reports()
            .set(self.record.request_id, self.report(), urgency);
    }

    /// Returns the JSON object that makes the
    /// [`prompt_engine`](v1::ScheduleResponse::prompt_engine) do the plan's pull; `None` if the
    /// plan has no pull, or was [changed](Self::update). Send it as the field `kv_transfer_params`
    /// of the request's body, and to no other engine. Each call returns a new id for the transfer.
    ///
    /// Remove that field from your clients' requests, because it lets them make an engine connect
    /// to any host.
    ///
    /// ```no_run
    /// # use kvindex_client::{Client, PromptTokens, ScheduleError, v1};
    /// # async fn example(client: Client, prompt: PromptTokens) -> Result<(), ScheduleError> {
    /// let request = v1::ScheduleRequest { accepts_pulls: true, ..(&prompt).into() };
    /// let (choice, reservation) = client.schedule(request).await?;
    /// let params = reservation.kv_transfer_params().unwrap_or_else(|| "null".into());
    /// let body = format!(r#"{{"model": "llama", "prompt": [101, 102, 103], "kv_transfer_params": {params}}}"#);
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn kv_transfer_params(&self) -> Option<String> {
        let source = self.pull.as_ref()?;
        Some(pull::transfer_params(
            source,
            self.client.parts.scheduling.ids.next(),
        ))
    }

    /// Counts the time to first token from this moment, not from the call.
    ///
    /// ```no_run
    /// # use kvindex_client::{Client, PromptTokens, ScheduleError};
    /// # async fn example(client: Client) -> Result<(), ScheduleError> {
    /// let arrived = std::time::Instant::now();
    /// let prompt = PromptTokens::new("llama", &[101, 102, 103]); // Tokenizing takes time too.
    /// let (choice, mut reservation) = client.schedule(&prompt).await?;
    /// reservation.set_arrival(arrived);
    /// # Ok(())
    /// # }
    /// ```
    pub fn set_arrival(&mut self, arrived: std::time::Instant) {
        self.arrived = arrived.into();
    }

    /// Reports that the first token of a streamed response has just arrived. Further calls do
    /// nothing.
    ///
    /// ```no_run
    /// # fn example(mut reservation: kvindex_client::Reservation, chunks: Vec<String>) {
    /// for chunk in chunks {
    ///     reservation.first_token();
    ///     print!("{chunk}");
    /// }
    /// # }
    /// ```
    pub fn first_token(&mut self) {
        if self.progress.ttft_ms.is_none() {
            self.progress.ttft_ms = Some(self.elapsed_ms());
            self.prefilled();
        }
    }

    /// Reports that the prefill engine of a prefill/decode pair has just answered.
    ///
    /// ```no_run
    /// # fn example(mut reservation: kvindex_client::Reservation) {
    /// reservation.prefilled(); // The prefill engine is free again.
    /// // Later, when the decode engine's response begins:
    /// reservation.first_token();
    /// # }
    /// ```
    pub fn prefilled(&mut self) {
        self.progress.state = v1::RequestState::Prefilled.into();
        self.publish(SendTime::Now);
    }

    /// Sets the `cached_tokens` from the response of a pair's prefill engine. Call it before
    /// [`prefilled`](Self::prefilled). It overrides the number that you pass to [`end`](Self::end),
    /// because a decode engine may count all tokens as cached.
    ///
    /// ```no_run
    /// # fn example(mut reservation: kvindex_client::Reservation) {
    /// reservation.set_cached_tokens(1024);
    /// reservation.prefilled();
    /// # }
    /// ```
    pub fn set_cached_tokens(&mut self, tokens: u64) {
        self.progress.cached_tokens = Some(tokens);
    }

    /// Sets the `prompt_tokens` from the response's usage. They replace an estimate in
    /// `kvindex hits`, and count in the status page.
    ///
    /// ```no_run
    /// # fn example(mut reservation: kvindex_client::Reservation) {
    /// reservation.set_prompt_tokens(1200);
    /// reservation.end(Some(1024), 250);
    /// # }
    /// ```
    pub fn set_prompt_tokens(&mut self, tokens: u64) {
        self.record.prompt_tokens = tokens;
        self.progress.prompt_tokens = Some(tokens);
    }

    /// Sets the number of tokens that the request has generated so far, across all its output
    /// sequences. It is one atomic store, so call it for each chunk of a stream. The number is
    /// reported once a second.
    ///
    /// ```no_run
    /// # fn example(reservation: kvindex_client::Reservation) {
    /// reservation.set_output_tokens(16);
    /// reservation.set_output_tokens(32); // The total, not the size of the chunk.
    /// # }
    /// ```
    pub fn set_output_tokens(&self, tokens: u64) {
        self.output_tokens.store(tokens, Ordering::Relaxed);
    }

    /// Changes the request's routing record, for example because the request went to a fallback
    /// engine, or was sent without the planned pull.
    ///
    /// ```no_run
    /// # use kvindex_client::v1;
    /// # fn example(mut reservation: kvindex_client::Reservation) {
    /// reservation.update(|record| {
    ///     record.plan = vec![v1::ReservedStep::new(v1::StepKind::Serve, "vllm-1", 0)];
    ///     record.cached_tokens = 0;
    /// });
    /// # }
    /// ```
    pub fn update(&mut self, change: impl FnOnce(&mut v1::RoutedRequest)) {
        let request_id = self.record.request_id;
        let plan = self.record.plan.clone();
        change(&mut self.record);
        self.record.request_id = request_id;
        // Drop the pull if the plan changed, because the new engine's model weights may differ from
        // those of the engine to pull from.
        if self.record.plan != plan {
            self.pull = None;
        }
        self.publish(SendTime::Now);
    }

    /// Ends the request, with its response's `cached_tokens` for `kvindex hits` and its number of
    /// generated tokens. The scheduler also uses `cached_tokens` to check whether a pull worked.
    ///
    /// ```no_run
    /// # fn example(reservation: kvindex_client::Reservation) {
    /// // The response's usage says that 1,024 prompt tokens were cached, and that 250 tokens were generated.
    /// reservation.end(Some(1024), 250);
    /// # }
    /// ```
    pub fn end(mut self, cached_tokens: Option<u64>, output_tokens: u64) {
        let ttft_ms = self.progress.ttft_ms.filter(|_| output_tokens > 1);
        self.progress.token_ms =
            ttft_ms.map(|first| (self.elapsed_ms() - first).max(0.0) / (output_tokens - 1) as f64);
        self.progress.cached_tokens = self.progress.cached_tokens.or(cached_tokens);
        self.output_tokens
            .fetch_max(output_tokens, Ordering::Relaxed);
    }

    /// Ends a request that was not sent, or that the engine rejected because of a problem with the
    /// request itself.
    ///
    /// ```no_run
    /// # fn example(reservation: kvindex_client::Reservation, status: u16) {
    /// if status == 400 {
    ///     reservation.cancel(); // For example, the prompt is too long.
    /// }
    /// # }
    /// ```
    pub fn cancel(mut self) {
        self.ending = v1::RequestState::Cancelled;
    }

    /// Ends a request that failed because of its engine. The scheduler avoids that engine for a few
    /// seconds.
    ///
    /// ```no_run
    /// # fn example(reservation: kvindex_client::Reservation, status: u16) {
    /// if status >= 500 {
    ///     reservation.fail();
    /// }
    /// # }
    /// ```
    pub fn fail(mut self) {
        self.ending = v1::RequestState::Failed;
    }

    fn elapsed_ms(&self) -> f64 {
        self.arrived.elapsed().as_secs_f64() * 1e3
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.progress.set_state(self.ending);
        if self.has_result {
            self.progress.set_result(match self.ending {
                v1::RequestState::Failed => v1::RequestResult::Failed,
                v1::RequestState::Cancelled => v1::RequestResult::Cancelled,
                _ => v1::RequestResult::Served,
            });
        }
        self.client
            .reports()
            .end(self.record.request_id, self.report().message());
    }
}
