//! Selects the queries to analyse, with a probability in proportion to their length.
//!
//! A counter holds the number of tokens until the next sample, and each query subtracts its tokens.
//! A query with more tokens than remain is sampled, and refills the counter by whole *steps* (the
//! sampling interval in tokens). The added tokens are the sample's *weight*. So the weights of all
//! samples add up to the tokens of all queries, plus less than a step.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Interval at which the sampling step adapts to the load.
const WINDOW_MS: u64 = 8_000;
/// Target number of samples per window if they are cheap: 16 per second.
const MAX_SAMPLES: usize = 128;
/// Target number of samples per window if they are expensive.
const MIN_SAMPLES: usize = 8;
/// Work budget for analysing the samples of one window. One unit is a visit of one entry in the
/// block history that the hit statistics keep.
const MAX_WORK: usize = 512 << 10;

#[derive(Debug, Default)]
pub(super) struct QuerySampler {
    /// Tokens until the next sample.
    remaining: AtomicU64,
    /// Mean number of tokens between two samples; 0 to sample every query.
    step: AtomicU64,
}

/// The samples since the start of a window.
#[derive(Debug, Default)]
pub(super) struct SamplingWindow {
    start_ms: u64,
    samples: u64,
    tokens: u64,
    /// Estimated number of queries.
    queries: u64,
}

impl SamplingWindow {
    fn starting_at(start_ms: u64) -> Self {
        Self {
            start_ms,
            ..Self::default()
        }
    }
}

impl QuerySampler {
    /// Counts a query. If it is sampled, returns the number of tokens that it represents.
    pub(super) fn sample(&self, tokens: u64) -> Option<u64> {
        let mut weight = 0;
        let count = |remaining: u64| {
            weight = tokens.saturating_sub(remaining);
            if weight > 0 {
                // Randomize the step, so that periodic traffic does not always yield the same
                // sample.
                let step = self.step.load(Relaxed);
                weight = weight.next_multiple_of(1 + step / 2 + fastrand::u64(..=step));
            }
            Some(remaining + weight - tokens)
        };
        self.remaining.fetch_update(Relaxed, Relaxed, count).ok()?;
        (weight > 0).then_some(weight)
    }

    /// Samples every query again if the load has fallen so much that a whole window had no sample.
    pub(super) fn reset_if_idle(&self, window: &mut SamplingWindow, now_ms: u64) {
        if now_ms.abs_diff(window.start_ms) >= 2 * WINDOW_MS {
            self.step.store(0, Relaxed);
            self.remaining.store(0, Relaxed);
            // Reset the window too, or the next sample would derive a step from the past load.
            *window = SamplingWindow::starting_at(now_ms);
        }
    }

    /// Adapts the step after sampling a prompt of `tokens` tokens at a cost of `work`.
    pub(super) fn adapt(
        &self,
        window: &mut SamplingWindow,
        weight: u64,
        tokens: u64,
        work: usize,
        now_ms: u64,
    ) {
        let limit = (MAX_WORK / work.max(1)).clamp(MIN_SAMPLES, MAX_SAMPLES) as u64;
        let elapsed = now_ms.abs_diff(window.start_ms);
        if elapsed >= WINDOW_MS {
            let is_busy = window.queries * WINDOW_MS / elapsed > limit;
            self.step.store(
                if is_busy {
                    window.tokens / limit * WINDOW_MS / elapsed
                } else {
                    0
                },
                Relaxed,
            );
            *window = SamplingWindow::starting_at(now_ms);
        }
        window.samples += 1;
        window.tokens += weight;
        window.queries += (weight / tokens).max(1);
        // In a burst, raise the step at once instead of at the end of the window.
        if window.samples > limit {
            self.step.fetch_max(window.tokens / limit * 2, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sampling_continues_after_the_load_has_fallen() {
        let sampler = QuerySampler::default();
        let mut window = SamplingWindow::default();
        for query in 0..100_000 {
            if let Some(weight) = sampler.sample(1000) {
                sampler.adapt(&mut window, weight, 1000, 8, query / 5);
            }
        }
        sampler.reset_if_idle(&mut window, 20_000);
        assert!(sampler.step.load(Relaxed) > 100_000);
        sampler.reset_if_idle(&mut window, 20_000 + 2 * WINDOW_MS);
        assert_eq!(
            [sampler.sample(10), sampler.sample(20)],
            [Some(10), Some(20)]
        );
    }

    #[test]
    fn few_samples_stand_for_all_tokens_at_any_rate() {
        fastrand::seed(kvindex_testkit::seed());
        for per_s in [2, 100, 5000] {
            let sampler = QuerySampler::default();
            let mut window = SamplingWindow::default();
            let mut asked = [0; 2];
            let mut counted = [0; 2];
            let mut samples = 0;
            for query in 0..100 * per_s {
                let kind = (query % 2) as usize;
                let tokens = [1000, 3000][kind];
                asked[kind] += tokens;
                if let Some(weight) = sampler.sample(tokens) {
                    sampler.adapt(&mut window, weight, tokens, 8, query * 1000 / per_s);
                    counted[kind] += weight;
                    samples += 1;
                }
            }
            let total = asked[0] + asked[1];
            assert_eq!(
                counted[0] + counted[1],
                total + sampler.remaining.load(Relaxed)
            );
            assert!(samples <= 2200, "{per_s} per second: {samples} samples");
            let allowed = if per_s == 2 { 0 } else { total / 25 };
            assert!(
                asked[0].abs_diff(counted[0]) <= allowed,
                "{asked:?} {counted:?}"
            );
        }
    }
}
