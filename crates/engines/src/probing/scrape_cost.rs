//! Estimates how long an engine's API server works on one scrape of its metrics.
//!
//! That server also streams all responses. vLLM keeps a series for each combination of adapters
//! that it has ever run, so its page can grow until one scrape takes most of a second.
//!
//! All readers together get a tenth of the server's time. Each reader therefore waits for a
//! multiple of the cost:
//!
//! | reader | readers of one engine | share of each |
//! |---|---|---|
//! | the scheduling node | 1 | 1/12 |
//! | a node that asks for the engine's description | up to 5 | 1/300 |
//! | a router or picker, only while no node reads the page | up to 4 | 1/40 |

use std::time::Duration;

/// A program that reads an engine's metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScrapeReader {
    /// The node that schedules the engine's model.
    SchedulingNode,
    /// Any node, as a part of the engine's description.
    Description,
    /// A router or a picker.
    Gateway,
}

impl ScrapeReader {
    /// Returns the shortest interval between this reader's scrapes, if each takes `cost`.
    #[must_use]
    pub fn min_interval(self, cost: Duration) -> Duration {
        cost.saturating_mul(match self {
            Self::SchedulingNode => 12,
            Self::Description => 300,
            Self::Gateway => 40,
        })
    }
}

/// The durations of the last three scrapes of one endpoint.
#[derive(Debug, Clone, Copy, Default)]
pub struct ScrapeCost([Duration; 3]);

impl ScrapeCost {
    /// Records the duration of a scrape to which the engine responded.
    pub fn record(&mut self, took: Duration) {
        self.0.rotate_right(1);
        self.0[0] = took;
    }

    /// Returns the shortest of the durations. A longer one also contains a wait for the engine's
    /// other work.
    #[must_use]
    pub fn estimate(&self) -> Duration {
        self.0.into_iter().min().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_slowness_counts_as_cost() {
        let mut cost = ScrapeCost::default();
        let estimates = [5, 5, 5, 2_000, 900, 700, 800, 6].map(|millis| {
            cost.record(Duration::from_millis(millis));
            cost.estimate().as_millis()
        });
        assert_eq!(estimates, [0, 0, 5, 5, 5, 700, 700, 6]);
    }

    #[test]
    fn all_readers_together_take_a_tenth() {
        let cost = Duration::from_secs(1);
        let share = |reader: ScrapeReader| cost.div_duration_f64(reader.min_interval(cost));
        let nodes = share(ScrapeReader::SchedulingNode) + 5.0 * share(ScrapeReader::Description);
        assert!(nodes < 0.1001, "{nodes}");
        assert!(4.0 * share(ScrapeReader::Gateway) < 0.1001);
    }
}
