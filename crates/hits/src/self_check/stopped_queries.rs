//! Detects routers that have lost the index. They fail open, so only their silence shows it.

use kvindex_traffic::Window;

use super::{EngineEvidence, RouterEvidence};
use crate::keys::step_at;
use crate::{HitFinding, RETENTION_MS};

/// Time without a query or a `Schedule` call for the alarm. It outlasts a queue of a minute.
const SILENT_MINUTES: u32 = 2;
/// Queries are *steady* if this time has so many, in so many time steps. A batch is not steady.
const MIN_QUERIES: u64 = 30;
const MIN_STEPS: usize = 5;
/// Steady queries are forgotten if only a few follow for this long.
const FADING_MS: u64 = 300_000;
/// Share of their earlier work that the engines must still do. A router that fails open leaves
/// nearly all of it, unlike a batch job that outlasts the users.
const MIN_WORK_SHARE: f64 = 0.75;

/// The engines' work in [`SILENT_MINUTES`] at the last time when queries were steady.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SteadyLoad {
    at_ms: u64,
    prompt_tokens: f64,
    stored_blocks: f64,
}

impl SteadyLoad {
    /// Returns the load to remember after `previous`.
    pub(super) fn update(
        previous: Option<Self>,
        routers: &RouterEvidence,
        engines: &EngineEvidence,
        now_ms: u64,
    ) -> Option<Self> {
        let window = Window::ending_with(step_at(now_ms), SILENT_MINUTES);
        let queries = routers.queries(window);
        let steps = window.steps().filter(|step| routers.queries_in(*step) > 0);
        let is_queried_now = routers.queries_in(step_at(now_ms)) > 0;
        if is_queried_now && queries >= MIN_QUERIES && steps.count() >= MIN_STEPS {
            return Some(Self::measure(engines, now_ms));
        }
        let lifetime_ms = if queries > 0 { FADING_MS } else { RETENTION_MS };
        previous.filter(|load| now_ms < load.at_ms + lifetime_ms)
    }

    fn measure(engines: &EngineEvidence, now_ms: u64) -> Self {
        let work = engines.work_within(Window::ending_with(step_at(now_ms), SILENT_MINUTES));
        Self {
            at_ms: now_ms,
            prompt_tokens: work.prompt_tokens as f64,
            stored_blocks: work.stored_blocks as f64,
        }
    }

    /// Returns an alarm if no router calls any more, although the engines keep working.
    pub(super) fn finding(
        self,
        routers: &RouterEvidence,
        engines: &EngineEvidence,
        now_ms: u64,
    ) -> Option<HitFinding> {
        let now = Self::measure(engines, now_ms);
        let (work, earlier_work) = if engines.has_counters {
            (now.prompt_tokens, self.prompt_tokens)
        } else {
            (now.stored_blocks, self.stored_blocks)
        };
        let is_working = work > 0.0 && work >= MIN_WORK_SHARE * earlier_work;
        let has_router = routers.has_calls(Window::ending_with(step_at(now_ms), SILENT_MINUTES));
        (is_working && !has_router).then(|| HitFinding {
            cause: "queries_stopped",
            is_alarm: true,
            message: "Routers have stopped querying this model, but its engines keep serving requests.".into(),
            remedy: "A router that cannot reach the index routes without it. Read its log, and check its address of \
                     the nodes, NetworkPolicies and certificates. A router with sticky sessions may simply have had \
                     no new session to ask about. If you have removed the router, this ends after a day, or when the \
                     nodes restart.",
        })
    }
}
