//! Decides whether the conversations exceed the caches by enough to hold some back.
//!
//! Near the capacity, an engine that evicts a context now and then does more than one that keeps room free. So admission
//! begins only when evictions take a real share of the engines' time. It then ends these evictions, so from there on the
//! held conversations are the evidence. If only a few are held, admission ends again.

use std::time::Duration;

/// The time in which an observation loses two thirds of its weight.
const MEMORY: Duration = Duration::from_secs(60);
/// Pressure is high if engines spend this share of their time on evicted contexts, or if the held contexts would fill this
/// share of the caches. Parts of both add up.
const LOST_TIME_SHARE: f64 = 0.5;
const HELD_SHARE: f64 = 0.4;

/// Both sums are recent ones, in seconds of one engine.
#[derive(Debug, Default)]
pub(super) struct Pressure {
    evidence: f64,
    observed: f64,
}

impl Pressure {
    pub(super) fn is_high(&self) -> bool {
        self.evidence > self.observed
    }

    /// Records a turn whose context was evicted, and takes `prefill_seconds` to compute again.
    pub(super) fn record_loss(&mut self, prefill_seconds: f64) {
        self.evidence += prefill_seconds / LOST_TIME_SHARE;
    }

    /// Lets `elapsed` pass at this many engines. The held contexts would fill `held_caches` of their caches.
    pub(super) fn update(&mut self, elapsed: Duration, engines: u32, held_caches: f64) {
        let left = (-elapsed.div_duration_f64(MEMORY)).exp();
        let seconds = elapsed.as_secs_f64();
        self.evidence = left * self.evidence + seconds * held_caches / HELD_SHARE;
        self.observed = left * self.observed + seconds * f64::from(engines);
    }
}
