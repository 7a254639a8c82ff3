//! Compares the scheduler with the best peer of each cell, and prints the results as JSON.

use anyhow::ensure;
use clap::Parser;
use kvindex_bench_output::Results;
use kvindex_routing_bench::figures::Figures;
use kvindex_routing_bench::replay::replay;
use kvindex_routing_bench::setup::{Peer, Routing, Setup};
use kvindex_routing_bench::trace::{self, Request};
use std::path::PathBuf;

/// Times are compared at this share of the highest load that a peer sustains.
const LOAD_SHARE: f64 = 0.9;
/// Steps of the search for that load.
const BISECTIONS: usize = 8;
const REPLICAS: usize = 4;

/// Compares routing policies on simulated engines
#[derive(Parser)]
struct Args {
    /// Traces in Mooncake's format, with timestamps or with sessions; optionally gzipped
    #[arg(required = true)]
    traces: Vec<PathBuf>,
    /// Number of engines
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u8).range(1..=64))]
    engines: u8,
    /// Number of runs whose mean is a time
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
}

/// A trace on one kind of fleet.
#[derive(Clone, Copy)]
struct Cell<'a> {
    requests: &'a [Request],
    setup: Setup,
    seeds: u64,
}

/// The named values of a cell, for each table.
type Rows = [Vec<(&'static str, f64)>; TABLES.len()];

const TABLES: [&str; 4] = [
    "mean, s",
    "÷ best peer",
    "mean ÷ one replica",
    "goodput, requests/s",
];

impl Cell<'_> {
    fn with(mut self, change: impl FnOnce(&mut Setup)) -> Self {
        change(&mut self.setup);
        self
    }

    fn run(self, routing: Routing) -> Figures {
        let run = |seed| {
            replay(
                self.requests,
                Setup {
                    routing,
                    seed,
                    ..self.setup
                },
                &mut (),
            )
        };
        Figures::mean_of(&Vec::from_iter((1..=self.seeds).map(run)))
    }

    fn run_peers(self) -> [Figures; Peer::CACHE_AWARE.len()] {
        Peer::CACHE_AWARE.map(|peer| self.run(Routing::Peer(peer)))
    }

    /// Returns the highest load with good figures, and its requests per second.
    fn goodput(self, routing: Routing) -> (f64, f64) {
        let (mut low, mut high, seeds) = if self.requests[0].session.is_some() {
            (1.0, 40.0, 2)
        } else {
            (0.2, 6.0, 1)
        };
        let mut rate = 0.0;
        for _ in 0..BISECTIONS {
            let load = f64::sqrt(low * high);
            let figures = Self { seeds, ..self }
                .with(|setup| setup.load = load)
                .run(routing);
            if figures.is_good() {
                low = load;
                rate = figures.rate;
            } else {
                high = load;
            }
        }
        (low, rate)
    }

    fn measure(self) -> Rows {
        let goodputs = Peer::CACHE_AWARE.map(|peer| self.goodput(Routing::Peer(peer)));
        let (_, goodput) = self.goodput(Routing::Scheduler);
        let limit = goodputs.iter().map(|(load, _)| *load).fold(0.0, f64::max);
        let cell = self.with(|setup| setup.load = LOAD_SHARE * limit);
        let ours = cell.run(Routing::Scheduler);
        let peers = cell.run_peers();
        let ratio = |figure: fn(&Figures) -> f64| figure(&ours) / best(&peers, figure);
        let mean_ratio =
            |cell: Self| cell.run(Routing::Scheduler).mean / best(&cell.run_peers(), |it| it.mean);
        let against_peers = vec![
            ("mean", ratio(|it| it.mean)),
            ("p90", ratio(|it| it.p90)),
            ("p99", ratio(|it| it.p99)),
            ("longest", ratio(|it| it.longest)),
            (
                "goodput",
                goodput / goodputs.iter().map(|(_, rate)| *rate).fold(0.0, f64::max),
            ),
            (
                "mean, half the load",
                mean_ratio(cell.with(|setup| setup.load = 0.5 * limit)),
            ),
            // Every second engine has half the speed, so the fleet has three quarters.
            (
                "mean, mixed speeds",
                mean_ratio(cell.with(|setup| {
                    setup.slowness = 2.0;
                    setup.load *= 0.75;
                })),
            ),
        ];
        let by_router = |peers: [f64; 6], ours| {
            Peer::CACHE_AWARE
                .map(Peer::name)
                .into_iter()
                .zip(peers)
                .chain([("kvindex", ours)])
                .collect()
        };
        [
            by_router(peers.map(|it| it.mean), ours.mean),
            against_peers,
            cell.variants(ours.mean),
            by_router(goodputs.map(|(_, rate)| rate), goodput),
        ]
    }

    fn variants(self, mean: f64) -> Vec<(&'static str, f64)> {
        let replicated = self.with(|setup| setup.replicas = REPLICAS);
        let in_bursts = |cell: Self| {
            cell.with(|setup| setup.bursts = true)
                .run(Routing::Scheduler)
                .mean
        };
        vec![
            ("no holding", self.run(Routing::NoHolding).mean / mean),
            ("4 replicas", replicated.run(Routing::Scheduler).mean / mean),
            ("4, both in bursts", in_bursts(replicated) / in_bursts(self)),
            (
                "4 of the best peer",
                best(&replicated.run_peers(), |it| it.mean) / mean,
            ),
            (
                "4 without a node",
                replicated.run(Routing::NoNode(1.0)).mean / mean,
            ),
            (
                "the same, metrics every 50 ms",
                replicated.run(Routing::NoNode(0.05)).mean / mean,
            ),
        ]
    }
}

fn best(runs: &[Figures], figure: fn(&Figures) -> f64) -> f64 {
    runs.iter().map(figure).fold(f64::INFINITY, f64::min)
}

/// Measures a prefill pool and engines that also decode, each with a small and a large cache.
fn measure_trace(name: &str, requests: &[Request], args: &Args) -> Vec<(String, Rows)> {
    let small = Setup {
        engines: args.engines.into(),
        ..Setup::default()
    };
    let large = Setup {
        cache_blocks: if requests[0].session.is_some() {
            4000
        } else {
            8000
        },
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
    std::thread::scope(|scope| {
        let threads = fleets.map(|(fleet, setup)| {
            scope.spawn(move || {
                (
                    format!("{name} {fleet}"),
                    Cell {
                        requests,
                        setup,
                        seeds: args.seeds,
                    }
                    .measure(),
                )
            })
        });
        threads
            .map(|thread| thread.join().expect("a run has panicked"))
            .into()
    })
}

fn add_table(results: &mut Results, table: usize, cells: &[(String, Rows)]) {
    for (name, rows) in cells {
        let row = results.row(TABLES[table]).set("cell", name.as_str());
        for (column, value) in &rows[table] {
            row.set(column, *value);
        }
    }
    let row = results.row(TABLES[table]).set("cell", "geometric mean");
    for (i, (column, _)) in cells[0].1[table].iter().enumerate() {
        let log_sum: f64 = cells.iter().map(|(_, rows)| rows[table][i].1.ln()).sum();
        row.set(column, (log_sum / cells.len() as f64).exp());
    }
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let mut cells = Vec::new();
    for path in &args.traces {
        let name = trace::name(path);
        let requests = trace::read(path)?;
        let largest = requests.iter().map(Request::all_blocks).max().unwrap_or(0);
        let limit = Setup::default().cache_blocks;
        ensure!(
            largest <= limit,
            "{name}: a request needs {largest} blocks, the small cache has {limit}; remove it"
        );
        eprintln!("measuring {name}");
        cells.extend(measure_trace(&name, &requests, &args));
    }
    let mut results = Results::default();
    results
        .conditions
        .set("engines", args.engines)
        .set("seeds", args.seeds);
    (0..TABLES.len()).for_each(|table| add_table(&mut results, table, &cells));
    results.print();
    Ok(())
}
