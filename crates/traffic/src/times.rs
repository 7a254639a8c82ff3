//! A histogram of times that takes memory only for the buckets in use.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Resolution of the histogram. With 8, a bucket's midpoint is within 4.5 % of every value in it.
const BUCKETS_PER_DOUBLING: f64 = 8.0;
/// The start of the first bucket, about a microsecond.
const SHORTEST_MS: f64 = 1.0 / 1024.0;

/// A histogram of durations with logarithmic buckets.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct TimeHistogram(BTreeMap<u16, u64>);

impl TimeHistogram {
    pub(crate) fn add(&mut self, time_ms: f64) {
        // The cast saturates at both ends.
        let bucket = ((time_ms / SHORTEST_MS).log2() * BUCKETS_PER_DOUBLING) as u16;
        *self.0.entry(bucket).or_default() += 1;
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for (bucket, count) in &other.0 {
            *self.0.entry(*bucket).or_default() += count;
        }
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.values().sum()
    }

    /// Returns the time that `percent` of all times do not exceed; `None` if there are none.
    pub(crate) fn percentile_ms(&self, percent: u64) -> Option<f64> {
        let rank = (self.count() * percent).div_ceil(100);
        let mut counted = 0;
        for (bucket, count) in &self.0 {
            counted += count;
            if counted >= rank {
                let doublings = (f64::from(*bucket) + 0.5) / BUCKETS_PER_DOUBLING;
                return Some(SHORTEST_MS * doublings.exp2());
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_accurate_to_5_percent_at_every_scale() {
        for unit_ms in [0.002, 0.1, 1.0, 37.0, 30_000.0] {
            let mut halves = [TimeHistogram::default(), TimeHistogram::default()];
            for units in 1..=100_u8 {
                halves[usize::from(units % 2)].add(f64::from(units) * unit_ms);
            }
            let [mut all, odd] = halves;
            all.merge(&odd);
            assert_eq!(all.count(), 100);
            for percent in [1, 50, 95, 100] {
                let ratio = all.percentile_ms(percent).unwrap() / (percent as f64 * unit_ms);
                assert!((ratio - 1.0).abs() < 0.05, "{unit_ms} {percent}: {ratio}");
            }
        }
        assert_eq!(TimeHistogram::default().percentile_ms(50), None);
    }
}
