//! One node: its connection, its recent latency and failures, and whether calls are sent to it.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;

use super::breaker::Breaker;
use super::latency::PeakMean;
use crate::error::Verdict;
use crate::stats::{EndpointState, EndpointStats, Outcome};
use crate::token::{Bearer, CallHeaders};

/// A connection that adds the headers of a call.
pub(crate) type CallChannel = InterceptedService<Channel, CallHeaders>;

/// Unanswered probes in a row that exclude an endpoint. A single one may be lost on a busy machine.
const SILENT_PROBES: u32 = 2;

/// Successful probes in a row that close the breaker when no trial call was made: a client with only admin calls may
/// never make one.
const GOOD_PROBES: u32 = 4;

/// How long an endpoint with stale answers is excluded.
const BEHIND: Duration = Duration::from_secs(1);

/// How usable an endpoint is. Earlier variants are preferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    Good,
    /// Its answers were older than the configured maximum age.
    Behind,
    /// It reports that it is not ready, or does not answer probes.
    NotReady,
    /// Its breaker is waiting for a trial call.
    Due,
    /// Its breaker is open; no calls are sent.
    Open,
}

/// One node, or one address of a host name with [`ClientConfig::every_address`](crate::ClientConfig::every_address).
#[derive(Debug)]
pub(crate) struct Endpoint {
    /// The address as configured.
    pub(crate) server: String,
    /// The resolved address, if each address is an endpoint.
    pub(crate) address: Option<SocketAddr>,
    pub(crate) channel: Channel,
    bearer: Bearer,
    outstanding: AtomicU32,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    breaker: Breaker,
    mean: PeakMean,
    /// Why the endpoint is not ready, according to its last probe.
    not_ready: Option<String>,
    silent_probes: u32,
    /// Successful probes in a row while the breaker waits for a trial.
    good_probes: u32,
    behind_until: Option<Instant>,
    last_failure: String,
    counts: EndpointStats,
}

impl Endpoint {
    pub(crate) fn new(server: &str, address: Option<SocketAddr>, channel: Channel, bearer: Bearer) -> Self {
        let server = server.to_owned();
        let counts = EndpointStats { server: server.clone(), address, ..EndpointStats::default() };
        let state = State {
            breaker: Breaker::new(Instant::now()),
            mean: PeakMean::default(),
            not_ready: None,
            silent_probes: 0,
            good_probes: 0,
            behind_until: None,
            last_failure: String::new(),
            counts,
        };
        Self { server, address, channel, bearer, outstanding: AtomicU32::new(0), state: Mutex::new(state) }
    }

    /// Returns a connection for a call with this `timeout`; `None` for a stream.
    pub(crate) fn call_channel(&self, timeout: Option<Duration>) -> CallChannel {
        InterceptedService::new(self.channel.clone(), CallHeaders { bearer: self.bearer.clone(), timeout })
    }

    pub(crate) fn rank(&self, now: Instant) -> Rank {
        self.state().rank(now)
    }

    /// Returns the expected time until a new call is answered: calls in flight times expected latency.
    pub(crate) fn cost(&self, now: Instant) -> f64 {
        let waiting = self.outstanding.load(Ordering::Relaxed);
        (f64::from(waiting) + 1.0) * self.state().mean.expected(now)
    }

    /// Returns why the endpoint is excluded, or `None` if it is in use.
    pub(crate) fn left_out(&self, now: Instant) -> Option<String> {
        self.state().left_out(now)
    }

    /// Starts a call. If [`Attempt::end`] is not called, the call counts as cancelled.
    pub(crate) fn begin(self: &Arc<Self>, routing: bool) -> Attempt {
        let now = Instant::now();
        self.outstanding.fetch_add(1, Ordering::Relaxed);
        self.state().breaker.begin(now);
        Attempt { endpoint: Arc::clone(self), began: now, routing, ended: false }
    }

    /// Records the outcome of a call. Only routing calls count towards the latency.
    pub(crate) fn note(&self, verdict: &Verdict, took: Duration, routing: bool) {
        let now = Instant::now();
        let mut state = self.state();
        state.counts.count(verdict.outcome, took);
        match verdict.outcome {
            Outcome::Overtaken if routing => state.mean.observe_at_least(took, now),
            Outcome::Overtaken | Outcome::Opened => {}
            // The answer arrived before the failures that opened the breaker.
            Outcome::ReadLate if !state.breaker.is_closed() => {}
            Outcome::TimedOut | Outcome::Unavailable => {
                state.last_failure.clone_from(&verdict.text);
                if state.breaker.failed(now) {
                    tracing::info!(
                        server = self.server,
                        failure = verdict.text,
                        "node excluded: calls to it fail"
                    );
                }
                if routing {
                    state.mean.observe_at_least(took, now);
                }
            }
            Outcome::Answered
            | Outcome::ReadLate
            | Outcome::Stale
            | Outcome::Refused
            | Outcome::Overloaded => {
                if state.breaker.answered(now) {
                    tracing::info!(server = self.server, "node in use again");
                    // State from before the failure is outdated.
                    state.mean.forget();
                }
                // An overloaded node refuses calls quickly. It must not look like the fastest one.
                let penalty =
                    if verdict.outcome == Outcome::Overloaded { verdict.penalty } else { Duration::ZERO };
                if routing {
                    state.mean.observe(took.max(penalty), now);
                }
            }
        }
        if verdict.outcome == Outcome::Stale {
            state.behind_until = Some(now + BEHIND);
        }
    }

    /// Records the answer to a probe: ready, or the reason why not.
    pub(crate) fn probed(&self, said: Result<(), String>) {
        let now = Instant::now();
        let mut state = self.state();
        let was_out = state.not_ready.is_some();
        if state.silent_probes > 0 || was_out {
            state.breaker.revived(now);
        }
        state.silent_probes = 0;
        state.good_probes = if said.is_ok() && state.breaker.is_due(now) { state.good_probes + 1 } else { 0 };
        if state.good_probes >= GOOD_PROBES && state.breaker.answered(now) {
            tracing::info!(server = self.server, "node in use again: it answers probes");
            state.mean.forget();
        }
        state.not_ready = said.err();
        if state.not_ready.is_some() != was_out {
            let why = state.not_ready.as_deref().unwrap_or("ready");
            tracing::info!(server = self.server, why, "node readiness changed");
        }
    }

    /// Records an unanswered probe.
    pub(crate) fn silent(&self, reason: String) {
        let mut state = self.state();
        state.silent_probes = state.silent_probes.saturating_add(1);
        state.good_probes = 0;
        if state.silent_probes >= SILENT_PROBES {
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

    /// Returns true if the endpoint must be probed to find out when it recovers.
    pub(crate) fn is_failing(&self) -> bool {
        let state = self.state();
        !state.breaker.is_closed() || state.not_ready.is_some()
    }

    pub(crate) fn stats(&self) -> EndpointStats {
        let now = Instant::now();
        let state = self.state();
        let mut stats = state.counts.clone();
        stats.outstanding = self.outstanding.load(Ordering::Relaxed);
        stats.latency = state.mean.mean();
        stats.left_out = state.left_out(now);
        stats.state = match state.rank(now) {
            Rank::Good => EndpointState::Asked,
            Rank::Behind => EndpointState::Behind,
            Rank::NotReady => EndpointState::NotReady,
            Rank::Due | Rank::Open => EndpointState::Broken,
        };
        stats
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // No code panics while holding the lock, so the state is valid.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn rank(&self, now: Instant) -> Rank {
        match (&self.not_ready, self.behind_until) {
            _ if self.breaker.pauses(now).is_some() => Rank::Open,
            (Some(_), _) => Rank::NotReady,
            // State from before the failure is outdated.
            _ if !self.breaker.is_closed() => Rank::Due,
            (None, Some(until)) if now < until => Rank::Behind,
            (None, _) => Rank::Good,
        }
    }

    fn left_out(&self, now: Instant) -> Option<String> {
        let reason = match self.rank(now) {
            Rank::Good => return None,
            Rank::Behind => "its answers were older than max_age".into(),
            Rank::NotReady => self.not_ready.clone().unwrap_or_default(),
            Rank::Due => format!("calls to it fail ({}); the next call tries it again", self.last_failure),
            Rank::Open => {
                let left = self.breaker.pauses(now).unwrap_or_default().as_millis();
                format!("calls to it fail ({}); next attempt in {left} ms", self.last_failure)
            }
        };
        Some(reason)
    }
}

/// A call in flight.
#[derive(Debug)]
pub(crate) struct Attempt {
    pub(crate) endpoint: Arc<Endpoint>,
    began: Instant,
    routing: bool,
    ended: bool,
}

impl Attempt {
    /// Records the outcome and returns how long the call took.
    pub(crate) fn end(mut self, verdict: &Verdict) -> Duration {
        let took = self.began.elapsed();
        self.ended = true;
        self.endpoint.note(verdict, took, self.routing);
        took
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.endpoint.outstanding.fetch_sub(1, Ordering::Relaxed);
        if !self.ended {
            self.endpoint.note(&Verdict::overtaken(), self.began.elapsed(), self.routing);
        }
    }
}
