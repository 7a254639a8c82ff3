//! Selects the endpoint of a call, sends retries and hedged calls, and reports each outcome to its
//! endpoint.
//!
//! A routing call is not retried after a timeout, because its deadline has passed. An invalid query
//! is not retried either, because another node would reject it too.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kvindex_proto::v1::query_service_client::QueryServiceClient;
use tokio::time::{Instant, sleep_until};
use tonic::{Response, Status};

use crate::balancer::{CallChannel, Endpoint, EndpointHealth, PendingCall, Timing};
use crate::client::Client;
use crate::config::Hedge;
use crate::error::{self, CallError, CallVerdict};
use crate::limits::{CallLimits, QuerySize, TOLERATED_PAUSE};

/// The query client over an endpoint's channel.
pub(crate) type QueryClient = QueryServiceClient<CallChannel>;

pub(crate) fn query_client(channel: CallChannel, max_answer_bytes: usize) -> QueryClient {
    QueryServiceClient::new(channel).max_decoding_message_size(max_answer_bytes)
}

/// Maximum attempts of a routing call, including a hedged one.
const MAX_ATTEMPTS: usize = 3;

/// Extra time for a membership change, on top of the admin timeout. The node responds within about
/// 20 s.
const MEMBER_CHANGE_TIME: Duration = Duration::from_secs(30);

/// Whether an admin call has one answer or a stream of answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallForm {
    Unary,
    /// A unary call that returns once all shards have applied a membership change.
    MemberChange,
    /// A unary call for which the node waits for an engine. Its timeout is no evidence against the
    /// node, so a probe decides.
    ThroughEngine,
    Stream,
}

/// Whether an admin call may be made again after it failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryRule {
    /// The call is idempotent.
    Always,
    /// Retry only if the call was never sent: a repeated call would return another result.
    IfUnsent,
}

/// An answer, and whether it is older than [`ClientConfig::with_max_age`](crate::ClientConfig::with_max_age).
struct CheckedAnswer<T> {
    answer: T,
    is_stale: bool,
}

impl Client {
    /// Makes a routing call. Uses another endpoint if the first one fails or is slow.
    pub(crate) async fn routing_call<T, F>(
        &self,
        mut limits: CallLimits,
        call: impl Fn(CallChannel) -> F,
        age: impl Fn(&T) -> Option<Duration>,
    ) -> Result<T, CallError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let balancer = self.balancer();
        balancer
            .counts
            .routing_calls
            .fetch_add(1, Ordering::Relaxed);
        // While all nodes are down, a call only tests whether one has recovered, and stays short.
        limits.timeout = if balancer.are_all_down() {
            self.config.routing_timeout
        } else {
            limits.timeout.max(self.config.routing_timeout)
        };
        balancer.retries.earn();
        balancer.hedges.earn();
        let answered = self.attempts(limits, call, age).await;
        if answered.is_err() {
            balancer.counts.unknown.fetch_add(1, Ordering::Relaxed);
        }
        answered
    }

    async fn attempts<T, F>(
        &self,
        limits: CallLimits,
        call: impl Fn(CallChannel) -> F,
        age: impl Fn(&T) -> Option<Duration>,
    ) -> Result<T, CallError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let balancer = self.balancer();
        let began = Instant::now();
        let deadline = began + limits.timeout;
        let first = balancer
            .first()
            .ok_or_else(|| balancer.no_usable_endpoint())?;
        let mut tried = vec![Arc::clone(&first)];
        let mut in_flight = FuturesUnordered::new();
        in_flight.push(self.attempt(first, limits, &call, &age, deadline));
        let mut hedge = pin!(sleep_until(self.hedge_at(began, deadline)));
        let mut may_hedge = self.config.hedge != Hedge::Off && limits.size == QuerySize::Ordinary;
        let mut hedged: Option<Arc<Endpoint>> = None;
        let mut stale = None;
        loop {
            let (endpoint, ended) = tokio::select! {
                Some(ended) = in_flight.next() => ended,
                () = &mut hedge, if may_hedge => {
                    may_hedge = false;
                    let may_call = tried.len() < MAX_ATTEMPTS;
                    let other = balancer.pick(EndpointHealth::Good, &tried).filter(|_| may_call && balancer.hedges.spend());
                    if let Some(other) = other {
                        hedged = Some(Arc::clone(&other));
                        tried.push(Arc::clone(&other));
                        in_flight.push(self.attempt(other, limits, &call, &age, deadline));
                    }
                    continue;
                }
                // Unreachable: a call is always in flight here.
                else => return Err(balancer.no_usable_endpoint()),
            };
            let failed = match ended {
                Ok(CheckedAnswer {
                    answer,
                    is_stale: false,
                }) => {
                    let won = hedged.is_some_and(|hedged| Arc::ptr_eq(&hedged, &endpoint));
                    balancer
                        .counts
                        .hedges_won
                        .fetch_add(u64::from(won), Ordering::Relaxed);
                    if won && !in_flight.is_empty() {
                        // The hedged call won, so the original call is cancelled. Record the time
                        // so far as a lower bound of the original call's latency. Otherwise the
                        // slowest calls would be missing from the 95th percentile that sets the
                        // hedge delay, and hedges would be sent earlier and earlier.
                        balancer.record_latency(began.elapsed());
                    }
                    return Ok(answer);
                }
                Ok(CheckedAnswer {
                    answer,
                    is_stale: true,
                }) => {
                    stale = Some(answer);
                    None
                }
                // Prefer a stale answer to the refusal of another node.
                Err((error, verdict)) if !verdict.is_endpoint_failure() => {
                    return stale.ok_or(error);
                }
                Err((error, _)) => Some(error),
            };
            if !in_flight.is_empty() {
                continue;
            }
            // With a stale answer at hand, only an up-to-date endpoint is worth a retry.
            let worst = if stale.is_some() {
                EndpointHealth::Good
            } else {
                EndpointHealth::Behind
            };
            let may_retry = tried.len() < MAX_ATTEMPTS && Instant::now() < deadline;
            let other = balancer
                .pick(worst, &tried)
                .filter(|_| may_retry && balancer.retries.spend());
            let Some(other) = other else {
                return stale
                    .ok_or_else(|| failed.unwrap_or_else(|| balancer.no_usable_endpoint()));
            };
            tried.push(Arc::clone(&other));
            in_flight.push(self.attempt(other, limits, &call, &age, deadline));
        }
    }

    /// Sends the call to one endpoint.
    async fn attempt<T, F>(
        &self,
        endpoint: Arc<Endpoint>,
        limits: CallLimits,
        call: impl Fn(CallChannel) -> F,
        age: impl Fn(&T) -> Option<Duration>,
        deadline: Instant,
    ) -> (
        Arc<Endpoint>,
        Result<CheckedAnswer<T>, (CallError, CallVerdict)>,
    )
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let size = limits.size;
        let attempt = endpoint.begin(match size {
            QuerySize::Ordinary => Timing::Measured,
            QuerySize::Large => Timing::Ignored,
        });
        let left = deadline.saturating_duration_since(Instant::now());
        let ended = match error::with_timeout(left, call(endpoint.call_channel(Some(left)))).await {
            Ok(answer) => {
                let is_stale = self.is_stale(age(&answer));
                let verdict = if is_stale {
                    CallVerdict::stale()
                } else {
                    CallVerdict::answered()
                };
                let took = attempt.end(&verdict);
                if size == QuerySize::Ordinary {
                    self.balancer().record_latency(took);
                }
                Ok(CheckedAnswer { answer, is_stale })
            }
            Err((error, mut verdict)) => {
                verdict.tolerated_pause = TOLERATED_PAUSE;
                if size == QuerySize::Large && matches!(error, CallError::TimedOut { .. }) {
                    attempt.end(&CallVerdict::cancelled());
                    endpoint.request_probe();
                } else {
                    attempt.end(&verdict);
                }
                // Report the whole timeout, not what was left of it.
                let error = match error {
                    CallError::TimedOut { .. } => CallError::TimedOut {
                        after: limits.timeout,
                    },
                    other => other,
                };
                Err((error, verdict))
            }
        };
        (endpoint, ended)
    }

    /// Returns true if an answer is too old, or of unknown age.
    fn is_stale(&self, age: Option<Duration>) -> bool {
        age.is_none_or(|age| age > self.config.max_age)
    }

    fn hedge_at(&self, began: Instant, deadline: Instant) -> Instant {
        match self.config.hedge {
            Hedge::Adaptive => began + self.balancer().hedge_delay(self.config.routing_timeout / 2),
            Hedge::After(after) => began + after,
            Hedge::Off => deadline,
        }
    }

    /// Makes an admin call. Tries other endpoints if the first one is unreachable, or if it fails
    /// and the call may be repeated.
    pub(crate) async fn admin<T, F>(
        &self,
        retry: RetryRule,
        call: impl Fn(CallChannel) -> F,
    ) -> Result<T, CallError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.admin_at(retry, CallForm::Unary, call)
            .await
            .map(|(answer, _)| answer)
    }

    /// Makes a call on the request path for which the node waits for an engine.
    pub(crate) async fn engine_call<T, F>(
        &self,
        call: impl Fn(CallChannel) -> F,
    ) -> Result<T, CallError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let balancer = self.balancer();
        if balancer.are_all_down() {
            return Err(balancer.no_usable_endpoint());
        }
        let answered = self.admin_at(RetryRule::Always, CallForm::ThroughEngine, call);
        answered.await.map(|(answer, _)| answer)
    }

    /// Makes an admin call that only reads. If the answer is stale, tries the healthy endpoints for
    /// a fresh one, within the same timeout.
    pub(crate) async fn admin_read<T, F>(
        &self,
        call: impl Fn(CallChannel) -> F,
        age: impl Fn(&T) -> Option<Duration>,
    ) -> Result<T, CallError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = Instant::now() + self.config.admin_timeout;
        let (first, endpoint) = self
            .admin_at(RetryRule::Always, CallForm::Unary, &call)
            .await?;
        let mut tried = vec![endpoint];
        let limits = CallLimits {
            timeout: self.config.admin_timeout,
            size: QuerySize::Large,
        };
        while self.is_stale(age(&first))
            && Instant::now() < deadline
            && let Some(other) = self.balancer().pick(EndpointHealth::Good, &tried)
        {
            match self.attempt(other, limits, &call, &age, deadline).await {
                (_, Ok(checked)) if !checked.is_stale => return Ok(checked.answer),
                (other, _) => tried.push(other),
            }
        }
        Ok(first)
    }

    /// Like [`Client::admin`], but also returns the endpoint that answered. For a stream, the
    /// timeout only applies to opening it.
    pub(crate) async fn admin_at<T, F>(
        &self,
        retry: RetryRule,
        form: CallForm,
        call: impl Fn(CallChannel) -> F,
    ) -> Result<(T, Arc<Endpoint>), CallError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let balancer = self.balancer();
        let time_limit = match form {
            CallForm::Unary | CallForm::Stream | CallForm::ThroughEngine => {
                self.config.admin_timeout
            }
            CallForm::MemberChange => self.config.admin_timeout + MEMBER_CHANGE_TIME,
        };
        let deadline = Instant::now() + time_limit;
        let mut tried: Vec<Arc<Endpoint>> = Vec::new();
        let mut last = None;
        while let Some(endpoint) = balancer.pick(EndpointHealth::Open, &tried) {
            tried.push(Arc::clone(&endpoint));
            let left = deadline.saturating_duration_since(Instant::now());
            // Use half of the remaining time, so that another node can be tried if this one does
            // not respond.
            let is_last = retry == RetryRule::IfUnsent || tried.len() == balancer.endpoints().len();
            let timeout = if is_last { left } else { left / 2 };
            let channel = endpoint.call_channel((form != CallForm::Stream).then_some(timeout));
            let attempt: PendingCall = endpoint.begin(Timing::Ignored);
            match error::with_timeout(timeout, call(channel)).await {
                Ok(answer) => {
                    attempt.end(&CallVerdict::answered());
                    return Ok((answer, endpoint));
                }
                Err((error, verdict)) => {
                    if form == CallForm::ThroughEngine
                        && matches!(error, CallError::TimedOut { .. })
                    {
                        attempt.end(&CallVerdict::cancelled());
                        endpoint.request_probe();
                    } else {
                        attempt.end(&verdict);
                    }
                    let again =
                        verdict.unsent || (retry == RetryRule::Always && error.is_retryable());
                    last = Some(error);
                    if !again || Instant::now() >= deadline {
                        break;
                    }
                }
            }
        }
        Err(match last {
            Some(CallError::TimedOut { .. }) => CallError::TimedOut { after: time_limit },
            Some(error) => error,
            None => balancer.no_usable_endpoint(),
        })
    }
}

#[cfg(test)]
#[path = "calls_test.rs"]
mod tests;
