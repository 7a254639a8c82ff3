//! Command line.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};
use strum::VariantArray;

use crate::indexes::Implementation;
use crate::service::ServiceArgs;
use crate::work::Scale;

#[derive(Parser)]
#[command(
    about = "Compare kvindex with other indexes on the same load",
    args_conflicts_with_subcommands = true
)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Option<Task>,
    /// Run everything once on a tiny load and check the answers
    #[arg(long)]
    pub(crate) smoke: bool,
}

#[derive(Subcommand)]
pub(crate) enum Task {
    /// Measure time and memory of all indexes
    Report(ReportArgs),
    /// Measure kvindex with two tiers and up to 10,000 engines
    Fleets,
    /// Run only the semantics probes
    Probes,
    /// Compare the kvindex server with Dynamo's: answers, latency and memory
    Service(ServiceArgs),
    /// Dynamo's server, started by `service`
    #[command(hide = true)]
    DynamoServer {
        #[arg(long)]
        threads: usize,
    },
    /// Memory of one index on one load, started by `report`
    #[command(hide = true)]
    MemoryOf(ChildArgs),
}

/// A part of the report. Each part has its own load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, strum::Display, strum::VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Part {
    Zipf,
    Mixed,
    Long,
    Memory,
}

#[derive(Args)]
pub(crate) struct ReportArgs {
    /// Number of rounds over all implementations
    #[arg(long, default_value_t = 7)]
    pub(crate) rounds: usize,
    #[arg(long, default_value_t = 42)]
    pub(crate) seed: u64,
    /// Maximum time in milliseconds that a sample waits for an idle machine
    #[arg(long, default_value_t = 3000)]
    pub(crate) wait_ms: u64,
    /// Implementations to measure
    #[arg(long, value_delimiter = ',', default_values_t = Implementation::VARIANTS)]
    pub(crate) only: Vec<Implementation>,
    /// Parts to measure
    #[arg(long, value_delimiter = ',', default_values_t = Part::VARIANTS)]
    pub(crate) parts: Vec<Part>,
    /// Mooncake trace to replay as well (JSON lines, optionally gzipped)
    #[arg(long)]
    pub(crate) trace: Option<PathBuf>,
}

#[derive(Args)]
pub(crate) struct ChildArgs {
    pub(crate) which: Implementation,
    #[arg(long)]
    pub(crate) load: String,
    #[arg(long)]
    pub(crate) seed: u64,
    #[arg(long)]
    pub(crate) smoke: bool,
}

impl ChildArgs {
    /// Returns the scale that the parent process uses.
    pub(crate) fn scale(&self) -> Scale {
        if self.smoke {
            Scale::smoke(self.seed)
        } else {
            Scale::full(self.seed)
        }
    }
}
