//! `kvindex demo`: checks a cluster against recorded engines, and compares round robin with
//! cache-aware routing.

mod engine;

use kvindex_demo::check::{AfterCheck, RecordingCheck};
use kvindex_demo::comparison::SimulatedComparison;
use kvindex_server::config::Config;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::ExitCode;

use crate::output::{self, Output};

/// Arguments of `kvindex demo`.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, disable_help_subcommand = true)]
pub(crate) struct DemoArgs {
    #[command(subcommand)]
    command: Option<DemoCommand>,
    /// Recording to play, as a path without suffix, such as `cases/conv-a` [default: a bundled one]
    #[arg(long, value_name = "CASE")]
    recording: Option<PathBuf>,
    /// Keep the node and the engines running until Ctrl-C, with simulated requests, to try the
    /// status page, `kvindex hits` and `kvindex explain`
    #[arg(long)]
    stay: bool,
    /// Address of the node [default: with --stay, 127.0.0.1:9590 if that is free; otherwise a free
    /// port on 127.0.0.1]
    #[arg(long, value_name = "ADDR", value_parser = crate::units::listen_address)]
    listen: Option<SocketAddr>,
    /// Number of nodes; with more than one, they form a cluster, and one is killed and restarted
    /// during the replay [default: 3, or 1 with --recording, --stay or --listen]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=9),
          conflicts_with_all = ["stay", "listen"])]
    nodes: Option<u16>,
}

#[derive(Debug, clap::Subcommand)]
enum DemoCommand {
    /// Run a simulated engine, and register it at a node
    Engine(Box<engine::SimulatedEngineArgs>),
}

/// Suggested next steps, printed at the end of the demo for first-time users.
const NEXT_COMMANDS: &str = "\
Next:
  kvindex demo --stay              keep a node running, and query it yourself
  kvindex serve HOST:PORT...       follow the KV events of your own engines
  kvindex explain --request FILE   see why a request misses their caches
  kvindex bench HOST:PORT...       measure the router's TTFT on your engines";

pub(crate) fn run(args: DemoArgs, format: Output) -> anyhow::Result<ExitCode> {
    let Some(DemoCommand::Engine(engine)) = args.command else {
        return check_recording(&args, format);
    };
    tokio::runtime::Runtime::new()?.block_on(engine::run(*engine))?;
    Ok(ExitCode::SUCCESS)
}

/// Replays the recording, and compares the index's matches with those that the engines recorded.
/// Returns exit code 1 if a match is wrong without being flagged as uncertain, or if the index gets
/// more matches wrong than the reference implementation of the index does.
fn check_recording(args: &DemoArgs, format: Output) -> anyhow::Result<ExitCode> {
    let is_plain = args.recording.is_none() && !args.stay && args.listen.is_none();
    let nodes = args.nodes.unwrap_or(if is_plain { 3 } else { 1 });
    let listen = args.listen.unwrap_or_else(|| default_address(args.stay));
    let is_tour = is_plain && format == Output::Table;
    let mut check = RecordingCheck::start(args.recording.as_deref(), listen, nodes)?;
    if is_tour {
        output::line(&check.tour_intro())?;
    } else if format == Output::Table {
        output::line(&check.intro())?;
    }
    let after = if args.stay {
        AfterCheck::Stay
    } else {
        AfterCheck::Stop
    };
    let report = check.run(after)?;
    match format {
        Output::Json => output::json_line(&report.json)?,
        Output::Table if is_tour && report.is_good => output::line(&report.tour)?,
        Output::Table => output::line(&report.text)?,
    }
    if args.stay {
        check.wait_for_ctrl_c()?;
    }
    check.shutdown()?;
    if !report.is_good {
        return Ok(ExitCode::FAILURE);
    }
    if is_tour {
        compare_routing()?;
        output::line(&format!("\n{NEXT_COMMANDS}"))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the node's address. A node that stays takes the default one if it can, so that other
/// commands need no `--server`.
fn default_address(stays: bool) -> SocketAddr {
    let usual = Config::defaults().listen;
    if stays && TcpListener::bind(usual).is_ok() {
        return usual;
    }
    SocketAddr::new(usual.ip(), 0)
}

fn compare_routing() -> anyhow::Result<()> {
    let comparison = SimulatedComparison::new()?;
    output::line(&format!("\n2. The router. {}", comparison.description()))?;
    let counts = tokio::runtime::Runtime::new()?.block_on(comparison.run())?;
    output::line(&format!("\n{counts}"))
}
