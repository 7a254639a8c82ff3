//! Reports the attempts of one request to the circuit breakers.

use kvindex_resilience::{
    Attempt, AttemptWork, Breakers, Failure, History, OpenAttempt, Outcome, RetryTargets, Verdict,
};
use kvindex_scheduler::{Ending, FlowId};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

use super::supervisor::{Supervisor, breaker_keys};
use super::{Engine, LoadGuard};

/// The attempts of a request. Dropping this value notifies the breakers that no more follow.
#[derive(Debug)]
pub(crate) struct Attempts {
    supervisor: Arc<Supervisor>,
    /// The breakers' record of the request. `None` only during drop.
    history: Mutex<Option<History>>,
    pub(crate) signals: Arc<RequestSignals>,
}

/// The party that a response is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AwaitedParty {
    Engine,
    /// The client has not read the last chunk, so a lack of output is not the engine's fault.
    Client,
}

/// Signals between a request and the supervisor, which runs the circuit breakers. While an engine
/// hangs, the supervisor repeats its verdict (fail over, or abort) at each of its periodic checks.
#[derive(Debug, Default)]
pub(crate) struct RequestSignals {
    waits_for_client: AtomicBool,
    /// Whether output has arrived since the supervisor last asked.
    has_new_output: AtomicBool,
    leave: Notify,
    end: Notify,
}

impl Attempts {
    /// Records a new request, whose first attempt goes to `engine`.
    pub(crate) fn new(supervisor: &Arc<Supervisor>, engine: &Engine, flow: FlowId) -> Arc<Self> {
        let group = engine.state.group();
        let history = supervisor.with_breakers(|breakers, _| breakers.arrive(group, flow));
        Arc::new(Self {
            supervisor: Arc::clone(supervisor),
            history: Mutex::new(Some(history)),
            signals: Arc::default(),
        })
    }

    /// Records that the request is sent to the engine of `load`. Returns `None` if that engine has
    /// no breaker.
    pub(crate) fn begin(
        &self,
        load: &LoadGuard,
        work: AttemptWork,
        rank: Option<u32>,
    ) -> Option<Attempt> {
        let key = load.engine_key()?;
        Some(self.with_history(|breakers, now, history| {
            load.record_sent(OpenAttempt {
                work,
                sent_at: now,
                rank,
                ..OpenAttempt::default()
            });
            breakers.begin(now, history, key, work.blame)
        }))
    }

    pub(crate) fn record_first_output(&self) {
        self.with_history(Breakers::first_output);
    }

    /// Ends an attempt, and returns the `Ending` to report to the schedulers.
    pub(crate) fn end(&self, attempt: Attempt, outcome: Outcome) -> Ending {
        self.with_history(|breakers, now, history| breakers.end(now, history, attempt, outcome))
    }

    /// Returns the candidates that may receive a retry if the latest attempt fails with `after`,
    /// sorted by their circuit breaker keys.
    pub(crate) fn retry_targets<'a>(
        &self,
        after: Failure,
        candidates: impl Iterator<Item = &'a Arc<Engine>>,
    ) -> Option<RetryTargets> {
        let keys = breaker_keys(candidates);
        self.with_history(|breakers, _, history| breakers.retry_targets(history, after, &keys))
    }

    /// Charges the retry budget for one retry.
    pub(crate) fn pay(&self, targets: &RetryTargets) {
        self.with_history(|breakers, _, history| breakers.pay(history, targets));
    }

    fn with_history<T>(&self, call: impl FnOnce(&mut Breakers, Duration, &mut History) -> T) -> T {
        let mut history = self.history.lock();
        let history = history.as_mut().expect("only `drop` takes the history");
        self.supervisor
            .with_breakers(|breakers, now| call(breakers, now, history))
    }
}

impl Drop for Attempts {
    fn drop(&mut self) {
        if let Some(history) = self.history.get_mut().take() {
            self.supervisor
                .with_breakers(|breakers, now| breakers.finish(now, history));
        }
    }
}

impl RequestSignals {
    pub(crate) fn wait_for(&self, party: AwaitedParty) {
        let is_client = party == AwaitedParty::Client;
        self.waits_for_client.store(is_client, Ordering::Relaxed);
    }

    pub(super) fn waits_for_client(&self) -> bool {
        self.waits_for_client.load(Ordering::Relaxed)
    }

    pub(crate) fn record_output(&self) {
        self.has_new_output.store(true, Ordering::Relaxed);
    }

    pub(super) fn take_new_output(&self) -> bool {
        self.has_new_output.swap(false, Ordering::Relaxed)
    }

    pub(super) fn send(&self, verdict: Verdict) {
        match verdict {
            Verdict::Stay => {}
            Verdict::Leave => self.leave.notify_waiters(),
            Verdict::EndWithError => self.end.notify_waiters(),
        }
    }

    /// Resolves when the engine hangs and the request should fail over if possible.
    pub(crate) async fn should_leave(&self) {
        self.leave.notified().await;
    }

    /// Resolves when the engine hangs and the partial response should be aborted.
    pub(crate) async fn should_end(&self) {
        self.end.notified().await;
    }
}
