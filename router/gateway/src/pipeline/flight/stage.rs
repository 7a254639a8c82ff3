//! Counts a request as the load of one engine, and as an attempt at that engine's breaker.

use kvindex_resilience::{Attempt, AttemptWork, Outcome};
use kvindex_scheduler::Ending;
use std::sync::Arc;

use crate::fleet::{Attempts, Condition, Effort, Engine, LoadGuard};
use crate::pipeline::conversations::Destination;

/// One engine's part in a request.
#[derive(Debug)]
pub(super) struct Stage {
    pub(super) engine: Arc<Engine>,
    pub(super) rank: Option<u32>,
    /// Whether the engine may run the request at another rank than `rank`.
    pub(super) may_ignore_rank: bool,
    pub(super) load: LoadGuard,
    pub(super) work: AttemptWork,
    /// The attempt at the engine's breaker. `None` until the engine is called.
    pub(super) attempt: Option<Attempt>,
}

impl Stage {
    pub(super) fn new(
        engine: &Arc<Engine>,
        rank: Option<u32>,
        work: AttemptWork,
        effort: Effort,
        attempts: &Attempts,
    ) -> Self {
        Self {
            engine: Arc::clone(engine),
            rank,
            may_ignore_rank: false,
            load: engine.state.add_request(effort, &attempts.signals),
            work,
            attempt: None,
        }
    }

    /// Records that the engine is called. Does nothing if the attempt is already open.
    pub(super) fn begin(&mut self, attempts: &Attempts) {
        if self.attempt.is_none() {
            let rank = self.rank.filter(|_| !self.may_ignore_rank);
            self.attempt = attempts.begin(&self.load, self.work, rank);
        }
    }

    /// Cancels the attempt without blaming the engine, so that it may receive the request again.
    pub(super) fn excuse(&mut self, attempts: &Attempts) {
        if let Some(attempt) = self.attempt.take() {
            attempts.end(attempt, Outcome::Cancelled);
        }
    }

    pub(super) fn is_in_service(&self) -> bool {
        matches!(
            self.engine.state.condition(),
            Condition::Ready | Condition::HalfOpen
        )
    }

    /// Ends the stage, and returns the `Ending` to report to the schedulers.
    pub(super) fn end(self, attempts: &Attempts, outcome: Outcome) -> Ending {
        let Some(attempt) = self.attempt else {
            return Ending::Cancelled;
        };
        if outcome == Outcome::Served {
            self.engine.state.served.inc();
        }
        attempts.end(attempt, outcome)
    }

    pub(super) fn destination(&self) -> Destination {
        (self.engine.address.authority.clone(), self.rank)
    }
}
