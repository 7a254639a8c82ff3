//! The record of one attempt's routing decision.

use kvindex_scheduler::Plan;
use std::time::{Duration, Instant};

use super::Coverage;
use crate::headers::HeaderList;

/// One routing decision. Per-engine values refer to the engine that computes the prompt. Lengths
/// are in tokens.
#[derive(Debug)]
pub(crate) struct PickRecord {
    pub(crate) at: Instant,
    /// Time from the request's arrival to the pick, excluding the time in the queue.
    pub(crate) took: Duration,
    pub(crate) waited: Duration,
    /// The plan, with each engine identified by its address.
    pub(crate) plan: Plan<String>,
    pub(crate) worker: String,
    pub(crate) reason: &'static str,
    pub(crate) outcome: Coverage,
    pub(crate) tokens: u64,
    pub(crate) matched: u64,
    pub(crate) best_match: u64,
    pub(crate) queued: u64,
}

impl PickRecord {
    /// Returns the response headers that explain the pick.
    pub(crate) fn headers(&self) -> HeaderList {
        let mut headers = vec![
            ("x-kvindex-endpoint", self.plan.first().clone()),
            ("x-kvindex-worker", self.worker.clone()),
            ("x-kvindex-reason", self.reason.into()),
            ("x-kvindex-outcome", self.outcome.name().into()),
            (
                "x-kvindex-outcome-reason",
                self.outcome.reason().unwrap_or_default().into(),
            ),
            (
                "x-kvindex-unknown",
                self.outcome.unknown().unwrap_or_default().into(),
            ),
            ("x-kvindex-prompt-tokens", self.tokens.to_string()),
            ("x-kvindex-matched-tokens", self.matched.to_string()),
            ("x-kvindex-queued-tokens", self.queued.to_string()),
            ("x-kvindex-waited-ms", self.waited.as_millis().to_string()),
        ];
        headers.extend(self.steps().map(|steps| ("x-kvindex-plan", steps)));
        headers.extend(
            self.pull_tokens()
                .map(|tokens| ("x-kvindex-pull-tokens", tokens.to_string())),
        );
        headers.retain(|(_, value)| !value.is_empty());
        headers
    }

    /// Returns the address of the engine that computes the prompt, if another one decodes.
    pub(crate) fn prefill_of_pair(&self) -> Option<&str> {
        self.plan.is_pair().then_some(self.plan.first().as_str())
    }

    /// Returns a text such as `pull 10.0.0.7:8000, serve 10.0.0.8:8000`; `None` if the plan has
    /// only one step.
    pub(crate) fn steps(&self) -> Option<String> {
        if !self.plan.is_pair() && self.plan.pull().is_none() {
            return None;
        }
        let steps = self.plan.steps();
        let texts = steps.map(|step| format!("{} {}", step.name(), step.engine()));
        Some(texts.into_iter().collect::<Vec<_>>().join(", "))
    }

    /// Returns the number of tokens that the plan pulls, if it has a pull.
    pub(crate) fn pull_tokens(&self) -> Option<u32> {
        self.plan.pull().map(|pull| pull.tokens)
    }
}
