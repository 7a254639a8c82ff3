//! `kvindex workers`, `register`, `unregister`, `drain`, `undrain` and `clear`.

pub(crate) mod names;
mod restore;

use clap::Args;
use kvindex_client::{CallError, Client, v1};
use std::process::ExitCode;

use crate::connect::{ServerArgs, with_client};
use crate::engine_args::EngineArgs;
use crate::hash_args::HashArgs;
use crate::output::Output;
use crate::prompt::parse_label;
use crate::transfer_args::KvTransferArgs;
use crate::units::counted;
use crate::{cluster, engine_address, failure, output, printable, tables};
use names::WorkerNames;

/// List registered workers and their event streams.
#[derive(Debug, Args)]
pub(crate) struct WorkersArgs {
    /// Show only workers of this model
    #[arg(long)]
    model: Option<String>,
    /// Show only workers of this tenant
    #[arg(long)]
    tenant: Option<String>,
    #[command(flatten)]
    server: ServerArgs,
}

/// Register workers.
#[derive(Debug, Args)]
pub(crate) struct RegisterArgs {
    /// Engine API addresses (`https://HOST:PORT` for TLS), or a single unique worker ID with
    /// --address or --model
    #[arg(value_name = "HOST:PORT", required_unless_present = "file")]
    workers: Vec<String>,
    /// Restore workers saved with `kvindex workers --output json`; - for standard input
    ///
    /// Skips workers that came from a configuration file or discovery. Validates the whole file
    /// first, and is safe to rerun.
    #[arg(long, value_name = "PATH", conflicts_with_all = [
        "workers", "model", "tenant", "engine", "engine_version", "address", "service", "role", "group", "labels", "copies",
        "gap_policy", "endpoint", "peer_host", "KvTransferArgs", "EngineArgs", "HashArgs",
    ])]
    file: Option<String>,
    /// Model name, as used in queries [default: the first one that the engine lists]
    #[arg(long)]
    model: Option<String>,
    /// Tenant of the worker [default: default]
    #[arg(long)]
    tenant: Option<String>,
    /// Engine type: vllm or sglang [default: reported by the engine, or vllm]
    #[arg(long)]
    engine: Option<v1::EngineKind>,
    /// Engine version, such as 0.33.0 [default: reported by the engine]
    #[arg(long, value_name = "VERSION")]
    engine_version: Option<String>,
    /// Address of the engine's API, for a worker with a custom ID
    #[arg(long, value_name = "HOST:PORT")]
    address: Option<String>,
    /// Kubernetes Service of the engine, or a similar name
    #[arg(long)]
    service: Option<String>,
    /// Role of the worker: prefill, decode or aggregate
    #[arg(long)]
    role: Option<String>,
    /// P/D group of the worker
    #[arg(long)]
    group: Option<String>,
    /// Label that queries can filter by; repeatable
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    labels: Vec<(String, String)>,
    /// How to count repeated stores of a block: count (each adds a copy) or set (one copy at most)
    /// [default: count]
    #[arg(long)]
    copies: Option<v1::CopyPolicy>,
    /// What to do with the worker's blocks when lost events cannot be recovered: purge or
    /// keep_as_suspect [default: the node's setting]
    #[arg(long, value_name = "POLICY")]
    gap_policy: Option<v1::GapPolicy>,
    /// ZeroMQ PUB endpoint of rank 0, as tcp://host:port, or tcp://*:port if the engine connects to
    /// kvindex [default: reported by the engine; for a worker with an ID and --model, events are
    /// sent with the Publish call]
    #[arg(long)]
    endpoint: Option<String>,
    /// ZeroMQ ROUTER endpoint of rank 0, used to request lost batches
    #[arg(long, value_name = "ENDPOINT", requires = "endpoint")]
    replay_endpoint: Option<String>,
    /// ZeroMQ ROUTER endpoint of rank 0, used to request snapshots of the engine's cache
    #[arg(long, value_name = "ENDPOINT", requires = "endpoint")]
    snapshot_endpoint: Option<String>,
    /// ZeroMQ topic to subscribe to [default: all topics]
    #[arg(long, requires = "endpoint")]
    topic: Option<String>,
    /// Number of data-parallel ranks; rank n publishes on port + n [default: 1]
    #[arg(long, value_name = "RANKS", requires = "endpoint",
        value_parser = clap::value_parser!(u32).range(1..=i64::from(kvindex_core::limits::MAX_DP_RANKS)))]
    data_parallel_size: Option<u32>,
    /// Replace an existing registration that differs
    #[arg(long)]
    replace: bool,
    /// Host of the engine's p2p tier [default: reported by the engine, or its API host]
    #[arg(long, value_name = "HOST")]
    peer_host: Option<String>,
    #[command(flatten)]
    transfer: KvTransferArgs,
    #[command(flatten)]
    engine_facts: EngineArgs,
    #[command(flatten)]
    hashes: HashArgs,
    #[command(flatten)]
    server: ServerArgs,
}

/// Names one worker.
#[derive(Debug, Args)]
pub(crate) struct OneWorkerArgs {
    /// ID of the worker, its address, or the name of its pod
    worker: String,
    #[command(flatten)]
    server: ServerArgs,
}

impl OneWorkerArgs {
    /// Makes a call with the worker's id. Returns the id and the call's result.
    fn call<T>(
        &self,
        call: impl AsyncFnOnce(&Client, &str) -> Result<T, CallError>,
    ) -> anyhow::Result<(String, T)> {
        let server = self.server.address();
        with_client(&self.server, async |client| {
            let workers = WorkerNames::read(&client, server).await?;
            let id = workers.only_id(&self.worker)?;
            let result = call(&client, &id).await;
            let result = result.map_err(|error| failure::from_call(server, error))?;
            Ok((printable::name(&id).to_string(), result))
        })
    }
}

pub(crate) fn list(args: WorkersArgs, format: Output) -> anyhow::Result<ExitCode> {
    let request = v1::ListWorkersRequest {
        model: args.model,
        tenant: args.tenant,
        with_engine_states: false,
    };
    let (response, outage) = with_client(&args.server, async |client| {
        let listed = client
            .list_workers(request)
            .await
            .map_err(|error| failure::from_call(args.server.address(), error))?;
        Ok((
            listed,
            if format == Output::Table {
                cluster::outage(&client).await
            } else {
                None
            },
        ))
    })?;
    match format {
        Output::Json => output::json_line(&response)?,
        Output::Table => output::line(&tables::workers(&response))?,
    }
    if let Some(status) = outage {
        output::line(&format!("warning: {}", status.warning))?;
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn register(args: RegisterArgs, format: Output) -> anyhow::Result<ExitCode> {
    if let Some(path) = &args.file {
        return restore::run(path, args.replace, &args.server, format);
    }
    let named = named_workers(&args)?;
    let mut shared = v1::RegisterRequest {
        model: args.model.unwrap_or_default(),
        tenant: args.tenant.unwrap_or_default(),
        engine: args.engine.unwrap_or_default().into(),
        engine_version: args.engine_version,
        service: args.service,
        role: args.role,
        pd_group: args.group,
        labels: args.labels.into_iter().collect(),
        copies: args.copies.unwrap_or_default().into(),
        gap_policy: args.gap_policy.unwrap_or_default().into(),
        endpoint: args.endpoint.unwrap_or_default(),
        replay_endpoint: args.replay_endpoint.unwrap_or_default(),
        snapshot_endpoint: args.snapshot_endpoint.unwrap_or_default(),
        topic: args.topic.unwrap_or_default(),
        data_parallel_size: args.data_parallel_size.unwrap_or(0),
        replace: args.replace,
        hash_profile: args.hashes.profile(),
        peer_host: args.peer_host.unwrap_or_default(),
        ..v1::RegisterRequest::default()
    };
    args.engine_facts.fill(&mut shared);
    args.transfer.fill(&mut shared);
    let total = named.len();
    let errors = with_client(&args.server, async |client| {
        let mut errors = Vec::new();
        for worker in named {
            let request = v1::RegisterRequest {
                worker_id: worker.id,
                address: worker.address,
                ..shared.clone()
            };
            match client.register(request).await {
                Ok(response) => print_registration(&response, format)?,
                // The error may be specific to this engine, so continue with the others.
                Err(error @ CallError::Refused { .. }) if total > 1 => {
                    let error = failure::from_call(args.server.address(), error);
                    errors.push(format!("{}: {error}", worker.written));
                }
                Err(error) => return Err(failure::from_call(args.server.address(), error)),
            }
        }
        Ok(errors)
    })?;
    summarize_errors(errors, total)
}

/// Combines the errors of the failed registrations, out of `total`, into one. Succeeds if there are
/// none.
fn summarize_errors(mut errors: Vec<String>, total: usize) -> anyhow::Result<ExitCode> {
    if errors.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    let summary = format!("{} of {total} engines are not registered", errors.len());
    errors.insert(0, summary);
    Err(anyhow::anyhow!(errors.join("\n")))
}

fn print_registration(response: &v1::RegisterResponse, format: Output) -> anyhow::Result<()> {
    if format == Output::Json {
        return output::json_line(response);
    }
    let note = if response.without_events {
        ", without KV events; `kvindex doctor` shows whether it can have them"
    } else {
        ""
    };
    output::line(&format!(
        "{}: {}{note}",
        printable::name(&response.worker_id),
        response.outcome().name()
    ))?;
    for problem in &response.problems {
        let message = printable::name(&problem.message);
        let remedy = printable::name(&problem.remedy);
        output::line(&format!("warning: {message}; {remedy}"))?;
    }
    Ok(())
}

/// One argument of `register`.
#[derive(Debug)]
struct NamedWorker {
    written: String,
    /// The worker id, or empty to let the node choose one.
    id: String,
    address: Option<String>,
}

/// Parses each argument of `register` as an address if possible, and otherwise as an id.
fn named_workers(args: &RegisterArgs) -> anyhow::Result<Vec<NamedWorker>> {
    if args.workers.len() > 1 && (args.address.is_some() || args.endpoint.is_some()) {
        return Err(failure::usage(
            "--address and --endpoint belong to one engine; register each engine with its own command",
        ));
    }
    if args.workers.len() > 1 && args.peer_host.is_some() {
        return Err(failure::usage(
            "--peer-host belongs to one engine; register each engine with its own command",
        ));
    }
    let may_be_id = args.workers.len() == 1 && args.model.is_some();
    let read = |written: &String| {
        let (id, address) = match engine_address::parse(written) {
            _ if args.address.is_some() => (written.clone(), args.address.clone()),
            Ok(engine) => (String::new(), Some(engine_address::for_worker(&engine))),
            Err(_) if may_be_id => (written.clone(), None),
            Err(reason) => {
                return Err(failure::usage(format!(
                    "{written:?} {reason}; if it is the worker's ID, register it alone with --address or --model"
                )));
            }
        };
        Ok(NamedWorker {
            written: written.clone(),
            id,
            address,
        })
    };
    args.workers.iter().map(read).collect()
}

/// Whether routers are to stop or to resume using a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DrainChange {
    Drain,
    Undrain,
}

pub(crate) fn drain(
    args: &OneWorkerArgs,
    change: DrainChange,
    format: Output,
) -> anyhow::Result<ExitCode> {
    let (worker, changed) = args.call(async |client, id| match change {
        DrainChange::Drain => client.drain(id).await,
        DrainChange::Undrain => client.undrain(id).await,
    })?;
    let outcome = match (change, changed) {
        (DrainChange::Drain, true) => "drained",
        (DrainChange::Drain, false) => "was drained already",
        (DrainChange::Undrain, true) => "undrained",
        (DrainChange::Undrain, false) => "was not drained",
    };
    match format {
        Output::Json => output::json_line(&v1::DrainResponse { changed })?,
        Output::Table => output::line(&format!("{worker}: {outcome}"))?,
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn unregister(args: &OneWorkerArgs, format: Output) -> anyhow::Result<ExitCode> {
    let (worker, removed) = args.call(async |client, id| client.unregister(id).await)?;
    match format {
        Output::Json => output::json_line(&v1::UnregisterResponse { removed })?,
        Output::Table if removed => output::line(&format!("{worker}: removed"))?,
        Output::Table => output::line(&format!("{worker}: was not registered"))?,
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn clear(args: &OneWorkerArgs, format: Output) -> anyhow::Result<ExitCode> {
    let (worker, blocks) = args.call(async |client, id| client.clear(id).await)?;
    match format {
        Output::Json => output::json_line(&v1::ClearResponse { blocks })?,
        Output::Table => {
            output::line(&format!(
                "{worker}: {} removed from the index",
                counted(blocks, "block")
            ))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}
