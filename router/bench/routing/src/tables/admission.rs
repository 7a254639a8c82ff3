//! Throughput with and without admission by memory.

use std::ops::RangeInclusive;

use anyhow::Context;
use kvindex_bench_output::{Results, Row};

use super::{Bench, distinct, highest};
use crate::figures::{Figures, Run, Served, geometric_mean, mean, quantile, sorted};
use crate::generator::{Draft, Generator};
use crate::scenario::{Patience, Scenario};
use crate::setup::{Routing, Setup};
use crate::trace::Trace;

/// The agents for each engine in the table of a trace. About four contexts of the coding agents fit
/// into a cache.
const AGENTS: [u32; 7] = [2, 3, 4, 6, 8, 12, 16];
/// The size of a host tier in that table ÷ that of the KV cache.
const HOST_TIER: f64 = 3.0;
/// Admission has lost a scenario if it completes less than this share of the requests that complete
/// without it.
const LOST: f64 = 0.97;
/// Overloaded runs vary by a few percent, so a scenario that seems lost is measured again with this
/// many.
const REPEATED_RUNS: u32 = 8;

/// How a generated scenario is changed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pressure {
    name: &'static str,
    /// The load as a share of the capacity; `None` for the one that the seed gives.
    load_share: Option<f64>,
    /// The factor on the pauses between turns.
    pauses: f64,
}

pub(crate) const PRESSURES: [Pressure; 5] = [
    Pressure::new("the seed's own load", None, 1.0),
    Pressure::new("1.5 × the capacity", Some(1.5), 1.0),
    Pressure::new("3 × the capacity", Some(3.0), 1.0),
    Pressure::new("3 × the capacity, no pauses", Some(3.0), 0.0),
    Pressure::new("3 × the capacity, 8 × the pauses", Some(3.0), 8.0),
];

impl Pressure {
    const fn new(name: &'static str, load_share: Option<f64>, pauses: f64) -> Self {
        Self {
            name,
            load_share,
            pauses,
        }
    }

    /// Returns false if it changes only the pauses between turns, and the load has none.
    pub(crate) fn applies_to(self, draft: &Draft) -> bool {
        let mut neighbours = draft.load.requests.windows(2);
        self.pauses == 1.0 || neighbours.any(|pair| pair[0].session == pair[1].session)
    }
}

/// One scenario under one pressure.
pub(crate) struct Trial {
    seed: u64,
    kind: String,
    pressure: &'static str,
    pub(crate) description: String,
    /// The completed requests with admission ÷ without.
    pub(crate) gain: f64,
}

impl Trial {
    pub(crate) fn measure(bench: &Bench, mut draft: Draft, pressure: Pressure) -> Self {
        let level = pressure.load_share.unwrap_or(draft.load_share) * bench.capacity(&draft);
        for request in &mut draft.load.requests {
            request.at_s *= pressure.pauses;
        }
        let gain_in = |runs: u32| {
            // Loads that differ by 0.05 % give independent runs.
            let scenarios: Vec<_> = (0..runs)
                .map(|run| {
                    let mut scenario = draft.scenario(level * (1.0 + 5e-4 * f64::from(run)));
                    scenario.conditions.report_s *= 1.0 + 0.01 * f64::from(run);
                    scenario.patience = Patience::MeasuredTime;
                    scenario
                })
                .collect();
            let completed =
                |routing| mean(scenarios.iter().map(|one| one.figures(routing).completed));
            completed(Routing::Admission) / completed(Routing::Scheduler)
        };
        let mut gain = gain_in(1);
        if gain < LOST {
            gain = gain_in(REPEATED_RUNS);
        }
        Self {
            seed: draft.seed,
            kind: draft.kind.clone(),
            pressure: pressure.name,
            description: draft.describe(),
            gain,
        }
    }
}

/// Runs each seed under each pressure, and names the `worst` scenarios.
pub fn compare(
    bench: &Bench,
    generator: Generator<'_>,
    seeds: RangeInclusive<u64>,
    worst: usize,
) -> Results {
    let mut results = Results::default();
    let mut all = Vec::new();
    for pressure in PRESSURES {
        let trials = bench.measure_seeds(generator, seeds.clone(), |draft| {
            pressure
                .applies_to(&draft)
                .then(|| Trial::measure(bench, draft, pressure))
        });
        let trials: Vec<_> = trials.into_iter().flatten().collect();
        set_spread(
            results.row("loads").set("load", pressure.name),
            trials.iter(),
        );
        all.extend(trials);
    }
    for kind in distinct(all.iter().map(|trial| trial.kind.as_str())) {
        let members = all.iter().filter(|trial| trial.kind == kind);
        set_spread(results.row("kinds").set("scenarios", kind), members);
    }
    all.sort_by(|one, other| one.gain.total_cmp(&other.gain));
    for trial in all.iter().take(worst) {
        results
            .row("worst seeds")
            .set("seed", trial.seed)
            .set("load", trial.pressure)
            .set("completed", trial.gain)
            .set("scenario", trial.description.as_str());
    }
    results
}

fn set_spread<'a>(row: &mut Row, trials: impl Iterator<Item = &'a Trial>) {
    let gains = sorted(trials.map(|trial| trial.gain));
    row.set("completed", geometric_mean(gains.iter().copied()))
        .set("completed (worst)", quantile(&gains, 0.0))
        .set("completed (best)", quantile(&gains, 1.0))
        .set(
            "below 0.97",
            gains.iter().filter(|gain| **gain < LOST).count(),
        )
        .set("of", gains.len());
}

/// One row of the table of a trace.
#[derive(Debug, Clone, Copy)]
struct AgentFleet {
    agents: u32,
    has_host_tier: bool,
}

impl AgentFleet {
    fn scenario(self, trace: &Trace, seed: u64) -> Scenario<'_> {
        let setup = Setup {
            decodes: true,
            load: self.agents.into(),
            replicas: 2,
            seed,
            ..Setup::default()
        };
        let mut scenario = setup.scenario(&trace.requests);
        scenario.patience = Patience::Endless;
        if self.has_host_tier {
            for member in &mut scenario.fleet {
                member.spec = member.spec.with_host_tier(HOST_TIER);
            }
        }
        scenario
    }
}

/// Replays the sessions of a trace with ever more agents at once.
///
/// # Errors
/// Returns an error if no trace has sessions.
pub fn agents(
    bench: &Bench,
    traces: &[Trace],
    seeds: &RangeInclusive<u64>,
) -> anyhow::Result<Results> {
    let trace = traces.iter().find(|trace| trace.has_sessions());
    let trace = trace.context("the agents replay a trace with sessions; name one with --traces")?;
    let seeds: Vec<_> = seeds.clone().collect();
    let mut results = Results::default();
    for has_host_tier in [false, true] {
        let table = if has_host_tier {
            "with host tiers"
        } else {
            "agents"
        };
        for agents in AGENTS
            .into_iter()
            .filter(|agents| !has_host_tier || *agents >= 8)
        {
            let fleet = AgentFleet {
                agents,
                has_host_tier,
            };
            let mut completed_without = None;
            for (name, routing) in [("off", Routing::Scheduler), ("on", Routing::Admission)] {
                let runs =
                    bench.measure_all(&seeds, |seed| fleet.scenario(trace, *seed).run(routing));
                anyhow::ensure!(
                    runs.iter().all(|run| !run.measured.is_empty()),
                    "{} ends before {agents} agents for each engine are measured; use a longer trace",
                    trace.name
                );
                let row = results
                    .row(table)
                    .set("agents for each engine", agents)
                    .set("admission", name);
                let completed = describe_runs(row, &runs);
                row.set(
                    "turns ÷ without",
                    completed / *completed_without.get_or_insert(completed),
                );
            }
        }
    }
    Ok(results)
}

/// Fills a row, and returns the completed turns a second.
fn describe_runs(row: &mut Row, runs: &[Run]) -> f64 {
    let each: Vec<_> = runs.iter().map(Run::figures).collect();
    let figures = Figures::average(&each);
    let waits = sorted(runs.iter().flat_map(Run::measured).map(Served::wait_s));
    row.set("turns/s", figures.completed)
        .set("hit rate, %", 100.0 * figures.hit_rate)
        .set("median TTFT, s", quantile(&waits, 0.5))
        .set("mean TTFT, s", figures.mean)
        .set("p99 TTFT, s", figures.p99)
        .set("longest, s", highest(each.iter().map(|run| run.longest)));
    figures.completed
}
