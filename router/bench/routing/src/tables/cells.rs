//! Whole traces on equal engines. A cell is a trace on one of four fleets.

use anyhow::ensure;
use kvindex_bench_output::Results;

use super::{Bench, KVINDEX, REPLICAS, distinct, highest, lowest};
use crate::figures::{Figures, geometric_mean};
use crate::replay::replay;
use crate::setup::{Peer, Routing, Setup};
use crate::trace::{Request, Trace};

/// Times are compared at this share of the highest load that a peer sustains.
const LOAD_SHARE: f64 = 0.9;
/// Steps of the search for that load.
const BISECTIONS: usize = 8;

/// The options of the cells.
#[derive(Debug, Clone, Copy)]
pub struct CellOptions {
    /// Number of engines.
    pub engines: usize,
    /// Number of runs whose mean is a time.
    pub runs: u64,
}

impl Default for CellOptions {
    fn default() -> Self {
        Self {
            engines: 8,
            runs: 3,
        }
    }
}

/// How much is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Extent {
    /// The times at one load.
    Times,
    /// Also goodput, half the load, mixed speeds and replicas. That takes ten times as long.
    Everything,
}

/// A trace on one kind of fleet.
#[derive(Clone, Copy)]
pub(super) struct Cell<'a> {
    bench: &'a Bench,
    pub(super) trace: &'a Trace,
    pub(super) fleet: &'static str,
    pub(super) setup: Setup,
    runs: u64,
}

/// The highest load with good figures.
#[derive(Clone, Copy)]
struct Goodput {
    load: f64,
    requests_per_s: f64,
}

/// A value of a cell.
struct Value {
    table: &'static str,
    column: String,
    number: f64,
}

impl<'a> Cell<'a> {
    /// Returns, for each trace, a prefill pool and engines that also decode, each with a small and
    /// a large cache.
    pub(super) fn all(
        bench: &'a Bench,
        traces: &'a [Trace],
        options: CellOptions,
    ) -> anyhow::Result<Vec<Self>> {
        let mut cells = Vec::new();
        for trace in traces {
            let small = Setup {
                engines: options.engines,
                ..Setup::default()
            };
            let largest = trace
                .requests
                .iter()
                .map(Request::all_blocks)
                .max()
                .unwrap_or(0);
            ensure!(
                largest <= small.cache_blocks,
                "{}: a request needs {largest} blocks, the small cache has {}; remove it",
                trace.name,
                small.cache_blocks
            );
            let cache_blocks = if trace.has_sessions() { 4000 } else { 8000 };
            let large = Setup {
                cache_blocks,
                ..small
            };
            let decoding = |setup| Setup {
                decodes: true,
                ..setup
            };
            let fleets = [
                ("P S", small),
                ("P L", large),
                ("A S", decoding(small)),
                ("A L", decoding(large)),
            ];
            cells.extend(fleets.map(|(fleet, setup)| Self {
                bench,
                trace,
                fleet,
                setup,
                runs: options.runs,
            }));
        }
        Ok(cells)
    }

    pub(super) fn name(&self) -> String {
        format!("{} {}", self.trace.name, self.fleet)
    }

    /// Returns its name in files of figures.
    fn key(&self) -> String {
        let Setup {
            engines,
            slowness,
            replicas,
            load,
            bursts,
            ..
        } = self.setup;
        format!(
            "cell {} {engines} {slowness} {replicas} {load:.6} {bursts} {}",
            self.name(),
            self.runs
        )
    }

    pub(super) fn with(mut self, change: impl FnOnce(&mut Setup)) -> Self {
        change(&mut self.setup);
        self
    }

    pub(super) fn run(self, routing: Routing) -> Figures {
        let run_once = |seed| {
            replay(
                &self.trace.requests,
                Setup {
                    routing,
                    seed,
                    ..self.setup
                },
                &mut (),
            )
        };
        let run_all = || Figures::average(&(1..=self.runs).map(run_once).collect::<Vec<_>>());
        match routing {
            Routing::Peer(peer) => self
                .bench
                .cache
                .figures_or_else(&format!("{} {}", self.key(), peer.name()), run_all),
            _ => run_all(),
        }
    }

    fn run_peers(self) -> [Figures; Peer::CACHE_AWARE.len()] {
        Peer::CACHE_AWARE.map(|peer| self.run(Routing::Peer(peer)))
    }

    fn goodput(self, routing: Routing) -> Goodput {
        let (low, mut high, runs) = if self.trace.has_sessions() {
            (1.0, 40.0, 2)
        } else {
            (0.2, 6.0, 1)
        };
        let mut good = Goodput {
            load: low,
            requests_per_s: 0.0,
        };
        for _ in 0..BISECTIONS {
            let load = f64::sqrt(good.load * high);
            let figures = Self { runs, ..self }
                .with(|setup| setup.load = load)
                .run(routing);
            if figures.is_good() {
                good = Goodput {
                    load,
                    requests_per_s: figures.rate,
                };
            } else {
                high = load;
            }
        }
        good
    }

    fn peers_goodputs(self) -> [Goodput; Peer::CACHE_AWARE.len()] {
        Peer::CACHE_AWARE.map(|peer| self.goodput(Routing::Peer(peer)))
    }

    /// Returns the cell at the load at which times are compared.
    pub(super) fn loaded(self) -> Self {
        let limit = highest(self.peers_goodputs().iter().map(|goodput| goodput.load));
        self.with(|setup| setup.load = LOAD_SHARE * limit)
    }

    fn measure(self, extent: Extent) -> Vec<Value> {
        let cell = self.loaded();
        let ours = cell.run(Routing::Scheduler);
        self.bench.record.record(&cell.key(), ours);
        let peers = cell.run_peers();
        let mut values = Vec::new();
        let mut add = |table, column: &str, number| {
            values.push(Value {
                table,
                column: column.to_owned(),
                number,
            });
        };
        for (peer, figures) in Peer::CACHE_AWARE.iter().zip(&peers) {
            add("mean, s", peer.name(), figures.mean);
        }
        add("mean, s", KVINDEX, ours.mean);
        let ratio = |figure: fn(&Figures) -> f64| figure(&ours) / lowest(&peers, figure);
        add("÷ best peer", "mean", ratio(|figures| figures.mean));
        add("÷ best peer", "p90", ratio(|figures| figures.p90));
        add("÷ best peer", "p99", ratio(|figures| figures.p99));
        add("÷ best peer", "longest", ratio(|figures| figures.longest));
        if extent == Extent::Everything {
            let goodputs = self.peers_goodputs().map(|goodput| goodput.requests_per_s);
            let goodput = self.goodput(Routing::Scheduler).requests_per_s;
            for (peer, goodput) in Peer::CACHE_AWARE.iter().zip(goodputs) {
                add("goodput, requests/s", peer.name(), goodput);
            }
            add("goodput, requests/s", KVINDEX, goodput);
            add(
                "÷ best peer",
                "goodput",
                goodput / highest(goodputs.into_iter()),
            );
            for (column, variant) in cell.other_loads() {
                let best = lowest(&variant.run_peers(), |figures| figures.mean);
                add(
                    "÷ best peer",
                    column,
                    variant.run(Routing::Scheduler).mean / best,
                );
            }
            for (column, ratio) in cell.other_routers(ours.mean) {
                add("mean ÷ one replica", column, ratio);
            }
        }
        if let Some((name, earlier)) = self
            .bench
            .earlier_figures([cell.key().as_str()].into_iter())
        {
            add(
                "÷ best peer",
                &format!("mean of {name}"),
                earlier[0].mean / lowest(&peers, |figures| figures.mean),
            );
        }
        values
    }

    fn other_loads(self) -> [(&'static str, Self); 2] {
        // Every second engine has half the speed, so the fleet has three quarters.
        let mixed = self.with(|setup| {
            setup.slowness = 2.0;
            setup.load *= 0.75;
        });
        let half = self.with(|setup| setup.load *= 0.5 / LOAD_SHARE);
        [("mean, half the load", half), ("mean, mixed speeds", mixed)]
    }

    /// Returns ratios to `mean`, the mean time to first token of the scheduler with one replica.
    fn other_routers(self, mean: f64) -> [(&'static str, f64); 4] {
        let replicated = self.with(|setup| setup.replicas = REPLICAS);
        let in_bursts = |cell: Self| {
            cell.with(|setup| setup.bursts = true)
                .run(Routing::Scheduler)
                .mean
        };
        [
            ("no queue", self.run(Routing::NoQueue).mean / mean),
            ("4 replicas", replicated.run(Routing::Scheduler).mean / mean),
            ("4, both in bursts", in_bursts(replicated) / in_bursts(self)),
            (
                "4 of the best peer",
                lowest(&replicated.run_peers(), |figures| figures.mean) / mean,
            ),
        ]
    }
}

/// Compares the scheduler with the best peer of each cell.
///
/// # Errors
/// Returns an error if a request does not fit into the small cache.
pub fn compare(
    bench: &Bench,
    traces: &[Trace],
    options: CellOptions,
    extent: Extent,
) -> anyhow::Result<Results> {
    let cells = Cell::all(bench, traces, options)?;
    let measured = bench.measure_all(&cells, |cell| cell.measure(extent));
    let mut results = Results::default();
    results
        .conditions
        .set("engines", options.engines)
        .set("runs", options.runs);
    let all_values = || measured.iter().flatten();
    for table in distinct(all_values().map(|value| value.table)) {
        let in_table = |value: &&Value| value.table == table;
        for (cell, values) in cells.iter().zip(&measured) {
            let row = results.row(table).set("cell", cell.name());
            for value in values.iter().filter(in_table) {
                row.set(&value.column, value.number);
            }
        }
        let row = results.row(table).set("cell", "geometric mean");
        for Value { column, .. } in measured[0].iter().filter(in_table) {
            let in_column = all_values()
                .filter(in_table)
                .filter(|value| value.column == *column);
            row.set(column, geometric_mean(in_column.map(|value| value.number)));
        }
    }
    Ok(results)
}
