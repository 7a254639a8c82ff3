//! Decides whether the conversations' tokens (their *contexts*) exceed the caches by enough to
//! start *admission*, which holds some conversations in the queue until they fit.
//!
//! Near capacity, an engine that occasionally evicts a context achieves more throughput than one
//! that keeps capacity free. So admission starts only when evictions cost a significant share of
//! the engines' time. Admission then prevents those evictions, so the held conversations become the
//! measure of pressure. If only a few are held, admission stops again.
//!
//! The scheduler's list of contexts can only suspect an eviction, because an engine may have tiers
//! whose size it does not report. A response's `cached_tokens` confirms or refutes the suspicion.
//! Without that field, the engines' counters of computed tokens bound the loss. For example, turns
//! add 10,000 new tokens and are suspected to have lost 200,000. If the engines computed 60,000, a
//! quarter of the suspected loss counts. With neither usage nor counters, all of it counts.

use std::time::Duration;

/// Time constant of the moving sums.
const DECAY_TIME: Duration = Duration::from_secs(60);
/// Pressure is high if engines spend `LOST_TIME_SHARE` of their time recomputing evicted contexts,
/// or if the held contexts would fill `HELD_SHARE` of the caches. The two measures add up, so
/// exceeding half of each threshold is also enough.
const LOST_TIME_SHARE: f64 = 0.5;
const HELD_SHARE: f64 = 0.4;

/// Measures cache pressure with exponentially decaying sums. Times are in engine-seconds.
#[derive(Debug, Default)]
pub(super) struct Pressure {
    evidence: f64,
    observed: f64,
    /// Prefill time of the suspected losses that only the engines' counters can confirm.
    suspected_seconds: f64,
    suspected_tokens: f64,
    /// Estimate of the tokens recomputed after evictions: all prompt tokens that the engines
    /// computed, minus those that were new to their conversations.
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

    /// Discards the computed token count after a period in which no contexts were tracked.
    pub(super) fn forget_computed_tokens(&mut self) {
        self.recomputed_tokens = 0.0;
    }

    /// Records a turn whose evicted context takes `prefill_seconds` to recompute.
    pub(super) fn record_loss(&mut self, prefill_seconds: f64) {
        self.evidence += prefill_seconds / LOST_TIME_SHARE;
    }

    /// Advances time by `elapsed` for `engines` engines. `held_caches` is the number of caches that
    /// the held contexts would fill.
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
