//! `kvindex doctor`: checks everything that a node depends on, and reports problems with the next step. It leaves
//! nothing changed.

mod engines;
mod files;
mod finding;
mod kubernetes;
mod machine;
mod network;
mod running;

use anyhow::Context;
use clap::Args;
use kvindex_server::config::{Config, ConfigError, Flags};
use std::path::PathBuf;
use std::process::ExitCode;

use crate::connect::ServerArgs;
use crate::output;
use crate::output::Output;
use finding::{Finding, Findings};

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
        Output::Json => output::json_line(&findings.all())?,
        Output::Table => output::line(&findings.table(args.all))?,
    }
    Ok(if findings.failed() { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

async fn run_checks(args: &DoctorArgs) -> Findings {
    let mut findings = Findings::default();
    if let Some(config) = configuration(args, &mut findings) {
        files::check(&config, &mut findings);
        machine::check(&config, &mut findings).await;
        network::check(&config, &mut findings).await;
        kubernetes::check(&config.discovery, &mut findings).await;
        engines::check(&config, &mut findings).await;
        for pool in &config.pools {
            findings.push(match kvindex_server::pool::check_master(pool).await {
                Ok(()) => Finding::ok("pools", format!("pool {}: the master responds", pool.id)),
                Err(error) => Finding::failed(
                    "pools",
                    format!("pool {}: {error}", pool.id),
                    "start the master, or correct `masters`: see docs/pools.md",
                ),
            });
        }
    }
    if args.offline {
        findings.push(Finding::skipped("node", "not checked (--offline)"));
    } else {
        running::check(&args.server, &mut findings).await;
    }
    findings
}

/// Loads the configuration that `serve` would use. Without it the machine cannot be checked.
fn configuration(args: &DoctorArgs, findings: &mut Findings) -> Option<Config> {
    match Config::load(args.config.as_deref(), &args.settings) {
        Ok(loaded) => {
            for variable in &loaded.unknown_variables {
                let what = format!("unknown environment variable {variable}");
                findings.push(Finding::warning("configuration", what, "correct the name, or unset it"));
            }
            findings.push(Finding::ok("configuration", "valid"));
            Some(loaded.config)
        }
        Err(error) => {
            let next = match &error {
                ConfigError::Unknown { .. } => "`kvindex config keys` lists every key",
                ConfigError::Unreadable { .. } => "set --config or KVINDEX_CONFIG to a readable file",
                ConfigError::Malformed { .. } | ConfigError::Invalid { .. } => {
                    "correct it and run this again; the machine was not checked"
                }
            };
            findings.push(Finding::failed("configuration", error.to_string(), next));
            None
        }
    }
}
