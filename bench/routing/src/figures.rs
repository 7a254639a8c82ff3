//! Summary of a run.

/// The times and tokens of one request.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Served {
    pub(crate) came_s: f64,
    pub(crate) first_token_s: f64,
    pub(crate) finished_s: f64,
    pub(crate) tokens: u64,
    /// Prompt tokens that the engine had cached.
    pub(crate) saved: u64,
    pub(crate) output: u64,
}

/// Figures of a run. Times are in seconds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Figures {
    /// Mean time to first token.
    pub mean: f64,
    /// Its 90th percentile.
    pub p90: f64,
    /// Its 99th percentile.
    pub p99: f64,
    /// Its maximum.
    pub longest: f64,
    /// Mean time for each further token.
    pub per_token: f64,
    /// Requests per second.
    pub rate: f64,
    /// Share of the prompt tokens that were cached.
    pub hit_rate: f64,
}

impl Figures {
    /// A run whose queues grow without end.
    pub const OVERLOADED: Self = {
        let never = f64::INFINITY;
        Self {
            mean: never,
            p90: never,
            p99: never,
            longest: never,
            per_token: never,
            rate: 0.0,
            hit_rate: 0.0,
        }
    };

    pub(crate) fn of(served: &[Served]) -> Self {
        let mut times = Vec::from_iter(served.iter().map(|it| it.first_token_s - it.came_s));
        times.sort_unstable_by(f64::total_cmp);
        let arrivals = || served.iter().map(|it| it.came_s);
        // A very short answer says little about the time between tokens.
        let answers = served.iter().filter(|it| it.output > 8);
        Self {
            mean: mean(times.iter().copied()),
            p90: quantile(&times, 0.9),
            p99: quantile(&times, 0.99),
            longest: quantile(&times, 1.0),
            per_token: mean(
                answers.map(|it| (it.finished_s - it.first_token_s) / (it.output - 1) as f64),
            ),
            rate: served.len() as f64
                / (arrivals().fold(0.0, f64::max) - arrivals().fold(f64::INFINITY, f64::min)),
            hit_rate: mean(served.iter().map(|it| it.saved as f64))
                / mean(served.iter().map(|it| it.tokens as f64)),
        }
    }

    /// Returns the mean of each figure.
    #[must_use]
    pub fn mean_of(runs: &[Self]) -> Self {
        let of = |figure: fn(&Self) -> f64| mean(runs.iter().map(figure));
        Self {
            mean: of(|it| it.mean),
            p90: of(|it| it.p90),
            p99: of(|it| it.p99),
            longest: of(|it| it.longest),
            per_token: of(|it| it.per_token),
            rate: of(|it| it.rate),
            hit_rate: of(|it| it.hit_rate),
        }
    }

    /// Returns true if the run's rate counts as goodput.
    #[must_use]
    pub fn is_good(&self) -> bool {
        self.p90 <= 5.0 && self.p99 <= 30.0 && self.longest <= 120.0 && self.per_token <= 0.1
    }
}

fn mean(values: impl Iterator<Item = f64>) -> f64 {
    let (sum, count) = values.fold((0.0, 0), |(sum, count), value| (sum + value, count + 1));
    sum / f64::from(count.max(1))
}

/// Returns the smallest of the sorted values that at least this share of all values does not exceed.
fn quantile(sorted: &[f64], share: f64) -> f64 {
    let rank = (share * sorted.len() as f64).ceil() as usize;
    sorted
        .get(rank.saturating_sub(1))
        .copied()
        .unwrap_or(f64::NAN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_match_values_computed_by_hand() {
        let served = |number: u32| {
            let came_s = f64::from(number);
            Served {
                came_s,
                first_token_s: 2.0 * came_s,
                finished_s: 2.0 * came_s + 5.0,
                tokens: 1000,
                saved: 250,
                output: 11,
            }
        };
        let expected = Figures {
            mean: 50.5,
            p90: 90.0,
            p99: 99.0,
            longest: 100.0,
            per_token: 0.5,
            rate: 100.0 / 99.0,
            hit_rate: 0.25,
        };
        assert_eq!(
            Figures::of(&Vec::from_iter((1..=100).map(served))),
            expected
        );
    }
}
