//! Tracks an engine's errors, and decides whether they indicate a fault.
//!
//! An error alone proves nothing, because the request may be its cause. It is *confirmed* if
//! another engine then serves the request, and *lone* if the request has no second attempt. A
//! request that fails twice is neither.
//!
//! A rejection, such as status 400, counts only if it is confirmed. Clients cause many, and must
//! not eject an engine.
//!
//! An engine that rejects every request would look idle, and attract more. So if an engine keeps
//! rejecting requests that have no retry, and generates no answer, the scheduler counts these
//! rejections as failures. The engine then gets fewer requests, but is not ejected.
//!
//! An error causes a probe, and a failed probe ejects the engine. A refused probe shows that the
//! engine is alive. After any other result, the engine is ejected if it has had one of these since
//! its last success:
//!
//! - `CONFIRMED_ERRORS` confirmed errors.
//! - `LONE_ERRORS` lone errors. A peer must recently have served a request, and no peer in service
//!   may have had an error.
//!
//! Ejecting after errors in a row, as Envoy does by default, would let one client eject any engine.
//! A request that two engines reject leaves no mark on either. One prompt that is too long would
//! otherwise leave no clean engine, and so take the retries from other requests.
//!
//! # Limits
//!
//! - Status 404, 429 and 503 eject nothing. The scheduler only avoids an engine for some seconds
//!   after each such refusal.
//! - Without retries, two engines that serve probes and fail all real requests protect each other
//!   from ejection. The scheduler avoids them in the same way.

use crate::EngineKey;
use kvindex_scheduler::FlowId;
use std::time::Duration;

/// Number of consecutive confirmed errors that indicate a fault. A healthy engine can have one or
/// two when a connection is reset.
const CONFIRMED_ERRORS: u32 = 3;
/// Number of consecutive lone errors that indicate a fault. They are weaker evidence, so more are
/// needed.
const LONE_ERRORS: u32 = 10;
/// For this long after an engine has served a request of one flow (a group of requests with one
/// fair share), errors from a single other flow do not count against the engine. This time covers a
/// user's pause between two turns.
const PROTECTION_TIME: Duration = Duration::from_secs(30);

/// A set of flows that only distinguishes none, exactly one, and several.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Flows {
    #[default]
    Empty,
    One(FlowId),
    Several,
}

impl Flows {
    pub(crate) fn insert(&mut self, flow: FlowId) {
        *self = match *self {
            Self::Empty => Self::One(flow),
            Self::One(known) if known == flow => Self::One(flow),
            Self::One(_) | Self::Several => Self::Several,
        };
    }

    /// Returns true if the set is empty, or contains a single flow that is not `flow`.
    pub(crate) fn is_at_most_one_besides(self, flow: FlowId) -> bool {
        self != Self::Several && self != Self::One(flow)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Evidence {
    Confirmed,
    Lone,
}

/// An error that is not yet known to be confirmed or lone.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UnsettledError {
    pub(crate) engine: EngineKey,
    /// The [`Run::number`] when the error occurred. The error is ignored if that run has since been
    /// cleared.
    pub(crate) run: u64,
    pub(crate) is_trial: bool,
    pub(crate) is_rejection: bool,
}

/// An engine's errors since its last success.
#[derive(Debug, Default)]
pub(crate) struct Run {
    pub(crate) number: u64,
    confirmed: u32,
    lone: u32,
    flows: Flows,
    began_at: Option<Duration>,
}

impl Run {
    pub(crate) fn clear(&mut self) {
        *self = Self {
            number: self.number + 1,
            ..Self::default()
        };
    }

    pub(crate) fn add(&mut self, now: Duration, evidence: Evidence, flow: FlowId) {
        self.began_at.get_or_insert(now);
        match evidence {
            Evidence::Confirmed => self.confirmed = self.confirmed.saturating_add(1),
            Evidence::Lone => self.lone = self.lone.saturating_add(1),
        }
        self.flows.insert(flow);
    }

    pub(crate) fn has_confirmed_error(&self) -> bool {
        self.confirmed > 0
    }

    /// Returns the kind of error that has reached its threshold for a fault, if any. Errors from a
    /// single flow are ignored while the engine serves another flow.
    ///
    /// A response can take minutes, so one that is still being generated also counts in the
    /// engine's favour. Meanwhile, confirmed errors are ignored, because they cost only a retry.
    /// Lone errors are ignored too if they come from a single flow, and the response's request was
    /// sent before the first error.
    pub(crate) fn evidence(
        &self,
        now: Duration,
        successes: &Successes,
        answering_since: Option<Duration>,
    ) -> Option<Evidence> {
        if let Some(since) = answering_since
            && matches!(self.flows, Flows::One(_))
            && Some(since) < self.began_at
        {
            return None;
        }
        if successes.outweigh(now, self.flows) {
            return None;
        }
        if self.confirmed >= CONFIRMED_ERRORS && answering_since.is_none() {
            return Some(Evidence::Confirmed);
        }
        (self.lone >= LONE_ERRORS).then_some(Evidence::Lone)
    }
}

/// The times of an engine's latest successes, for the two most recent flows.
#[derive(Debug, Default)]
pub(crate) struct Successes {
    last_flow: FlowId,
    pub(crate) last_at: Option<Duration>,
    /// Time of the last success of a flow other than `last_flow`.
    other_flow_at: Option<Duration>,
}

impl Successes {
    pub(crate) fn record(&mut self, now: Duration, flow: FlowId) {
        self.other_flow_at = self.last_besides(flow);
        self.last_flow = flow;
        self.last_at = Some(now);
    }

    /// Returns true if only one flow has failed, and the engine has recently served another.
    pub(crate) fn outweigh(&self, now: Duration, failed: Flows) -> bool {
        let Flows::One(flow) = failed else {
            return false;
        };
        self.last_besides(flow)
            .is_some_and(|served_at| now < served_at + PROTECTION_TIME)
    }

    fn last_besides(&self, flow: FlowId) -> Option<Duration> {
        if flow == self.last_flow {
            self.other_flow_at
        } else {
            self.last_at
        }
    }
}
