//! The results of scheduling a request.

use serde::{Deserialize, Serialize};
use std::time::Duration;

use crate::engine_set::EngineId;
use crate::matches::Cached;
use crate::plan::Plan;

/// The outcome of submitting a request with [`Scheduler::submit`](crate::Scheduler::submit).
#[derive(Debug, Clone, PartialEq)]
#[must_use = "the request has reserved an engine, is refused, or waits in the queue"]
pub enum Submission {
    /// The scheduler decided immediately.
    Decided(Decision),
    /// The request waits in the queue. [`Scheduler::dispatch`](crate::Scheduler::dispatch) returns
    /// its decision later.
    Waiting,
}

impl Submission {
    /// Returns the decision, or `None` if the request waits.
    #[must_use]
    pub fn decision(self) -> Option<Decision> {
        match self {
            Self::Decided(decision) => Some(decision),
            Self::Waiting => None,
        }
    }
}

/// The scheduler's decision for a request, made immediately or after a wait in the queue.
///
/// Send a request only if it is `Assigned`, and treat a variant that you do not know as a refusal.
#[derive(Debug, Clone, PartialEq)]
#[must_use = "an assigned request counts as load until it is finished"]
pub enum Decision {
    /// The request's engines are reserved.
    Assigned(Assignment),
    /// The request is refused, and nothing is reserved. This happens if it is sheddable (may be
    /// dropped under load) and would wait long, if it has reached a deadline that requires refusal,
    /// or if it may run only once its conversation fits into a cache, but does not fit and cannot
    /// wait.
    Refused {
        /// Estimated time until the engines are less loaded.
        retry_after: Duration,
    },
}

/// The engines that are reserved for a request.
#[derive(Debug, Clone, PartialEq)]
pub struct Assignment {
    /// The steps that serve the request. If an engine pulls (fetches) a cached prefix from another
    /// engine, that source is not reserved.
    pub plan: Plan<Target>,
    /// The next best engines, which are not reserved and pull nothing. Empty for a prefill/decode
    /// pair.
    pub fallbacks: Vec<EngineId>,
    /// The longest match (cached prefix of the prompt) of any candidate engine, in tokens.
    pub best_match: u32,
    /// Why the engine that computes the prompt was chosen.
    pub reason: Reason,
    /// How long the request has waited in the queue, including its [age](crate::Request::age).
    pub waited: Duration,
}

/// A chosen engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Target {
    /// The engine.
    pub engine: EngineId,
    /// How much of the prompt the engine has cached. This includes prefixes shared with its
    /// requests in flight, and estimates where the index has no answer, but excludes pulled tokens.
    /// For the source of a pull, this is the prefix on its host tier (CPU memory).
    pub cached: Cached,
    /// The engine's prefill backlog ahead of this request, in tokens.
    pub backlog_tokens: u64,
}

/// The engines that a request is placed on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Placement {
    /// The steps that serve the request.
    pub plan: Plan<EngineId>,
    /// The match at the plan's first engine, excluding pulled tokens.
    pub cached: Cached,
}

impl Placement {
    /// Creates a placement with no cached tokens.
    #[must_use]
    pub fn new(plan: Plan<EngineId>) -> Self {
        Self {
            plan,
            cached: Cached::default(),
        }
    }

    pub(crate) fn engines(&self) -> impl Iterator<Item = EngineId> {
        self.plan.engines().copied()
    }

    /// Returns the engine that computes the prompt.
    pub(crate) fn first(self) -> EngineId {
        *self.plan.first()
    }

    /// Returns the engine that generates the response.
    pub(crate) fn responder(self) -> EngineId {
        *self.plan.responder()
    }

    /// Returns the first engine's match, including the tokens that it pulls.
    pub(crate) fn cached_after_pull(self) -> Cached {
        self.cached.with_pulled(self.plan.pulled_tokens())
    }
}

impl Assignment {
    /// Returns the request's placement.
    #[must_use]
    pub fn placement(&self) -> Placement {
        Placement {
            plan: self.plan.map(|target| target.engine),
            cached: self.plan.first().cached,
        }
    }
}

/// Why an engine was chosen to compute a prompt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[cfg_attr(test, derive(strum::VariantArray))]
#[strum(serialize_all = "snake_case")]
pub enum Reason {
    /// The engine has the best match: no other engine has less of the prompt to compute or load.
    BestMatch,
    /// Another engine has a better match, but it has too much work or too many conversations, or
    /// the prefix is popular enough to be cached on one more engine.
    BestMatchBusy,
    /// The conversation's previous turn was sent to this engine.
    SameConversation,
    /// See [`Hint::Agreed`](crate::Hint::Agreed).
    ConversationHash,
    /// No engine has a match.
    LeastLoaded,
    /// See [`Policy::Random`](crate::Policy::Random).
    Random,
    /// See [`Policy::RoundRobin`](crate::Policy::RoundRobin).
    RoundRobin,
    /// See [`Policy::LengthBuckets`](crate::Policy::LengthBuckets).
    LengthBucket,
    /// The engine pulls a part of the prompt from another one.
    Pull,
}

impl Reason {
    /// All reasons, in the order of their declaration.
    pub const ALL: &[Self] = &[
        Self::BestMatch,
        Self::BestMatchBusy,
        Self::SameConversation,
        Self::ConversationHash,
        Self::LeastLoaded,
        Self::Random,
        Self::RoundRobin,
        Self::LengthBucket,
        Self::Pull,
    ];

    /// Returns the reason's name in snake case, for responses, logs and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use strum::VariantArray;

    #[test]
    fn list_has_every_variant_in_order() {
        assert_eq!(Reason::ALL, Reason::VARIANTS);
    }
}
