//! `kvindex cluster`: shows the status of a cluster and changes its membership. Each change is
//! previewed before it is applied.

mod plan;
mod recover;
mod tables;
mod view;

use clap::{Args, Subcommand};
use kvindex_client::v1;
use std::io::{BufRead, IsTerminal, Write};
use std::process::ExitCode;

use kvindex_client::{Client, Digests};

use crate::connect::{ServerArgs, with_client};
use crate::output::Output;
use crate::{failure, output};
use plan::{Change, Plan};
use view::ClusterView;

/// Show the status of a cluster, or change its members, voters and leaders.
#[derive(Debug, Args)]
pub(crate) struct ClusterArgs {
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Show all nodes, and all shards as seen by the queried node
    Status(StatusArgs),
    /// Remove a node permanently, and wait until it can be stopped; its ID is never reused
    Remove(NodeArgs),
    /// Make a learner a voter
    Promote(NodeArgs),
    /// Make a voter a learner; it still follows the log and answers queries
    Demote(NodeArgs),
    /// Transfer the leadership of a shard; the cluster rebalances its leaders later
    Transfer(TransferArgs),
    /// Create a single-node cluster from a stopped node's data after quorum loss
    ///
    /// Keeps everything that this node has stored, and shows what may be lost before it changes
    /// anything. The cluster gets a new ID, so its former nodes can only join with empty data
    /// directories. Run it on one node only, as the user that runs the node.
    Recover(recover::RecoverArgs),
}

#[derive(Debug, Args)]
struct StatusArgs {
    /// Also show a digest of each shard's index, which is equal on nodes that applied the same
    /// entries
    #[arg(long)]
    digests: bool,
    #[command(flatten)]
    server: ServerArgs,
}

#[derive(Debug, Args)]
struct NodeArgs {
    /// ID of the node
    #[arg(value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..))]
    node: u64,
    #[command(flatten)]
    confirmation: ConfirmArgs,
    #[command(flatten)]
    server: ServerArgs,
}

#[derive(Debug, Args)]
struct TransferArgs {
    /// Shard number
    #[arg(value_name = "SHARD", value_parser = clap::value_parser!(u32).range(0..=i64::from(u16::MAX)))]
    shard: u32,
    /// ID of the new leader
    #[arg(long, value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..))]
    to: u64,
    #[command(flatten)]
    confirmation: ConfirmArgs,
    #[command(flatten)]
    server: ServerArgs,
}

/// Whether to apply a change.
#[derive(Debug, Args)]
struct ConfirmArgs {
    /// Apply the change without confirmation
    #[arg(long, short, conflicts_with = "dry_run")]
    yes: bool,
    /// Only show the effect of the change
    #[arg(long)]
    dry_run: bool,
}

pub(crate) fn run(args: ClusterArgs, format: Output) -> anyhow::Result<ExitCode> {
    match args.command {
        ClusterCommand::Status(args) => status(&args, format),
        ClusterCommand::Recover(args) => recover::run(&args, format),
        ClusterCommand::Remove(args) => {
            let change = Change::Remove { node: args.node };
            plan_and_apply(change, &args.confirmation, &args.server, format)
        }
        ClusterCommand::Promote(args) => plan_and_apply(
            Change::Promote { node: args.node },
            &args.confirmation,
            &args.server,
            format,
        ),
        ClusterCommand::Demote(args) => plan_and_apply(
            Change::Demote { node: args.node },
            &args.confirmation,
            &args.server,
            format,
        ),
        ClusterCommand::Transfer(args) => {
            let change = Change::Transfer {
                shard: args.shard,
                to: args.to,
            };
            plan_and_apply(change, &args.confirmation, &args.server, format)
        }
    }
}

/// Returns the cluster's status if any node is down. Returns `None` otherwise, or if the status
/// cannot be read, for example because the access token lacks permission.
pub(crate) async fn outage(client: &kvindex_client::Client) -> Option<v1::ClusterStatusResponse> {
    kvindex_client::internal::probe_cluster(client, Digests::Skip)
        .await
        .ok()
        .filter(|status| !status.warning.is_empty())
}

/// Returns true if at least half of the voters are down.
pub(crate) fn lacks_quorum(status: &v1::ClusterStatusResponse) -> bool {
    let voters = || status.nodes.iter().filter(|node| node.voter);
    2 * voters().filter(|node| node.down).count() >= voters().count().max(1)
}

fn status(args: &StatusArgs, format: Output) -> anyhow::Result<ExitCode> {
    let response = with_client(&args.server, async |client| {
        let digests = if args.digests {
            Digests::Compute
        } else {
            Digests::Skip
        };
        let result = kvindex_client::internal::probe_cluster(&client, digests).await;
        result.map_err(|error| failure::from_call(args.server.address(), error))
    })?;
    match format {
        Output::Json => output::json_line(&response)?,
        Output::Table => output::line(&tables::status(&response))?,
    }
    let has_joined = !response.cluster_id.is_empty();
    Ok(if !has_joined || lacks_quorum(&response) {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    })
}

/// Plans a change, asks for confirmation, and applies it.
fn plan_and_apply(
    change: Change,
    confirmation: &ConfirmArgs,
    server: &ServerArgs,
    format: Output,
) -> anyhow::Result<ExitCode> {
    with_client(server, async |client| {
        let view = ClusterView::fetch(&client, server).await?;
        let plan = Plan::new(change, &view)?;
        if confirmation.dry_run {
            match format {
                Output::Json => output::json_line(&plan)?,
                Output::Table => output::line(&plan.text())?,
            }
            return Ok(ExitCode::SUCCESS);
        }
        if !confirmation.yes && !confirm(&plan.text())? {
            return Err(anyhow::anyhow!("cancelled; nothing was changed"));
        }
        apply(&client, change)
            .await
            .map_err(|error| failure::from_call(server.address(), error))?;
        match format {
            Output::Json => output::json_line(&plan)?,
            Output::Table => output::line(&format!("{}: {}", plan.what, outcome(change)))?,
        }
        Ok(ExitCode::SUCCESS)
    })
}

/// Returns the message to print after a change succeeds.
fn outcome(change: Change) -> &'static str {
    match change {
        Change::Remove { .. } => "complete in all shards; stop its process for good",
        Change::Promote { .. } | Change::Demote { .. } => "complete in all shards",
        Change::Transfer { .. } => "accepted; `kvindex cluster status` shows the progress",
    }
}

async fn apply(client: &Client, change: Change) -> Result<(), kvindex_client::CallError> {
    match change {
        Change::Remove { node } => client.remove_node(node).await,
        Change::Promote { node } => client.promote_node(node).await,
        Change::Demote { node } => client.demote_node(node).await,
        Change::Transfer { shard, to } => client.transfer_leadership(shard, to).await,
    }
}

/// Shows the plan and asks for confirmation, on standard error because standard output is for the
/// result.
fn confirm(plan: &str) -> anyhow::Result<bool> {
    let stdin = std::io::stdin();
    if !stdin.is_terminal() {
        let message = "cannot ask for confirmation because standard input is not a terminal: use --yes or --dry-run";
        return Err(failure::usage(message));
    }
    let mut stderr = std::io::stderr().lock();
    write!(stderr, "{plan}\nContinue? [y/N] ")?;
    stderr.flush()?;
    let mut answer = String::new();
    stdin.lock().read_line(&mut answer)?;
    Ok(matches!(
        answer.trim().to_ascii_lowercase().as_str(),
        "y" | "yes"
    ))
}
