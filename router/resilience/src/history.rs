//! The attempts of one request, and how many more it may have.

use crate::errors::UnsettledError;
use crate::{Blame, EngineKey, Failure, GroupId, Rules};
use kvindex_scheduler::FlowId;

/// Maximum number of failed attempts per request. Bounds the time spent on engines that accept no
/// connections.
const MAX_ATTEMPTS: usize = 5;
/// Maximum number of failed attempts that reach an engine. If three engines are full, the others
/// probably are too.
const MAX_SENT_ATTEMPTS: usize = 3;

/// The attempts of one request. Created by [`Breakers::arrive`](crate::Breakers::arrive), and
/// consumed by [`Breakers::finish`](crate::Breakers::finish).
#[derive(Debug)]
pub struct History {
    pub(crate) group: GroupId,
    pub(crate) flow: FlowId,
    /// The calls that are open or have failed, oldest first.
    calls: Vec<Call>,
    pub(crate) unsettled: Option<UnsettledError>,
}

/// One attempt, or the two attempts at the engines of a prefill/decode pair behind a sidecar or
/// proxy.
#[derive(Debug)]
struct Call {
    engines: Vec<EngineKey>,
    blame: Blame,
    failure: Option<Failure>,
}

impl History {
    pub(crate) fn new(group: GroupId, flow: FlowId) -> Self {
        Self {
            group,
            flow,
            calls: Vec::new(),
            unsettled: None,
        }
    }

    pub(crate) fn record_begin(&mut self, engine: EngineKey, blame: Blame) {
        if let Some(call) = self.calls.last_mut()
            && blame == Blame::Shared
            && call.blame == Blame::Shared
            && call.failure.is_none()
        {
            call.engines.push(engine);
            return;
        }
        self.calls.push(Call {
            engines: vec![engine],
            blame,
            failure: None,
        });
    }

    pub(crate) fn record_failure(&mut self, engine: EngineKey, failure: Failure) {
        if let Some(call) = self.last_call_to(engine) {
            call.failure = Some(failure);
        }
    }

    /// Removes an attempt that did not fail, so that a prefill engine can serve the request again
    /// after its decode engine fails.
    pub(crate) fn forget(&mut self, engine: EngineKey) {
        if let Some(call) = self.last_call_to(engine) {
            call.engines.retain(|called| *called != engine);
        }
        self.calls.retain(|call| !call.engines.is_empty());
    }

    fn last_call_to(&mut self, engine: EngineKey) -> Option<&mut Call> {
        let mut calls = self.calls.iter_mut();
        calls.rfind(|call| call.engines.contains(&engine))
    }

    pub(crate) fn has_tried(&self, engine: EngineKey) -> bool {
        self.calls.iter().any(|call| call.engines.contains(&engine))
    }

    /// Returns the engines of the newest call.
    pub(crate) fn last_engines(&self) -> &[EngineKey] {
        self.calls.last().map_or(&[], |call| &call.engines)
    }

    /// Returns the number of calls that have reached an engine and failed there.
    pub(crate) fn failures_at_engines(&self) -> usize {
        let failures = self.calls.iter().filter_map(|call| call.failure);
        failures
            .filter(|failure| *failure != Failure::NotSent)
            .count()
    }

    /// Returns true if another attempt may follow when the newest call ends, or has ended, with
    /// `last`.
    pub(crate) fn allows_retry(&self, last: Failure, rules: &Rules) -> bool {
        let earlier = &self.calls[..self.calls.len().saturating_sub(1)];
        let mut failures: Vec<Failure> = earlier.iter().filter_map(|call| call.failure).collect();
        failures.push(last);
        if last == Failure::TimedOut || failures.len() >= MAX_ATTEMPTS {
            return false;
        }
        failures.retain(|failure| *failure != Failure::NotSent);
        if failures.len() >= MAX_SENT_ATTEMPTS {
            return false;
        }
        let first_harm = failures
            .iter()
            .position(|failure| failure.may_be_caused_by_request());
        first_harm.is_none_or(|position| {
            let engines_since = failures.len() - position - 1;
            engines_since < usize::from(rules.engines_after_harm)
        })
    }
}
