//! One node: its connection, its recent latency and failures, and whether calls are sent to it.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use tonic::service::interceptor::InterceptedService;

use super::breaker::Breaker;
use super::latency::PeakEwma;
use crate::channel::NodeChannel;
use crate::error::CallVerdict;
use crate::stats::{CallOutcome, EndpointState, EndpointStats};
use crate::token::{Bearer, CallHeaders};

/// A connection that adds the headers of a call.
pub(crate) type CallChannel = InterceptedService<NodeChannel, CallHeaders>;

/// Unanswered probes in a row that exclude an endpoint. A single one may be lost on a busy machine.
const MAX_FAILED_PROBES: u32 = 2;

/// Number of consecutive successful readiness probes that close the circuit breaker. Normally a
/// trial call closes it, but a client with only admin calls may never make one.
const PROBES_TO_RECOVER: u32 = 4;

/// How long an endpoint with stale answers is excluded.
const STALE_EXCLUSION: Duration = Duration::from_secs(1);

/// How usable an endpoint is. Earlier variants are preferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EndpointHealth {
    Good,
    /// The endpoint's answers were older than the configured maximum age.
    Behind,
    /// The endpoint reports that it is not ready, or does not answer probes.
    NotReady,
    /// The endpoint's breaker is waiting for a trial call.
    HalfOpen,
    /// The endpoint's breaker is open; no calls are sent.
    Open,
}

/// A node's response to a readiness probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProbeAnswer {
    Ready,
    NotReady,
}

/// Whether a call's response time counts toward its endpoint's expected latency.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Timing {
    /// An ordinary routing call.
    Measured,
    /// An admin call or a large query, which may be slow at a healthy node.
    Ignored,
}

/// One node, or one address of a host name with
/// [`ClientConfig::with_every_address`](crate::ClientConfig::with_every_address).
#[derive(Debug)]
pub(crate) struct Endpoint {
    /// The address as configured.
    pub(crate) server: String,
    /// The resolved IP address. Set only if each address of the host name is a separate endpoint.
    pub(crate) address: Option<SocketAddr>,
    pub(crate) channel: NodeChannel,
    bearer: Bearer,
    outstanding: AtomicU32,
    state: Mutex<EndpointInner>,
}

#[derive(Debug)]
struct EndpointInner {
    breaker: Breaker,
    mean: PeakEwma,
    /// Why the endpoint is not ready, according to its last probe.
    not_ready: Option<String>,
    failed_probes: u32,
    /// Time of the first timeout since the endpoint last answered.
    first_timeout: Option<Instant>,
    /// Whether a large call has timed out since the last answered probe.
    needs_probe: bool,
    /// Successful probes in a row while the breaker waits for a trial.
    good_probes: u32,
    behind_until: Option<Instant>,
    last_failure: String,
    counts: EndpointStats,
}

impl Endpoint {
    pub(crate) fn new(
        server: &str,
        address: Option<SocketAddr>,
        channel: NodeChannel,
        bearer: Bearer,
    ) -> Self {
        let server = server.to_owned();
        let counts = EndpointStats {
            server: server.clone(),
            address,
            ..EndpointStats::default()
        };
        let state = EndpointInner {
            breaker: Breaker::new(Instant::now()),
            mean: PeakEwma::default(),
            not_ready: None,
            failed_probes: 0,
            first_timeout: None,
            needs_probe: false,
            good_probes: 0,
            behind_until: None,
            last_failure: String::new(),
            counts,
        };
        Self {
            server,
            address,
            channel,
            bearer,
            outstanding: AtomicU32::new(0),
            state: Mutex::new(state),
        }
    }

    /// Returns a channel for one call. Pass a `timeout` of `None` for a streaming call.
    pub(crate) fn call_channel(&self, timeout: Option<Duration>) -> CallChannel {
        InterceptedService::new(
            self.channel.clone(),
            CallHeaders {
                bearer: self.bearer.clone(),
                timeout,
            },
        )
    }

    pub(crate) fn health(&self, now: Instant) -> EndpointHealth {
        self.state().health(now)
    }

    /// Returns the expected time until a new call is answered: calls in flight times expected
    /// latency.
    pub(crate) fn cost(&self, now: Instant) -> f64 {
        let waiting = self.outstanding.load(Ordering::Relaxed);
        (f64::from(waiting) + 1.0) * self.state().mean.expected(now)
    }

    /// Returns why the endpoint is excluded, or `None` if it is in use.
    pub(crate) fn exclusion_reason(&self, now: Instant) -> Option<String> {
        self.state().exclusion_reason(now)
    }

    /// Starts a call. If [`PendingCall::end`] is not called, the call counts as cancelled.
    pub(crate) fn begin(self: &Arc<Self>, timing: Timing) -> PendingCall {
        let now = Instant::now();
        self.outstanding.fetch_add(1, Ordering::Relaxed);
        self.state().breaker.begin(now);
        PendingCall {
            endpoint: Arc::clone(self),
            began: now,
            timing,
            ended: false,
        }
    }

    /// Records the outcome of a call.
    pub(crate) fn record_call(&self, verdict: &CallVerdict, took: Duration, timing: Timing) {
        let now = Instant::now();
        let mut state = self.state();
        state.counts.count(verdict.outcome, took);
        match verdict.outcome {
            CallOutcome::Cancelled if timing == Timing::Measured => {
                state.mean.observe_at_least(took, now);
            }
            CallOutcome::Cancelled => {}
            CallOutcome::TimedOut | CallOutcome::Unavailable => {
                state.last_failure.clone_from(&verdict.text);
                let is_pause = verdict.outcome == CallOutcome::TimedOut
                    && now < *state.first_timeout.get_or_insert(now) + verdict.tolerated_pause;
                if !is_pause && state.breaker.record_failure(now) {
                    tracing::info!(
                        server = self.server,
                        failure = verdict.text,
                        "node excluded: calls to it fail"
                    );
                }
                if timing == Timing::Measured {
                    state.mean.observe_at_least(took, now);
                }
            }
            CallOutcome::Answered
            | CallOutcome::Stale
            | CallOutcome::Refused
            | CallOutcome::Overloaded => {
                state.first_timeout = None;
                if state.breaker.record_success(now) {
                    tracing::info!(server = self.server, "node in use again");
                    // Latencies from before the failure are outdated.
                    state.mean.reset();
                }
                // Record at least `verdict.penalty` (the call's timeout) as an overloaded node's
                // latency. Such a node refuses calls quickly, and would otherwise look like the
                // fastest one.
                let penalty = if verdict.outcome == CallOutcome::Overloaded {
                    verdict.penalty
                } else {
                    Duration::ZERO
                };
                if timing == Timing::Measured {
                    state.mean.observe(took.max(penalty), now);
                }
            }
        }
        if verdict.outcome == CallOutcome::Stale {
            state.behind_until = Some(now + STALE_EXCLUSION);
        }
    }

    /// Records the answer to a probe.
    pub(crate) fn record_probe(&self, readiness: ProbeAnswer) {
        let is_ready = readiness == ProbeAnswer::Ready;
        let now = Instant::now();
        let mut state = self.state();
        let was_not_ready = state.not_ready.is_some();
        if state.failed_probes > 0 || was_not_ready {
            state.breaker.allow_trial(now);
        }
        state.failed_probes = 0;
        state.needs_probe = false;
        state.good_probes = if is_ready && state.breaker.is_due(now) {
            state.good_probes + 1
        } else {
            0
        };
        if state.good_probes >= PROBES_TO_RECOVER && state.breaker.record_success(now) {
            tracing::info!(server = self.server, "node in use again: it answers probes");
            state.mean.reset();
        }
        state.not_ready = (!is_ready).then(|| "reports that it is not ready".into());
        if state.not_ready.is_some() != was_not_ready {
            let why = state.not_ready.as_deref().unwrap_or("ready");
            tracing::info!(server = self.server, why, "node readiness changed");
        }
    }

    /// Records an unanswered probe.
    pub(crate) fn record_probe_failure(&self, reason: String) {
        let mut state = self.state();
        state.failed_probes = state.failed_probes.saturating_add(1);
        state.good_probes = 0;
        if state.failed_probes >= MAX_FAILED_PROBES {
            if state.not_ready.is_none() {
                tracing::info!(
                    server = self.server,
                    reason,
                    "node excluded: it does not answer readiness probes"
                );
            }
            state.not_ready = Some(reason);
        }
    }

    /// Requests a readiness probe. Used after the timeout of a call that may be slow even on a
    /// healthy node.
    pub(crate) fn request_probe(&self) {
        self.state().needs_probe = true;
    }

    /// Returns true if the endpoint must be probed to find out whether it works.
    pub(crate) fn is_failing(&self) -> bool {
        let state = self.state();
        !state.breaker.is_closed() || state.not_ready.is_some() || state.needs_probe
    }

    pub(crate) fn stats(&self) -> EndpointStats {
        let now = Instant::now();
        let state = self.state();
        let mut stats = state.counts.clone();
        stats.outstanding = self.outstanding.load(Ordering::Relaxed);
        stats.latency = state.mean.mean();
        stats.exclusion_reason = state.exclusion_reason(now);
        stats.state = match state.health(now) {
            EndpointHealth::Good => EndpointState::Active,
            EndpointHealth::Behind => EndpointState::Behind,
            EndpointHealth::NotReady => EndpointState::NotReady,
            EndpointHealth::HalfOpen | EndpointHealth::Open => EndpointState::Broken,
        };
        stats
    }

    fn state(&self) -> MutexGuard<'_, EndpointInner> {
        // No code panics while holding the lock, so the state is valid.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl EndpointInner {
    fn health(&self, now: Instant) -> EndpointHealth {
        match (&self.not_ready, self.behind_until) {
            _ if self.breaker.remaining_pause(now).is_some() => EndpointHealth::Open,
            (Some(_), _) => EndpointHealth::NotReady,
            // `HalfOpen` takes precedence over `Behind`, because stale answers from before the
            // breaker opened say nothing about the node now.
            _ if !self.breaker.is_closed() => EndpointHealth::HalfOpen,
            (None, Some(until)) if now < until => EndpointHealth::Behind,
            (None, _) => EndpointHealth::Good,
        }
    }

    fn exclusion_reason(&self, now: Instant) -> Option<String> {
        let reason = match self.health(now) {
            EndpointHealth::Good => return None,
            EndpointHealth::Behind => "its answers were older than max_age".into(),
            EndpointHealth::NotReady => self.not_ready.clone().unwrap_or_default(),
            EndpointHealth::HalfOpen => {
                format!(
                    "calls to it fail ({}); the next call tries it again",
                    self.last_failure
                )
            }
            EndpointHealth::Open => {
                let left = self
                    .breaker
                    .remaining_pause(now)
                    .unwrap_or_default()
                    .as_millis();
                format!(
                    "calls to it fail ({}); next attempt in {left} ms",
                    self.last_failure
                )
            }
        };
        Some(reason)
    }
}

/// A call in flight.
#[derive(Debug)]
pub(crate) struct PendingCall {
    pub(crate) endpoint: Arc<Endpoint>,
    began: Instant,
    timing: Timing,
    ended: bool,
}

impl PendingCall {
    /// Records the outcome and returns how long the call took.
    pub(crate) fn end(mut self, verdict: &CallVerdict) -> Duration {
        let took = self.began.elapsed();
        self.ended = true;
        self.endpoint.record_call(verdict, took, self.timing);
        took
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        self.endpoint.outstanding.fetch_sub(1, Ordering::Relaxed);
        if !self.ended {
            self.endpoint
                .record_call(&CallVerdict::cancelled(), self.began.elapsed(), self.timing);
        }
    }
}
