//! `kvindex demo`: routes two requests to simulated engines. Then plays recorded engines over real ZeroMQ sockets into
//! a node, and compares every answer with the engines' own.

mod ask;
mod doubts;
mod format;
mod play;
mod processes;
pub(crate) mod registration;
mod setup;
mod show;
mod source;
mod stay;
mod tally;
mod verdict;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

pub(crate) use format::Output;
pub(crate) use play::progress_bar;
use setup::DemoSetup;
use source::Case;
pub(crate) use source::without_suffix;

/// Model name of the demo's workers.
const MODEL: &str = "demo-model";

/// Arguments of `kvindex demo`.
#[derive(Debug, clap::Args)]
pub(crate) struct DemoArgs {
    /// Recording to play, as a path without suffix, such as `cases/conv-a` [default: a bundled one]
    #[arg(long, value_name = "CASE")]
    recording: Option<PathBuf>,
    /// Keep the node and the engines running until Ctrl-C, to try `kvindex match` and `kvindex explain`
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
pub(crate) fn run(args: DemoArgs, output: Output) -> anyhow::Result<ExitCode> {
    let DemoArgs { recording, stay, listen, nodes } = args;
    if recording.is_none() && nodes == 1 && output == Output::Table {
        let routing = tokio::runtime::Runtime::new()?.block_on(kvindex_gateway::try_out::aggregate())?;
        crate::output::line(&format!(
            "{routing}\n\nIs the index right? Real engines were recorded with their own answers."
        ))?;
    }
    let mut case = Case::open(recording.as_deref())?;
    let mut setup = DemoSetup::start(&case, listen, nodes)?;
    show::print_intro(output, &case, &setup)?;
    let checked = play::play_and_check(&mut case, &mut setup)?;
    let verdict = verdict::Verdict::of(&checked.tally, kvindex_recording::Baseline::of(&case.header().case));
    // Printed before the verdict, which must be the last line.
    let stay = stay.then(|| stay::SampleCommands::write(&checked, &setup)).transpose()?;
    let cluster = setup.verdict()?;
    show::print_results(output, &case, &checked, &verdict, stay.as_ref(), cluster.as_ref())?;
    if stay.is_some() {
        setup.wait_for_ctrl_c()?;
    }
    setup.shutdown()?;
    Ok(if verdict.is_good() { ExitCode::SUCCESS } else { ExitCode::from(1) })
}
