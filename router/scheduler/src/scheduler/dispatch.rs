//! Dequeues requests when their engine can accept them, or at their deadline. A *pass* over the
//! queue *prices* waiting requests again: it estimates their cost on the engines, and chooses the
//! cheapest.

use std::time::Duration;

use super::admission::NOT_ADMITTED;
use super::{NoEngine, Scheduler, refusal};
use crate::assignment::Decision;
use crate::choice::Choice;
use crate::queue::{Destinations, Pass, PassCause, WaitRule};
use crate::request::RequestId;

/// Number of requests at the front of the queue that a pass prices. Bounds the cost of a pass,
/// however long the queue is.
pub(super) const FRONT_LENGTH: usize = 128;

/// The decisions of one call of [`Scheduler::dispatch`].
pub(super) type Decisions = Vec<(RequestId, Result<Decision, NoEngine>)>;

impl Scheduler {
    /// Reprices waiting requests in queue order, and assigns those whose best engine can accept
    /// them.
    pub(super) fn run_pass(&mut self, now: Duration, pass: &Pass, decisions: &mut Decisions) {
        let mut ahead = Destinations::default();
        let mut open: Vec<_> = pass.opened.iter().collect();
        for id in self.queue.front(FRONT_LENGTH) {
            self.price_again(now, id, &mut ahead, decisions);
            while open
                .last()
                .is_some_and(|engine| self.queue.backpressure(*engine).is_active())
            {
                open.pop();
            }
            if open.is_empty() && pass.cause == PassCause::Opened {
                return;
            }
        }
        // The engines left in `open` can still accept requests, because the requests at the front
        // of the queue prefer other engines or may not use these. Look further back for requests
        // that wait for them.
        for engine in open {
            while !self.queue.backpressure(engine).is_active()
                && let Some(id) = self.queue.first_planned_at(engine)
            {
                self.price_again(now, id, &mut ahead, decisions);
                if self.queue.first_planned_at(engine) == Some(id) {
                    break;
                }
            }
        }
    }

    /// Reprices a waiting request and assigns it if possible. Otherwise adds its new destination to
    /// `ahead`, so that later requests count it as load.
    fn price_again(
        &mut self,
        now: Duration,
        id: RequestId,
        ahead: &mut Destinations,
        decisions: &mut Decisions,
    ) {
        let Some(pending) = self.queue.get(id) else {
            return;
        };
        let wait_rule = self.queue.wait_rule(now, pending);
        match Choice::new(self.situation(now, ahead, wait_rule), pending) {
            Ok(choice) if choice.must_wait => {
                ahead.add(choice.destination);
                self.queue.set_destination(id, choice.destination);
            }
            choice => self.take_from_queue(now, id, choice, decisions),
        }
    }

    /// Assigns or refuses a request that reached its deadline.
    pub(super) fn end_wait(&mut self, now: Duration, id: RequestId, decisions: &mut Decisions) {
        let Some(pending) = self.queue.get(id) else {
            return;
        };
        let precedence = pending.request.precedence;
        if self.queue.get_held(id).is_some() {
            self.drop_waiting(now, id);
            decisions.push((id, Ok(NOT_ADMITTED)));
            return;
        }
        if pending.is_refused_at_deadline() {
            let choice = self.choose_now(now, id);
            self.drop_waiting(now, id);
            decisions.push((id, choice.map(|choice| refusal(&choice))));
            return;
        }
        // The timed-out request overtakes the whole queue. To stay fair, first dispatch the
        // requests of other flows (fair-share groups) and priorities at the front, until they add
        // up to as many tokens as the timed-out request.
        let mut allowance = self.queue.planned_tokens(id);
        for first in self.queue.front(FRONT_LENGTH) {
            let first_precedence = self.queue.get(first).map(|other| other.request.precedence);
            if first_precedence == Some(precedence) || allowance == 0 {
                break;
            }
            allowance = allowance.saturating_sub(self.queue.planned_tokens(first).max(1));
            self.take_from_queue(now, first, self.choose_now(now, first), decisions);
        }
        self.take_from_queue(now, id, self.choose_now(now, id), decisions);
    }

    /// Prices a waiting request as one that cannot wait.
    fn choose_now(&self, now: Duration, id: RequestId) -> Result<Choice, NoEngine> {
        let pending = self.queue.get(id).ok_or(NoEngine)?;
        let situation = self.situation(now, self.queue.destinations(), WaitRule::Never);
        Choice::new(situation, pending)
    }

    fn take_from_queue(
        &mut self,
        now: Duration,
        id: RequestId,
        choice: Result<Choice, NoEngine>,
        decisions: &mut Decisions,
    ) {
        let mut tokens = 0;
        if let (Some(pending), Ok(choice)) = (self.queue.get(id), &choice) {
            tokens = self.expected_tokens(&pending.request, choice);
            self.queue.charge(pending.request.precedence, tokens);
        }
        if let Some(pending) = self.queue.take_admitted(id) {
            if choice.is_err() {
                self.admission.cancel(now, &self.ledger, id);
            }
            let decision = choice.map(|choice| self.reserve(now, pending, choice, tokens));
            decisions.push((id, decision));
            self.absorb_changes(now);
        }
    }
}
