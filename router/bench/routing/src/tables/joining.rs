//! The share of the requests that an engine gets after it has joined a busy fleet.

use std::ops::RangeInclusive;

use kvindex_bench_output::Results;

use super::{Bench, distinct};
use crate::figures::{Served, quantile, sorted};
use crate::generator::{Draft, Generator, JOIN};
use crate::scenario::Member;
use crate::setup::Routing;

/// The load as a share of the capacity without the new engine: the fleet is busy, but not full.
const LOAD_SHARE: f64 = 0.7;
/// The first requests after the engine has joined are this many for each engine.
const FIRST_REQUESTS: usize = 25;
/// The least that the engine should get, in even shares.
const TARGET: f64 = 0.5;

/// The requests of the new engine, in even shares.
pub(crate) struct Joined {
    seed: u64,
    kind: String,
    pub(crate) description: String,
    early_share: f64,
    pub(crate) total_share: f64,
}

impl Joined {
    /// Starts the whole fleet of a seed at once, and later adds an engine that is like its first.
    pub(crate) fn measure(bench: &Bench, mut draft: Draft) -> Self {
        let capacity = bench.capacity(&draft);
        draft.fleet.late_engines = 0;
        draft.load_share = LOAD_SHARE;
        let mut scenario = draft.scenario(LOAD_SHARE * capacity);
        let joins_at_s = JOIN * scenario.traffic.measured.end;
        let new_engine = scenario.fleet.len();
        scenario.fleet.push(Member {
            joins_at_s,
            ..Member::from_start(draft.fleet.spec(0))
        });
        let engines = scenario.fleet.len();
        let run = scenario.run(Routing::Scheduler);
        let mut later: Vec<_> = run
            .measured()
            .filter(|served| served.came_s >= joins_at_s)
            .collect();
        later.sort_by(|one, other| one.came_s.total_cmp(&other.came_s));
        let share_of = |requests: &[&Served]| {
            let own = requests
                .iter()
                .filter(|served| served.engine == new_engine)
                .count();
            (own * engines) as f64 / requests.len() as f64
        };
        Self {
            seed: draft.seed,
            kind: draft.kind.clone(),
            description: draft.describe(),
            early_share: share_of(&later[..later.len().min(FIRST_REQUESTS * engines)]),
            total_share: share_of(&later),
        }
    }
}

/// Adds an engine to the fleet of each seed, and names the `worst` scenarios.
pub fn measure(
    bench: &Bench,
    generator: Generator<'_>,
    seeds: RangeInclusive<u64>,
    worst: usize,
) -> Results {
    let mut all = bench.measure_seeds(generator, seeds, |draft| Joined::measure(bench, draft));
    all.sort_by(|one, other| one.total_share.total_cmp(&other.total_share));
    let mut results = Results::default();
    let kinds = distinct(all.iter().map(|joined| joined.kind.as_str()));
    for kind in kinds.into_iter().map(Some).chain([None]) {
        let members = all
            .iter()
            .filter(|joined| kind.is_none_or(|kind| joined.kind == kind));
        let shares = sorted(members.clone().map(|joined| joined.total_share));
        let first_shares = sorted(members.map(|joined| joined.early_share));
        results
            .row("kinds")
            .set("scenarios", kind.unwrap_or("all"))
            .set("share", quantile(&shares, 0.5))
            .set("share (lowest)", quantile(&shares, 0.0))
            .set("share of the first requests", quantile(&first_shares, 0.5))
            .set(
                "share of the first requests (lowest)",
                quantile(&first_shares, 0.0),
            )
            .set(
                "below half",
                shares.iter().filter(|share| **share < TARGET).count(),
            )
            .set("of", shares.len());
    }
    for joined in all.iter().take(worst) {
        results
            .row("worst seeds")
            .set("seed", joined.seed)
            .set("share", joined.total_share)
            .set("share of the first requests", joined.early_share)
            .set("scenario", joined.description.as_str());
    }
    results
}
