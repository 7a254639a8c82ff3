//! Benchmarks of a single node (ingest speed, CPU time of a query, sizing), of replication, and of the hit statistics.
//! The comparisons with other indexes and routers are in `peers/` and `routing/`. `--smoke` runs the benchmarks of
//! ingest and replication once, briefly.
//!
//! Results go to stdout as JSON. Absolute times depend on the machine. Use them to compare commits on one machine.

mod asker;
mod bare_server;
mod cpu;
mod hits;
mod ingest;
mod machine;
mod replication;
mod stopwatch;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use kvindex_bench_output::Results;
use kvindex_emulator::recording::Recording;
use tokio::runtime::{Builder, Runtime};

use replication::Scale;

/// The allocator of the `kvindex` program.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser)]
#[command(
    about = "Benchmarks of kvindex; without a subcommand, those of ingest and replication",
    args_conflicts_with_subcommands = true
)]
struct Cli {
    #[command(subcommand)]
    command: Option<Task>,
    /// Run one short round, as a quick check
    #[arg(long)]
    smoke: bool,
}

#[derive(Subcommand)]
enum Task {
    /// CPU time of a query, compared with a bare tonic service
    Cpu(cpu::CpuArgs),
    /// Run the bare tonic service until killed, and print the address
    #[command(hide = true)]
    BareServer,
    /// Speed of decoding, hashing and applying a recording's events
    Ingest(IngestArgs),
    /// Accuracy of `kvindex hits`, on a published trace with simulated engines
    Hits(hits::HitsArgs),
    /// Memory and CPU time of a node, compared with the formulas of docs/sizing.md
    Sizing {
        /// Number of (block, owner) entries
        #[arg(long, default_value_t = 4_000_000)]
        entries: usize,
        /// Duration of each of the three parts in seconds
        #[arg(long, default_value_t = 10)]
        seconds: u64,
        /// Path of the kvindex program [default: next to this program]
        #[arg(long)]
        program: Option<PathBuf>,
    },
    /// Waits and memory of a node with 1,000 engines while it writes snapshots; takes minutes and 15 GB of disk
    Snapshots {
        /// Number of (block, owner) entries, rounded up to a multiple of 12.5 million
        #[arg(long, default_value_t = 100_000_000)]
        entries: u64,
        /// Path of the kvindex program [default: next to this program]
        #[arg(long)]
        program: Option<PathBuf>,
    },
    /// Three nodes compared with one: ingest, follower latency, restart, catch-up
    Replication(ReplicationArgs),
}

#[derive(Args)]
struct ReplicationArgs {
    /// Run one short round, as a quick check
    #[arg(long)]
    smoke: bool,
    /// Path of the kvindex program [default: next to this program]
    #[arg(long)]
    program: Option<PathBuf>,
    /// Run only these parts
    #[arg(long, value_delimiter = ',')]
    only: Vec<replication::Part>,
    /// (Block, holder) entries for restart and catch-up [default: 10 million]
    #[arg(long)]
    entries: Option<usize>,
}

#[derive(Args)]
struct IngestArgs {
    /// Recording of engines: path without file extension
    #[arg(long, default_value = RECORDING)]
    recording: PathBuf,
    /// Number of rounds; the median is printed
    #[arg(long, default_value_t = ROUNDS)]
    rounds: usize,
}

const RECORDING: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../crates/emulator/cases/conv-a"
);
const ROUNDS: usize = 7;

fn main() -> anyhow::Result<()> {
    let cli = Cli::parse();
    let mut results = Results::default();
    let outcome = match cli.command {
        Some(task) => run(&mut results, task),
        None if cli.smoke => ingest_and_replication(&mut results, RunSize::Smoke),
        None => ingest_and_replication(&mut results, RunSize::Full),
    };
    results.print();
    outcome
}

fn run(results: &mut Results, task: Task) -> anyhow::Result<()> {
    let one_thread = || Builder::new_current_thread().enable_all().build();
    match task {
        Task::Cpu(args) => one_thread()?.block_on(cpu::run(results, &args)),
        Task::BareServer => Runtime::new()?.block_on(bare_server::run()),
        Task::Ingest(args) => ingest::run(results, &Recording::open(&args.recording)?, args.rounds),
        Task::Hits(args) => hits::run(results, &args),
        Task::Sizing {
            entries,
            seconds,
            program,
        } => {
            let program = program.map_or_else(replication::program, Ok)?;
            let time = Duration::from_secs(seconds);
            let run =
                replication::sizing::run(results, program, Path::new(RECORDING), entries, time);
            Runtime::new()?.block_on(run)
        }
        Task::Snapshots { entries, program } => {
            let program = program.map_or_else(replication::program, Ok)?;
            one_thread()?.block_on(replication::snapshots::run(results, program, entries))
        }
        Task::Replication(args) => replicate(results, args),
    }
}

fn replicate(results: &mut Results, args: ReplicationArgs) -> anyhow::Result<()> {
    let program = args.program.map_or_else(replication::program, Ok)?;
    let scale = if args.smoke {
        Scale::smoke()
    } else {
        Scale::full()
    }
    .with_entries(args.entries);
    Runtime::new()?.block_on(replication::run(
        results,
        program,
        Path::new(RECORDING),
        scale,
        &args.only,
    ))
}

/// Whether a run measures, or only checks that the benchmarks work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RunSize {
    Full,
    Smoke,
}

fn ingest_and_replication(results: &mut Results, size: RunSize) -> anyhow::Result<()> {
    let smoke = size == RunSize::Smoke;
    let rounds = if smoke { 1 } else { ROUNDS };
    let recording = Recording::open(&PathBuf::from(RECORDING))?;
    ingest::run(results, &recording, rounds)?;
    let program = replication::program()?;
    if !program.exists() {
        eprintln!(
            "replication: skipped; {} not found; run `cargo build --release --bin kvindex`",
            program.display()
        );
        return Ok(());
    }
    replicate(
        results,
        ReplicationArgs {
            smoke,
            program: Some(program),
            only: Vec::new(),
            entries: None,
        },
    )
}
