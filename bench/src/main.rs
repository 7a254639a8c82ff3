//! Benchmarks of a single node (ingest speed, memory per entry, latency of queries with long prompts), of replication,
//! and of the hit statistics. The comparisons with other indexes and routers are in `peers/` and `routing/`. `--smoke`
//! runs everything once, briefly.
//!
//! Results go to stdout as JSON. Absolute times depend on the machine. Use them to compare commits on one machine.

mod asker;
mod bare_server;
mod consensus_bytes;
mod cpu;
mod dialects;
mod hits;
#[path = "../../kvindex-core/tests/it/hostile.rs"]
#[allow(clippy::unwrap_used)]
mod hostile;
mod ingest;
mod machine;
mod memory;
mod mirrors;
mod overload;
mod prompt;
mod replication;
mod steps;
mod stopwatch;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use kvindex_bench_output::Results;
use kvindex_demo::recording::Recording;
use tokio::runtime::{Builder, Runtime};

use replication::Scale;

#[global_allocator]
static ALLOCATOR: memory::Counting = memory::Counting;

#[derive(Parser)]
#[command(
    about = "Benchmarks of kvindex; without a subcommand, all single-node benchmarks",
    args_conflicts_with_subcommands = true
)]
struct Cli {
    #[command(subcommand)]
    command: Option<Task>,
    /// Run one short round of everything, as a quick check
    #[arg(long)]
    smoke: bool,
}

#[derive(Subcommand)]
enum Task {
    /// Size of the replicated log per stored block
    ConsensusBytes(ConsensusArgs),
    /// CPU time of a query, compared with a bare tonic service
    Cpu(cpu::CpuArgs),
    /// Run the bare tonic service until killed, and print the address
    #[command(hide = true)]
    BareServer,
    /// Queries in other indexers' formats over HTTP, compared with the native API
    Dialects {
        /// Prompt length in tokens
        #[arg(long, default_value_t = TOKENS)]
        tokens: usize,
        /// Number of rounds with 50 calls of each format
        #[arg(long, default_value_t = ROUNDS)]
        rounds: usize,
    },
    /// Speed of decoding, hashing and applying a recording's events
    Ingest(IngestArgs),
    /// Memory used by a recording's blocks
    Memory(RecordingArgs),
    /// Cost of computing the engines' own block hashes, compared with the index's
    Mirrors {
        /// Number of rounds; the median is printed
        #[arg(long, default_value_t = ROUNDS)]
        rounds: usize,
    },
    /// Latency of a gRPC query with a long prompt, and of its parts
    Prompt {
        /// Prompt length in tokens
        #[arg(long, default_value_t = TOKENS)]
        tokens: usize,
        /// Number of rounds with 50 calls
        #[arg(long, default_value_t = ROUNDS)]
        rounds: usize,
    },
    /// More queries than a node can answer: latency of answers and of rejections
    Overload {
        /// Duration of each part in seconds
        #[arg(long, default_value_t = 10)]
        seconds: u64,
        /// Number of rounds
        #[arg(long, default_value_t = 3)]
        rounds: usize,
        /// Base load in answers per second [default: the node's maximum, measured in each round]
        #[arg(long)]
        load: Option<f64>,
        /// Path of the kvindex program [default: next to this program]
        #[arg(long)]
        program: Option<PathBuf>,
    },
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
    /// Longest time that events of a hostile engine can block the index, in milliseconds
    Steps {
        /// Runs held by each of two other workers
        #[arg(long, default_value_t = 1_000_000)]
        runs: u64,
        /// Number of random command sequences
        #[arg(long, default_value_t = 200)]
        sequences: u64,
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
struct RecordingArgs {
    /// Recording of engines: path without file extension
    #[arg(long, default_value = RECORDING)]
    recording: PathBuf,
}

#[derive(Args)]
struct ConsensusArgs {
    /// Folder with recordings
    #[arg(long, default_value = RECORDINGS)]
    recordings: PathBuf,
    /// Number of rounds; the median is printed
    #[arg(long, default_value_t = ROUNDS)]
    rounds: usize,
}

#[derive(Args)]
struct IngestArgs {
    #[command(flatten)]
    recording: RecordingArgs,
    /// Number of rounds; the median is printed
    #[arg(long, default_value_t = ROUNDS)]
    rounds: usize,
}

const RECORDINGS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../crates/demo/cases");
const RECORDING: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../crates/demo/cases/conv-a");
const TOKENS: usize = 100_000;
const ROUNDS: usize = 7;

fn main() -> anyhow::Result<()> {
    let cli = Cli::parse();
    let mut results = Results::default();
    let outcome = match cli.command {
        Some(task) => run(&mut results, task),
        None if cli.smoke => everything(&mut results, RunSize::Smoke),
        None => everything(&mut results, RunSize::Full),
    };
    results.print();
    outcome
}

fn run(results: &mut Results, task: Task) -> anyhow::Result<()> {
    let one_thread = || Builder::new_current_thread().enable_all().build();
    match task {
        Task::ConsensusBytes(args) => consensus_bytes::run(results, &args.recordings, args.rounds),
        Task::Cpu(args) => one_thread()?.block_on(cpu::run(results, &args)),
        Task::BareServer => Runtime::new()?.block_on(bare_server::run()),
        Task::Dialects { tokens, rounds } => {
            Runtime::new()?.block_on(dialects::run(results, tokens, rounds))
        }
        Task::Ingest(args) => ingest::run(
            results,
            &Recording::open(&args.recording.recording)?,
            args.rounds,
        ),
        Task::Memory(args) => memory::run(results, &Recording::open(&args.recording)?),
        Task::Mirrors { rounds } => mirrors::run(results, rounds),
        Task::Prompt { tokens, rounds } => prompt::run(results, tokens, rounds),
        Task::Overload {
            seconds,
            rounds,
            load,
            program,
        } => {
            let program = program.map_or_else(replication::program, Ok)?;
            let plan = overload::Plan {
                time: Duration::from_secs(seconds),
                rounds,
                load,
            };
            one_thread()?.block_on(overload::run(results, program, plan))
        }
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
        Task::Steps { runs, sequences } => {
            steps::run(results, runs, sequences);
            Ok(())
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

fn everything(results: &mut Results, size: RunSize) -> anyhow::Result<()> {
    let smoke = size == RunSize::Smoke;
    let rounds = if smoke { 1 } else { ROUNDS };
    let recording = Recording::open(&PathBuf::from(RECORDING))?;
    ingest::run(results, &recording, rounds)?;
    consensus_bytes::run(results, Path::new(RECORDINGS), rounds)?;
    memory::run(results, &recording)?;
    mirrors::run(results, rounds)?;
    prompt::run(results, TOKENS, rounds)?;
    let runs = if smoke { 1_000 } else { 1_000_000 };
    let sequences = if smoke { 5 } else { 200 };
    steps::run(results, runs, sequences);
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
