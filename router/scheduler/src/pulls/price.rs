//! Learns the *price* of a pull, which is the time that an engine needs to fetch a cached prefix
//! from a peer: `fixed + per_token × tokens`.
//!
//! Each timed pull scales the price part of the way towards the measured duration. The two terms
//! share the adjustment in proportion to their parts of the pull's price, so short pulls mostly
//! update `fixed`, and long ones `per_token`.
//!
//! For example, the price of 50,000 tokens starts at 5 s, which assumes a slow link. The first such
//! pull takes 2 s, and a first sample counts in full. The second counts half, and later ones less,
//! down to a tenth.
//!
//! A price that is too high stops all pulls, and nothing would correct it. So a pull that seems to
//! lose time is still planned now and then, as a *trial*. Trials may lose 2 % of the time that the
//! requests need anyway. Until the first sample, one pull at a time is also tried if it would gain
//! time on a fast link.
//!
//! The budget for trials grows with the traffic and not with the clock, so that trials cost a quiet
//! fleet no larger share than a busy one.

use std::time::Duration;

/// Priors in seconds per pull and per token. The latter is for a dense model of about 30 B
/// parameters at 20 Gbit/s. Too low a prior would start many slow pulls before the first one ends.
const FIXED_PRIOR: f64 = 0.03;
const PER_TOKEN_PRIOR: f64 = 100e-6;
/// Seconds per token at 100 Gbit/s, for the same model as `PER_TOKEN_PRIOR`.
const PER_TOKEN_ON_FAST_LINK: f64 = 20e-6;
/// Bounds on the fixed and per-token times, in seconds. A few samples suffice to recover from
/// either bound.
const MIN_FIXED: f64 = 0.001;
const MAX_FIXED: f64 = 2.0;
const MIN_PER_TOKEN: f64 = 0.1e-6;
const MAX_PER_TOKEN: f64 = 0.01;
/// Samples are clamped to within this factor of the price, to limit the effect of a false one.
const MAX_ERROR: f64 = 4.0;
/// Bounds on the weight of the current price, relative to a new sample.
const MIN_WEIGHT: f64 = 1.0;
const MAX_WEIGHT: f64 = 9.0;
/// Time constant of the decay of the price's weight, so that infrequent samples such as trials
/// count more.
const DECAY_TIME: Duration = Duration::from_secs(120);
/// The share of the requests' own prefill time that trials may lose.
const TRIAL_SHARE: f64 = 0.02;

#[derive(Debug)]
pub(crate) struct Price {
    fixed: f64,
    per_token: f64,
    weight: f64,
    /// When the price was last updated. `None` before the first sample.
    sampled_at: Option<Duration>,
    /// Maximum expected loss in seconds that is acceptable for the next trial pull.
    trial_budget: f64,
}

/// Bounds on a pull's duration in seconds. The exact value is unknown, because the request also had
/// other, uncertain delays.
#[derive(Debug, Clone, Copy)]
pub(super) struct TimeRange {
    pub(super) least: f64,
    pub(super) most: f64,
}

impl Default for Price {
    fn default() -> Self {
        Self {
            fixed: FIXED_PRIOR,
            per_token: PER_TOKEN_PRIOR,
            weight: MIN_WEIGHT,
            sampled_at: None,
            trial_budget: 0.0,
        }
    }
}

impl Price {
    /// Returns the seconds until pulled tokens are on the GPU, if the links are free.
    pub(crate) fn seconds(&self, tokens: u32) -> f64 {
        self.fixed + self.link_seconds(tokens)
    }

    /// Returns the seconds for which a pull occupies the links.
    pub(super) fn link_seconds(&self, tokens: u32) -> f64 {
        self.per_token * f64::from(tokens)
    }

    pub(super) fn trial_budget(&self) -> f64 {
        self.trial_budget
    }

    /// Returns the seconds by which the price would be too high on a fast link; 0 once a pull has
    /// been timed.
    pub(super) fn benefit_of_doubt(&self, tokens: u32) -> f64 {
        match self.sampled_at {
            None => (PER_TOKEN_PRIOR - PER_TOKEN_ON_FAST_LINK) * f64::from(tokens),
            Some(_) => 0.0,
        }
    }

    /// Adds `TRIAL_SHARE` of a request's prefill time to the trial budget. Called for requests
    /// whose prefix some engine holds in host memory, from where it could be pulled.
    pub(crate) fn earn_trial(&mut self, prefill_seconds: f64) {
        self.trial_budget += TRIAL_SHARE * prefill_seconds;
    }

    /// Resets the trial budget when a pull is planned. That pull yields a sample, so no trial is
    /// needed for now.
    pub(super) fn spend_trial(&mut self) {
        self.trial_budget = 0.0;
    }

    /// Learns from a pull. Returns its most likely duration in seconds: the value in `range`
    /// closest to the price.
    pub(super) fn record(&mut self, now: Duration, tokens: u32, range: TimeRange) -> f64 {
        let expected = self.seconds(tokens);
        if (range.least..=range.most).contains(&expected) {
            self.sampled_at.get_or_insert(now);
            return expected;
        }
        let measured = expected.max(range.least).min(range.most).max(MIN_FIXED);
        let weight = self.sampled_at.map_or(0.0, |sampled_at| {
            let age = now.saturating_sub(sampled_at);
            MIN_WEIGHT.max(self.weight * (-age.div_duration_f64(DECAY_TIME)).exp())
        });
        self.weight = MAX_WEIGHT.min(weight + 1.0);
        self.sampled_at = Some(now);

        let error = (measured / expected).clamp(1.0 / MAX_ERROR, MAX_ERROR);
        let step = error.ln() / (weight + 1.0);
        let fixed_share = self.fixed / expected;
        let token_share = 1.0 - fixed_share;
        // Normalize by the sum of the squared shares, so that the price of this pull moves by the
        // whole `step`, regardless of how the step is split between the two terms.
        let squares = fixed_share * fixed_share + token_share * token_share;
        let factor = |share: f64| (step * share / squares).exp();
        self.fixed = (self.fixed * factor(fixed_share)).clamp(MIN_FIXED, MAX_FIXED);
        self.per_token = (self.per_token * factor(token_share)).clamp(MIN_PER_TOKEN, MAX_PER_TOKEN);
        measured
    }
}
