//! What this process knows about the engine at one address: its load and its health.

use axum::http::HeaderMap;
use kvindex_engines::{EngineFault, ReadMeter};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

use super::health::{Condition, Health, OpenRequest, ResponseForm};

/// The state of an engine. It outlives changes of the engine's worker.
#[derive(Debug, Default)]
pub(crate) struct LiveState {
    load: Mutex<Load>,
    pub(super) health: Mutex<Health>,
    /// Notified each time that a probe shows the engine to hang.
    pub(super) hangs: Notify,
    /// Notified when the node can no longer read the metrics.
    pub(super) node_failed: Notify,
    /// Spaces the scrapes of an engine whose page is costly.
    pub(crate) read_meter: Arc<ReadMeter>,
    /// Held during a scrape, and during a probe.
    pub(super) scraping: tokio::sync::Mutex<()>,
    pub(super) probing: tokio::sync::Mutex<()>,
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
    last_chosen: Option<Instant>,
}

/// Open calls to a tokenizer. The order is that of preference.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RenderLoad {
    /// Calls with short prompts that have missed their deadline.
    pub(crate) overdue: usize,
    pub(crate) bytes: usize,
}

#[derive(Debug)]
struct OwnRequest {
    /// `None` if the engine has nothing to compute.
    watched: Option<OpenRequest>,
    /// Whether it was sent on trial, and has no output yet.
    is_trial: bool,
}

/// A request's share of an engine's load. Released when dropped.
#[derive(Debug)]
pub(crate) struct LoadGuard {
    state: Arc<LiveState>,
    id: u64,
}

/// A state belongs to one engine, so it equals only itself.
impl PartialEq for LiveState {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl LiveState {
    /// Adds a request to the load. `watched` is `None` for a request that computes nothing, whose silence does not
    /// count toward a stall.
    pub(crate) fn add_request(self: &Arc<Self>, watched: Option<OpenRequest>) -> LoadGuard {
        let is_trial = watched.is_some() && self.condition() == Condition::OnTrial;
        let mut load = self.load.lock();
        let id = load
            .requests
            .last_key_value()
            .map_or(0, |(last, _)| last + 1);
        load.requests.insert(id, OwnRequest { watched, is_trial });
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

    /// Returns the number of waiting requests in the engine's metrics.
    pub(crate) fn waiting_requests(&self) -> u64 {
        let health = self.health.lock();
        let waiting = health.metrics().and_then(|metrics| metrics.waiting);
        waiting.unwrap_or(0)
    }

    pub(crate) fn last_chosen(&self) -> Option<Instant> {
        self.load.lock().last_chosen
    }

    pub(crate) fn condition(&self) -> Condition {
        self.health.lock().condition()
    }

    /// Returns true while a request that was sent on trial has no answer.
    pub(crate) fn has_open_trial(&self) -> bool {
        self.load
            .lock()
            .requests
            .values()
            .any(|request| request.is_trial)
    }

    /// Resolves when a probe shows that the engine hangs, and such a request cannot be close to its end.
    pub(crate) async fn hanging(&self, form: ResponseForm) {
        loop {
            self.hangs.notified().await;
            if self.health.lock().expects_output(form) {
                return;
            }
        }
    }

    pub(crate) fn record_fault(&self, fault: EngineFault) {
        self.health.lock().record_fault(fault, Instant::now());
    }

    /// Records a response that has ended without an error.
    pub(crate) fn record_success(&self) {
        self.health.lock().record_success();
    }

    pub(crate) fn record_unreachable(&self) {
        self.health.lock().record_unreachable();
    }

    /// Lets `elapsed` pass, and checks for a stall.
    pub(super) fn tick(&self, elapsed: Duration) {
        let mut load = self.load.lock();
        let watched = Vec::from_iter(load.requests.values().filter_map(|request| request.watched));
        let mut health = self.health.lock();
        health.tick(&watched, elapsed, Instant::now());
        if health.condition() != Condition::OnTrial {
            // A failed trial may never end, and must not block the next one.
            load.requests
                .values_mut()
                .for_each(|request| request.is_trial = false);
        }
    }
}

impl LoadGuard {
    /// Records output for the request: its prompt is computed, and the engine works.
    pub(crate) fn record_output(&self) {
        if let Some(request) = self.state.load.lock().requests.get_mut(&self.id) {
            request.is_trial = false;
            request.watched = request.watched.map(|watched| OpenRequest {
                response_form: watched.response_form,
                ..OpenRequest::default()
            });
        }
        self.state.health.lock().record_output(Instant::now());
    }
}

impl Drop for LoadGuard {
    fn drop(&mut self) {
        self.state.load.lock().requests.remove(&self.id);
    }
}
