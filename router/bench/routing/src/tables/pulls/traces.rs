//! Pulls on whole traces, with the fleets and loads of the cells.

use std::ops::RangeInclusive;

use anyhow::ensure;
use kvindex_bench_output::Results;

use super::{Outcome, add_host_tiers};
use crate::setup::{Routing, Setup};
use crate::tables::Bench;
use crate::tables::cells::{Cell, CellOptions};
use crate::trace::{Trace, with_sessions};

/// Sessions are measured for at most this many seconds ÷ the engines, which is 10 minutes with 64
/// engines.
const MAX_ENGINE_SECONDS: f64 = 38_400.0;
/// A run needs this many sessions for each concurrent one, or none would be left at the end of that
/// time.
const SESSION_RESERVE: f64 = 2.0;
/// Sessions for each engine on small caches. Their prompts no longer fit into the host tiers from
/// about 14 on.
const CROWDS: [u32; 3] = [8, 12, 14];

/// What is compared.
#[derive(Debug, Clone)]
pub struct TraceOptions {
    /// Number of engines.
    pub engines: usize,
    /// The seeds of the arrivals. A time is the mean of their runs.
    pub seeds: RangeInclusive<u64>,
    /// The speeds of the links in Gbit/s.
    pub links: Vec<u32>,
    /// Only the cells whose names end with one of these texts; all if there is none.
    pub only: Vec<String>,
}

/// A row of the tables.
struct Case<'a> {
    name: String,
    cell: Cell<'a>,
    /// Sessions for each engine, in place of the cell's load.
    crowd: Option<u32>,
}

impl<'a> Case<'a> {
    fn all_for_cell(cell: Cell<'a>) -> Vec<Self> {
        let usual = Self {
            name: cell.name(),
            cell,
            crowd: None,
        };
        let crowded = |sessions| Self {
            name: format!("{}, {sessions} sessions for each engine", cell.name()),
            cell,
            crowd: Some(sessions),
        };
        let mut cases = vec![usual];
        if cell.trace.has_sessions() && cell.fleet == "A S" {
            cases.extend(CROWDS.map(crowded));
        }
        cases
    }

    /// Returns the outcome without pulls, and one with pulls for each link.
    fn measure(&self, options: &TraceOptions) -> (Outcome, Vec<Outcome>) {
        let load = self
            .crowd
            .map_or_else(|| self.cell.loaded().setup.load, f64::from);
        let sessions = SESSION_RESERVE * load * options.engines as f64;
        let requests = with_sessions(&self.cell.trace.requests, sessions as usize);
        let scenario = |seed, link_gbits| {
            let setup = Setup {
                engines: options.engines,
                load,
                seed,
                ..self.cell.setup
            };
            let mut scenario = setup.scenario(&requests);
            add_host_tiers(&mut scenario, link_gbits);
            if self.cell.trace.has_sessions() {
                let measured = &mut scenario.traffic.measured;
                measured.end = measured.start + MAX_ENGINE_SECONDS / options.engines as f64;
            }
            scenario
        };
        let measure = |routing, link_gbits| {
            let seeds = options.seeds.clone();
            Outcome::measure(seeds.map(|seed| scenario(seed, link_gbits)), routing)
        };
        let links = options.links.iter();
        let with_pulls = links.map(|link_gbits| measure(Routing::Scheduler, *link_gbits));
        (
            measure(Routing::NoPulls, super::LINKS[0]),
            with_pulls.collect(),
        )
    }
}

/// Compares each cell with and without pulls. An engine has the load that it has in a cell of
/// eight.
///
/// # Errors
/// Returns an error if a request does not fit into the small cache, or if no cell is selected.
pub fn compare(bench: &Bench, traces: &[Trace], options: &TraceOptions) -> anyhow::Result<Results> {
    let cells = Cell::all(bench, traces, CellOptions::default())?;
    let mut cases: Vec<_> = cells.into_iter().flat_map(Case::all_for_cell).collect();
    if !options.only.is_empty() {
        cases.retain(|case| options.only.iter().any(|text| case.name.ends_with(text)));
    }
    ensure!(
        !cases.is_empty(),
        "no cell is selected; give --only the end of a name, such as 'A L'"
    );
    let outcomes = bench.measure_all(&cases, |case| case.measure(options));
    let mut results = Results::default();
    results.conditions.set("engines", options.engines);
    for (case, (without_pulls, with_pulls)) in cases.iter().zip(outcomes) {
        let before = without_pulls.figures;
        let row = results.row("cells").set("cell", case.name.as_str());
        row.set("without pulls, s", before.mean)
            .set("without pulls, s (p99)", before.p99);
        for (link_gbits, outcome) in options.links.iter().zip(with_pulls) {
            let column = format!("{link_gbits} Gbit/s");
            row.set(&column, outcome.figures.mean / before.mean)
                .set(&format!("{column} (p99)"), outcome.figures.p99 / before.p99)
                .set(&format!("{column} (% pulls)"), 100.0 * outcome.pull_share);
        }
    }
    Ok(results)
}
