//! The circuit breaker of one engine. While it is closed, the engine serves. While it is open, the
//! engine is ejected. While it is half-open, the engine gets one *trial* request at a time. A
//! *probe* is the gateway's own test request. An engine is *silent* if requests wait there and it
//! makes no progress. An error is *confirmed* if another engine then serves the request, and *lone*
//! if the request is not retried.
//!
//! | from | event | to |
//! | --- | --- | --- |
//! | closed, half-open | a probe fails, or ends while the errors show a fault | open for errors |
//! | closed, half-open | the engine is silent while a peer works | open as stalled |
//! | open | after a pause, a probe is answered, even with an error status | half-open |
//! | open as stalled | the engine works | closed |
//! | half-open | a request succeeds | closed |
//! | half-open | a confirmed or lone error | open, with a longer pause |

use crate::errors::{Evidence, Flows, Run, Successes, UnsettledError};
use crate::silence::{RankSilence, Silence};
use crate::{Blame, Condition, EjectionReason, GroupId, Presence, Probe, Rules, TICK};
use kvindex_scheduler::FlowId;
use std::collections::BTreeMap;
use std::time::Duration;

/// The longest pause before an ejected engine gets a trial. It bounds the time that a repaired
/// engine stays idle.
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// Identifies the engines that can take each other's requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PeerGroup {
    pub(crate) group: GroupId,
    /// Whether the engines generate responses. False for prefill engines.
    pub(crate) responds: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BreakerState {
    Closed,
    Open {
        since: Duration,
        reason: EjectionReason,
        trial_at: Duration,
    },
    HalfOpen {
        reason: EjectionReason,
    },
}

#[derive(Debug, Default)]
pub(crate) struct Probing {
    /// Whether a probe was requested and has not started yet.
    pub(crate) is_wanted: bool,
    pub(crate) is_open: bool,
    began_at: Option<Duration>,
    pub(crate) last_result: Option<Probe>,
}

#[derive(Debug)]
pub(crate) struct Breaker {
    pub(crate) peers: PeerGroup,
    state: BreakerState,
    /// Ejections since the last success.
    ejections: u32,
    presence: Presence,
    /// The condition that was last reported to the caller.
    pub(crate) condition: Condition,
    pub(crate) open_attempts: usize,
    pub(crate) open_trials: usize,
    pub(crate) probing: Probing,
    pub(crate) run: Run,
    pub(crate) successes: Successes,
    /// The flows (groups of requests with one fair share) whose requests have failed or were
    /// refused since the last success.
    pub(crate) failed_flows: Flows,
    /// The flows whose requests were rejected without a retry since the last success. Their clients
    /// may be at fault, so they do not limit the retries of other requests.
    pub(crate) rejected_flows: Flows,
    pub(crate) error_at: Option<Duration>,
    pub(crate) worked_at: Option<Duration>,
    /// Send time of the oldest request for which the engine was generating a response at the last
    /// tick, the gateway's once-per-second check of all engines.
    pub(crate) answering_since: Option<Duration>,
    pub(crate) silence: Silence,
    pub(crate) rank_silences: BTreeMap<u32, RankSilence>,
}

impl Breaker {
    pub(crate) fn new(peers: PeerGroup) -> Self {
        Self {
            peers,
            state: BreakerState::Closed,
            ejections: 0,
            presence: Presence::Up,
            condition: Condition::Ready,
            open_attempts: 0,
            open_trials: 0,
            probing: Probing::default(),
            run: Run::default(),
            successes: Successes::default(),
            failed_flows: Flows::Empty,
            rejected_flows: Flows::Empty,
            error_at: None,
            worked_at: None,
            answering_since: None,
            silence: Silence::default(),
            rank_silences: BTreeMap::new(),
        }
    }

    pub(crate) fn current_condition(&self, rules: &Rules) -> Condition {
        let is_avoided = self.silence.is_silent(rules)
            && self.silence.probes_prove_nothing()
            && self.silence.is_attributable();
        match (self.presence, self.state) {
            (Presence::Unreachable, _) => Condition::Unreachable,
            (Presence::Asleep, _) => Condition::Asleep,
            (_, BreakerState::Open { since, reason, .. }) => Condition::Open { since, reason },
            (_, BreakerState::HalfOpen { .. }) => Condition::HalfOpen,
            (_, BreakerState::Closed) if is_avoided => Condition::Avoided,
            (_, BreakerState::Closed) => Condition::Ready,
        }
    }

    /// Returns true if the engine is reachable, awake and not ejected for errors or silence.
    pub(crate) fn is_in_service(&self) -> bool {
        self.is_present() && !self.is_open()
    }

    pub(crate) fn is_open(&self) -> bool {
        matches!(self.state, BreakerState::Open { .. })
    }

    /// Returns true if the engine seems to take part in a fleet-wide pause, and has no other fault.
    /// It may be ejected for its silence.
    pub(crate) fn is_paused(&self, rules: &Rules) -> bool {
        let has_errors = matches!(
            self.state,
            BreakerState::Open {
                reason: EjectionReason::Errors,
                ..
            }
        );
        self.is_present() && !has_errors && self.silence.may_be_pause(rules)
    }

    fn is_present(&self) -> bool {
        self.presence == Presence::Up
    }

    /// Returns true if the engine may receive another request.
    pub(crate) fn takes_requests(&self) -> bool {
        match self.condition {
            Condition::Ready => true,
            Condition::HalfOpen => self.open_trials == 0 || self.answering_since.is_some(),
            _ => false,
        }
    }

    /// Returns true if nothing suggests that a request of this flow would fail here.
    pub(crate) fn is_clean_for(&self, flow: FlowId) -> bool {
        self.failed_flows.is_at_most_one_besides(flow)
    }

    /// Returns true if one more rejection from `flow` suggests that the engine rejects every
    /// request. Such an engine looks idle, and would attract requests.
    pub(crate) fn may_reject_everything(&self, now: Duration, flow: FlowId) -> bool {
        if self.rejected_flows == Flows::Empty || self.answering_since.is_some() {
            return false;
        }
        let mut rejected_flows = self.rejected_flows;
        rejected_flows.insert(flow);
        !self.successes.outweigh(now, rejected_flows)
    }

    pub(crate) fn is_half_open(&self) -> bool {
        matches!(self.state, BreakerState::HalfOpen { .. })
    }

    pub(crate) fn set_presence(&mut self, presence: Presence) {
        if presence != self.presence {
            self.presence = presence;
            // Forget the last probe: the engine may have restarted with other options.
            self.probing.last_result = None;
        }
    }

    pub(crate) fn record_work(&mut self, worked_at: Duration) {
        self.worked_at = self.worked_at.max(Some(worked_at));
        self.silence = Silence::default();
        if let BreakerState::Open { reason, .. } | BreakerState::HalfOpen { reason } = self.state
            && reason == EjectionReason::Stalled
        {
            self.state = BreakerState::Closed;
        }
    }

    pub(crate) fn record_success(&mut self, now: Duration, flow: FlowId) {
        self.record_work(now);
        self.successes.record(now, flow);
        self.failed_flows = Flows::Empty;
        self.rejected_flows = Flows::Empty;
        self.run.clear();
        self.probing.is_wanted = false;
        if !self.is_open() {
            self.state = BreakerState::Closed;
            self.ejections = 0;
        }
    }

    pub(crate) fn settle(
        &mut self,
        now: Duration,
        error: UnsettledError,
        evidence: Evidence,
        flow: FlowId,
    ) {
        if error.run != self.run.number {
            return;
        }
        self.failed_flows.insert(flow);
        if error.is_trial && self.is_half_open() {
            self.eject(now, EjectionReason::Errors);
            return;
        }
        self.run.add(now, evidence, flow);
        self.probing.is_wanted = true;
    }

    /// Ejects the engine unless its breaker is open. With each consecutive ejection, the pause
    /// before a trial grows: 0, 1, 3, 7, 15, then 30 s.
    pub(crate) fn eject(&mut self, now: Duration, reason: EjectionReason) {
        if self.is_open() {
            return;
        }
        let pause = Duration::from_secs((1 << self.ejections.min(8)) - 1).min(MAX_PAUSE);
        self.state = BreakerState::Open {
            since: now,
            reason,
            trial_at: now + pause,
        };
        self.ejections = self.ejections.saturating_add(1);
        self.run.clear();
    }

    /// Moves an open breaker to half-open if its pause is over. Called after the engine responds to
    /// a probe.
    pub(crate) fn offer_trial(&mut self, now: Duration, rules: &Rules) {
        let BreakerState::Open {
            reason, trial_at, ..
        } = self.state
        else {
            return;
        };
        // Delay the trial while requests still wait at the silent engine. They already test it, and
        // a trial would reset the silence timers that decide when these requests are abandoned.
        let is_before_deadline = self.silence.in_minority <= rules.abandon_after + TICK
            || self.silence.may_be_prefill(rules);
        let is_being_tested = self.silence.is_silent(rules)
            && self.silence.waiting == Some(Blame::Own)
            && is_before_deadline;
        if now >= trial_at && !is_being_tested {
            self.state = BreakerState::HalfOpen { reason };
            self.silence = Silence::default();
            self.run.clear();
        }
    }

    pub(crate) fn needs_probe(&self, now: Duration, rules: &Rules) -> bool {
        let silence = &self.silence;
        if silence.is_silent(rules) && silence.waiting.is_some() {
            return true;
        }
        if !self.is_present() {
            return false;
        }
        if silence.is_silent(rules) && !silence.probes_prove_nothing() {
            return true;
        }
        match self.state {
            BreakerState::Open { trial_at, .. } => now >= trial_at,
            BreakerState::Closed | BreakerState::HalfOpen { .. } => self.probing.is_wanted,
        }
    }
}

impl Probing {
    /// Returns true if no probe is in flight, and none started within the last tick.
    pub(crate) fn may_begin(&self, now: Duration) -> bool {
        !self.is_open && self.began_at.is_none_or(|began_at| now >= began_at + TICK)
    }

    pub(crate) fn begin(&mut self, now: Duration) {
        self.is_wanted = false;
        self.is_open = true;
        self.began_at = Some(now);
    }
}
