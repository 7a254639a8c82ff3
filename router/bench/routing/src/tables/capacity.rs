//! "How many engines do I need?": the highest load that each way of routing sustains on a trace.
//!
//! A load is *sustained* if its figures are [good](crate::figures::Figures::is_good). A router that
//! sustains half the load needs twice the engines. Pulls and admission are off.

use std::borrow::Cow;
use std::ops::RangeInclusive;

use kvindex_bench_output::Results;

use super::{Bench, REPLICAS, highest};
use crate::figures::geometric_mean;
use crate::scenario::Publishers;
use crate::setup::{Balancer, Routing, Setup};
use crate::trace::{Request, Trace, overlay, with_sessions};
use crate::traffic::MIN_ROUNDS;

/// A trace with timestamps is copied once for each so many engines.
const ENGINES_PER_COPY: usize = 8;
/// Larger fleets replay only traces with sessions, and only the first seed. Their runs take long,
/// and have more samples.
const MAX_SMALL_FLEET: usize = 32;
/// The size of a host tier ÷ that of its engine's KV cache.
pub(super) const HOST_FACTOR: f64 = 4.0;
/// The loads that are searched, in the units of [`Setup::load`].
const SESSION_LOADS: RangeInclusive<f64> = 1.0..=16.0;
const TIMED_LOADS: RangeInclusive<f64> = 0.15..=2.4;
/// The search ends when a sustained load and a failed one are less than this factor apart.
const PRECISION: f64 = 1.025;

const EXAMPLE: &str = "the example";

/// A way of routing. It gets the best of its settings, anew for each run.
struct Contender {
    name: &'static str,
    settings: &'static [Routing],
    publishers: Publishers,
}

const fn hash(bound: f64) -> Routing {
    Routing::Balancer(Balancer::Hash { bound })
}

const fn table(expiry_s: f64) -> Routing {
    Routing::Balancer(Balancer::StickyTable { expiry_s })
}

/// The sticky table with each expiry that is tried.
pub(super) const STICKY_TABLES: [Routing; 4] = [
    table(f64::INFINITY),
    table(240.0),
    table(100.0),
    table(30.0),
];

const CONTENDERS: [Contender; 5] = [
    Contender {
        name: "hashing",
        settings: &[hash(1.25), hash(1.0), hash(2.0), hash(f64::INFINITY)],
        publishers: Publishers::None,
    },
    Contender {
        name: "sticky table",
        settings: &STICKY_TABLES,
        publishers: Publishers::None,
    },
    Contender {
        name: EXAMPLE,
        settings: &[Routing::Example],
        publishers: Publishers::All,
    },
    Contender {
        name: "kvindex's router",
        settings: &[Routing::NoPulls],
        publishers: Publishers::All,
    },
    Contender {
        name: "kvindex's router without events",
        settings: &[Routing::NoPulls],
        publishers: Publishers::None,
    },
];

/// A trace on one fleet.
struct Site<'a> {
    trace: &'a Trace,
    requests: &'a [Request],
    engines: usize,
    has_host_tiers: bool,
}

impl Site<'_> {
    fn sustains(&self, contender: &Contender, routing: Routing, load: f64, seed: u64) -> bool {
        let setup = Setup {
            engines: self.engines,
            decodes: true,
            replicas: REPLICAS,
            load,
            seed,
            ..Setup::default()
        };
        let mut scenario = setup.scenario(self.requests);
        scenario.conditions.publishers = contender.publishers;
        if self.has_host_tiers {
            for member in &mut scenario.fleet {
                member.spec = member.spec.with_host_tier(HOST_FACTOR);
            }
        }
        scenario.figures(routing).is_good()
    }

    /// Returns the highest load that any setting sustains, but at least the lowest that is searched.
    fn capacity(&self, contender: &Contender, seed: u64) -> f64 {
        let loads = if self.trace.has_sessions() {
            SESSION_LOADS
        } else {
            TIMED_LOADS
        };
        let mut best = *loads.start();
        for (number, routing) in contender.settings.iter().enumerate() {
            let sustains = |load| self.sustains(contender, *routing, load, seed);
            // One run shows whether a further setting is better.
            if number == 0 || sustains(best * PRECISION) {
                best = highest_sustained(best..=*loads.end(), sustains);
            }
        }
        best
    }
}

/// Bisects a range of loads, whose start counts as sustained.
fn highest_sustained(loads: RangeInclusive<f64>, sustains: impl Fn(f64) -> bool) -> f64 {
    let (mut low, mut high) = loads.into_inner();
    while high > low * PRECISION {
        let load = f64::sqrt(low * high);
        if sustains(load) {
            low = load;
        } else {
            high = load;
        }
    }
    low
}

/// Returns enough copies of a trace for a fleet.
pub(super) fn scaled(trace: &Trace, engines: usize) -> Cow<'_, [Request]> {
    if trace.has_sessions() {
        let clients = SESSION_LOADS.end().ceil() as usize * engines;
        with_sessions(&trace.requests, MIN_ROUNDS * clients)
    } else {
        Cow::Owned(overlay(&trace.requests, engines.div_ceil(ENGINES_PER_COPY)))
    }
}

/// Adds a site's row to the table of loads, and to that of the engines needed.
fn add_rows(results: &mut Results, bench: &Bench, site: &Site<'_>, seeds: &[u64]) {
    let runs: Vec<_> = CONTENDERS
        .iter()
        .flat_map(|contender| seeds.iter().map(move |seed| (contender, *seed)))
        .collect();
    let loads = bench.measure_all(&runs, |(contender, seed)| site.capacity(contender, *seed));
    let by_contender = || CONTENDERS.iter().zip(loads.chunks(seeds.len()));
    let example = by_contender().find(|(contender, _)| contender.name == EXAMPLE);
    let (_, example_loads) = example.expect("the example is a contender");

    for table in ["loads", "engines needed"] {
        let row = results.row(table);
        row.set("trace", site.trace.name.as_str())
            .set("engines", site.engines)
            .set("host tier", site.has_host_tiers);
        for (Contender { name, .. }, loads) in by_contender() {
            if table == "loads" {
                row.set(name, geometric_mean(loads.iter().copied()));
            } else if *name != EXAMPLE {
                let ratios = || {
                    example_loads
                        .iter()
                        .zip(loads)
                        .map(|(example, own)| example / own)
                };
                row.set(name, geometric_mean(ratios()))
                    .set(
                        &format!("{name} (min)"),
                        ratios().fold(f64::INFINITY, f64::min),
                    )
                    .set(&format!("{name} (max)"), highest(ratios()));
            }
        }
    }
}

/// Measures each trace on fleets of these sizes, without and with host tiers.
pub fn compare(
    bench: &Bench,
    traces: &[Trace],
    sizes: &[usize],
    seeds: RangeInclusive<u64>,
) -> Results {
    let mut results = Results::default();
    let all_seeds: Vec<_> = seeds.collect();
    for trace in traces {
        for &engines in sizes {
            let seeds = match engines {
                ..=MAX_SMALL_FLEET => &all_seeds[..],
                _ if trace.has_sessions() => &all_seeds[..1],
                _ => continue,
            };
            let requests = scaled(trace, engines);
            for has_host_tiers in [false, true] {
                let site = Site {
                    trace,
                    requests: &requests,
                    engines,
                    has_host_tiers,
                };
                add_rows(&mut results, bench, &site, seeds);
            }
        }
    }
    results
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_ends_just_below_the_limit() {
        for limit in [1.1, 4.0, 15.0] {
            let found = highest_sustained(SESSION_LOADS, |load| load <= limit);
            assert!(found <= limit && limit < found * PRECISION, "{found}");
        }
    }
}
