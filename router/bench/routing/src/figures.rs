//! Summary of a run.

use std::ops::Range;

/// The times and tokens of one request.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Served {
    pub(crate) request: usize,
    pub(crate) engine: usize,
    pub(crate) came_s: f64,
    pub(crate) first_token_s: f64,
    pub(crate) finished_s: f64,
    pub(crate) tokens: u64,
    /// Prompt tokens that the engine had cached.
    pub(crate) saved: u64,
    pub(crate) output: u64,
    /// Whether its plan has a pull, whatever has become of that.
    pub(crate) has_pull: bool,
}

impl Served {
    pub(crate) fn wait_s(&self) -> f64 {
        self.first_token_s - self.came_s
    }
}

/// What has become of the requests that went through the router.
pub(crate) struct Run {
    pub(crate) served: Vec<Served>,
    /// The requests that have arrived in this time count.
    pub(crate) measured: Range<f64>,
}

impl Run {
    pub(crate) fn measured(&self) -> impl Iterator<Item = &Served> + Clone {
        self.served
            .iter()
            .filter(|served| self.measured.contains(&served.came_s))
    }

    pub(crate) fn figures(&self) -> Figures {
        let waits = sorted(self.measured().map(Served::wait_s));
        let arrivals = self.measured().map(|served| served.came_s);
        let arrivals_s =
            arrivals.clone().fold(0.0, f64::max) - arrivals.fold(f64::INFINITY, f64::min);
        // A very short answer says little about the time between tokens.
        let answers = self.measured().filter(|served| served.output > 8);
        let per_token = |served: &Served| {
            (served.finished_s - served.first_token_s) / (served.output - 1) as f64
        };
        let completed = self
            .served
            .iter()
            .filter(|served| self.measured.contains(&served.finished_s));
        Figures {
            mean: mean(waits.iter().copied()),
            p90: quantile(&waits, 0.9),
            p99: quantile(&waits, 0.99),
            longest: quantile(&waits, 1.0),
            per_token: mean(answers.map(per_token)),
            to_end: mean(
                self.measured()
                    .map(|served| served.finished_s - served.came_s),
            ),
            rate: waits.len() as f64 / arrivals_s,
            completed: completed.count() as f64 / (self.measured.end - self.measured.start),
            hit_rate: mean(self.measured().map(|served| served.saved as f64))
                / mean(self.measured().map(|served| served.tokens as f64)),
        }
    }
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
    /// Mean time to the end of the answer.
    pub to_end: f64,
    /// Requests that arrive in a second.
    pub rate: f64,
    /// Requests that end in a second, while others arrive. It is 0 for a whole trace with
    /// timestamps.
    pub completed: f64,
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
            to_end: never,
            rate: 0.0,
            completed: 0.0,
            hit_rate: 0.0,
        }
    };

    pub(crate) fn to_numbers(self) -> Vec<f64> {
        vec![
            self.mean,
            self.p90,
            self.p99,
            self.longest,
            self.per_token,
            self.to_end,
            self.rate,
            self.completed,
            self.hit_rate,
        ]
    }

    pub(crate) fn from_numbers(numbers: &[f64]) -> Option<Self> {
        let [
            mean,
            p90,
            p99,
            longest,
            per_token,
            to_end,
            rate,
            completed,
            hit_rate,
        ] = numbers.try_into().ok()?;
        Some(Self {
            mean,
            p90,
            p99,
            longest,
            per_token,
            to_end,
            rate,
            completed,
            hit_rate,
        })
    }

    /// Returns the mean of each figure.
    #[must_use]
    pub fn average(runs: &[Self]) -> Self {
        let of = |figure: fn(&Self) -> f64| mean(runs.iter().map(figure));
        Self {
            mean: of(|run| run.mean),
            p90: of(|run| run.p90),
            p99: of(|run| run.p99),
            longest: of(|run| run.longest),
            per_token: of(|run| run.per_token),
            to_end: of(|run| run.to_end),
            rate: of(|run| run.rate),
            completed: of(|run| run.completed),
            hit_rate: of(|run| run.hit_rate),
        }
    }

    /// Returns true if the run's rate counts as goodput.
    #[must_use]
    pub fn is_good(&self) -> bool {
        self.p90 <= 5.0 && self.p99 <= 30.0 && self.longest <= 120.0 && self.per_token <= 0.1
    }
}

pub(crate) fn mean(values: impl Iterator<Item = f64>) -> f64 {
    let (sum, count) = values.fold((0.0, 0), |(sum, count), value| (sum + value, count + 1));
    sum / f64::from(count.max(1))
}

pub(crate) fn geometric_mean(values: impl Iterator<Item = f64>) -> f64 {
    mean(values.map(f64::ln)).exp()
}

pub(crate) fn sorted(values: impl Iterator<Item = f64>) -> Vec<f64> {
    let mut values: Vec<_> = values.into_iter().collect();
    values.sort_unstable_by(f64::total_cmp);
    values
}

/// Returns the smallest of the sorted values that at least this share of all values does not
/// exceed.
pub(crate) fn quantile(sorted: &[f64], share: f64) -> f64 {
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
                ..Served::default()
            }
        };
        let expected = Figures {
            mean: 50.5,
            p90: 90.0,
            p99: 99.0,
            longest: 100.0,
            per_token: 0.5,
            to_end: 55.5,
            rate: 100.0 / 99.0,
            completed: 48.0 / 102.0,
            hit_rate: 0.25,
        };
        let run = Run {
            served: (1..=100).map(served).collect(),
            measured: 0.0..102.0,
        };
        assert_eq!(run.figures(), expected);
        assert_eq!(
            Figures::from_numbers(&expected.to_numbers()),
            Some(expected)
        );
    }
}
