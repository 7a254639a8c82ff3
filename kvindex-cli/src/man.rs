//! `kvindex man` and `kvindex completions`: generate manual pages and scripts from the definition
//! of the command line.

use anyhow::Context;
use clap::{Args, Command};
use clap_complete::Shell;
use std::path::PathBuf;
use std::process::ExitCode;

use crate::output;

/// Generate the manual pages.
#[derive(Debug, Args)]
pub(crate) struct ManArgs {
    /// Write a page for each command to this directory, creating it if needed; by default, print
    /// the main page
    #[arg(long, value_name = "PATH")]
    dir: Option<PathBuf>,
}

pub(crate) fn run(args: &ManArgs, command: Command) -> anyhow::Result<ExitCode> {
    let command = command.disable_help_subcommand(true);
    let Some(dir) = &args.dir else {
        let mut page = Vec::new();
        clap_mangen::Man::new(command).render(&mut page)?;
        output::write(&page)?;
        return Ok(ExitCode::SUCCESS);
    };
    let shown = dir.display();
    std::fs::create_dir_all(dir).with_context(|| format!("--dir: cannot create {shown}"))?;
    clap_mangen::generate_to(command, dir)
        .with_context(|| format!("--dir: cannot write to {shown}"))?;
    output::line(&format!(
        "manual pages written to {shown}; start with `man {shown}/kvindex.1`"
    ))?;
    Ok(ExitCode::SUCCESS)
}

#[derive(Debug, Args)]
pub(crate) struct CompletionsArgs {
    /// Shell to generate the script for
    shell: Shell,
}

pub(crate) fn completions(
    args: &CompletionsArgs,
    mut command: Command,
) -> anyhow::Result<ExitCode> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "kvindex", &mut script);
    output::write(&script)?;
    Ok(ExitCode::SUCCESS)
}
