//! Fleets in which some or all engines publish no KV events: the scheduler against the best peer
//! that needs none.

use std::ops::RangeInclusive;

use kvindex_bench_output::{Results, Row};

use super::scenarios::Ratios;
use super::{Bench, distinct};
use crate::figures::{geometric_mean, quantile, sorted};
use crate::generator::load::SystemPrompts;
use crate::generator::{Draft, Generator};
use crate::scenario::Publishers;
use crate::setup::{Peer, Routing};

/// A fleet that lacks events.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UnseenFleet {
    name: &'static str,
    publishers: Publishers,
    ranks_per_address: usize,
}

pub(crate) const FLEETS: [UnseenFleet; 3] = [
    UnseenFleet {
        name: "no events",
        publishers: Publishers::None,
        ranks_per_address: 1,
    },
    UnseenFleet {
        name: "events at half of the engines",
        publishers: Publishers::FirstHalf,
        ranks_per_address: 1,
    },
    UnseenFleet {
        name: "no events, 4 ranks behind each address",
        publishers: Publishers::None,
        ranks_per_address: 4,
    },
];

const SYSTEM_PROMPTS: [(&str, SystemPrompts); 2] = [
    ("shared", SystemPrompts::OneShared),
    ("none", SystemPrompts::None),
];

/// One seed on one of the fleets.
pub(crate) struct UnseenRun {
    seed: u64,
    fleet: &'static str,
    kind: String,
    pub(crate) description: String,
    pub(crate) ratios: Ratios,
}

impl UnseenRun {
    /// Runs a seed on each fleet. The peers use no events and see each rank, so they are the same
    /// on all of them.
    pub(crate) fn measure(bench: &Bench, draft: &Draft) -> [Self; FLEETS.len()] {
        let mut scenario = bench.scenario(draft);
        scenario.conditions.publishers = Publishers::None;
        let key = format!("{} without events", draft.key());
        let peers = Peer::WITHOUT_EVENTS.map(|peer| bench.run_peer(&key, &scenario, peer));
        FLEETS.map(|fleet| {
            scenario.conditions.publishers = fleet.publishers;
            scenario.conditions.ranks_per_address = fleet.ranks_per_address;
            Self {
                seed: draft.seed,
                fleet: fleet.name,
                kind: draft.kind.clone(),
                description: format!("{}: {}", fleet.name, draft.describe()),
                ratios: Ratios::new(&scenario.figures(Routing::Scheduler), &peers),
            }
        })
    }
}

/// Runs the seeds on each fleet, with and without a shared system prompt, and names the `worst`
/// scenarios.
pub fn compare(
    bench: &Bench,
    generator: Generator<'_>,
    seeds: RangeInclusive<u64>,
    worst: usize,
) -> Results {
    let mut results = Results::default();
    let mut all = Vec::new();
    for (name, prompts) in SYSTEM_PROMPTS {
        let generator = generator.with_system_prompts(prompts);
        let by_seed = bench.measure_seeds(generator, seeds.clone(), |draft| {
            UnseenRun::measure(bench, &draft)
        });
        let runs: Vec<_> = by_seed.into_iter().flatten().collect();
        for fleet in FLEETS {
            let row = results
                .row("fleets")
                .set("fleet", fleet.name)
                .set("system prompt", name);
            set_spread(row, runs.iter().filter(|run| run.fleet == fleet.name));
        }
        all.extend(runs);
    }
    for kind in distinct(all.iter().map(|run| run.kind.as_str())) {
        let row = results.row("kinds").set("scenarios", kind);
        set_spread(row, all.iter().filter(|run| run.kind == kind));
    }
    set_spread(results.row("kinds").set("scenarios", "all"), all.iter());
    all.sort_by(|one, other| other.ratios.mean.total_cmp(&one.ratios.mean));
    for run in all.iter().take(worst) {
        results
            .row("worst seeds")
            .set("seed", run.seed)
            .set("mean TTFT", run.ratios.mean)
            .set("time to the end", run.ratios.to_end)
            .set("scenario", run.description.as_str());
    }
    results
}

fn set_spread<'a>(row: &mut Row, runs: impl Iterator<Item = &'a UnseenRun> + Clone) {
    let means = sorted(runs.clone().map(|run| run.ratios.mean));
    row.set("mean TTFT", quantile(&means, 0.5))
        .set("mean TTFT (p90)", quantile(&means, 0.9))
        .set("mean TTFT (worst)", quantile(&means, 1.0))
        .set(
            "geometric mean time to the end",
            geometric_mean(runs.map(|run| run.ratios.to_end)),
        )
        .set("of", means.len());
}
