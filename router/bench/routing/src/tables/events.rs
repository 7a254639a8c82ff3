//! "What do events add?": the mean TTFT of agents whose contexts nearly fill the caches.

use std::ops::RangeInclusive;

use kvindex_bench_output::Results;

use super::capacity::{HOST_FACTOR, STICKY_TABLES, scaled};
use super::{Bench, REPLICAS};
use crate::figures::geometric_mean;
use crate::scenario::Publishers;
use crate::setup::{Routing, Setup};
use crate::trace::{Request, Trace};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HostTier {
    None,
    SizeReported,
    SizeUnknown,
}

impl HostTier {
    const ALL: [Self; 3] = [Self::None, Self::SizeReported, Self::SizeUnknown];

    fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::SizeReported => "size reported",
            Self::SizeUnknown => "size unknown",
        }
    }

    /// Returns the agents for each engine. That is near the highest load that the scheduler sustains.
    fn load(self) -> f64 {
        match self {
            Self::None => 5.0,
            Self::SizeReported | Self::SizeUnknown => 9.0,
        }
    }
}

/// A trace on one fleet.
struct Site<'a> {
    requests: &'a [Request],
    engines: usize,
    host_tier: HostTier,
}

impl Site<'_> {
    fn mean_ttft(&self, routing: Routing, publishers: Publishers, seed: u64) -> f64 {
        let setup = Setup {
            engines: self.engines,
            decodes: true,
            replicas: REPLICAS,
            load: self.host_tier.load(),
            seed,
            ..Setup::default()
        };
        let mut scenario = setup.scenario(self.requests);
        scenario.conditions.publishers = publishers;
        scenario.conditions.reports_host_size = self.host_tier == HostTier::SizeReported;
        if self.host_tier != HostTier::None {
            for member in &mut scenario.fleet {
                member.spec = member.spec.with_host_tier(HOST_FACTOR);
            }
        }
        scenario.figures(routing).mean
    }
}

/// Measures each trace with sessions on fleets of these sizes, without and with host tiers.
pub fn compare(
    bench: &Bench,
    traces: &[Trace],
    sizes: &[usize],
    seeds: RangeInclusive<u64>,
) -> Results {
    let mut results = Results::default();
    let seeds: Vec<_> = seeds.collect();
    for trace in traces.iter().filter(|trace| trace.has_sessions()) {
        for &engines in sizes {
            let requests = scaled(trace, engines);
            for host_tier in HostTier::ALL {
                let site = Site {
                    requests: &requests,
                    engines,
                    host_tier,
                };
                add_row(&mut results, bench, &site, &seeds);
            }
        }
    }
    results
}

fn add_row(results: &mut Results, bench: &Bench, site: &Site<'_>, seeds: &[u64]) {
    let over_seeds = |routing, publishers| {
        let times = bench.measure_all(seeds, |seed| site.mean_ttft(routing, publishers, *seed));
        geometric_mean(times.into_iter())
    };
    let tables = STICKY_TABLES.map(|table| over_seeds(table, Publishers::None));
    let best_table = tables.into_iter().fold(f64::INFINITY, f64::min);
    let without_events = over_seeds(Routing::NoPulls, Publishers::None);
    let with_events = over_seeds(Routing::NoPulls, Publishers::All);
    results
        .row("mean TTFT")
        .set("engines", site.engines)
        .set("host tier", site.host_tier.name())
        .set("agents for each engine", site.host_tier.load())
        .set("sticky table, s", best_table)
        .set("without events, s", without_events)
        .set("with events, s", with_events)
        .set("with events ÷ sticky table", with_events / best_table)
        .set("with events ÷ without", with_events / without_events);
}
