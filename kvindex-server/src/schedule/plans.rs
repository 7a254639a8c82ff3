//! Converts plans between the scheduler's form and the protocol's. A plan lists a request's steps
//! (pull, prefill, decode or serve), each with its engine.

use kvindex_proto::v1;
use kvindex_scheduler::{Plan, Pull, Step};

/// Converts a reservation's steps to a plan; `None` if they do not form a valid plan.
pub(crate) fn reserved_plan(steps: &[v1::ReservedStep]) -> Option<Plan<&v1::ReservedStep>> {
    let steps: Option<Vec<_>> = steps.iter().map(reserved_step).collect();
    Plan::from_steps(steps?).ok()
}

fn reserved_step(step: &v1::ReservedStep) -> Option<Step<&v1::ReservedStep>> {
    match step.kind() {
        v1::StepKind::Pull => Some(Step::Pull(Pull {
            source: step,
            tokens: u32::try_from(step.pulled_tokens).unwrap_or(u32::MAX),
        })),
        v1::StepKind::Prefill => Some(Step::Prefill(step)),
        v1::StepKind::Decode => Some(Step::Decode(step)),
        v1::StepKind::Serve => Some(Step::Serve(step)),
        v1::StepKind::Unspecified => None,
    }
}

/// Returns the protocol's `StepKind` for a step.
pub(super) fn step_kind<E>(step: &Step<E>) -> v1::StepKind {
    match step {
        Step::Pull(_) => v1::StepKind::Pull,
        Step::Prefill(_) => v1::StepKind::Prefill,
        Step::Decode(_) => v1::StepKind::Decode,
        Step::Serve(_) => v1::StepKind::Serve,
    }
}
