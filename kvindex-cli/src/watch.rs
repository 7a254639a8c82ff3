//! `kvindex watch`: prints changes to the index as they happen, one per line.

use anyhow::Context;
use clap::Args;
use jiff::Timestamp;
use kvindex_client::{Client, v1};
use std::process::ExitCode;

use crate::connect::{ServerArgs, with_client};
use crate::failure::{self, Failure};
use crate::output;
use crate::output::Output;
use crate::units::counted;
use crate::workers::names::WorkerNames;

/// Print changes to the index as they happen.
#[derive(Debug, Args)]
pub(crate) struct WatchArgs {
    /// Show only this worker, by ID, address or pod; repeatable
    #[arg(long = "worker", value_name = "ID")]
    workers: Vec<String>,
    /// Show only workers of this model
    #[arg(long)]
    model: Option<String>,
    /// Exit after N changes
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    #[command(flatten)]
    server: ServerArgs,
}

pub(crate) fn run(args: WatchArgs, format: Output) -> anyhow::Result<ExitCode> {
    let server = args.server.address();
    with_client(&args.server, async |client| {
        let request = v1::WatchRequest {
            worker_ids: worker_ids(&client, server, &args.workers).await?,
            model: args.model,
        };
        let mut watcher = client
            .watch(request)
            .await
            .map_err(|error| failure::from_call(server, error))?;
        // Printed once the watch is active, and to standard error, because standard output is for
        // data.
        eprintln!("watching {server}; press Ctrl-C to stop");
        let mut left = args.count;
        while left != Some(0) {
            let event = tokio::select! {
                event = watcher.next() => event.map_err(|error| failure::from_call(server, error))?,
                interrupted = tokio::signal::ctrl_c() => {
                    interrupted.context("cannot wait for Ctrl-C")?;
                    return Ok(());
                }
            };
            let Some(event) = event else {
                let reason = "the server closed the watch".into();
                return Err(Failure::Unreachable {
                    server: server.to_owned(),
                    reason,
                }
                .into());
            };
            match format {
                Output::Json => output::json_line(&event)?,
                Output::Table => output::line(&format!("{}  {}", time(&event), line(&event)))?,
            }
            left = left.map(|left| left - 1);
        }
        Ok(())
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Resolves the names of workers to ids. Fails if a name matches no worker.
async fn worker_ids(
    client: &Client,
    server: &str,
    names: &[String],
) -> anyhow::Result<Vec<String>> {
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let workers = WorkerNames::read(client, server).await?;
    let mut ids = Vec::new();
    for name in names {
        let known_ids = ids.len();
        ids.extend(workers.ids(name));
        if ids.len() == known_ids {
            let message = format!(
                "--worker: no worker has the ID, address or pod {name:?}; `kvindex workers` lists them"
            );
            return Err(Failure::NoMatch(message).into());
        }
    }
    Ok(ids)
}

/// Formats the time of a change in UTC, as in the logs. Uses the current time if the change has no
/// timestamp.
fn time(event: &v1::WatchResponse) -> String {
    let time = match i64::try_from(event.at_ms) {
        Ok(at_ms @ 1..) => Timestamp::from_millisecond(at_ms).ok(),
        _ => None,
    };
    format!("{:.3}", time.unwrap_or_else(Timestamp::now))
}

fn line(event: &v1::WatchResponse) -> String {
    if event.kind() == v1::ChangeKind::Dropped {
        return format!(
            "dropped      {} changes, because this client reads too slowly",
            event.count
        );
    }
    let mut line = format!(
        "{:<12} {} rank {}",
        event.kind().name(),
        event.worker_id,
        event.dp_rank
    );
    line += &format!(" generation {}", event.generation);
    if let Some(seq) = event.seq {
        line += &format!(" batch {seq}");
    }
    match event.kind() {
        v1::ChangeKind::Stored | v1::ChangeKind::Removed => {
            line += &format!(": {} on {}", counted(event.count, "block"), event.tier);
        }
        v1::ChangeKind::Gap => line += &format!(": {} batches lost", event.count),
        _ => {}
    }
    if let Some(lora) = &event.lora_name {
        line += &format!(", LoRA {lora}");
    }
    line
}
