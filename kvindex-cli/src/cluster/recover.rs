//! `kvindex cluster recover`: creates a single-node cluster from the data directory of a stopped
//! node.

use clap::Args;
use kvindex_server::cluster::{Recovery, Survivor};
use kvindex_server::config::LogConfig;
use serde_json::json;
use std::io::IsTerminal;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use crate::logs::Logs;
use crate::output::Output;
use crate::{failure, output, printable};

const LOSSES: &str = "\
Changes that had not reached this node are lost, even if the cluster acknowledged them:
registrations, drains and pushed events. Engines' events are replayed as far as their buffers reach.
The cluster gets a new id, and its other nodes can only join again with empty data directories.
This cannot be undone. If a majority of the nodes can be started with their data, start them instead.";

#[derive(Debug, Args)]
pub(super) struct RecoverArgs {
    /// Data directory of the surviving node, which must be stopped
    #[arg(long, value_name = "DIR", env = "KVINDEX_DATA_DIR")]
    data_dir: PathBuf,
    /// Recover without confirmation
    #[arg(long, short)]
    yes: bool,
}

pub(super) fn run(args: &RecoverArgs, format: Output) -> anyhow::Result<ExitCode> {
    // Checked first, because reading a large directory takes minutes.
    if !args.yes && !std::io::stdin().is_terminal() {
        return Err(failure::usage(format!(
            "cannot ask for confirmation because standard input is not a terminal: use --yes to accept the following\n\
             {LOSSES}"
        )));
    }
    let runtime = tokio::runtime::Runtime::new()?;
    let _context = runtime.enter();
    // Enable logging, because some problems, such as a discarded torn write, are reported only in
    // log messages.
    let warnings = LogConfig {
        filter: "warn".into(),
        ..LogConfig::default()
    };
    let _logs = Logs::start("kvindex", &warnings)?;
    let recovery = runtime.block_on(Recovery::prepare(&args.data_dir))?;
    let survivor = recovery.survivor().clone();
    let plan = printable::lines(&describe(&args.data_dir, &survivor)).into_owned();
    if args.yes {
        eprintln!("{plan}");
    } else if !super::confirm(&plan)? {
        anyhow::bail!("cancelled; nothing was changed");
    }
    let cluster = runtime.block_on(recovery.finish())?;
    let node = survivor.identity.node;
    match format {
        Output::Json => output::json_line(&json!({
            "cluster_id": cluster.to_string(),
            "former_cluster_id": survivor.identity.cluster.to_string(),
            "node_id": node.0,
            "workers": survivor.workers,
            "entries": survivor.entries,
        }))?,
        Output::Table => output::line(&format!(
            "recovered: {node} is the only member of cluster {cluster}\n\
             Start it, and then start the other nodes with empty data directories."
        ))?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Describes the contents of the data directory, and the data that recovery may lose.
fn describe(path: &Path, survivor: &Survivor) -> String {
    let identity = survivor.identity;
    let other_nodes: Vec<u64> = survivor.other_nodes.iter().map(|node| node.0).collect();
    let mut lines = vec![
        format!(
            "{} holds {} of cluster {}",
            path.display(),
            identity.node,
            identity.cluster
        ),
        format!("  workers: {}", survivor.workers),
        format!("  index entries: {}", survivor.entries),
        format!("  other nodes, which will be removed: {other_nodes:?}"),
    ];
    if survivor.was_removed {
        lines.push("This node had been removed from the cluster, so its data may be old.".into());
    }
    for shard in &survivor.empty_shards {
        lines.push(format!(
            "This node has nothing of {shard}, so all workers of that shard are lost."
        ));
    }
    if let Ok(log) = path.join("log").metadata()
        && log.uid() != rustix::process::geteuid().as_raw()
    {
        lines.push(format!(
            "The directory belongs to user {}. Afterwards, make that user the owner of all its files again.",
            log.uid()
        ));
    }
    lines.push(LOSSES.into());
    lines.join("\n")
}
