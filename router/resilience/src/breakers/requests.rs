//! Follows a request through its attempts, and decides on retries. A *flow* is a group of requests
//! with one fair share. An engine's error is *confirmed* if another engine then serves the same
//! request.
//!
//! The cost of a retry depends on the target engine, not on the cause of the failure. An engine is
//! *clean* for a flow if, since its last success, it has failed no request, or only those of one
//! other flow. A retry at a clean engine is free, and any other costs a token from the retry
//! budget. So if one engine dies with 500 requests, all are retried. If all engines refuse, none is
//! clean after its first response, and the budget allows one retry per five requests.
//!
//! A rejection, such as status 400, leaves the engine clean until another engine serves the
//! request. So one client's mistake does not use up the retries of other requests.
//!
//! A budget that ignores the target, like Linkerd's, has only its reserve to tune. A small reserve
//! drops the requests of a dying engine, and a large one multiplies the load of a full fleet. The
//! price of this rule is that clients without a key are one flow: if one of them keeps failing
//! everywhere while an engine dies, the others' retries need tokens.
//!
//! A retry never goes to an engine that the request has failed at, or that is ejected. The
//! exception is an engine that has paused with most others, because it will serve the request when
//! it resumes. It gets the retry only if no working engine is as promising, since it may hang
//! instead. Without this exception, one full or failing engine beside paused ones would fail
//! requests that a plain load balancer serves.

use super::watching::COMPARISON_TIME;
use super::{Action, Breakers};
use crate::breaker::Breaker;
use crate::errors::{Evidence, UnsettledError};
use crate::{Attempt, Blame, EngineKey, Failure, GroupId, History, Outcome};
use kvindex_scheduler::{Ending, FlowId};
use std::time::Duration;

/// The engines at which a request may be retried.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetryTargets {
    /// At least one engine, in the order of the candidates.
    pub engines: Vec<EngineKey>,
    is_free: bool,
}

impl Breakers {
    /// Records a new request, which adds to the retry budget of its group.
    pub fn arrive(&mut self, group: GroupId, flow: FlowId) -> History {
        if let Some(group) = self.groups.get_mut(&group) {
            let tokens = group.retry_tokens + self.rules.retry_share;
            group.retry_tokens = tokens.min(self.rules.retry_reserve);
        }
        History::new(group, flow)
    }

    /// Records that the request is sent to an engine. Two attempts with [`Blame::Shared`] that are
    /// open together count as one for the limits on retries.
    pub fn begin(
        &mut self,
        now: Duration,
        history: &mut History,
        engine: EngineKey,
        blame: Blame,
    ) -> Attempt {
        history.record_begin(engine, blame);
        let mut is_trial = false;
        self.update(now, engine, |breaker| {
            breaker.open_attempts += 1;
            is_trial = breaker.is_half_open();
            if is_trial {
                breaker.open_trials += 1;
            }
            // If the gateway's own test requests (probes) are inconclusive at this engine, real
            // requests test it. Mark this one as waiting now instead of at the next once-per-second
            // `tick`, so that an engine that makes no progress receives only one such request.
            if blame == Blame::Own && breaker.silence.probes_prove_nothing() {
                breaker.silence.waiting = Some(blame);
            }
        });
        Attempt {
            engine,
            blame,
            is_trial,
        }
    }

    /// Records the first output of the newest attempt, which confirms the error of an earlier one.
    pub fn first_output(&mut self, now: Duration, history: &mut History) {
        for engine in history.last_engines().to_vec() {
            self.update(now, engine, |breaker| breaker.record_work(now));
            self.confirm(now, history, engine);
        }
    }

    /// Records the end of an attempt. Returns the ending to report to the scheduler.
    #[expect(clippy::needless_pass_by_value, reason = "an attempt ends only once")]
    pub fn end(
        &mut self,
        now: Duration,
        history: &mut History,
        attempt: Attempt,
        outcome: Outcome,
    ) -> Ending {
        let engine = attempt.engine;
        self.update(now, engine, |breaker| {
            breaker.open_attempts -= 1;
            if attempt.is_trial {
                breaker.open_trials -= 1;
            }
            if outcome == Outcome::Served {
                breaker.record_success(now, history.flow);
            }
        });
        match outcome {
            Outcome::Served => {
                self.confirm(now, history, engine);
                history.forget(engine);
                Ending::Served
            }
            Outcome::Cancelled => {
                history.unsettled = None;
                history.forget(engine);
                Ending::Cancelled
            }
            Outcome::Failed { failure, may_retry } => {
                let breaker = self.engines.get(&engine);
                let may_reject_everything =
                    breaker.is_some_and(|breaker| breaker.may_reject_everything(now, history.flow));
                self.record_failure(now, history, &attempt, failure);
                let is_first = history.failures_at_engines() == 1;
                // A retry cannot confirm a rejection by a prefill/decode pair, because either of
                // its engines may be the cause.
                let may_be_confirmed = may_retry && attempt.blame == Blame::Own;
                if failure == Failure::Rejected && is_first && !may_be_confirmed {
                    history.unsettled = None;
                    self.record_lone_rejection(now, engine, history.flow);
                }
                let is_lone = !may_retry && history.unsettled.is_some();
                let is_suspect = match failure {
                    Failure::NotSent | Failure::Left => return Ending::Failed,
                    Failure::TimedOut => false,
                    Failure::Refused => true,
                    Failure::Rejected => {
                        is_first && (may_reject_everything || self.has_confirmed_error(engine))
                    }
                    Failure::Error | Failure::Broken => is_lone || self.has_confirmed_error(engine),
                };
                // Report a failure to the scheduler only if a peer is clean for this flow.
                // Otherwise a client whose requests fail everywhere would make the scheduler move
                // other clients' conversations off this engine.
                if is_suspect && self.has_clean_peer(engine, history.flow) {
                    Ending::Failed
                } else {
                    Ending::Cancelled
                }
            }
        }
    }

    /// Returns the candidates at which the request may be retried after its newest attempt has
    /// failed, or `None` if it may not be retried.
    ///
    /// This method changes no state, so it can also be called while that attempt is still open.
    /// Call [`pay`](Self::pay) if the retry is sent.
    #[must_use]
    pub fn retry_targets(
        &self,
        history: &History,
        after: Failure,
        candidates: &[EngineKey],
    ) -> Option<RetryTargets> {
        if !history.allows_retry(after, &self.rules) {
            return None;
        }
        // After `Left` (abandoning a hung engine), an engine that fails or makes no progress is no
        // better than the one where the request still waits. After `Rejected`, it is no better than
        // returning the rejection, which is probably correct.
        let needs_working_engine = matches!(after, Failure::Left | Failure::Rejected);
        // A paused engine will serve the request later. During a pause, only engines that fail
        // requests still respond, so they would otherwise receive every retry.
        let will_resume =
            |breaker: &Breaker| !needs_working_engine && breaker.is_paused(&self.rules);
        let mut targets: Vec<(EngineKey, &Breaker)> = self
            .known(candidates)
            .filter(|(engine, _)| !history.has_tried(*engine))
            .filter(|(_, breaker)| breaker.is_in_service() || will_resume(breaker))
            .collect();
        let is_fit = |breaker: &Breaker| {
            let works = breaker.takes_requests() && !breaker.silence.is_silent(&self.rules);
            works || will_resume(breaker)
        };
        // Retry at an unfit engine only if the client would otherwise get an error.
        if needs_working_engine || any_responder(&targets, is_fit) {
            targets.retain(|(_, breaker)| is_fit(breaker));
        }
        let is_clean = |breaker: &Breaker| breaker.is_clean_for(history.flow);
        let mut is_free = after == Failure::NotSent;
        if !is_free && any_responder(&targets, is_clean) {
            targets.retain(|(_, breaker)| is_clean(breaker));
            is_free = true;
        }
        // Prefer engines without recent errors. An engine that fails all new requests still
        // finishes older responses, and each of those makes it look clean.
        let recently = self
            .ticked_at
            .unwrap_or_default()
            .saturating_sub(COMPARISON_TIME);
        let has_no_recent_error = |breaker: &Breaker| breaker.error_at < Some(recently);
        if any_responder(&targets, has_no_recent_error) {
            targets.retain(|(_, breaker)| has_no_recent_error(breaker));
        }
        // A paused engine is the last choice, because it may hang instead.
        if any_responder(&targets, |breaker| !will_resume(breaker)) {
            targets.retain(|(_, breaker)| !will_resume(breaker));
        }
        let group = self.groups.get(&history.group);
        let has_token = group.is_some_and(|group| group.retry_tokens >= 1.0);
        if targets.is_empty() || !(is_free || has_token) {
            return None;
        }
        let engines = targets.into_iter().map(|(engine, _)| engine).collect();
        Some(RetryTargets { engines, is_free })
    }

    /// Charges a retry to the budget, which does not drop below zero.
    pub fn pay(&mut self, history: &History, targets: &RetryTargets) {
        if !targets.is_free
            && let Some(group) = self.groups.get_mut(&history.group)
        {
            group.retry_tokens = (group.retry_tokens - 1.0).max(0.0);
        }
    }

    /// Records that the request has no further attempt.
    pub fn finish(&mut self, now: Duration, mut history: History) {
        if let Some(error) = history.unsettled.take_if(|error| error.is_rejection) {
            self.record_lone_rejection(now, error.engine, history.flow);
        }
        if let Some(error) = &mut history.unsettled {
            // Count the error as a failed trial of a half-open engine only if all peers are clean
            // for this flow. A client whose requests fail everywhere must not get the engine
            // ejected again.
            let mut peers = self.peers_in_service(error.engine);
            error.is_trial = error.is_trial && peers.all(|peer| peer.is_clean_for(history.flow));
        }
        self.settle(now, &mut history, Evidence::Lone);
    }

    fn record_failure(
        &mut self,
        now: Duration,
        history: &mut History,
        attempt: &Attempt,
        failure: Failure,
    ) {
        let Attempt {
            engine,
            blame,
            is_trial,
        } = *attempt;
        let is_first = history.failures_at_engines() == 0;
        history.record_failure(engine, failure);
        if failure != Failure::NotSent {
            history.unsettled = None;
        }
        self.update(now, engine, |breaker| {
            match failure {
                Failure::NotSent | Failure::Left | Failure::TimedOut => return,
                Failure::Rejected => {}
                Failure::Refused => breaker.failed_flows.insert(history.flow),
                Failure::Error | Failure::Broken => {
                    breaker.failed_flows.insert(history.flow);
                    breaker.error_at = Some(now);
                    breaker.probing.is_wanted = true;
                }
            }
            if failure != Failure::Refused && is_first && blame == Blame::Own {
                history.unsettled = Some(UnsettledError {
                    engine,
                    run: breaker.run.number,
                    is_trial,
                    is_rejection: failure == Failure::Rejected,
                });
            }
        });
    }

    fn record_lone_rejection(&mut self, now: Duration, engine: EngineKey, flow: FlowId) {
        self.update(now, engine, |breaker| breaker.rejected_flows.insert(flow));
        self.actions.push(Action::Rejected(engine));
    }

    /// Confirms the request's earlier error, because the engine `working` has now made progress on
    /// the same request.
    fn confirm(&mut self, now: Duration, history: &mut History, working: EngineKey) {
        let Some(error) = history.unsettled else {
            return;
        };
        let responds = |engine| {
            self.engines
                .get(&engine)
                .is_some_and(|breaker| breaker.peers.responds)
        };
        // A success at a prefill engine does not confirm the error of an engine that generates
        // responses: the request may fail only during generation.
        if responds(working) || !responds(error.engine) {
            self.settle(now, history, Evidence::Confirmed);
        }
    }

    fn settle(&mut self, now: Duration, history: &mut History, evidence: Evidence) {
        if let Some(error) = history.unsettled.take() {
            self.update(now, error.engine, |breaker| {
                breaker.settle(now, error, evidence, history.flow);
            });
            if error.is_rejection {
                self.actions.push(Action::Rejected(error.engine));
            }
        }
    }

    fn has_confirmed_error(&self, engine: EngineKey) -> bool {
        let breaker = self.engines.get(&engine);
        breaker.is_some_and(|breaker| breaker.run.has_confirmed_error())
    }

    fn has_clean_peer(&self, engine: EngineKey, flow: FlowId) -> bool {
        self.peers_in_service(engine)
            .any(|peer| peer.is_clean_for(flow) && peer.rejected_flows.is_at_most_one_besides(flow))
    }
}

/// Returns true if any target passes `test`. Ignores prefill engines if any target generates
/// responses, because prefill engines alone cannot serve a request.
fn any_responder(targets: &[(EngineKey, &Breaker)], test: impl Fn(&Breaker) -> bool) -> bool {
    let has_responder = targets.iter().any(|(_, breaker)| breaker.peers.responds);
    targets
        .iter()
        .any(|(_, breaker)| breaker.peers.responds == has_responder && test(breaker))
}
