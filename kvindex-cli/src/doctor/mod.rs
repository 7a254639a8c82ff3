//! `kvindex doctor`: checks everything that a node depends on, and reports problems with the next step. It leaves
//! nothing changed.

mod running;

use anyhow::Context;
use clap::Args;
use kvindex_server::config::Flags;
use kvindex_server::preflight::{self, CheckStatus, Finding};
use std::path::PathBuf;
use std::process::ExitCode;

use crate::connect::ServerArgs;
use crate::output;
use crate::output::Output;
use crate::tables;

/// Check a node's configuration, machine, network and engines for problems.
#[derive(Debug, Args)]
pub(crate) struct DoctorArgs {
    /// Configuration file in TOML, as for `serve`
    #[arg(long, value_name = "PATH", env = "KVINDEX_CONFIG")]
    config: Option<PathBuf>,
    /// Also show checks that passed
    #[arg(long)]
    all: bool,
    /// Do not contact the running node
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
    let findings = runtime.block_on(run_checks(args));
    match output {
        Output::Json => output::json_line(&findings)?,
        Output::Table if args.all => output::line(&table(&findings, PassedChecks::Listed))?,
        Output::Table => output::line(&table(&findings, PassedChecks::Counted))?,
    }
    let failed = findings
        .iter()
        .any(|finding| finding.verdict == CheckStatus::Failed);
    Ok(if failed {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    })
}

async fn run_checks(args: &DoctorArgs) -> Vec<Finding> {
    let mut findings = preflight::check(args.config.as_deref(), &args.settings).await;
    if args.offline {
        findings.push(Finding::skipped("node", "not checked (--offline)"));
    } else {
        running::check(&args.server, &mut findings).await;
    }
    findings
}

/// How the checks that have passed are shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PassedChecks {
    Counted,
    Listed,
}

/// Formats the results, failures first.
fn table(findings: &[Finding], passed: PassedChecks) -> String {
    let mut shown: Vec<&Finding> = findings
        .iter()
        .filter(|finding| passed == PassedChecks::Listed || finding.verdict != CheckStatus::Ok)
        .collect();
    shown.sort_by_key(|finding| finding.verdict);
    let mut rows = tables::table(&["", "check", "found", "next step"]);
    for finding in &shown {
        rows.add_row(
            [
                label(finding.verdict),
                finding.check,
                &finding.what,
                &finding.next,
            ]
            .map(tables::cell),
        );
    }
    let count = |verdict| {
        findings
            .iter()
            .filter(|finding| finding.verdict == verdict)
            .count()
    };
    let failed = count(CheckStatus::Failed);
    let warnings = count(CheckStatus::Warning);
    let skipped = count(CheckStatus::Skipped);
    let ok = count(CheckStatus::Ok);
    let summary = format!("{failed} failed, {warnings} with warnings, {skipped} skipped, {ok} ok");
    if shown.is_empty() {
        summary
    } else {
        format!("{}\n{summary}", tables::lines(&rows))
    }
}

fn label(status: CheckStatus) -> &'static str {
    match status {
        CheckStatus::Failed => "FAILED",
        CheckStatus::Warning => "warning",
        CheckStatus::Skipped => "skipped",
        CheckStatus::Ok => "ok",
    }
}
