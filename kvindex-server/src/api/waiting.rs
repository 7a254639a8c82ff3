//! Lets a caller wait for the decision about a request in the queue: in its `Schedule` call, or with `PollDecisions`.
//!
//! A call that waits has passed admission and was matched. From then on it only asks the model's node by the request's
//! id, so no limit can refuse it.

use kvindex_proto::v1;
use kvindex_scheduler::RequestId;
use prost::Message;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

use super::Api;
use super::arrived::Arrived;
use super::error::{ApiError, ApiErrorKind};
use crate::access::{Caller, Resource};
use crate::schedule::waiting_calls::WaitNews;
use crate::schedule::{
    ClientKey, DecisionPoll, HashCharge, HashUse, ModelKey, SchedulerCall, SchedulerReply,
    Submission,
};

/// The part of a caller's timeout that is kept for the last choice and its response, within the bounds below.
const DEADLINE_MARGIN_DIVISOR: u32 = 10;
const MIN_DEADLINE_MARGIN: Duration = Duration::from_millis(200);
const MAX_DEADLINE_MARGIN: Duration = Duration::from_secs(1);
/// The time that a scheduler has to end a wait by itself, before the call does it: two of its ticks.
const DISPATCH_TIME: Duration = Duration::from_millis(100);
/// A request that nodes have lost this often waits no longer.
const MAX_LOSSES: u32 = 3;

/// What a `Schedule` call still needs of its message while it waits.
#[derive(Debug, Clone, Copy)]
pub(super) struct CallPatience {
    /// `None` if the call returns only with a decision.
    wait: Option<Duration>,
    /// The size of the message without its prompt.
    kept_bytes: usize,
}

impl CallPatience {
    pub(super) fn of(message: &v1::ScheduleRequest) -> Self {
        let prompt_bytes = message.prompt.as_ref().map_or(0, Message::encoded_len);
        Self {
            wait: message.wait_ms.map(|ms| Duration::from_millis(ms.into())),
            kept_bytes: message.encoded_len() - prompt_bytes,
        }
    }
}

/// A submitted call that has no message any more.
pub(super) struct WaitingCall<'a> {
    pub(super) api: &'a Api,
    pub(super) caller: &'a Caller,
    pub(super) key: ModelKey,
    pub(super) arrived: Arrived,
    pub(super) patience: CallPatience,
}

impl WaitingCall<'_> {
    /// Submits the request, and waits for as long as the call allows.
    pub(super) async fn run(&self, submission: Submission) -> SchedulerReply {
        let Some(wait) = self.patience.wait else {
            // Boxed, so that the calls of client libraries stay small.
            return Box::pin(self.until_decided(submission)).await;
        };
        let id = submission.id;
        let first = self.submit(submission).await;
        if wait.is_zero() || !matches!(first, SchedulerReply::Waiting(_)) {
            return first;
        }
        self.release_body();
        let decided = Box::pin(self.decision_by(id, Instant::now() + wait)).await;
        // If the request is lost, the caller's next call submits it again.
        decided.unwrap_or(first)
    }

    async fn until_decided(&self, mut submission: Submission) -> SchedulerReply {
        let began = Instant::now();
        let queue_timeout =
            within_deadline(submission.terms.queue_timeout, self.arrived.time_left());
        submission.terms.queue_timeout = queue_timeout;
        let mut reply = self.submit(submission.clone()).await;
        if !matches!(reply, SchedulerReply::Waiting(_)) {
            return reply;
        }

        self.release_body();
        let _hashes = self.keep_hashes(&mut submission);
        let mut losses = 0;
        while matches!(reply, SchedulerReply::Waiting(_)) {
            let end = began + queue_timeout + DISPATCH_TIME;
            reply = match self.decision_by(submission.id, end).await {
                Some(decided) => decided,
                None => {
                    losses += 1;
                    let turns = &self.api.schedulers.waiting_calls.turns;
                    let _turn = timeout_at(end, turns.acquire()).await;
                    // Without a timeout, the request also replaces its copy that still waits.
                    submission.terms.queue_timeout = if losses < MAX_LOSSES {
                        queue_timeout.saturating_sub(began.elapsed())
                    } else {
                        Duration::ZERO
                    };
                    self.submit(submission.clone()).await
                }
            };
        }
        if let SchedulerReply::Decided(response) = &mut reply {
            // The scheduler knows only the time since the last submission.
            response.waited_ms = response.waited_ms.max(began.elapsed().as_millis() as u32);
        }
        reply
    }

    /// Returns `None` if the request is lost, all its engines have gone, or it has no decision at `end`.
    async fn decision_by(&self, id: RequestId, end: Instant) -> Option<SchedulerReply> {
        let calls = &self.api.schedulers.waiting_calls;
        let mut watched = calls.watch(&self.key, id);
        loop {
            let turn = timeout_at(end, calls.turns.acquire()).await.ok()?;
            let reply = self.call(SchedulerCall::Ask(id)).await;
            drop(turn);
            match reply {
                SchedulerReply::Waiting(_) | SchedulerReply::Unreached => {}
                SchedulerReply::Lost | SchedulerReply::NoEngine => return None,
                decided => return Some(decided),
            }
            match timeout_at(end, watched.next_news()).await.ok()? {
                WaitNews::Ended => {}
                WaitNews::SchedulerIsGone => return None,
            }
        }
    }

    async fn submit(&self, submission: Submission) -> SchedulerReply {
        self.call(SchedulerCall::Submit(Box::new(submission))).await
    }

    async fn call(&self, call: SchedulerCall) -> SchedulerReply {
        let wait_limit = self.arrived.remote_wait_limit();
        self.api
            .schedulers
            .call(&self.key, call, wait_limit)
            .await
            .0
    }

    /// Returns the prompt's part of the body to the caller's share. Its memory is free already.
    fn release_body(&self) {
        let budget = self.caller.budget();
        let body_bytes = budget.held(Resource::RequestBytes);
        let freed = body_bytes.saturating_sub(self.patience.kept_bytes);
        budget.release(Resource::RequestBytes, freed);
    }

    /// Prepares a submission for a node that has lost the request. Beyond the budget, that node gets no hashes.
    fn keep_hashes(&self, submission: &mut Submission) -> Option<HashCharge> {
        let prompt = submission.prompt.as_mut()?;
        prompt.is_counted = false;
        let budget = self.api.schedulers.hash_budget();
        let charge = budget.charge(prompt.keys.hash_count(), HashUse::Waiting);
        if charge.is_none() {
            submission.prompt = None;
        }
        charge
    }
}

/// Returns how long a request may wait, so that a caller with `time_left` still gets an engine.
fn within_deadline(queue_timeout: Duration, time_left: Option<Duration>) -> Duration {
    let Some(left) = time_left else {
        return queue_timeout;
    };
    let margin = (left / DEADLINE_MARGIN_DIVISOR).clamp(MIN_DEADLINE_MARGIN, MAX_DEADLINE_MARGIN);
    queue_timeout.min(left.saturating_sub(margin + DISPATCH_TIME))
}

impl Api {
    /// A poll is free if it waits, or returns only new decisions. Any other could be repeated without a pause, so it
    /// counts as a query.
    pub(super) async fn poll_decisions(
        &self,
        caller: &Caller,
        message: &v1::PollDecisionsRequest,
    ) -> Result<v1::PollDecisionsResponse, ApiError> {
        let key = self.model_key(caller, &message.tenant, &message.model)?;
        if message.client_id == 0 {
            return Err(ApiError::invalid("client_id", "is required"));
        }
        if message.wait_list_id == 0 {
            return Err(ApiError::invalid("wait_list_id", "is required"));
        }
        let poll = DecisionPoll {
            client: ClientKey::new(caller.name(), message.client_id),
            list_id: message.wait_list_id,
            acknowledged: message.acknowledged,
        };
        let reply = match self.schedulers.of(&key) {
            Some(_) => {
                self.schedulers
                    .call(&key, SchedulerCall::Poll(poll), None)
                    .await
                    .0
            }
            None => SchedulerReply::Lost,
        };
        match reply {
            SchedulerReply::Decisions(mut polled) => {
                if polled.has_repeats {
                    self.charge(caller, 1)?;
                }
                for decision in &mut polled.decisions {
                    if let Some(response) = &mut decision.response {
                        self.complete_response(caller, response).await;
                    }
                }
                Ok(v1::PollDecisionsResponse {
                    decisions: polled.decisions,
                    lost: false,
                })
            }
            SchedulerReply::Lost => {
                self.charge(caller, 1)?;
                Ok(v1::PollDecisionsResponse {
                    decisions: Vec::new(),
                    lost: true,
                })
            }
            _ => {
                self.charge(caller, 1)?;
                let message = "the node that schedules the model does not answer; poll again";
                Err(ApiError::new(ApiErrorKind::Unavailable, message))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_ends_before_any_deadline() {
        let queue_timeout = Duration::from_secs(30);
        assert_eq!(within_deadline(queue_timeout, None), queue_timeout);
        for (left_ms, expected_ms) in [
            (20, 0),
            (1000, 700),
            (5000, 4400),
            (30_000, 28_900),
            (60_000, 30_000),
        ] {
            let wait = within_deadline(queue_timeout, Some(Duration::from_millis(left_ms)));
            assert_eq!(
                wait,
                Duration::from_millis(expected_ms),
                "{left_ms} ms left"
            );
        }
    }
}
