//! What this process knows about the engine at one address: its load and its health.

use axum::http::HeaderMap;
use kvindex_engines::EngineMetrics;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

use super::health::{Condition, Health, Unanswered};
use crate::choose::{DECODE_COST, OtherLoad};

/// Time that a slow engine needs for a prompt token.
const PREFILL_TIME: Duration = Duration::from_micros(200);

/// The state of an engine. It outlives changes of the engine's worker.
#[derive(Debug, Default)]
pub(crate) struct LiveState {
    load: Mutex<Load>,
    pub(super) health: Mutex<Health>,
    /// Notified each time that a probe shows the engine to hang.
    pub(super) hangs: Notify,
    /// Held during a scrape.
    pub(super) scraping: tokio::sync::Mutex<()>,
    /// The name of the condition that was last logged.
    pub(super) logged_condition: Mutex<Option<&'static str>>,
    /// The credential that the engine has accepted last. Without one it could only refuse a probe.
    pub(crate) credentials: Mutex<HeaderMap>,
    /// The calls to the engine's tokenizer.
    pub(crate) renders: Mutex<RenderLoad>,
}

#[derive(Debug, Default)]
struct Load {
    /// The requests that this process has sent.
    requests: BTreeMap<u64, OwnRequest>,
    /// From the engine's metrics.
    waiting: u64,
    other: OtherLoad,
    /// Halved with each tick. An error counts like a request, or an engine that fails at once would look idle.
    recent_errors: u64,
    last_chosen: Option<Instant>,
}

/// Open calls to a tokenizer. The order is that of preference.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RenderLoad {
    /// Calls with short prompts that have missed their deadline.
    pub(crate) overdue: usize,
    pub(crate) bytes: usize,
}

/// The work of a request for one engine.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Work {
    /// The value of the rank header.
    pub(crate) rank: Option<u32>,
    /// Prompt tokens that are not computed yet.
    pub(crate) queued: u64,
    /// Length of the prompt, while a lack of output counts as a stall.
    pub(crate) watched_tokens: Option<u64>,
    pub(crate) is_streamed: bool,
}

#[derive(Debug)]
struct OwnRequest {
    work: Work,
    sent_at: Instant,
    is_trial: bool,
}

/// A request's share of an engine's load. Released when dropped.
#[derive(Debug)]
pub(crate) struct LoadGuard {
    state: Arc<LiveState>,
    id: u64,
}

impl LiveState {
    pub(crate) fn add_request(self: &Arc<Self>, work: Work) -> LoadGuard {
        let (is_trial, sent_at) = (self.condition() == Condition::OnTrial, Instant::now());
        let mut load = self.load.lock();
        let id = load.requests.last_key_value().map_or(0, |(last, _)| last + 1);
        load.requests.insert(id, OwnRequest { work, sent_at, is_trial });
        load.last_chosen = Some(sent_at);
        LoadGuard { state: Arc::clone(self), id }
    }

    /// Returns the prompt tokens to compute, and the number of requests; those of other routers too.
    pub(crate) fn queued_and_running(&self) -> (u64, u64) {
        let load = self.load.lock();
        let queued: u64 = load.requests.values().map(|request| request.work.queued).sum();
        (queued + load.other.queued, load.requests.len() as u64 + load.other.running + load.recent_errors)
    }

    /// Returns the cost of the requests that this process has directed to one rank, in tokens.
    pub(crate) fn rank_cost(&self, rank: u32) -> u64 {
        let load = self.load.lock();
        let at_rank = load.requests.values().filter(|request| request.work.rank == Some(rank));
        at_rank.map(|request| request.work.queued + DECODE_COST).sum()
    }

    /// Returns the number of requests that this process has sent and that have not ended.
    pub(crate) fn own_requests(&self) -> u64 {
        self.load.lock().requests.len() as u64
    }

    /// Returns the number of waiting requests in the engine's metrics.
    pub(crate) fn waiting_requests(&self) -> u64 {
        self.load.lock().waiting
    }

    pub(super) fn last_chosen(&self) -> Option<Instant> {
        self.load.lock().last_chosen
    }

    pub(crate) fn condition(&self) -> Condition {
        self.health.lock().condition()
    }

    /// Returns true while a request that was sent on trial has no answer.
    pub(crate) fn has_open_trial(&self) -> bool {
        self.load.lock().requests.values().any(|request| request.is_trial)
    }

    /// Resolves when a probe shows that the engine hangs.
    pub(crate) async fn hanging(&self) {
        self.hangs.notified().await;
    }

    /// Records a server error, a broken connection or a timeout.
    pub(crate) fn record_error(&self) {
        self.load.lock().recent_errors += 1;
        self.health.lock().record_error(Instant::now());
    }

    pub(crate) fn record_unreachable(&self) {
        self.health.lock().record_unreachable();
    }

    /// Takes over the load in the engine's metrics. A waiting request of another router counts as `mean_tokens`.
    pub(super) fn set_reported_load(&self, metrics: EngineMetrics, mean_tokens: u64) {
        let (waiting, running) = (metrics.waiting.unwrap_or(0), metrics.running.unwrap_or(0));
        let mut load = self.load.lock();
        // A response that is not streamed does not show the end of its prefill.
        for OwnRequest { work, sent_at, .. } in load.requests.values_mut() {
            if !work.is_streamed && waiting == 0 && sent_at.elapsed() > PREFILL_TIME * work.queued as u32 {
                work.queued = 0;
            }
        }
        load.waiting = waiting;
        load.other = OtherLoad::new(waiting, running, load.requests.len() as u64, mean_tokens);
    }

    /// Lets `elapsed` pass, and checks for a stall.
    pub(super) fn tick(&self, elapsed: Duration) {
        let mut load = self.load.lock();
        load.recent_errors /= 2;
        let works = || load.requests.values().map(|request| request.work);
        let unanswered = Unanswered {
            streamed: works().filter(|work| work.is_streamed).filter_map(|work| work.watched_tokens).max(),
            all: works().filter_map(|work| work.watched_tokens).max(),
        };
        if self.health.lock().tick(unanswered, elapsed, Instant::now()) {
            // These requests may never end. They must not eject the engine again when it is back.
            for request in load.requests.values_mut() {
                (request.work.watched_tokens, request.is_trial) = (None, false);
            }
        }
    }
}

impl LoadGuard {
    /// Records the first output for the request: its prompt is computed, and the engine works.
    pub(crate) fn record_answer(&self) {
        if let Some(request) = self.state.load.lock().requests.get_mut(&self.id) {
            (request.work.queued, request.work.watched_tokens, request.is_trial) = (0, None, false);
        }
        let mut health = self.state.health.lock();
        health.record_work();
        health.record_success();
    }

    /// Records later output.
    pub(crate) fn record_work(&self) {
        self.state.health.lock().record_work();
    }
}

impl Drop for LoadGuard {
    fn drop(&mut self) {
        self.state.load.lock().requests.remove(&self.id);
    }
}
