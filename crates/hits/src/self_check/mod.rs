//! The rules of the *self-check*, which finds an index that runs but does not help.
//!
//! Routers fail open, so such an index causes no error. But engines should store the prompts that
//! routers query (`../prompt_checks.rs`, `mismatch.rs`) once these have left their queues
//! (`../engines/queues.rs`), and announce what they compute (`stalls.rs`). `failed_queries.rs`
//! counts the queries that cannot match, and `stopped_queries.rs` notices when none arrive any
//! more. No rule needs route reports. If the evidence fits two causes, a finding names both.
//!
//! `api/self_check.rs` collects the evidence of all nodes, and publishes the verdict.
//!
//! # Limits
//!
//! - Without route reports, a mismatch raises no alarm unless it affects nearly all prompts. If
//!   nine of ten queried requests never reach an engine while the engines serve others, that raises
//!   it too.
//! - A prefix is not checked in a `Schedule` call, where it is often an estimate, or for a hybrid
//!   model. Neither is a prompt of fewer than two blocks.
//! - The node does not see a router's own queue, or that of an engine without metrics. If such a
//!   queue jumps from nothing to more than a minute, its prompts count as missing until the first
//!   of them is stored. The node also assumes that engines start their requests in order. While one
//!   engine's queue takes several minutes, only reports give a verdict.
//! - An engine does not store a prompt again that it has cached. So a prompt counts as missing if
//!   the index has missed its blocks and cannot recover them, such as a fixed health probe after a
//!   node's restart.
//! - A router with sticky sessions that gets no new session for two minutes raises
//!   `queries_stopped`. That alarm pauses whenever the engines' work falls by a quarter, so with
//!   light traffic its alert may not fire. A node that restarts forgets that queries were steady.
//! - A wrong model name or token is only a warning unless it affects most of a tenant's queries.
//! - An engine's counters cover all ranks at its address, so a stalled rank is hidden by the events
//!   of another.

mod failed_queries;
mod mismatch;
#[cfg(test)]
mod self_check_test;
mod stalls;
mod stopped_queries;

use kvindex_core::WorkerId;
use kvindex_traffic::{MAX_MINUTES, StepRing, TimeStep, Window};

use super::HitFinding;
use super::keys::step_at;
pub use crate::prompt_checks::{CheckResult, CheckSums};
pub use failed_queries::{FailedQueries, FailureSum, QueryFailure};
pub(super) use stalls::StallWatch;
use stopped_queries::SteadyLoad;

/// Maximum number of workers or models that a finding names.
const MAX_NAMES: usize = 5;

/// What a model's engines have done in some time.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct EngineWork {
    /// Prompt tokens by the engines' counters.
    pub(super) prompt_tokens: u64,
    /// Blocks that the engines have stored on their devices.
    pub(super) stored_blocks: u64,
    /// The highest share of streams with *trouble*: the index may have lacked their new blocks.
    pub(super) troubled_streams: f64,
    /// Whether most of these were recovering missed prefixes.
    pub(super) is_recovering: bool,
}

impl EngineWork {
    pub(super) fn merge(&mut self, other: Self) {
        self.prompt_tokens = self.prompt_tokens.saturating_add(other.prompt_tokens);
        self.stored_blocks += other.stored_blocks;
        self.troubled_streams = self.troubled_streams.max(other.troubled_streams);
        self.is_recovering |= other.is_recovering;
    }
}

/// What a node has seen of one model's engines.
#[derive(Debug, Clone, Default)]
pub struct EngineEvidence {
    pub(super) work: StepRing<EngineWork>,
    /// Whether any engine that computes prompts has token counters.
    pub(super) has_counters: bool,
    /// The earliest arrival time of a request that may still wait in an engine's queue.
    pub(super) queued_since_ms: Option<u64>,
    /// The workers that compute blocks without announcing them, in order.
    pub(super) stalled: Vec<WorkerId>,
    /// Whether no worker publishes events.
    pub(super) lacks_events: bool,
    /// Whether any worker has published events within the last day.
    pub(super) had_events: bool,
}

impl EngineEvidence {
    fn work_within(&self, window: Window) -> EngineWork {
        let mut sum = EngineWork::default();
        self.work
            .within(window)
            .for_each(|(_, work)| sum.merge(*work));
        sum
    }
}

/// What all nodes have seen of one model's routers.
#[derive(Debug, Clone, Default)]
pub struct RouterEvidence {
    /// The number of `Match` queries, also in dialects.
    pub matches: StepRing<u64>,
    pub checks: StepRing<CheckSums>,
    /// The time of the last `Schedule` call, which may have had no prompt.
    pub last_scheduled_ms: u64,
    /// Whether routers may have queried without being counted here: a node did not respond, or most
    /// queries fail.
    pub is_incomplete: bool,
}

impl RouterEvidence {
    fn queries_in(&self, step: TimeStep) -> u64 {
        let scheduled = self.checks.get(step).map_or(0.0, |sums| sums.scheduled);
        self.matches.get(step).unwrap_or(&0) + scheduled.round() as u64
    }

    fn queries(&self, window: Window) -> u64 {
        window.steps().map(|step| self.queries_in(step)).sum()
    }

    /// Returns the number of queries in a window from a step on, including `Schedule` calls.
    pub fn queries_since(&self, first: TimeStep, window: Window) -> u64 {
        let steps = window.steps().filter(|step| *step >= first);
        steps.map(|step| self.queries_in(step)).sum()
    }

    fn has_calls(&self, window: Window) -> bool {
        self.queries(window) > 0 || self.last_scheduled_ms >= window.start_ms().max(1)
    }
}

/// The result of the self-check for one model.
#[derive(Debug, Clone, Default)]
pub struct ModelVerdict {
    pub findings: Vec<HitFinding>,
    /// Why the queried prompts were not checked, if they were not.
    pub not_checked: Option<&'static str>,
    /// How many of the checked prompts no engine has stored, as sentences, if that is no finding.
    pub missing_prompts: Option<String>,
    /// Kept for the next verdict, because the evidence covers only some minutes.
    steady_load: Option<SteadyLoad>,
}

impl ModelVerdict {
    fn not_checked(reason: &'static str) -> Self {
        Self {
            not_checked: Some(reason),
            ..Self::default()
        }
    }

    /// Returns the verdict that follows `self`.
    pub fn next(&self, routers: &RouterEvidence, engines: &EngineEvidence, now_ms: u64) -> Self {
        let window = Window::ending_with(step_at(now_ms), MAX_MINUTES);
        let mut verdict = if !routers.has_calls(window) {
            Self::not_checked("No router has queried this model in the last 10 minutes.")
        } else if engines.lacks_events {
            Self {
                findings: engines
                    .had_events
                    .then(events_stopped)
                    .into_iter()
                    .collect(),
                ..Self::not_checked("The engines publish no KV events.")
            }
        } else {
            mismatch::judge(routers, engines, window, now_ms)
        };
        verdict.steady_load = SteadyLoad::update(self.steady_load, routers, engines, now_ms);
        if let Some(load) = verdict.steady_load.filter(|_| !routers.is_incomplete) {
            verdict
                .findings
                .extend(load.finding(routers, engines, now_ms));
        }
        verdict.findings.extend(stalls::finding(&engines.stalled));
        verdict
    }
}

fn events_stopped() -> HitFinding {
    HitFinding {
        cause: "events_stopped",
        is_alarm: true,
        message: "Routers query this model, but its engines no longer publish KV events, so every match is 0.".into(),
        remedy: "A rollout has probably dropped --kv-events-config. `kvindex doctor` prints the engine command.",
    }
}

/// Lists the first few names, and counts the others.
fn some_names(names: &[impl ToString]) -> String {
    let shown: Vec<_> = names
        .iter()
        .take(MAX_NAMES)
        .map(ToString::to_string)
        .collect();
    match names.len() - shown.len() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}
