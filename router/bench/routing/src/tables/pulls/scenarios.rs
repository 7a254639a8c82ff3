//! Pulls in generated scenarios.

use std::ops::RangeInclusive;

use kvindex_bench_output::{Results, Row};

use super::Outcome;
use crate::figures::{Figures, geometric_mean, mean, quantile, sorted};
use crate::generator::transfers::Transfers;
use crate::generator::{Draft, Generator};
use crate::scenario::Usage;
use crate::setup::Routing;
use crate::tables::{Bench, distinct};

/// Pulls have done harm if the mean time to first token is above this ratio.
const HARM: f64 = 1.1;
/// Each further run of a scenario has this share of the load of the run before. That is too little
/// to matter, but it shifts the arrivals against the engines' steps, and thus changes all later
/// choices.
const LOAD_STEP: f64 = 0.9995;
/// A scenario that seems to show harm is measured again with this many runs. A single burst can
/// decide the mean of one run, which then varies by 20 % without any pull.
const CONFIRMING_RUNS: u16 = 20;

/// One scenario with and without pulls.
pub(crate) struct PullComparison {
    seed: u64,
    kind: String,
    features: Vec<String>,
    pub(crate) description: String,
    pub(crate) with_pulls: Outcome,
    without_pulls: Outcome,
    /// The ratio of the means over [`CONFIRMING_RUNS`]; `None` if the first runs have shown no
    /// harm.
    confirmed_ratio: Option<f64>,
}

impl PullComparison {
    pub(crate) fn measure(bench: &Bench, draft: &Draft, runs: u16) -> Self {
        let transfers = Transfers::draw(draft);
        let level = draft.load_share * bench.capacity(draft);
        let scenario = |run: u16| transfers.scenario(draft, level * LOAD_STEP.powi(run.into()));
        let measure = |routing| Outcome::measure((0..runs).map(scenario), routing);
        Self {
            seed: draft.seed,
            kind: draft.kind.clone(),
            features: features(draft, transfers),
            description: format!("{}; {}", draft.describe(), transfers.describe()),
            with_pulls: measure(Routing::Scheduler),
            without_pulls: measure(Routing::NoPulls),
            confirmed_ratio: None,
        }
    }

    fn measure_and_confirm(bench: &Bench, draft: &Draft, runs: u16) -> Self {
        let mut comparison = Self::measure(bench, draft, runs);
        if comparison.mean_ratio() > HARM {
            let repeated = Self::measure(bench, draft, CONFIRMING_RUNS.max(runs));
            comparison.confirmed_ratio = Some(repeated.mean_ratio());
        }
        comparison
    }

    fn ratio(&self, figure: fn(&Figures) -> f64) -> f64 {
        figure(&self.with_pulls.figures) / figure(&self.without_pulls.figures)
    }

    pub(crate) fn mean_ratio(&self) -> f64 {
        self.ratio(|figures| figures.mean)
    }
}

/// Returns the rows that a scenario belongs to, apart from that of its kind.
fn features(draft: &Draft, transfers: Transfers) -> Vec<String> {
    let mut features = vec![format!("{:3} Gbit/s", transfers.link_gbits)];
    for (name, applies) in [
        ("above 0.95 of the capacity", draft.load_share > 0.95),
        (
            "host tiers below 3 × the cache",
            transfers.host_factor < 3.0,
        ),
        (
            "no cached tokens in responses",
            transfers.usage == Usage::Missing,
        ),
        ("pairs", transfers.prefill_engines > 0),
        ("rolling update", transfers.grace_s.is_some()),
    ] {
        if applies {
            features.push(name.to_owned());
        }
    }
    features
}

/// Runs each seed `runs` times with pulls and without, and names the `worst` scenarios.
pub fn compare(
    bench: &Bench,
    generator: Generator<'_>,
    seeds: RangeInclusive<u64>,
    worst: usize,
    runs: u16,
) -> Results {
    let mut all = bench.measure_seeds(generator, seeds, |draft| {
        PullComparison::measure_and_confirm(bench, &draft, runs)
    });
    all.sort_by(|one, other| other.mean_ratio().total_cmp(&one.mean_ratio()));
    let mut results = Results::default();
    results.conditions.set("runs", runs);
    summarise(&mut results, "all", &all.iter().collect::<Vec<_>>());
    let kinds = distinct(all.iter().map(|comparison| comparison.kind.as_str()));
    let features = all.iter().flat_map(|comparison| &comparison.features);
    for name in kinds
        .into_iter()
        .chain(distinct(features.map(String::as_str)))
    {
        let belongs = |comparison: &&PullComparison| {
            comparison.kind == name || comparison.features.iter().any(|feature| feature == name)
        };
        let members: Vec<_> = all.iter().filter(belongs).collect();
        summarise(&mut results, name.trim_start(), &members);
    }
    for comparison in all.iter().take(worst) {
        results
            .row("worst seeds")
            .set("seed", comparison.seed)
            .set("mean TTFT", comparison.mean_ratio())
            .set("with 20 runs", comparison.confirmed_ratio)
            .set("without pulls, s", comparison.without_pulls.figures.mean)
            .set(
                "time to the end",
                comparison.ratio(|figures| figures.to_end),
            )
            .set("pulls, %", 100.0 * comparison.with_pulls.pull_share)
            .set("scenario", comparison.description.as_str());
    }
    results
}

fn summarise(results: &mut Results, name: &str, members: &[&PullComparison]) {
    let ratios = |figure| sorted(members.iter().map(|comparison| comparison.ratio(figure)));
    let means = ratios(|figures| figures.mean);
    let pull_shares = members
        .iter()
        .map(|comparison| comparison.with_pulls.pull_share);
    let confirmed = members
        .iter()
        .filter_map(|comparison| comparison.confirmed_ratio);
    let row = results.row("kinds").set("scenarios", name);
    set_spread(row, "mean TTFT", &means);
    set_spread(row, "p99 TTFT", &ratios(|figures| figures.p99));
    set_spread(row, "time to the end", &ratios(|figures| figures.to_end));
    row.set("pulls, %", 100.0 * mean(pull_shares))
        .set(
            "above 1.1",
            means.iter().filter(|ratio| **ratio > HARM).count(),
        )
        .set(
            "also with 20 runs",
            confirmed.filter(|ratio| *ratio > HARM).count(),
        )
        .set("of", members.len());
}

fn set_spread(row: &mut Row, column: &str, sorted_ratios: &[f64]) {
    row.set(column, geometric_mean(sorted_ratios.iter().copied()))
        .set(&format!("{column} (best)"), quantile(sorted_ratios, 0.0))
        .set(&format!("{column} (worst)"), quantile(sorted_ratios, 1.0));
}
