//! Four replicas without a node against four of SGLang's policy, which needs no index either.

use std::ops::RangeInclusive;

use kvindex_bench_output::Results;

use super::cells::{Cell, CellOptions};
use super::{Bench, REPLICAS, distinct, time_ratio};
use crate::figures::{Figures, geometric_mean, quantile, sorted};
use crate::generator::{Draft, Generator};
use crate::scenario::Scenario;
use crate::setup::{Peer, Routing};
use crate::trace::Trace;

/// The two policies in one generated scenario.
struct Pair {
    seed: u64,
    kind: String,
    description: String,
    ours: Figures,
    sglang: Figures,
}

impl Pair {
    fn measure(bench: &Bench, draft: &Draft) -> Self {
        let scenario = Scenario {
            replicas: REPLICAS,
            ..bench.scenario(draft)
        };
        Self {
            seed: draft.seed,
            kind: draft.kind.clone(),
            description: draft.describe(),
            ours: scenario.figures(Routing::NoNode),
            sglang: bench.run_peer(&draft.key(), &scenario, Peer::Sglang),
        }
    }

    fn ratio(&self) -> f64 {
        time_ratio(self.ours.mean, self.sglang.mean)
    }
}

/// Adds the comparison in the cells of the traces.
///
/// # Errors
/// Returns an error if a request does not fit into the small cache.
pub fn add_cells(results: &mut Results, bench: &Bench, traces: &[Trace]) -> anyhow::Result<()> {
    let cells = Cell::all(bench, traces, CellOptions::default())?;
    let means = bench.measure_all(&cells, |cell| {
        let cell = cell.loaded().with(|setup| setup.replicas = REPLICAS);
        [
            Routing::NoNode,
            Routing::Peer(Peer::Sglang),
            Routing::Scheduler,
        ]
        .map(|routing| cell.run(routing).mean)
    });
    let mut add_row = |name: String, [ours, sglang, with_node]: [f64; 3]| {
        let row = results.row("cells").set("cell", name);
        row.set("kvindex, s", ours)
            .set("SGLang, s", sglang)
            .set("ratio", ours / sglang)
            .set("kvindex ÷ itself with a node", ours / with_node);
    };
    for (cell, means) in cells.iter().zip(&means) {
        add_row(cell.name(), *means);
    }
    if !cells.is_empty() {
        let overall =
            [0, 1, 2].map(|policy| geometric_mean(means.iter().map(|means| means[policy])));
        add_row("geometric mean".to_owned(), overall);
    }
    Ok(())
}

/// Compares the two in generated scenarios, and names the `worst` ones.
pub fn compare(
    bench: &Bench,
    generator: Generator<'_>,
    seeds: RangeInclusive<u64>,
    worst: usize,
) -> Results {
    let mut pairs = bench.measure_seeds(generator, seeds, |draft| Pair::measure(bench, &draft));
    pairs.sort_by(|one, other| other.ratio().total_cmp(&one.ratio()));
    let mut results = Results::default();
    let kinds = distinct(pairs.iter().map(|pair| pair.kind.as_str()));
    for kind in kinds.into_iter().map(Some).chain([None]) {
        let members = pairs
            .iter()
            .filter(|pair| kind.is_none_or(|kind| pair.kind == kind));
        let ratios = sorted(members.clone().map(Pair::ratio));
        let to_end = members.map(|pair| time_ratio(pair.ours.to_end, pair.sglang.to_end));
        results
            .row("kinds")
            .set("scenarios", kind.unwrap_or("all"))
            .set("mean TTFT", quantile(&ratios, 0.5))
            .set("mean TTFT (p90)", quantile(&ratios, 0.9))
            .set("mean TTFT (worst)", quantile(&ratios, 1.0))
            .set(
                "geometric mean TTFT",
                geometric_mean(ratios.iter().copied()),
            )
            .set("geometric mean time to the end", geometric_mean(to_end))
            .set("of", ratios.len());
    }
    for pair in pairs.iter().take(worst) {
        results
            .row("worst seeds")
            .set("seed", pair.seed)
            .set("mean TTFT", pair.ratio())
            .set("hit rate, %", 100.0 * pair.ours.hit_rate)
            .set("that of SGLang", 100.0 * pair.sglang.hit_rate)
            .set("scenario", pair.description.as_str());
    }
    results
}
