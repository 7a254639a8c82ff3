//! Aggregates pull statistics across all models, and formats them for the screen. In a *pull*, an
//! engine fetches a cached prefix from another engine (the *source*) instead of computing it.

use kvindex_client::v1;
use kvindex_traffic::time_text;
use serde::Serialize;

use super::format::count;
use crate::printable;

/// Pull totals across all models, cumulative since each scheduler started.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(super) struct PullTotals {
    done: u64,
    slow: u64,
    failed: u64,
    unknown: u64,
    pulled_tokens: u64,
    /// Estimated mean duration of a pull, or `None` if no pull was timed.
    mean_ms: Option<f64>,
    /// Workers that are temporarily not used as sources, because a pull from them failed or was
    /// slow.
    in_cooldown: Vec<String>,
}

impl PullTotals {
    /// Sums the pulls of all models. Returns `None` if no model has engines with the peer-to-peer
    /// cache tier that pulls need.
    pub(super) fn from_models(models: &[v1::ModelSchedule]) -> Option<Self> {
        let all: Vec<_> = models
            .iter()
            .filter_map(|model| model.pulls.as_ref())
            .collect();
        if all.is_empty() {
            return None;
        }
        let mut totals = Self::default();
        let mut timed = 0;
        let mut total_ms = 0.0;
        for pulls in all {
            totals.done += pulls.done;
            totals.slow += pulls.slow;
            totals.failed += pulls.failed;
            totals.unknown += pulls.unknown;
            totals.pulled_tokens += pulls.pulled_tokens;
            timed += pulls.timed;
            total_ms += pulls.total_ms;
        }
        totals.mean_ms = (timed > 0).then(|| total_ms / timed as f64);
        for engine in models.iter().flat_map(|model| &model.engines) {
            if engine.peer.is_some_and(|peer| peer.cooldown_ms.is_some()) {
                totals.in_cooldown.push(engine.worker_id.clone());
            }
        }
        // A worker is listed once per data-parallel rank. These entries are adjacent, so `dedup`
        // needs no sort.
        totals.in_cooldown.dedup();
        Some(totals)
    }

    /// Returns a line about the counts, and one about sources in cooldown if there are any.
    pub(super) fn lines(&self) -> Vec<String> {
        let mut parts = vec![
            format!("{} done", count(self.done)),
            format!("{} failed", count(self.failed)),
        ];
        for (pulls, outcome) in [(self.slow, "slow"), (self.unknown, "unknown")] {
            if pulls > 0 {
                parts.push(format!("{} {outcome}", count(pulls)));
            }
        }
        let outcomes = parts.join(", ");
        let tokens = count(self.pulled_tokens);
        let time = match self.mean_ms {
            Some(_) => format!("   about {} each", time_text(self.mean_ms)),
            None => String::new(),
        };
        let mut lines = vec![format!("{outcomes}   {tokens} tokens{time}")];
        if !self.in_cooldown.is_empty() {
            let names = self.in_cooldown.join(", ");
            lines.push(format!("sources in cooldown: {}", printable::name(&names)));
        }
        lines
    }
}
