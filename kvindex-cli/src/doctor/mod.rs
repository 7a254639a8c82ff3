//! `kvindex doctor`: checks everything that a node depends on, and reports each problem with a
//! remedy. It makes no lasting changes.

mod capacity;
mod host_tier;
mod open_queries;
mod pace;
mod pulls;
mod report;
mod running;
mod serving;
mod shared_endpoints;
mod snapshots;
mod stores;
mod tokenizer;
mod workers;

use anyhow::Context;
use clap::Args;
use kvindex_server::config::Flags;
use kvindex_server::preflight::{self, CheckStatus, Finding};
use std::path::PathBuf;
use std::process::ExitCode;

use crate::connect::ServerArgs;
use crate::output::Output;
use crate::paint::OutputStyle;
use crate::{failure, output};
use report::Detail;

/// Name of the check that a node answers.
const NODE_CHECK: &str = "node";
/// Name of the check that some engine can serve requests.
const SERVING_CHECK: &str = "serving";
/// Name of the check that engines store the queried prompts.
const SELF_CHECK: &str = "self-check";
/// Name of the check that a model's engines pull prefixes from each other.
const PULLS_CHECK: &str = "pulls";
/// Name of the check for models whose routers hold conversations back until they fit into a KV
/// cache (admission control).
const ADMISSION_CHECK: &str = "admission";

/// Check a node's configuration, machine, network and engines for problems.
#[derive(Debug, Args)]
pub(crate) struct DoctorArgs {
    /// Configuration file in TOML, as for `serve`
    #[arg(long, value_name = "PATH", env = "KVINDEX_CONFIG")]
    config: Option<PathBuf>,
    /// Show all checks, including passed and skipped ones
    #[arg(long)]
    all: bool,
    /// Check only what a node needs to start; use this before the node runs
    #[arg(long)]
    offline: bool,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    settings: Flags,
}

pub(crate) fn run(args: &DoctorArgs, output: Output) -> anyhow::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    let mut findings = runtime.block_on(preflight::check(args.config.as_deref(), &args.settings));
    let mut node_error = None;
    if args.offline {
        findings.push(Finding::skipped(NODE_CHECK, "not checked (--offline)"));
    } else if let Err(error) = runtime.block_on(running::check(&args.server, &mut findings)) {
        findings.push(node_failure(&error));
        node_error = Some(error);
    }
    let detail = if args.all {
        Detail::All
    } else {
        Detail::Problems
    };
    let width = OutputStyle::for_stdout().width;
    match output {
        Output::Json => output::json_line(&findings)?,
        Output::Table => output::line(&report::text(&findings, detail, width))?,
    }
    Ok(match node_error {
        Some(error) => failure::exit_code(&error),
        None if findings.iter().any(has_failed) => ExitCode::FAILURE,
        None => ExitCode::SUCCESS,
    })
}

fn has_failed(finding: &Finding) -> bool {
    finding.verdict == CheckStatus::Failed
}

/// Returns the finding for a failed call to the node, with the same cause and remedy that other
/// commands print.
fn node_failure(error: &anyhow::Error) -> Finding {
    let message = failure::message(error);
    let (cause, remedy) = message
        .split_once('\n')
        .unwrap_or((message.as_str(), "correct the server flags"));
    let next = format!("{remedy}\nto check a machine before its node is started, use --offline");
    Finding::failed(NODE_CHECK, cause, next)
}
