//! Finds the steps of a plan by their purpose. A *plan* lists the engines for a request, as steps:
//! pull (fetch a cached prefix from another engine), prefill, decode or serve.

use crate::v1::{
    PlanStep, PullSource, RequestState, ReservedStep, RoutedRequest, ScheduleDecision,
    ScheduleResponse, ScheduledEngine, StepKind,
};

impl StepKind {
    /// Returns true for `prefill` and `serve`. Each plan has exactly one such step.
    #[must_use]
    pub fn computes_prompt(self) -> bool {
        matches!(self, Self::Prefill | Self::Serve)
    }
}

impl ScheduleResponse {
    /// Returns the engine that computes the prompt. The same engine performs the pull, if there is
    /// one. `None` if there is no plan.
    #[must_use]
    pub fn prompt_engine(&self) -> Option<&ScheduledEngine> {
        let mut steps = self.plan.iter();
        let step = steps.find(|step| step.kind().computes_prompt())?;
        step.engine.as_ref()
    }

    /// Returns the engine that generates the response. `None` if there is no plan.
    #[must_use]
    pub fn responding_engine(&self) -> Option<&ScheduledEngine> {
        self.plan.last()?.engine.as_ref()
    }

    /// Returns where the [`prompt_engine`](Self::prompt_engine) fetches a prefix; `None` if the
    /// plan has no pull.
    #[must_use]
    pub fn pull(&self) -> Option<&PullSource> {
        self.plan.first()?.pull.as_ref()
    }
}

impl ReservedStep {
    /// Creates a step without pulled tokens.
    #[must_use]
    pub fn new(kind: StepKind, worker_id: impl Into<String>, dp_rank: u32) -> Self {
        Self {
            kind: kind.into(),
            worker_id: worker_id.into(),
            dp_rank,
            pulled_tokens: 0,
        }
    }
}

impl From<&PlanStep> for ReservedStep {
    fn from(step: &PlanStep) -> Self {
        let engine = step.engine.as_ref();
        Self {
            kind: step.kind,
            worker_id: engine.map_or_else(String::new, |engine| engine.worker_id.clone()),
            dp_rank: engine.map_or(0, |engine| engine.dp_rank),
            pulled_tokens: step.pull.as_ref().map_or(0, |pull| pull.tokens),
        }
    }
}

impl RequestState {
    /// Returns true for `ended`, `cancelled` and `failed`.
    #[must_use]
    pub fn is_end(self) -> bool {
        matches!(self, Self::Ended | Self::Cancelled | Self::Failed)
    }
}

impl RoutedRequest {
    /// Returns the step that computes the prompt; `None` while the request waits in the scheduler's
    /// queue.
    #[must_use]
    pub fn prompt_step(&self) -> Option<&ReservedStep> {
        prompt_step(&self.plan)
    }

    /// Returns the step that names the source of a pull, if there is one.
    #[must_use]
    pub fn pull_step(&self) -> Option<&ReservedStep> {
        pull_step(&self.plan)
    }
}

impl ScheduleDecision {
    /// Returns the step that computes the prompt.
    #[must_use]
    pub fn prompt_step(&self) -> Option<&ReservedStep> {
        prompt_step(&self.plan)
    }

    /// Returns the step that names the source of a pull, if there is one.
    #[must_use]
    pub fn pull_step(&self) -> Option<&ReservedStep> {
        pull_step(&self.plan)
    }
}

fn prompt_step(plan: &[ReservedStep]) -> Option<&ReservedStep> {
    plan.iter().find(|step| step.kind().computes_prompt())
}

fn pull_step(plan: &[ReservedStep]) -> Option<&ReservedStep> {
    plan.iter().find(|step| step.kind() == StepKind::Pull)
}
