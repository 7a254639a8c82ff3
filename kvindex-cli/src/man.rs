//! `kvindex man`: generates the manual pages from the definition of the command line.

use anyhow::Context;
use clap::Args;
use std::path::PathBuf;
use std::process::ExitCode;

use crate::{help, output};

/// Generate the manual pages.
#[derive(Debug, Args)]
pub(crate) struct ManArgs {
    /// Write a page for each command to this folder, created if missing; without it, print the page of `kvindex` itself
    #[arg(long, value_name = "PATH")]
    dir: Option<PathBuf>,
}

pub(crate) fn run(args: &ManArgs) -> anyhow::Result<ExitCode> {
    let command = help::command().disable_help_subcommand(true);
    let Some(dir) = &args.dir else {
        let mut page = Vec::new();
        clap_mangen::Man::new(command).render(&mut page)?;
        output::write(&page)?;
        return Ok(ExitCode::SUCCESS);
    };
    let shown = dir.display();
    std::fs::create_dir_all(dir).with_context(|| format!("--dir: cannot create {shown}"))?;
    clap_mangen::generate_to(command, dir).with_context(|| format!("--dir: cannot write to {shown}"))?;
    output::line(&format!("manual pages written to {shown}; start with `man {shown}/kvindex.1`"))?;
    Ok(ExitCode::SUCCESS)
}
