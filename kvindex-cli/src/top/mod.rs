//! `kvindex top`: shows recent traffic, the engines, and the node's index. It polls the node once
//! per interval unless paused.

mod board;
mod draw;
mod format;
mod keys;
mod live;
mod page;
mod pulls;
mod sampler;
mod view;

use anyhow::Context;
use clap::Args;
use kvindex_client::v1;
use kvindex_traffic::MAX_MINUTES;
use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

use crate::connect::{ServerArgs, with_client};
use crate::output::Output;
use crate::paint::OutputStyle;
use crate::{failure, output, units};
use board::Dashboard;
use sampler::Sampler;
use view::View;

/// Show hit rate, time to first token, errors and engines, live.
#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    /// Time between updates
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = units::duration::<200, 3_600_000>)]
    interval: Duration,
    /// Minutes covered by the statistics and plots
    #[arg(long, value_name = "N", default_value_t = MAX_MINUTES,
          value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_MINUTES)))]
    minutes: u32,
    /// Print the statistics once and exit, after one interval to measure rates; in a pipe, COLUMNS
    /// sets the width
    #[arg(long)]
    once: bool,
    /// URL of the node's metrics, which contain its index size and CPU time; the token is sent only
    /// to the host of --server [default: /metrics of --server]
    #[arg(long, value_name = "URL")]
    metrics: Option<String>,
    /// Column to sort the event streams by
    #[arg(long, value_enum, default_value = "engine")]
    sort: view::Column,
    /// Show only the engines whose ID, model, tenant or trust state contains this text
    #[arg(
        long,
        value_name = "TEXT",
        default_value = "",
        hide_default_value = true
    )]
    filter: String,
    #[command(flatten)]
    server: ServerArgs,
}

pub(crate) fn run(args: &TopArgs, format: Output) -> anyhow::Result<ExitCode> {
    let live = format == Output::Table && !args.once;
    if live && !(std::io::stdout().is_terminal() && std::io::stdin().is_terminal()) {
        let text = "standard input and output must be a terminal; use --once, or --output json for a line per interval";
        return Err(failure::usage(text));
    }
    let view = View::new(args.sort, args.filter.clone());
    with_client(&args.server, async |client| {
        let traffic = v1::TrafficRequest {
            minutes: args.minutes,
            ..v1::TrafficRequest::default()
        };
        let sampler = Sampler::new(client, traffic, args.metrics.as_deref(), &args.server)?;
        if live {
            return live::run(sampler, view, args.interval).await;
        }
        print_samples(sampler, &view, args, format).await
    })
}

/// Prints a screen as text or JSON at each interval, or only once with `--once`.
async fn print_samples(
    sampler: Sampler,
    view: &View,
    args: &TopArgs,
    format: Output,
) -> anyhow::Result<ExitCode> {
    let mut before = sampler.sample().await?;
    loop {
        tokio::select! {
            () = tokio::time::sleep(args.interval) => {}
            interrupted = tokio::signal::ctrl_c() => {
                interrupted.context("cannot wait for Ctrl-C")?;
                return Ok(ExitCode::SUCCESS);
            }
        }
        let sample = sampler.sample().await?;
        let board = Dashboard::new(sampler.server(), &sample, Some(&before));
        match format {
            Output::Json => output::json_line(&board)?,
            Output::Table => output::line(&draw::as_text(
                &board,
                view,
                OutputStyle::for_stdout().width,
            )?)?,
        }
        if args.once {
            return Ok(ExitCode::SUCCESS);
        }
        before = sample;
    }
}
