//! `kvindex workers`, `register`, `unregister`, `drain`, `undrain` and `clear`.

use clap::Args;
use kvindex_client::v1;
use kvindex_engines::EngineAddress;
use std::process::ExitCode;

use crate::connect::{ServerArgs, with_client};
use crate::engine_args::EngineArgs;
use crate::hash_args::HashArgs;
use crate::output::Output;
use crate::prompt::parse_label;
use crate::{cluster, failure, output, printable, tables};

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

/// Register a worker.
#[derive(Debug, Args)]
pub(crate) struct RegisterArgs {
    /// Address of the engine's API, also as `https://HOST:PORT`; or a unique ID of the worker, with --address or --model
    #[arg(value_name = "HOST:PORT")]
    worker: String,
    /// Model name, as used in queries [default: the engine's first name]
    #[arg(long)]
    model: Option<String>,
    /// Tenant of the worker [default: default]
    #[arg(long)]
    tenant: Option<String>,
    /// Engine type: vllm or sglang [default: what the engine tells, or vllm]
    #[arg(long)]
    engine: Option<v1::EngineKind>,
    /// Engine version, such as 0.33.0 [default: what the engine tells]
    #[arg(long, value_name = "VERSION")]
    engine_version: Option<String>,
    /// Address of the engine's API, for a worker with an ID of its own
    #[arg(long, value_name = "HOST:PORT")]
    address: Option<String>,
    /// Kubernetes Service of the engine, or a similar name
    #[arg(long)]
    service: Option<String>,
    /// Role of the worker: prefill, decode or aggregate
    #[arg(long)]
    role: Option<String>,
    /// Prefill-decode group of the worker
    #[arg(long)]
    group: Option<String>,
    /// Label that queries can filter by; repeatable
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    labels: Vec<(String, String)>,
    /// How to count repeated stores of a block: count (each adds a copy) or set (one copy at most) [default: count]
    #[arg(long)]
    copies: Option<v1::CopyPolicy>,
    /// What to do with the worker's blocks when lost events cannot be recovered: purge or keep_as_suspect [default: the
    /// node's setting]
    #[arg(long, value_name = "POLICY")]
    gap_policy: Option<v1::GapPolicy>,
    /// ZeroMQ PUB endpoint of rank 0, as tcp://host:port, or as tcp://*:port if the engine connects to kvindex
    /// [default: what the engine tells; for a worker with an ID and --model, events are sent with the Publish call]
    #[arg(long)]
    endpoint: Option<String>,
    /// ZeroMQ ROUTER endpoint of rank 0, used to request lost batches
    #[arg(long, value_name = "ENDPOINT", requires = "endpoint")]
    replay_endpoint: Option<String>,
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
    /// ID of the worker
    worker_id: String,
    #[command(flatten)]
    server: ServerArgs,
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
            .map_err(|error| failure::from_call(&args.server.server, error))?;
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
    let (worker_id, address) = id_and_address(args.worker, args.address, args.model.as_deref())?;
    let mut request = v1::RegisterRequest {
        worker_id,
        model: args.model.unwrap_or_default(),
        tenant: args.tenant.unwrap_or_default(),
        engine: args.engine.unwrap_or_default().into(),
        engine_version: args.engine_version,
        address,
        service: args.service,
        role: args.role,
        pd_group: args.group,
        labels: args.labels.into_iter().collect(),
        copies: args.copies.unwrap_or_default().into(),
        gap_policy: args.gap_policy.unwrap_or_default().into(),
        endpoint: args.endpoint.unwrap_or_default(),
        replay_endpoint: args.replay_endpoint.unwrap_or_default(),
        topic: args.topic.unwrap_or_default(),
        data_parallel_size: args.data_parallel_size.unwrap_or(0),
        replace: args.replace,
        hash_profile: args.hashes.profile(),
        ..v1::RegisterRequest::default()
    };
    args.engine_facts.fill(&mut request);
    let response = with_client(&args.server, async |client| {
        client
            .register(request)
            .await
            .map_err(|error| failure::from_call(&args.server.server, error))
    })?;
    match format {
        Output::Json => output::json_line(&response)?,
        Output::Table => {
            output::line(&format!(
                "{}: {}",
                printable::name(&response.worker_id),
                response.outcome().name()
            ))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Reads the argument of `register` as an address if it is one, and otherwise as an id. The node chooses an empty id.
fn id_and_address(
    worker: String,
    address: Option<String>,
    model: Option<&str>,
) -> anyhow::Result<(String, Option<String>)> {
    match EngineAddress::parse(&worker) {
        _ if address.is_some() => Ok((worker, address)),
        Ok(engine) if engine.is_https => Ok((String::new(), Some(engine.to_string()))),
        Ok(engine) => Ok((String::new(), Some(engine.authority))),
        Err(_) if model.is_some() => Ok((worker, None)),
        Err(reason) => {
            anyhow::bail!("{worker:?} {reason}; if it is the worker's ID, add --address or --model")
        }
    }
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
    let worker = args.worker_id.as_str();
    let changed = with_client(&args.server, async |client| {
        let result = match change {
            DrainChange::Drain => client.drain(worker).await,
            DrainChange::Undrain => client.undrain(worker).await,
        };
        result.map_err(|error| failure::from_call(&args.server.server, error))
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
    let removed = with_client(&args.server, async |client| {
        let result = client.unregister(args.worker_id.as_str()).await;
        result.map_err(|error| failure::from_call(&args.server.server, error))
    })?;
    match format {
        Output::Json => output::json_line(&v1::UnregisterResponse { removed })?,
        Output::Table if removed => output::line(&format!("{}: removed", args.worker_id))?,
        Output::Table => output::line(&format!("{}: was not registered", args.worker_id))?,
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn clear(args: &OneWorkerArgs, format: Output) -> anyhow::Result<ExitCode> {
    let blocks = with_client(&args.server, async |client| {
        client
            .clear(args.worker_id.as_str())
            .await
            .map_err(|error| failure::from_call(&args.server.server, error))
    })?;
    match format {
        Output::Json => output::json_line(&v1::ClearResponse { blocks })?,
        Output::Table => {
            output::line(&format!(
                "{}: {blocks} blocks removed from the index",
                args.worker_id
            ))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}
