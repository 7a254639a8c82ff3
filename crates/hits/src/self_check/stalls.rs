//! Detects an engine that keeps computing whole blocks, while its connected streams deliver nothing.

use kvindex_core::WorkerId;

use super::some_names;
use crate::HitFinding;

/// Blocks that a request may compute without storing one: its last partial block, and the last
/// cached block, which speculative decoding computes again.
const UNANNOUNCED_BLOCKS: f64 = 2.0;
/// Minimum number of scrapes that show unannounced blocks. SGLang counts a prompt at the end of its
/// request, long after its events, so a few such scrapes are normal.
const MIN_SCRAPES: u32 = 10;
/// Minimum time from the first of these scrapes to the last, which outlasts a failover.
const MIN_DURATION_MS: u64 = 30_000;

/// The evidence against one engine since its last event.
#[derive(Debug, Default)]
pub(crate) struct StallWatch {
    scrapes: u32,
    first_ms: u64,
    last_ms: u64,
}

impl StallWatch {
    /// Records a scrape without new events, in which `requests` have computed `blocks`.
    pub(crate) fn record(&mut self, blocks: f64, requests: f64, now_ms: u64) {
        if blocks <= UNANNOUNCED_BLOCKS * requests.max(1.0) {
            return;
        }
        if self.scrapes == 0 {
            self.first_ms = now_ms;
        }
        self.last_ms = now_ms;
        self.scrapes = self.scrapes.saturating_add(1);
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.scrapes >= MIN_SCRAPES && self.last_ms >= self.first_ms + MIN_DURATION_MS
    }
}

pub(super) fn finding(stalled: &[WorkerId]) -> Option<HitFinding> {
    (!stalled.is_empty()).then(|| HitFinding {
        cause: "events_stalled",
        is_alarm: false,
        message: format!(
            "Engines keep computing new blocks, but their connected event streams deliver nothing: {}.",
            some_names(stalled)
        ),
        remedy: "Their matches are outdated. Check with `kvindex workers` that each event endpoint belongs to its \
                 engine. If it does, the engine's publisher has stalled, so restart the engine. If it has never announced \
                 a block, its version may publish no events for this kind of model.",
    })
}
