//! Decides whether the conversations exceed the caches by enough to hold some back.
//!
//! Near the capacity, an engine that evicts a context now and then does more than one that keeps room free. So admission
//! begins only when evictions take a real share of the engines' time. It then ends these evictions, so from there on the
//! held conversations are the evidence. If only a few are held, admission ends again.
//!
//! The scheduler's list of contexts only suspects an eviction, because an engine may have tiers
//! whose size it does not report. A response's `cached_tokens` confirm or refute the suspicion.
//! Without them, the engines' counters bound it. For example, turns add 10,000 new tokens and are
//! suspected to have lost 200,000. If the engines have computed 60,000, a quarter of the suspected
//! loss counts. Without usage and counters, all of it counts.

use std::time::Duration;

/// Time constant of the moving sums.
const DECAY_TIME: Duration = Duration::from_secs(60);
/// Pressure is high if engines spend this share of their time on evicted contexts, or if the held contexts would fill this
/// share of the caches. Parts of both add up.
const LOST_TIME_SHARE: f64 = 0.5;
const HELD_SHARE: f64 = 0.4;

/// Exponentially decaying sums. Times are in seconds of one engine.
#[derive(Debug, Default)]
pub(super) struct Pressure {
    evidence: f64,
    observed: f64,
    /// The losses that only the engines' counters can confirm.
    suspected_seconds: f64,
    suspected_tokens: f64,
    /// The tokens that the engines have computed, less the new tokens of their conversations.
    recomputed_tokens: f64,
}

impl Pressure {
    pub(super) fn is_high(&self) -> bool {
        let confirmed_share = self.recomputed_tokens / self.suspected_tokens.max(1.0);
        let confirmed_seconds = confirmed_share.clamp(0.0, 1.0) * self.suspected_seconds;
        self.evidence + confirmed_seconds / LOST_TIME_SHARE > self.observed
    }

    pub(super) fn record_suspected_loss(&mut self, tokens: u32, prefill_seconds: f64) {
        self.suspected_tokens += f64::from(tokens);
        self.suspected_seconds += prefill_seconds;
    }

    pub(super) fn record_computed_tokens(&mut self, tokens: u64) {
        self.recomputed_tokens += tokens as f64;
    }

    pub(super) fn record_new_tokens(&mut self, tokens: u32) {
        self.recomputed_tokens -= f64::from(tokens);
    }

    /// Drops the work of a time in which no contexts were tracked.
    pub(super) fn forget_computed_tokens(&mut self) {
        self.recomputed_tokens = 0.0;
    }

    /// Records a turn whose context was evicted, and takes `prefill_seconds` to compute again.
    pub(super) fn record_loss(&mut self, prefill_seconds: f64) {
        self.evidence += prefill_seconds / LOST_TIME_SHARE;
    }

    /// Lets `elapsed` pass at this many engines. The held contexts would fill `held_caches` of their caches.
    pub(super) fn update(&mut self, elapsed: Duration, engines: u32, held_caches: f64) {
        let left = (-elapsed.div_duration_f64(DECAY_TIME)).exp();
        let seconds = elapsed.as_secs_f64();
        self.evidence = left * self.evidence + seconds * held_caches / HELD_SHARE;
        self.observed = left * self.observed + seconds * f64::from(engines);
        self.suspected_seconds *= left;
        self.suspected_tokens *= left;
        self.recomputed_tokens *= left;
    }
}
