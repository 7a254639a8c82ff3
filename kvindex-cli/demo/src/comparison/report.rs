//! The results of a comparison, as a table and as JSON.

use serde::Serialize;
use std::fmt;
use std::time::Duration;

use super::chat::{PromptTotals, TimedAnswer};
use super::{KVINDEX, ROUNDS};
use kvindex_traffic::{NOT_MEASURED, time_text, whole_percent};

/// Critical values of Student's t for a 95 % confidence interval, for 2 to [`ROUNDS`] rounds.
const T_FACTORS: [f64; ROUNDS - 1] = [12.71, 4.30, 3.18];

/// The results of one contestant (a routing method being compared) in one round.
#[derive(Debug)]
pub(super) struct RoundResult {
    pub(super) answers: Vec<anyhow::Result<TimedAnswer>>,
    pub(super) duration: Duration,
    /// Token totals from the engines' counters, which include the requests of other clients.
    pub(super) counted: Option<PromptTotals>,
}

/// The results of a comparison. Its text form is a table, followed by kvindex's ratios in words.
#[derive(Debug, Serialize)]
pub struct ComparisonReport {
    rounds: usize,
    routings: Vec<RoutingFigures>,
    ratios: Vec<RoutingRatios>,
}

/// The statistics of one contestant. Times exclude failed requests, and are `None` if all failed.
#[derive(Debug, Serialize)]
struct RoutingFigures {
    name: String,
    requests: usize,
    failed: usize,
    first_error: Option<String>,
    prompt_tokens: Option<u64>,
    cached_tokens: Option<u64>,
    hit_rate: Option<f64>,
    ttft_mean_ms: Option<f64>,
    ttft_p95_ms: Option<f64>,
    ttft_mean_ms_by_round: Vec<Option<f64>>,
    requests_per_second: f64,
}

/// The ratios of kvindex's results to another contestant's. Omitted if only one round finished, or
/// if requests failed.
#[derive(Debug, Serialize)]
struct RoutingRatios {
    against: String,
    ttft: Ratio,
}

/// The geometric mean of the per-round ratios, with its 95 % confidence interval.
#[derive(Debug, Clone, Copy, Serialize)]
struct Ratio {
    ratio: f64,
    low: f64,
    high: f64,
    /// Whether the interval contains 1, so that the difference is not significant.
    is_within_noise: bool,
}

impl Ratio {
    /// Computes the ratio from per-round values; `None` for fewer than two rounds.
    fn from_rounds(own: &[f64], other: &[f64]) -> Option<Self> {
        let logs: Vec<_> = own
            .iter()
            .zip(other)
            .map(|(own, other)| (own / other).ln())
            .collect();
        let factor = T_FACTORS.get(logs.len().checked_sub(2)?)?;
        let centre = mean(&logs)?;
        let count = logs.len() as f64;
        let squares: f64 = logs.iter().map(|log| (log - centre).powi(2)).sum();
        let margin = factor * (squares / (count - 1.0) / count).sqrt();
        Some(Self {
            ratio: centre.exp(),
            low: (centre - margin).exp(),
            high: (centre + margin).exp(),
            is_within_noise: centre.abs() <= margin,
        })
    }

    /// Returns a text such as `0.55 × (0.48 to 0.63)  lower`.
    fn describe(self) -> String {
        let Self {
            ratio, low, high, ..
        } = self;
        let verdict = if self.is_within_noise {
            "no significant difference"
        } else if ratio < 1.0 {
            "lower"
        } else {
            "higher"
        };
        format!("{ratio:.2} × ({low:.2} to {high:.2})  {verdict}")
    }
}

fn mean(values: &[f64]) -> Option<f64> {
    (!values.is_empty()).then(|| values.iter().sum::<f64>() / values.len() as f64)
}

impl RoundResult {
    fn served(&self) -> impl Iterator<Item = &TimedAnswer> {
        self.answers.iter().flatten()
    }

    fn ttfts_ms(&self) -> Vec<f64> {
        let times = self.served().map(|answer| answer.ttft.as_secs_f64() * 1e3);
        times.collect()
    }
}

/// Returns the token totals from the responses, or from the engines' counters if no response
/// reports cached tokens.
fn prompt_totals(rounds: &[RoundResult]) -> Option<PromptTotals> {
    let served = || rounds.iter().flat_map(RoundResult::served);
    if served().all(|answer| answer.cached_tokens.is_none()) {
        return rounds.iter().map(|round| round.counted).sum();
    }
    // Some engines leave out `cached_tokens` if it is 0.
    let answer_totals = |answer: &TimedAnswer| {
        Some(PromptTotals {
            prompt: answer.prompt_tokens?,
            cached: answer.cached_tokens.unwrap_or(0),
        })
    };
    served().map(answer_totals).sum()
}

impl RoutingFigures {
    fn new(name: &str, rounds: &[RoundResult]) -> Self {
        let answers = || rounds.iter().flat_map(|round| &round.answers);
        let errors = || answers().filter_map(|answer| answer.as_ref().err());
        let mut ttfts: Vec<_> = rounds.iter().flat_map(RoundResult::ttfts_ms).collect();
        ttfts.sort_by(f64::total_cmp);
        let totals = prompt_totals(rounds).filter(|totals| totals.prompt > 0);
        let duration: Duration = rounds.iter().map(|round| round.duration).sum();
        Self {
            name: name.into(),
            requests: answers().count(),
            failed: errors().count(),
            first_error: errors().next().map(|error| format!("{error:#}")),
            prompt_tokens: totals.map(|totals| totals.prompt),
            cached_tokens: totals.map(|totals| totals.cached),
            hit_rate: totals.map(|totals| totals.cached as f64 / totals.prompt as f64),
            ttft_mean_ms: mean(&ttfts),
            ttft_p95_ms: ttfts.get(ttfts.len() * 95 / 100).copied(),
            ttft_mean_ms_by_round: rounds.iter().map(|round| mean(&round.ttfts_ms())).collect(),
            requests_per_second: ttfts.len() as f64 / duration.as_secs_f64(),
        }
    }

    fn round_means(&self) -> Vec<f64> {
        self.ttft_mean_ms_by_round
            .iter()
            .flatten()
            .copied()
            .collect()
    }

    /// Returns the ratios to `other`; `None` if any request failed, because the remaining times
    /// would be misleading.
    fn ratios_to(&self, other: &Self) -> Option<RoutingRatios> {
        if self.failed + other.failed > 0 {
            return None;
        }
        Some(RoutingRatios {
            against: other.name.clone(),
            ttft: Ratio::from_rounds(&self.round_means(), &other.round_means())?,
        })
    }

    fn cells(&self) -> [String; 5] {
        let means = self.round_means().into_iter();
        let lowest = time_text(means.clone().reduce(f64::min));
        let highest = time_text(means.reduce(f64::max));
        [
            self.hit_rate.map_or(NOT_MEASURED.into(), whole_percent),
            time_text(self.ttft_mean_ms),
            format!("{lowest} to {highest}"),
            time_text(self.ttft_p95_ms),
            format!("{:.2}", self.requests_per_second),
        ]
    }
}

impl ComparisonReport {
    /// Creates a report from each contestant's name and round results.
    pub(super) fn new(results: &[(&str, &[RoundResult])]) -> Self {
        let figures = |(name, rounds): &(&str, &[RoundResult])| RoutingFigures::new(name, rounds);
        let routings: Vec<_> = results.iter().map(figures).collect();
        let own = routings.iter().find(|routing| routing.name == KVINDEX);
        let others = routings.iter().filter(|routing| routing.name != KVINDEX);
        Self {
            rounds: results.first().map_or(0, |(_, rounds)| rounds.len()),
            ratios: others.filter_map(|other| own?.ratios_to(other)).collect(),
            routings,
        }
    }

    /// Returns true if a request has failed.
    #[must_use]
    pub fn has_failures(&self) -> bool {
        self.routings.iter().any(|routing| routing.failed > 0)
    }

    /// Returns a table of the tokens computed for two contestants, and a sentence that compares the
    /// second with the first. `None` if the engines did not report token counts.
    pub(super) fn token_counts(&self) -> Option<String> {
        let [other, own] = &self.routings[..] else {
            return None;
        };
        let computed =
            |routing: &RoutingFigures| routing.prompt_tokens?.checked_sub(routing.cached_tokens?);
        let mut lines = vec![" routing      prompt tokens  hit rate  computed tokens".to_owned()];
        for routing in [other, own] {
            lines.push(format!(
                " {:<11}  {:>13}  {:>8}  {:>15}",
                routing.name,
                routing.prompt_tokens?,
                whole_percent(routing.hit_rate?),
                computed(routing)?
            ));
        }
        let ratio = computed(own)? as f64 / computed(other)? as f64;
        let direction = if ratio <= 1.0 { "fewer" } else { "more" };
        lines.push(format!(
            "\nWith {}, the engines computed {} {direction} prompt tokens.",
            own.name,
            whole_percent((1.0 - ratio).abs())
        ));
        Some(lines.join("\n"))
    }

    fn table_lines(&self) -> Vec<String> {
        let names = self.routings.iter().map(|routing| routing.name.len());
        let width = names.max().unwrap_or(0);
        let line = |name: &str, [hits, mean, spread, p95, rate]: [String; 5]| {
            format!(" {name:<width$}  {hits:>8}  {mean:>9}  {spread:>16}  {p95:>8}  {rate:>10}")
        };
        let headings = [
            "hit rate",
            "mean TTFT",
            "in the rounds",
            "p95 TTFT",
            "requests/s",
        ];
        let mut lines = vec![line("routing", headings.map(String::from))];
        lines.extend(
            self.routings
                .iter()
                .map(|routing| line(&routing.name, routing.cells())),
        );
        lines
    }

    fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        for routing in &self.routings {
            if let Some(error) = &routing.first_error {
                let RoutingFigures {
                    name,
                    requests,
                    failed,
                    ..
                } = routing;
                notes.push(format!(
                    "{failed} of {requests} requests through {name} have failed, so its times are not compared.\n\
                     The first error: {error}"
                ));
            }
        }
        let lacks_hit_rate =
            |routing: &RoutingFigures| routing.hit_rate.is_none() && routing.failed == 0;
        if self.routings.iter().any(lacks_hit_rate) {
            notes.push(
                "The engines report their hits neither in responses nor in their metrics.".into(),
            );
        }
        if self.rounds == 1 && !self.has_failures() {
            notes.push("One round does not show whether a difference is noise.".into());
        }
        notes
    }
}

impl fmt::Display for ComparisonReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut paragraphs = vec![self.table_lines().join("\n")];
        for ratios in &self.ratios {
            paragraphs.push(format!(
                "kvindex ÷ {}, with the 95 % interval over {} rounds:\n mean TTFT   {}",
                ratios.against,
                self.rounds,
                ratios.ttft.describe()
            ));
        }
        paragraphs.extend(self.notes());
        f.write_str(&paragraphs.join("\n\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rounds(ttfts_ms: &[u64], cached_tokens: Option<u64>) -> Vec<RoundResult> {
        let round = |ttft_ms: &u64| RoundResult {
            answers: vec![Ok(TimedAnswer {
                ttft: Duration::from_millis(*ttft_ms),
                prompt_tokens: Some(100),
                cached_tokens,
                ..TimedAnswer::default()
            })],
            duration: Duration::from_secs(1),
            counted: Some(PromptTotals {
                prompt: 1000,
                cached: 300,
            }),
        };
        ttfts_ms.iter().map(round).collect()
    }

    fn text(other: &[RoundResult], own: &[RoundResult]) -> String {
        ComparisonReport::new(&[("round robin", other), (KVINDEX, own)]).to_string()
    }

    #[test]
    fn report_has_hits_by_responses_or_else_by_counters() {
        let other = rounds(&[200, 220, 180, 200], None);
        let own = rounds(&[100, 120, 90, 90], Some(80));
        let expected = "
 routing      hit rate  mean TTFT     in the rounds  p95 TTFT  requests/s
 round robin      30 %     200 ms  180 ms to 220 ms    220 ms        1.00
 kvindex          80 %     100 ms   90 ms to 120 ms    120 ms        1.00

kvindex ÷ round robin, with the 95 % interval over 4 rounds:
 mean TTFT   0.50 × (0.44 to 0.56)  lower";
        assert_eq!(format!("\n{}", text(&other, &own)), expected);
    }

    #[test]
    fn equal_contestants_are_called_different_in_about_one_run_of_twenty() {
        let mut random = fastrand::Rng::with_seed(1);
        for count in 2..=ROUNDS {
            let mut noisy = || {
                (0..count)
                    .map(|_| 1.0 + 0.5 * random.f64())
                    .collect::<Vec<_>>()
            };
            let ratios = (0..2000).map(|_| Ratio::from_rounds(&noisy(), &noisy()).unwrap());
            let different = ratios.filter(|ratio| !ratio.is_within_noise).count();
            assert!(
                (60..160).contains(&different),
                "{count} rounds: {different}"
            );
        }
    }

    #[test]
    fn failures_and_a_single_round_give_no_ratio() {
        let mut other = rounds(&[200, 220], Some(0));
        let own = rounds(&[100, 120], Some(0));
        let single = text(&other[..1], &own[..1]);
        assert!(
            single.contains("One round") && !single.contains('÷'),
            "{single}"
        );
        other[1].answers.push(Err(anyhow::anyhow!("status 500")));
        let failed = text(&other, &own);
        assert!(
            failed.contains("1 of 3 requests through round robin"),
            "{failed}"
        );
        assert!(
            failed.ends_with("status 500") && !failed.contains('÷'),
            "{failed}"
        );
    }
}
