//! Fault tests with real processes: three `kvindex serve`, engines that play a recording over
//! ZeroMQ, and clients that query continuously. Prints the effect of each fault on clients and
//! engines.
//!
//! Fails if a batch is lost, a running node does not answer, nodes differ, or an answer differs
//! from the engine's.

mod clients;
mod damage;
mod engines;
mod kills;
mod partition;
mod report;
mod rows;
mod soak;
mod stage;
mod truth;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use clap::Parser;
use kvindex_bench_output::Results;
use kvindex_emulator::recording::cases_dir;
use kvindex_faults::cluster::Options;
use kvindex_faults::network::Network;
use kvindex_faults::program;

use engines::Case;
use rows::Fault;
use soak::Security;
use stage::{NODES, TestSettings};
use strum::VariantArray;

/// Inject faults into a cluster of three real processes and print the effect on clients
#[derive(Debug, Parser)]
struct Args {
    /// Run only these faults
    #[arg(long, value_delimiter = ',')]
    only: Vec<Fault>,
    /// Kill the leader N times instead of running all faults
    #[arg(long, value_name = "N", num_args = 0..=1, default_missing_value = "50")]
    kills: Option<usize>,
    /// Print the write gaps of the kills as JSON for bench/failover/results, and the report to
    /// stderr
    #[arg(long, requires = "kills")]
    json: bool,
    /// Run fleets at full speed under a memory cap instead of the faults, while pods come and go,
    /// and check that memory stays flat
    #[arg(long, conflicts_with_all = ["only", "kills"], requires = "loopback")]
    soak: bool,
    /// Duration of the soak test in minutes
    #[arg(long, value_name = "N", default_value_t = 30.0, requires = "soak")]
    minutes: f64,
    /// Run the soak test without TLS and tokens, to measure their cost
    #[arg(long, requires = "soak")]
    plain: bool,
    /// Path of the kvindex program [default: next to this program; `cargo run` builds it]
    #[arg(long, value_name = "PATH")]
    program: Option<PathBuf>,
    /// Recording to play: path of a case without file extension
    #[arg(long, value_name = "CASE")]
    recording: Option<PathBuf>,
    /// Event batches per second
    #[arg(long, value_name = "N", default_value_t = 200.0)]
    rate: f64,
    /// Interval between two queries to a node, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 5)]
    every_ms: u64,
    /// Run without network namespaces; skips faults that need them
    #[arg(long)]
    loopback: bool,
    /// Keep the nodes' folders
    #[arg(long)]
    keep: bool,
    /// Also write the table to this file
    #[arg(long, value_name = "PATH")]
    out: Option<PathBuf>,
    /// Set by this program when it starts itself inside its namespaces
    #[arg(long, hide = true)]
    namespaces: Option<String>,
    /// Additional flags for every node, after `--`
    #[arg(last = true)]
    flags: Vec<String>,
}

fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    if args.namespaces.is_none() && args.program.is_none() {
        program::build()?;
    }
    if args.namespaces.is_none() && !args.loopback {
        match Network::run_inside(NODES) {
            Ok(status) => {
                return Ok(if status.success() {
                    ExitCode::SUCCESS
                } else {
                    ExitCode::FAILURE
                });
            }
            Err(why) => eprintln!("running on loopback without network partitions: {why:#}"),
        }
    }
    let good = tokio::runtime::Runtime::new()
        .context("cannot create the async runtime")?
        .block_on(run(args))?;
    Ok(if good {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn play(args: &Args) -> anyhow::Result<TestSettings> {
    let program = args.program.clone().map_or_else(program::find, Ok)?;
    let bundled = cases_dir().join("conv-a");
    let case = Case::open(args.recording.as_deref().unwrap_or(&bundled))?;
    let network = args
        .namespaces
        .clone()
        .map_or(Network::Loopback, Network::Namespaces);
    Ok(TestSettings {
        options: Options {
            program,
            network,
            flags: args.flags.clone(),
        },
        case: Arc::new(case),
        rate: args.rate,
        every: Duration::from_millis(args.every_ms),
        keep: args.keep,
    })
}

async fn run(args: Args) -> anyhow::Result<bool> {
    let play = play(&args)?;
    let records = play
        .case
        .checkpoints
        .last()
        .map_or(0, |checkpoint| checkpoint.pos);
    eprintln!(
        "playing {records} event batches at {} per second",
        play.rate
    );
    let mut results = Results::default();
    let (text, good) = match args.kills {
        _ if args.soak => {
            let security = if args.plain {
                Security::Plain
            } else {
                Security::TlsAndTokens
            };
            soak::run(&play, args.minutes, security).await?
        }
        Some(count) => kills::run(&mut results, &play, count).await?,
        None => {
            let rows = if args.only.is_empty() {
                Fault::VARIANTS.to_vec()
            } else {
                args.only.clone()
            };
            table(&play, &rows).await
        }
    };
    if args.json {
        eprintln!("{text}");
        results.print();
    } else {
        println!("{text}");
    }
    if let Some(path) = &args.out {
        std::fs::write(path, format!("{text}\n"))
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(good)
}

async fn table(play: &TestSettings, rows: &[Fault]) -> (String, bool) {
    let mut report = report::Report::default();
    for row in rows {
        eprintln!("{} ...", row.name());
        match row.play(play).await {
            Some(outcome) => report.add(row.name(), &outcome),
            None => report.skip(row.name()),
        }
        eprintln!("{}", report.last());
    }
    (report.text(), report.is_good())
}
