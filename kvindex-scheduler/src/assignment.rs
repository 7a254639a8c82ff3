//! The result of a choice.

use serde::{Deserialize, Serialize};
use std::time::Duration;

use crate::engine_set::EngineId;
use crate::matches::Cached;
use crate::plan::Plan;

/// What becomes of a new request. [`Scheduler::submit`](crate::Scheduler::submit) returns it.
#[derive(Debug, Clone, PartialEq)]
#[must_use = "the request has reserved an engine, is refused, or waits in the queue"]
pub enum Submission {
    /// The scheduler has decided at once.
    Decided(Decision),
    /// The request waits in the queue. [`Scheduler::dispatch`](crate::Scheduler::dispatch) returns its decision later.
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

/// What becomes of a request that does not wait, or no longer.
///
/// Send a request only if it is `Assigned`, and treat a variant that you do not know as a refusal.
#[derive(Debug, Clone, PartialEq)]
#[must_use = "an assigned request counts as load until it is finished"]
#[non_exhaustive]
pub enum Decision {
    /// Its engines are reserved.
    Assigned(Assignment),
    /// The request is sheddable and would wait long, has reached a deadline at which it is refused,
    /// or is not admitted and cannot wait. Nothing is reserved.
    #[non_exhaustive]
    Refused {
        /// The time after which the engines will probably have less to do.
        retry_after: Duration,
    },
}

/// The engines that are reserved for a request.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Assignment {
    /// The steps. The source of a pull is not reserved.
    pub plan: Plan<Target>,
    /// The next best engines, which are not reserved and pull nothing. A pair has none.
    pub fallbacks: Vec<EngineId>,
    /// The longest match of any candidate, in tokens.
    pub best_match: u32,
    /// Why the prompt goes to its engine.
    pub reason: Reason,
    /// How long the request has waited in the queue, including its [age](crate::Request::with_age).
    pub waited: Duration,
}

/// A chosen engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Target {
    /// The engine.
    pub engine: EngineId,
    /// Its match, with prompts in flight and estimates, and without what it pulls. For the source of a pull, the prefix on
    /// its host tier.
    pub cached: Cached,
    /// Prompt tokens that it had to compute before this request.
    pub backlog_tokens: u64,
}

/// Where a request is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Placement {
    /// The steps.
    pub plan: Plan<EngineId>,
    /// The match at the plan's first engine, without what it pulls.
    pub cached: Cached,
}

impl Placement {
    /// Creates the placement of a request of which nothing is cached.
    #[must_use]
    pub fn new(plan: Plan<EngineId>) -> Self {
        Self {
            plan,
            cached: Cached::default(),
        }
    }

    /// Sets the match at the engine that computes the prompt.
    #[must_use]
    pub fn with_cached(mut self, cached: Cached) -> Self {
        self.cached = cached;
        self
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

    /// Returns what the first engine need not compute.
    pub(crate) fn cached_after_pull(self) -> Cached {
        self.cached.with_pulled(self.plan.pulled_tokens())
    }
}

impl Assignment {
    /// Returns where the request goes.
    #[must_use]
    pub fn placement(&self) -> Placement {
        Placement {
            plan: self.plan.map(|target| target.engine),
            cached: self.plan.first().cached,
        }
    }
}

/// Why a prompt goes to its engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[cfg_attr(test, derive(strum::VariantArray))]
#[strum(serialize_all = "snake_case")]
#[non_exhaustive]
pub enum Reason {
    /// No engine has less to compute or load.
    BestMatch,
    /// The engine with the best match has too much work or too many conversations, or the prefix deserves another copy.
    BestMatchBusy,
    /// The conversation's previous turn went there.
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

    /// Returns one word for answers, logs and metrics.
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
