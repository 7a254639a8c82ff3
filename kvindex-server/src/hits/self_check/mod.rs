//! The rules of the *self-check*, which finds an index that runs but does not help.
//!
//! Routers fail open, so such an index causes no error. The engines' own counters are an
//! independent witness: queries should find what engines reuse (`reuse.rs`), and events should
//! announce what they compute (`stalls.rs`). `failed_queries.rs` counts the queries that reach no
//! model at all. No rule needs route reports, and each stays quiet if its evidence is ambiguous.
//!
//! `api/self_check.rs` collects the evidence of all nodes, and publishes the verdict.

mod failed_queries;
mod reuse;
#[cfg(test)]
mod self_check_test;
mod stalls;

use kvindex_core::WorkerId;
use kvindex_traffic::{QuerySums, StepRing, TokenSums, Window};

use super::HitFinding;
pub(crate) use failed_queries::{FailedQueries, QueryFailure};
pub(super) use stalls::StallWatch;

/// Maximum number of workers or models that a finding names.
const MAX_NAMES: usize = 5;

/// What a node has seen of one model's engines.
#[derive(Debug, Clone, Default)]
pub(crate) struct EngineEvidence {
    /// The prompt tokens of all engines, and the reused ones that the index should know.
    pub(super) tokens: StepRing<TokenSums>,
    /// Whether any engine that computes prompts has token counters.
    pub(super) has_counters: bool,
    /// Whether the index should know the blocks of any of those engines.
    pub(super) is_any_indexed: bool,
    /// The workers that compute blocks without announcing them, in order.
    pub(super) stalled: Vec<WorkerId>,
    /// Whether no worker publishes events.
    pub(super) lacks_events: bool,
    /// Whether any worker has published events within the last day.
    pub(super) had_events: bool,
}

/// What all nodes have seen of one model's routers.
#[derive(Debug, Clone, Default)]
pub(crate) struct RouterEvidence {
    pub(crate) queries: StepRing<QuerySums>,
    /// Whether a router has reported requests. Callers of `Schedule` send no other queries, and
    /// their prompts are checked by these reports.
    pub(crate) has_reports: bool,
}

/// The result of the self-check for one model.
#[derive(Debug, Clone, Default)]
pub(crate) struct ModelVerdict {
    pub(crate) findings: Vec<HitFinding>,
    /// Why queries were not compared with the engines, if they were not.
    pub(crate) not_checked: Option<&'static str>,
}

impl ModelVerdict {
    pub(crate) fn new(routers: &RouterEvidence, engines: &EngineEvidence, window: Window) -> Self {
        let mut verdict = Self::default();
        let has_queries = routers.queries.within(window).next().is_some();
        if !has_queries && !routers.has_reports {
            verdict.not_checked = Some("No router has queried this model in the last 10 minutes.");
        } else if engines.lacks_events {
            verdict.not_checked = Some("The engines publish no KV events.");
            verdict
                .findings
                .extend(engines.had_events.then(events_stopped));
        } else if !engines.has_counters {
            verdict.not_checked = Some(
                "The engines' token counters are missing. Give each worker an address, let the nodes read its \
                 /metrics, and start SGLang with --enable-metrics.",
            );
        } else if !engines.is_any_indexed {
            verdict.not_checked =
                Some("No engine's event streams are all `live`. See `kvindex workers`.");
        } else if has_queries {
            match reuse::compare(&routers.queries, &engines.tokens, window) {
                Ok(mismatch) => verdict.findings.extend(mismatch),
                Err(reason) => verdict.not_checked = Some(reason),
            }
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
