//! The scheduler against the best peer of each generated scenario.

use std::ops::RangeInclusive;

use anyhow::Context;
use kvindex_bench_output::{Results, Row};
use kvindex_emulator::model::{Stages, StepCost};

use super::{Bench, KVINDEX, distinct, highest, lowest, time_ratio};
use crate::figures::{Figures, geometric_mean, quantile, sorted};
use crate::generator::clients::Flows;
use crate::generator::fleet::Inequality;
use crate::generator::{Draft, Generator};
use crate::setup::{Peer, Routing};

/// A policy has lost a scenario if one of its two mean times is above this ratio to the best peer.
const LOST: f64 = 1.1;

/// A group of scenarios, whatever their kind of load.
struct Feature {
    name: &'static str,
    applies_to: fn(&Draft) -> bool,
}

impl Feature {
    const fn new(name: &'static str, applies_to: fn(&Draft) -> bool) -> Self {
        Self { name, applies_to }
    }
}

const FEATURES: [Feature; 17] = [
    Feature::new("below half of the capacity", |draft| draft.load_share < 0.5),
    Feature::new("above 0.95 of the capacity", |draft| {
        draft.load_share > 0.95
    }),
    Feature::new("linear cost", |draft| {
        draft.fleet.base.step_cost == StepCost::Linear
    }),
    Feature::new("roofline cost", |draft| {
        draft.fleet.base.step_cost == StepCost::Roofline
    }),
    Feature::new("bursts", |draft| draft.has_bursts),
    Feature::new("at least 12 engines", |draft| draft.fleet.engines >= 12),
    Feature::new("at most 32 slots", |draft| draft.fleet.base.slots <= 32),
    Feature::new("unequal speeds", |draft| draft.fleet.slowness > 1.0),
    Feature::new("unequal caches", |draft| {
        draft.fleet.caches != Inequality::NONE
    }),
    Feature::new("unequal slots", |draft| {
        draft.fleet.slots != Inequality::NONE
    }),
    Feature::new("late engines", |draft| draft.fleet.late_engines > 0),
    Feature::new("prefill only", |draft| {
        draft.fleet.base.stages == Stages::Prefill
    }),
    Feature::new("other clients", |draft| draft.clients.direct_share > 0.0),
    Feature::new("answers without streaming", |draft| {
        draft.clients.unstreamed_share > 0.0
    }),
    Feature::new("prompts without a match", |draft| {
        draft.clients.unmatched_share > 0.0
    }),
    Feature::new("several choices", |draft| draft.clients.choices_share > 0.0),
    Feature::new("many flows", |draft| {
        draft.clients.flows == Flows::PerConversation
    }),
];

/// The figures of all policies in one scenario.
pub(crate) struct Comparison {
    seed: u64,
    key: String,
    kind: String,
    features: Vec<&'static str>,
    pub(crate) description: String,
    peers: [Figures; Peer::WITH_INDEX.len()],
    pub(crate) scheduler: Figures,
}

/// A policy against the best of some others, which is chosen anew for each figure. Above 1, the
/// policy is worse.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ratios {
    pub(crate) mean: f64,
    pub(super) p99: f64,
    pub(crate) to_end: f64,
    pub(super) completed: f64,
}

impl Ratios {
    pub(super) fn new(own: &Figures, others: &[Figures]) -> Self {
        let ratio = |figure: fn(&Figures) -> f64| time_ratio(figure(own), lowest(others, figure));
        Self {
            mean: ratio(|figures| figures.mean),
            p99: ratio(|figures| figures.p99),
            to_end: ratio(|figures| figures.to_end),
            completed: highest(others.iter().map(|other| other.completed)) / own.completed,
        }
    }

    /// Returns the higher ratio of the two mean times.
    pub(crate) fn worse_mean(&self) -> f64 {
        self.mean.max(self.to_end)
    }
}

impl Comparison {
    pub(crate) fn measure(bench: &Bench, draft: &Draft) -> Self {
        let key = draft.key();
        let scenario = bench.scenario(draft);
        let features = FEATURES
            .iter()
            .filter(|feature| (feature.applies_to)(draft));
        Self {
            seed: draft.seed,
            kind: draft.kind.clone(),
            features: features.map(|feature| feature.name).collect(),
            description: draft.describe(),
            peers: Peer::WITH_INDEX.map(|peer| bench.run_peer(&key, &scenario, peer)),
            scheduler: scenario.figures(Routing::Scheduler),
            key,
        }
    }

    pub(crate) fn to_best_peer(&self, own: &Figures) -> Ratios {
        Ratios::new(own, &self.peers)
    }

    pub(crate) fn to_least_requests(&self, own: &Figures) -> Ratios {
        let position = Peer::WITH_INDEX
            .iter()
            .position(|peer| *peer == Peer::LeastRequests);
        Ratios::new(
            own,
            &[self.peers[position.expect("least requests is a peer")]],
        )
    }

    fn best_peer(&self) -> Peer {
        let peers = Peer::WITH_INDEX.into_iter().zip(&self.peers);
        let best = peers.min_by(|one, other| one.1.mean.total_cmp(&other.1.mean));
        best.expect("there are peers").0
    }
}

/// The figures of one policy in one scenario.
#[derive(Clone, Copy)]
struct Entry<'a> {
    comparison: &'a Comparison,
    figures: Figures,
}

/// Compares all policies on the seeds, and names the scheduler's `worst` scenarios.
pub fn compare(
    bench: &Bench,
    generator: Generator<'_>,
    seeds: RangeInclusive<u64>,
    worst: usize,
) -> Results {
    let comparisons =
        bench.measure_seeds(generator, seeds, |draft| Comparison::measure(bench, &draft));
    for comparison in &comparisons {
        bench.record.record(&comparison.key, comparison.scheduler);
    }
    let entries = |figures: Vec<Figures>| {
        let pairs = comparisons.iter().zip(figures);
        pairs
            .map(|(comparison, figures)| Entry {
                comparison,
                figures,
            })
            .collect::<Vec<_>>()
    };
    let mut results = Results::default();
    let scheduler = entries(
        comparisons
            .iter()
            .map(|comparison| comparison.scheduler)
            .collect(),
    );
    summarise(results.row("policies").set("policy", KVINDEX), &scheduler);
    if let Some((name, figures)) =
        bench.earlier_figures(comparisons.iter().map(|comparison| comparison.key.as_str()))
    {
        summarise(
            results.row("policies").set("policy", name),
            &entries(figures),
        );
    }
    for (position, peer) in Peer::WITH_INDEX.iter().enumerate() {
        let figures = comparisons
            .iter()
            .map(|comparison| comparison.peers[position]);
        summarise(
            results.row("policies").set("policy", peer.name()),
            &entries(figures.collect()),
        );
    }
    add_kinds(&mut results, &scheduler);
    add_worst(&mut results, &comparisons, worst);
    results
}

fn summarise(row: &mut Row, entries: &[Entry<'_>]) {
    let ratios: Vec<_> = entries
        .iter()
        .map(|entry| entry.comparison.to_best_peer(&entry.figures))
        .collect();
    let mut set_spread = |column: &str, ratio: fn(&Ratios) -> f64| {
        let values = sorted(ratios.iter().map(ratio));
        row.set(column, quantile(&values, 0.5))
            .set(&format!("{column} (p90)"), quantile(&values, 0.9))
            .set(&format!("{column} (worst)"), quantile(&values, 1.0));
    };
    set_spread("mean TTFT", |ratios| ratios.mean);
    set_spread("p99 TTFT", |ratios| ratios.p99);
    set_spread("time to the end", |ratios| ratios.to_end);
    set_spread("completed", |ratios| ratios.completed);
    let to_least_requests = entries
        .iter()
        .map(|entry| entry.comparison.to_least_requests(&entry.figures));
    row.set(
        "geometric mean TTFT",
        geometric_mean(ratios.iter().map(|ratios| ratios.mean)),
    )
    .set(
        "worst ÷ least requests",
        highest(to_least_requests.map(|ratios| ratios.worse_mean())),
    )
    .set(
        "lost",
        ratios
            .iter()
            .filter(|ratios| ratios.worse_mean() > LOST)
            .count(),
    )
    .set("of", entries.len());
}

fn add_kinds(results: &mut Results, entries: &[Entry<'_>]) {
    let kinds = distinct(entries.iter().map(|entry| entry.comparison.kind.as_str()));
    for name in kinds
        .into_iter()
        .chain(FEATURES.map(|feature| feature.name))
    {
        let belongs = |entry: &Entry<'_>| {
            entry.comparison.kind == name || entry.comparison.features.contains(&name)
        };
        let members: Vec<_> = entries.iter().copied().filter(belongs).collect();
        if !members.is_empty() {
            summarise(results.row("kinds").set("scenarios", name), &members);
        }
    }
}

fn add_worst(results: &mut Results, comparisons: &[Comparison], count: usize) {
    let mut add_table = |table, ratios_of: fn(&Comparison, &Figures) -> Ratios, count| {
        let rate = |comparison| (comparison, ratios_of(comparison, &comparison.scheduler));
        let mut rated: Vec<_> = comparisons.iter().map(rate).collect();
        rated.sort_by(|one, other| other.1.worse_mean().total_cmp(&one.1.worse_mean()));
        for (comparison, ratios) in rated.into_iter().take(count) {
            results
                .row(table)
                .set("seed", comparison.seed)
                .set("mean TTFT", ratios.mean)
                .set("p99 TTFT", ratios.p99)
                .set("time to the end", ratios.to_end)
                .set("best peer", comparison.best_peer().name())
                .set("scenario", comparison.description.as_str());
        }
    };
    add_table("worst seeds", Comparison::to_best_peer, count);
    add_table(
        "worst seeds against least requests",
        Comparison::to_least_requests,
        count.div_ceil(2),
    );
}

/// Shows the figures of each policy in one scenario.
///
/// # Errors
/// Returns an error if the seed needs a trace and the generator has none.
pub fn show(bench: &Bench, generator: Generator<'_>, seed: u64) -> anyhow::Result<Results> {
    let draft = generator.draw(seed);
    let draft = draft
        .with_context(|| format!("seed {seed} replays a trace; name the files with --traces"))?;
    let scenario = bench.scenario(&draft);
    let mut results = Results::default();
    results
        .row("scenario")
        .set("scenario", draft.describe())
        .set("capacity, requests/s or sessions", bench.capacity(&draft))
        .set("duration, s", scenario.traffic.measured.end);
    let peers = Peer::WITH_INDEX.map(|peer| (peer.name(), Routing::Peer(peer)));
    let ours = [
        (KVINDEX, Routing::Scheduler),
        ("kvindex without its queue", Routing::NoQueue),
    ];
    for (name, routing) in ours.into_iter().chain(peers) {
        let run = scenario.run(routing);
        let figures = run.figures();
        let requests_at = |engine| {
            run.measured()
                .filter(|served| served.engine == engine)
                .count()
                .to_string()
        };
        results
            .row("seed")
            .set("policy", name)
            .set("mean TTFT, s", figures.mean)
            .set("p90", figures.p90)
            .set("p99", figures.p99)
            .set("longest", figures.longest)
            .set("time to the end, s", figures.to_end)
            .set("ms a token", 1e3 * figures.per_token)
            .set("completed/s", figures.completed)
            .set("hit rate, %", 100.0 * figures.hit_rate)
            .set(
                "requests by engine",
                (0..scenario.fleet.len())
                    .map(requests_at)
                    .collect::<Vec<_>>()
                    .join(" "),
            );
    }
    Ok(results)
}
