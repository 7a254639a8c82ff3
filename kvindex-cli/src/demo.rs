//! `kvindex demo`: compares round robin with the scheduler, and checks the index against recorded engines.

use kvindex_demo::check::{AfterCheck, RecordingCheck};
use kvindex_demo::comparison;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use crate::output::{self, Output};

/// Arguments of `kvindex demo`.
#[derive(Debug, clap::Args)]
pub(crate) struct DemoArgs {
    /// Recording to play, as a path without suffix, such as `cases/conv-a` [default: a bundled one]
    #[arg(long, value_name = "CASE")]
    recording: Option<PathBuf>,
    /// Keep the node and the engines running until Ctrl-C, with simulated requests, to try the status page, `kvindex top` and `kvindex explain`
    #[arg(long)]
    stay: bool,
    /// Address of the node; port 0 lets the system choose
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    /// Number of nodes; with more than one, they form a cluster, and one is killed and restarted during the replay
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=9),
          conflicts_with_all = ["stay", "listen"])]
    nodes: u16,
}

/// Plays the recording and compares the answers. Returns exit code 1 if an answer is wrong without being flagged as
/// uncertain, or if more answers differ than in the reference model.
pub(crate) fn run(args: &DemoArgs, format: Output) -> anyhow::Result<ExitCode> {
    let is_brief = args.recording.is_none() && args.nodes == 1 && format == Output::Table;
    let mut check = RecordingCheck::start(args.recording.as_deref(), args.listen, args.nodes)?;
    if is_brief {
        output::line(
            &tokio::runtime::Runtime::new()?.block_on(comparison::on_simulated_engines())?,
        )?;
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
        Output::Table if is_brief && report.is_good && !args.stay => {
            output::line(&closing_lines(&report.summary))?;
        }
        Output::Table => output::line(&report.text)?,
    }
    if args.stay {
        check.wait_for_ctrl_c()?;
    }
    check.shutdown()?;
    Ok(if report.is_good {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(1)
    })
}

/// Returns the result of the check for a first-time user, and the next step.
fn closing_lines(summary: &str) -> String {
    let result = format!("Compared with the engines' own answers: {summary}.");
    [
        "Does the index know what engines have cached? The demo replayed the events of",
        "real vLLM engines, and asked the index for the cached length of their prompts.",
        &result,
        "",
        "Next, run the same comparison on your own engines:",
        "  kvindex bench HOST:PORT HOST:PORT...",
    ]
    .join("\n")
}
