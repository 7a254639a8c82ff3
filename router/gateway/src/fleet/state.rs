//! The load and health of the engine at one address, as seen by this process.

use kvindex_engines::{ReadMeter, ScheduledRank};
use kvindex_resilience::{Blame, Condition, EngineKey, GroupId, Hang, MetricsView, OpenAttempt};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;
use tokio::sync::Notify;

use super::attempts::RequestSignals;
use super::cached_tokens::CachedTokenReports;
use super::health::Health;
use crate::budget::LastProgress;

/// The state of an engine. It outlives changes of the engine's worker.
#[derive(Debug, Default)]
pub(crate) struct LiveState {
    load: Mutex<Load>,
    pub(super) health: Mutex<Health>,
    /// The engine's circuit breaker, written only by the [`Supervisor`](super::Supervisor). `None`
    /// until the engine is in a fleet.
    breaker: Mutex<Option<KnownBreaker>>,
    /// Whether the engine has sent output since the supervisor's last periodic call of
    /// `take_activity`.
    has_new_output: AtomicBool,
    /// When the engine last made progress, or may have done so without showing it.
    pub(crate) progress: Arc<LastProgress>,
    /// Notified when the kvindex node that scrapes this engine can no longer read its metrics, so
    /// that this process scrapes them itself.
    pub(super) node_failed: Notify,
    /// Rate-limits the scrapes of an engine whose metrics are costly to read.
    pub(crate) read_meter: Arc<ReadMeter>,
    /// Locked during a scrape.
    pub(super) scraping: tokio::sync::Mutex<()>,
    /// The calls to the engine's tokenizer.
    pub(crate) renders: Mutex<RenderLoad>,
    pub(super) cached_token_reports: CachedTokenReports,
    /// Number of attempts that the engine served.
    pub(crate) served: Counter,
    /// Number of attempts that the engine rejected, for example with status 400 or 401. Excludes
    /// requests that a second engine rejected too.
    pub(crate) rejected: Counter,
}

#[derive(Debug, Default)]
struct Load {
    /// This process's open requests at the engine.
    requests: BTreeMap<u64, OwnRequest>,
    last_chosen: Option<Instant>,
}

/// Open calls to an engine's tokenizer. Engines with a lower value are preferred.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RenderLoad {
    /// Calls with short prompts that have missed their deadline.
    pub(crate) overdue: usize,
    pub(crate) bytes: usize,
    /// Calls with images or other media.
    pub(crate) with_media: usize,
    /// The part of `bytes` that belongs to calls with media.
    pub(crate) media_bytes: usize,
    /// Calls with prompts of any length that have missed their deadline.
    pub(crate) late: usize,
}

/// An engine's breaker, with a copy of its condition that can be read without the fleet-wide lock.
#[derive(Debug, Clone, Copy)]
struct KnownBreaker {
    key: EngineKey,
    group: GroupId,
    condition: Condition,
}

/// The kind of work that a request requires from its engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effort {
    Computation,
    /// The engine's HTTP server answers by itself, so the request does not show whether the engine
    /// can compute.
    Lookup,
}

#[derive(Debug)]
struct OwnRequest {
    /// The attempt, once the request is sent. Its `waits_for_client` field is not updated;
    /// `signals` has the current value.
    sent: Option<OpenAttempt>,
    effort: Effort,
    signals: Arc<RequestSignals>,
}

/// An engine's observed activity since the previous call of `take_activity`.
#[derive(Debug)]
pub(super) struct Activity {
    pub(super) worked_at: Option<Instant>,
    pub(super) metrics: MetricsView,
    pub(super) open: Vec<OpenAttempt>,
    /// Maps each rank with step counters of its own to the time of its last work.
    pub(super) ranks: BTreeMap<u32, Instant>,
}

/// A request's share of an engine's load. Released when dropped.
#[derive(Debug)]
pub(crate) struct LoadGuard {
    state: Arc<LiveState>,
    id: u64,
}

/// Compares by identity, because each state belongs to one engine.
impl PartialEq for LiveState {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl OwnRequest {
    fn attempt(&self) -> Option<OpenAttempt> {
        Some(OpenAttempt {
            waits_for_client: self.signals.waits_for_client(),
            ..self.sent?
        })
    }
}

impl LiveState {
    /// Adds a request to the load.
    pub(crate) fn add_request(
        self: &Arc<Self>,
        effort: Effort,
        signals: &Arc<RequestSignals>,
    ) -> LoadGuard {
        let request = OwnRequest {
            sent: None,
            effort,
            signals: Arc::clone(signals),
        };
        let mut load = self.load.lock();
        let id = load
            .requests
            .last_key_value()
            .map_or(0, |(last, _)| last + 1);
        load.requests.insert(id, request);
        load.last_chosen = Some(Instant::now());
        LoadGuard {
            state: Arc::clone(self),
            id,
        }
    }

    /// Returns the number of requests that this process has sent and that have not ended.
    pub(crate) fn own_requests(&self) -> u64 {
        self.load.lock().requests.len() as u64
    }

    /// Returns true if a request for a computation was sent, and has no output yet.
    pub(super) fn awaits_first_output(&self) -> bool {
        self.load.lock().requests.values().any(|request| {
            let is_waiting = request.sent.is_some_and(|attempt| !attempt.has_output);
            is_waiting && request.effort == Effort::Computation
        })
    }

    /// Returns the requests as the breakers see them.
    #[cfg(test)]
    pub(crate) fn open_attempts(&self) -> Vec<OpenAttempt> {
        let load = self.load.lock();
        let requests = load.requests.values();
        requests.filter_map(OwnRequest::attempt).collect()
    }

    /// Returns the number of waiting requests according to the engine's metrics; `None` if they do
    /// not report it.
    pub(crate) fn measured_waiting_requests(&self) -> Option<u64> {
        let health = self.health.lock();
        health.metrics().and_then(|metrics| metrics.waiting)
    }

    /// Like [`measured_waiting_requests`](Self::measured_waiting_requests), with 0 for an unknown
    /// number.
    pub(crate) fn waiting_requests(&self) -> u64 {
        self.measured_waiting_requests().unwrap_or(0)
    }

    pub(crate) fn last_chosen(&self) -> Option<Instant> {
        self.load.lock().last_chosen
    }

    pub(crate) fn condition(&self) -> Condition {
        let breaker = *self.breaker.lock();
        breaker.map_or(Condition::Ready, |breaker| breaker.condition)
    }

    /// Returns true if the engine answers again, but is kept out because of its model.
    pub(crate) fn has_other_model(&self) -> bool {
        self.health.lock().has_other_model()
    }

    pub(crate) fn key(&self) -> Option<EngineKey> {
        self.breaker.lock().map(|breaker| breaker.key)
    }

    pub(super) fn group(&self) -> GroupId {
        let breaker = *self.breaker.lock();
        breaker.map(|breaker| breaker.group).unwrap_or_default()
    }

    pub(super) fn set_breaker(&self, key: EngineKey, group: GroupId) {
        *self.breaker.lock() = Some(KnownBreaker {
            key,
            group,
            condition: Condition::Ready,
        });
    }

    /// Sets the engine's condition, and returns the previous one.
    pub(super) fn replace_condition(&self, condition: Condition) -> Condition {
        match &mut *self.breaker.lock() {
            Some(breaker) => std::mem::replace(&mut breaker.condition, condition),
            None => condition,
        }
    }

    /// Records that the engine produced output. Lock-free, because it is called for every chunk of
    /// a stream.
    pub(crate) fn record_output(&self) {
        if !self.has_new_output.load(Ordering::Relaxed) {
            self.has_new_output.store(true, Ordering::Relaxed);
        }
    }

    /// Returns the engine's activity. `ranks` has the value of the rank header for each rank, and is
    /// empty if there is only one.
    pub(super) fn take_activity(&self, ranks: &mut [ScheduledRank<u32>]) -> Activity {
        let has_output = self.has_new_output.swap(false, Ordering::Relaxed);
        let load = self.load.lock();
        let requests = load.requests.values();
        let computing = requests.filter(|request| request.effort == Effort::Computation);
        let health = self.health.lock();
        let now = Instant::now();
        let worked_at = has_output.then_some(now).or(health.stepped_at());
        let metrics = health.metrics_view(now);
        if metrics == MetricsView::HidesWork {
            self.progress.record(now.into());
        } else if let Some(worked_at) = worked_at {
            self.progress.record(worked_at.into());
        }
        let mut ranks = health.rank_steps(ranks);
        for request in load.requests.values() {
            let rank = request.sent.and_then(|attempt| attempt.rank);
            if request.signals.take_new_output()
                && let Some(worked_at) = rank.and_then(|rank| ranks.get_mut(&rank))
            {
                *worked_at = now;
            }
        }
        Activity {
            worked_at,
            metrics,
            ranks,
            open: computing.filter_map(OwnRequest::attempt).collect(),
        }
    }

    /// Sends each request at a hung engine its verdict: stay, fail over, or end with an error.
    pub(super) fn signal_hang(&self, hang: Hang) {
        for request in self.load.lock().requests.values() {
            if let Some(attempt) = request.attempt() {
                request.signals.send(hang.verdict(&attempt));
            }
        }
    }
}

impl LoadGuard {
    pub(super) fn engine_key(&self) -> Option<EngineKey> {
        self.state.key()
    }

    pub(super) fn record_sent(&self, attempt: OpenAttempt) {
        if let Some(request) = self.state.load.lock().requests.get_mut(&self.id) {
            request.sent = Some(attempt);
        }
    }

    /// Sets whether a lack of output for this request counts against the engine by itself, or only
    /// if a probe confirms it.
    pub(crate) fn set_blame_for_silence(&self, blame: Blame) {
        let mut load = self.state.load.lock();
        let request = load.requests.get_mut(&self.id);
        if let Some(attempt) = request.and_then(|request| request.sent.as_mut()) {
            attempt.work.blame = blame;
        }
    }

    /// Records that the request's prompt is computed.
    pub(crate) fn record_first_output(&self) {
        let mut load = self.state.load.lock();
        let request = load.requests.get_mut(&self.id);
        if let Some(attempt) = request.and_then(|request| request.sent.as_mut()) {
            attempt.has_output = true;
        }
    }
}

impl Drop for LoadGuard {
    fn drop(&mut self) {
        self.state.load.lock().requests.remove(&self.id);
    }
}
