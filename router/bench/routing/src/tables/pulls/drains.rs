//! The two minutes after engines are drained, or after a source freezes.

use std::ops::RangeInclusive;

use anyhow::Context;
use kvindex_bench_output::Results;

use super::{LINKS, Outcome, add_host_tiers};
use crate::scenario::{EngineChange, FleetChange};
use crate::setup::{Routing, Setup};
use crate::tables::Bench;
use crate::trace::{Request, Trace};

/// The engines of the cell "A L", with as many sessions as six of them can serve.
const ENGINES: usize = 8;
const CACHE_BLOCKS: usize = 4000;
const SESSIONS_PER_ENGINE: f64 = 12.0;
/// When the fleet changes, and for how many seconds it is then measured. All sessions have started
/// 15 minutes before.
const CHANGE_AT_S: f64 = 1500.0;
const MEASURED_S: f64 = 120.0;

/// What happens to the first engines of the fleet.
pub(super) struct Incident {
    name: &'static str,
    engines: usize,
    change: EngineChange,
}

impl Incident {
    pub(super) const NONE: Self = Self::new("none", 0, EngineChange::Drain);
    pub(super) const TWO_DRAINED: Self =
        Self::new("two engines are drained", 2, EngineChange::Drain);
    pub(super) const FROZEN: Self = Self::new(
        "a source freezes",
        1,
        EngineChange::Freeze {
            seconds: MEASURED_S,
        },
    );
    const ALL: [Self; 5] = [
        Self::NONE,
        Self::new("one engine is drained", 1, EngineChange::Drain),
        Self::TWO_DRAINED,
        Self::new("two engines leave at once", 2, EngineChange::Leave),
        Self::FROZEN,
    ];

    const fn new(name: &'static str, engines: usize, change: EngineChange) -> Self {
        Self {
            name,
            engines,
            change,
        }
    }
}

/// A fleet with sessions.
pub(super) struct Site<'a> {
    pub(super) requests: &'a [Request],
    pub(super) seeds: RangeInclusive<u64>,
}

impl Site<'_> {
    pub(super) fn measure(
        &self,
        incident: &Incident,
        routing: Routing,
        link_gbits: u32,
    ) -> Outcome {
        let scenario = |seed| {
            let setup = Setup {
                engines: ENGINES,
                cache_blocks: CACHE_BLOCKS,
                decodes: true,
                load: SESSIONS_PER_ENGINE,
                seed,
                ..Setup::default()
            };
            let mut scenario = setup.scenario(self.requests);
            add_host_tiers(&mut scenario, link_gbits);
            scenario.traffic.measured = CHANGE_AT_S..CHANGE_AT_S + MEASURED_S;
            let change_of = |engine| FleetChange {
                at_s: CHANGE_AT_S,
                engine,
                change: incident.change,
            };
            scenario.changes = (0..incident.engines).map(change_of).collect();
            scenario
        };
        Outcome::measure(self.seeds.clone().map(scenario), routing)
    }
}

/// Compares the time after each incident with the same time without one, on the first trace with
/// sessions.
///
/// # Errors
/// Returns an error if no trace has sessions.
pub fn compare(
    bench: &Bench,
    traces: &[Trace],
    seeds: RangeInclusive<u64>,
    links: &[u32],
) -> anyhow::Result<Results> {
    let trace = traces.iter().find(|trace| trace.has_sessions());
    let trace = trace.context("drains need a trace with sessions; name its file with --traces")?;
    let site = Site {
        requests: &trace.requests,
        seeds,
    };
    let mut columns = vec![("without pulls".to_owned(), Routing::NoPulls, LINKS[0])];
    for link_gbits in links {
        columns.push((
            format!("{link_gbits} Gbit/s"),
            Routing::Scheduler,
            *link_gbits,
        ));
    }
    let rows = bench.measure_all(&Incident::ALL, |incident| {
        let outcomes = columns
            .iter()
            .map(|(_, routing, link_gbits)| site.measure(incident, *routing, *link_gbits));
        outcomes.map(|outcome| outcome.figures).collect::<Vec<_>>()
    });
    let mut results = Results::default();
    results.conditions.set("trace", trace.name.as_str());
    for (incident, after) in Incident::ALL.iter().zip(&rows) {
        let row = results.row("changes").set("change", incident.name);
        for (position, (column, ..)) in columns.iter().enumerate() {
            let figures = after[position];
            row.set(column, figures.mean / rows[0][position].mean)
                .set(&format!("{column} (mean)"), figures.mean)
                .set(&format!("{column} (p90)"), figures.p90);
        }
    }
    Ok(results)
}
