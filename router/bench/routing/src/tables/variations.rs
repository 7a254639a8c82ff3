//! The scheduler against least requests, under loads and conditions that no seed draws.
//!
//! The load is a share of what least requests can serve, so hits alone do not decide.

use std::ops::RangeInclusive;

use kvindex_bench_output::Results;

use super::scenarios::Ratios;
use super::{Bench, highest};
use crate::figures::geometric_mean;
use crate::generator::variation::Variation;
use crate::generator::{Draft, Generator};
use crate::setup::{Peer, Routing};

/// The scheduler is clearly worse if one of its two mean times is above this ratio.
const CLEARLY_WORSE: f64 = 1.2;

/// One seed with one variation.
pub(crate) struct Varied {
    seed: u64,
    pub(crate) description: String,
    pub(crate) ratios: Ratios,
}

impl Varied {
    /// `draft` was drawn with the variation.
    pub(crate) fn measure(bench: &Bench, draft: &Draft, variation: Variation) -> Self {
        let key = format!("{} capacity of least requests", draft.key());
        let capacity = bench
            .cache
            .number_or_else(&key, || draft.measure_capacity(&mut [Peer::LeastRequests]));
        let mut scenario = draft.scenario(variation.level_factor() * draft.load_share * capacity);
        variation.change_scenario(&mut scenario);
        let key = format!("{} {}", draft.key(), variation.name);
        let plain = bench.run_peer(&key, &scenario, Peer::LeastRequests);
        Self {
            seed: draft.seed,
            description: format!("{}: {}", variation.name, draft.describe()),
            ratios: Ratios::new(&scenario.figures(Routing::Scheduler), &[plain]),
        }
    }
}

/// Lays each variation over the seeds, and names the scheduler's `worst` scenarios.
pub fn compare(
    bench: &Bench,
    generator: Generator<'_>,
    variations: &[Variation],
    seeds: RangeInclusive<u64>,
    worst: usize,
) -> Results {
    let mut results = Results::default();
    let mut all = Vec::new();
    for &variation in variations {
        let runs = bench.measure_seeds(
            generator.with_variation(variation),
            seeds.clone(),
            |draft| Varied::measure(bench, &draft, variation),
        );
        let ratios = || runs.iter().map(|run| run.ratios);
        let row = results.row("variations").set("variation", variation.name);
        let mut set_spread = |column: &str, ratio: fn(Ratios) -> f64| {
            row.set(column, geometric_mean(ratios().map(ratio)))
                .set(&format!("{column} (worst)"), highest(ratios().map(ratio)));
        };
        set_spread("mean TTFT", |ratios| ratios.mean);
        set_spread("p99 TTFT", |ratios| ratios.p99);
        set_spread("time to the end", |ratios| ratios.to_end);
        set_spread("completed", |ratios| ratios.completed);
        let lost = ratios().filter(|ratios| ratios.worse_mean() > CLEARLY_WORSE);
        row.set("lost", lost.count()).set("of", runs.len());
        all.extend(runs);
    }
    all.sort_by(|one, other| {
        let worse_mean = |run: &Varied| run.ratios.worse_mean();
        worse_mean(other).total_cmp(&worse_mean(one))
    });
    for run in all.iter().take(worst) {
        results
            .row("worst variations")
            .set("seed", run.seed)
            .set("mean TTFT", run.ratios.mean)
            .set("p99 TTFT", run.ratios.p99)
            .set("time to the end", run.ratios.to_end)
            .set("scenario", run.description.as_str());
    }
    results
}
