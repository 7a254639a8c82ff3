//! Compares the scheduler with other routers on simulated engines, and prints the results as JSON.

use std::ops::RangeInclusive;
use std::path::PathBuf;

use clap::builder::RangedU64ValueParser;
use clap::{Args, Parser, Subcommand};
use kvindex_bench_output::Results;
use kvindex_routing_bench::MAX_ENGINES;
use kvindex_routing_bench::generator::variation::Variation;
use kvindex_routing_bench::generator::{Generator, REPORT_SEEDS, TUNING_SEEDS};
use kvindex_routing_bench::store::Store;
use kvindex_routing_bench::tables::cells::{CellOptions, Extent};
use kvindex_routing_bench::tables::pulls::traces::TraceOptions;
use kvindex_routing_bench::tables::{
    Bench, admission, capacity, cells, events, faults, joining, no_events, no_node, pulls,
    saturation, scenarios, variations,
};
use kvindex_routing_bench::trace::Trace;

/// Compares routing policies on simulated engines
#[derive(Parser)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Traces in Mooncake's format, with timestamps or with sessions; optionally gzipped. Without
    /// them, a third of the seeds is left out
    #[arg(long, global = true, num_args = 1.., value_name = "FILE")]
    traces: Vec<PathBuf>,
    /// Keeps capacities and the peers' figures for later runs. Delete it after a change of the
    /// simulation
    #[arg(long, global = true, value_name = "FILE")]
    cache: Option<PathBuf>,
    /// Appends the scheduler's figures in `scenarios` and `cells` to a file, for --earlier
    #[arg(long, global = true, value_name = "FILE")]
    record: Option<PathBuf>,
    /// Shows recorded figures beside the scheduler's. A first line `# NAME` in the file names them
    #[arg(long, global = true, value_name = "FILE")]
    earlier: Option<PathBuf>,
    /// Number of threads [default: one for each core]
    #[arg(long, global = true)]
    threads: Option<usize>,
}

#[derive(Subcommand)]
enum Command {
    /// Compares the scheduler with the best peer of each generated scenario
    Scenarios(Selection),
    /// Compares the scheduler with least requests under loads and conditions that no seed draws
    Variations {
        #[command(flatten)]
        selection: Selection,
        /// Names of variations, with commas between them [default: all]
        #[arg(long, value_delimiter = ',', value_parser = parse_variation)]
        only: Option<Vec<Variation>>,
    },
    /// Shows the figures of each policy in one generated scenario
    Seed {
        /// The scenario's seed
        seed: u64,
        #[command(flatten)]
        fleet: FleetSize,
    },
    /// Replays each whole trace on four fleets of equal engines
    Cells {
        /// Number of engines
        #[arg(long, default_value_t = CellOptions::default().engines, value_parser = engine_count(1))]
        engines: usize,
        /// Number of runs whose mean is a time
        #[arg(long, default_value_t = CellOptions::default().runs, value_parser = clap::value_parser!(u64).range(1..))]
        runs: u64,
        /// Also measures goodput, half the load, mixed speeds and replicas
        #[arg(long)]
        all: bool,
    },
    /// Finds the highest load of hashing, a sticky table, the example and the scheduler on each trace
    Capacity {
        /// Numbers of engines, with commas between them. Above 32, only traces with sessions and
        /// the first seed run
        #[arg(long, value_delimiter = ',', default_values_t = [8, 32, 128], value_parser = engine_count(2))]
        engines: Vec<usize>,
        /// Seeds of the arrivals, as FIRST-LAST. Tune only on seeds below 1000
        #[arg(long, default_value = "1-3", value_parser = parse_seeds)]
        seeds: RangeInclusive<u64>,
    },
    /// Compares the TTFT of agents with events, without them, and behind a sticky table
    Events {
        /// Numbers of engines, with commas between them
        #[arg(long, value_delimiter = ',', default_values_t = [8, 32], value_parser = engine_count(2))]
        engines: Vec<usize>,
        /// Seeds of the arrivals, as FIRST-LAST. Tune only on seeds below 1000
        #[arg(long, default_value = "1-3", value_parser = parse_seeds)]
        seeds: RangeInclusive<u64>,
    },
    /// Measures priorities and fair shares in a saturated fleet
    Saturation,
    /// Measures the share of an engine that joins a busy fleet
    Joining(Selection),
    /// Compares the failed requests of kvindex and of a plain balancer, in scenarios with faults
    Faults(Selection),
    /// Compares the scheduler with the best peer that needs no events, on engines that publish none
    NoEvents(Selection),
    /// Compares four replicas without a node with four of SGLang's policy
    NoNode {
        #[command(flatten)]
        selection: Selection,
        /// Also compares them on the whole traces
        #[arg(long, requires = "traces")]
        cells: bool,
    },
    /// Compares the scheduler with and without pulls, on engines with host tiers
    #[command(subcommand)]
    Pulls(PullCommand),
    /// Compares the throughput with and without admission by memory
    #[command(subcommand)]
    Admission(AdmissionCommand),
}

#[derive(Subcommand)]
enum AdmissionCommand {
    /// With ever more agents, on a trace with sessions
    Agents {
        /// Seeds of the arrivals, as FIRST-LAST. Tune only on seeds below 1000
        #[arg(long, default_value = "1-2", value_parser = parse_seeds)]
        seeds: RangeInclusive<u64>,
    },
    /// In generated scenarios, at up to three times their capacity
    Scenarios(Selection),
}

#[derive(Subcommand)]
enum PullCommand {
    /// In generated scenarios, with slow and fast links, pairs and rolling updates
    Scenarios {
        #[command(flatten)]
        selection: Selection,
        /// Number of runs whose mean is a time
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
        runs: u16,
    },
    /// On each whole trace, with the fleets of `cells`
    Cells {
        #[command(flatten)]
        replays: Replays,
        /// Number of engines
        #[arg(long, default_value_t = CellOptions::default().engines, value_parser = engine_count(2))]
        engines: usize,
        /// Ends of the cells' names, such as 'A L', with commas between them [default: all cells]
        #[arg(long, value_delimiter = ',')]
        only: Vec<String>,
    },
    /// In the two minutes after engines are drained, on a trace with sessions
    Drains(Replays),
}

#[derive(Args)]
struct Replays {
    /// Seeds of the arrivals, as FIRST-LAST. A time is the mean of their runs. Tune only on seeds
    /// below 1000
    #[arg(long, default_value = "1-3", value_parser = parse_seeds)]
    seeds: RangeInclusive<u64>,
    /// Speeds of the links in Gbit/s, with commas between them
    #[arg(long, value_delimiter = ',', default_values_t = pulls::LINKS, value_parser = clap::value_parser!(u32).range(1..))]
    links: Vec<u32>,
}

#[derive(Args)]
struct Selection {
    /// FIRST-LAST, or `report` for 1000-1199. Tune only on seeds below 1000
    #[arg(long, default_value = "0-99", value_parser = parse_seeds)]
    seeds: RangeInclusive<u64>,
    /// Number of worst seeds to name
    #[arg(long, default_value_t = 10)]
    worst: usize,
    #[command(flatten)]
    fleet: FleetSize,
}

#[derive(Args)]
struct FleetSize {
    /// Number of engines in every fleet [default: 2 to 32, by the seed]
    #[arg(long, value_parser = engine_count(2))]
    engines: Option<usize>,
}

impl FleetSize {
    fn generator<'a>(&self, traces: &'a [Trace]) -> Generator<'a> {
        let generator = Generator::new(traces);
        self.engines
            .map_or(generator, |engines| generator.with_engines(engines))
    }
}

impl Selection {
    fn measure(
        &self,
        tables: impl Fn(&Bench, Generator<'_>, RangeInclusive<u64>, usize) -> Results,
        bench: &Bench,
        traces: &[Trace],
    ) -> Results {
        if traces.is_empty() {
            eprintln!("the seeds that replay a trace are left out; name the files with --traces");
        }
        let mut results = tables(
            bench,
            self.fleet.generator(traces),
            self.seeds.clone(),
            self.worst,
        );
        results.conditions.set("seeds", describe_seeds(&self.seeds));
        results
    }
}

impl PullCommand {
    fn measure(self, bench: &Bench, traces: &[Trace]) -> anyhow::Result<Results> {
        let (mut results, seeds) = match self {
            Self::Scenarios { selection, runs } => {
                let compare = |bench: &Bench, generator: Generator<'_>, seeds, worst| {
                    pulls::scenarios::compare(bench, generator, seeds, worst, runs)
                };
                return Ok(selection.measure(compare, bench, traces));
            }
            Self::Cells {
                replays,
                engines,
                only,
            } => {
                require_traces(traces)?;
                let options = TraceOptions {
                    engines,
                    seeds: replays.seeds,
                    links: replays.links,
                    only,
                };
                (
                    pulls::traces::compare(bench, traces, &options)?,
                    options.seeds,
                )
            }
            Self::Drains(Replays { seeds, links }) => (
                pulls::drains::compare(bench, traces, seeds.clone(), &links)?,
                seeds,
            ),
        };
        results.conditions.set("seeds", describe_seeds(&seeds));
        Ok(results)
    }
}

fn require_traces(traces: &[Trace]) -> anyhow::Result<()> {
    anyhow::ensure!(
        !traces.is_empty(),
        "this command replays traces; name the files with --traces"
    );
    Ok(())
}

fn describe_seeds(seeds: &RangeInclusive<u64>) -> String {
    let purpose = if TUNING_SEEDS.contains(seeds.start()) {
        "for tuning"
    } else {
        "not for tuning"
    };
    format!("{} to {}, {purpose}", seeds.start(), seeds.end())
}

fn engine_count(least: u64) -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(least..=MAX_ENGINES as u64)
}

fn parse_seeds(text: &str) -> Result<RangeInclusive<u64>, &'static str> {
    if text == "report" {
        return Ok(REPORT_SEEDS);
    }
    let range = |(first, last): (&str, &str)| Some(first.parse().ok()?..=last.parse().ok()?);
    let seeds = text.split_once('-').and_then(range);
    seeds
        .filter(|seeds| !seeds.is_empty())
        .ok_or("must be FIRST-LAST, such as 0-99, or `report`")
}

fn parse_variation(name: &str) -> Result<Variation, String> {
    let found = Variation::ALL
        .iter()
        .find(|variation| variation.name == name);
    found.copied().ok_or_else(|| {
        let names = Variation::ALL.map(|variation| variation.name);
        format!("must be one of: {}", names.join(", "))
    })
}

fn main() -> anyhow::Result<()> {
    let cli = Cli::parse();
    let traces = cli.traces.iter().map(|path| Trace::read(path));
    let mut traces = traces.collect::<anyhow::Result<Vec<_>>>()?;
    // A seed must give the same scenario in whichever order the files are named.
    traces.sort_by(|one, other| one.name.cmp(&other.name));
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let bench = Bench {
        cache: cli
            .cache
            .as_deref()
            .map(Store::open)
            .transpose()?
            .unwrap_or_default(),
        record: cli
            .record
            .as_deref()
            .map(Store::open)
            .transpose()?
            .unwrap_or_default(),
        earlier: cli.earlier.as_deref().map(Store::read).transpose()?,
        threads: cli.threads.unwrap_or(cores),
    };
    let results = match cli.command {
        Command::Scenarios(selection) => selection.measure(scenarios::compare, &bench, &traces),
        Command::Variations { selection, only } => {
            let chosen = only.unwrap_or_else(|| Variation::ALL.to_vec());
            selection.measure(
                |bench, generator, seeds, worst| {
                    variations::compare(bench, generator, &chosen, seeds, worst)
                },
                &bench,
                &traces,
            )
        }
        Command::Seed { seed, fleet } => scenarios::show(&bench, fleet.generator(&traces), seed)?,
        Command::Cells { engines, runs, all } => {
            require_traces(&traces)?;
            let extent = if all {
                Extent::Everything
            } else {
                Extent::Times
            };
            cells::compare(&bench, &traces, CellOptions { engines, runs }, extent)?
        }
        Command::Capacity { engines, seeds } => {
            require_traces(&traces)?;
            let mut results = capacity::compare(&bench, &traces, &engines, seeds.clone());
            results.conditions.set("seeds", describe_seeds(&seeds));
            results
        }
        Command::Events { engines, seeds } => {
            require_traces(&traces)?;
            let mut results = events::compare(&bench, &traces, &engines, seeds.clone());
            results.conditions.set("seeds", describe_seeds(&seeds));
            results
        }
        Command::Saturation => saturation::measure(&bench),
        Command::Joining(selection) => selection.measure(joining::measure, &bench, &traces),
        Command::Faults(selection) => selection.measure(faults::compare, &bench, &traces),
        Command::NoEvents(selection) => selection.measure(no_events::compare, &bench, &traces),
        Command::NoNode { selection, cells } => {
            let mut results = selection.measure(no_node::compare, &bench, &traces);
            if cells {
                no_node::add_cells(&mut results, &bench, &traces)?;
            }
            results
        }
        Command::Pulls(command) => command.measure(&bench, &traces)?,
        Command::Admission(AdmissionCommand::Agents { seeds }) => {
            let mut results = admission::agents(&bench, &traces, &seeds)?;
            results.conditions.set("seeds", describe_seeds(&seeds));
            results
        }
        Command::Admission(AdmissionCommand::Scenarios(selection)) => {
            selection.measure(admission::compare, &bench, &traces)
        }
    };
    results.print();
    Ok(())
}
