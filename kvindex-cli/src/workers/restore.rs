//! `kvindex register --file`: registers the workers of a backup, which is the output of
//! `kvindex workers --output json`.

use anyhow::Context;
use futures_util::{StreamExt, stream};
use kvindex_client::{CallError, Client, v1};
use kvindex_engines::workers::{EngineField, KvProperty};
use kvindex_server::check_registration;
use serde_json::Value;
use std::collections::BTreeSet;
use std::process::ExitCode;

use super::{print_registration, summarize_errors};
use crate::connect::{ServerArgs, with_client};
use crate::output::Output;
use crate::{failure, printable, prompt};

const BACKUP_COMMAND: &str = "`kvindex workers --output json`";
/// Concurrent registrations. Each waits for its engine and for a write to the log.
const CALLS_IN_FLIGHT: usize = 16;

/// A worker to restore.
#[derive(Debug)]
struct SavedWorker {
    id: String,
    registration: v1::RegisterRequest,
    is_drained: bool,
}

/// Validates the whole file, and then registers its workers. `replace` is the value of `--replace`.
pub(super) fn run(
    path: &str,
    replace: bool,
    server: &ServerArgs,
    format: Output,
) -> anyhow::Result<ExitCode> {
    let text = prompt::read_text("--file", path)?;
    let workers = parse_backup(&text)
        .map_err(|reason| failure::usage(format!("{path}: {reason}; nothing was registered")))?;
    let mut saved = Vec::new();
    for worker in workers {
        let source = match worker.origin() {
            v1::WorkerOrigin::Configuration => "the node's configuration",
            v1::WorkerOrigin::Discovery => "discovery",
            v1::WorkerOrigin::Api | v1::WorkerOrigin::Unspecified => {
                saved.push(SavedWorker::new(&worker, replace));
                continue;
            }
        };
        let id = printable::name(&worker.worker_id);
        eprintln!("{id}: skipped, because {source} registers it");
    }
    let errors = with_client(server, async |client| {
        let mut errors = Vec::new();
        let calls = saved.iter().map(|worker| worker.restore(&client));
        let results = stream::iter(calls).buffered(CALLS_IN_FLIGHT);
        let mut results = stream::iter(&saved).zip(results);
        while let Some((worker, result)) = results.next().await {
            match result {
                Ok(response) => print_registration(&response, format)?,
                // The error may be specific to this engine, so continue with the others.
                Err(error @ CallError::Refused { .. }) => {
                    let error = failure::from_call(server.address(), error);
                    errors.push(format!("{}: {error}", worker.id));
                }
                Err(error) => {
                    let error = failure::from_call(server.address(), error);
                    return Err(error).context("the restore is incomplete; repeat the command");
                }
            }
        }
        Ok(errors)
    })?;
    summarize_errors(errors, saved.len())
}

/// Parses the workers in a backup. The error names the first entry and field that a node would
/// reject.
fn parse_backup(text: &str) -> Result<Vec<v1::Worker>, String> {
    let file: Value = serde_json::from_str(text).map_err(|error| format!("not JSON: {error}"))?;
    let Some(entries) = file["workers"].as_array() else {
        return Err(format!(
            "has no list `workers`, as {BACKUP_COMMAND} prints it"
        ));
    };
    let mut workers = Vec::new();
    let mut ids = BTreeSet::new();
    for (position, entry) in entries.iter().enumerate() {
        let id = entry["worker_id"].as_str().unwrap_or_default();
        let in_entry = |reason: String| format!("workers[{position}] ({id:?}): {reason}");
        workers.push(parse_entry(entry).map_err(in_entry)?);
        if !ids.insert(id) {
            return Err(in_entry("worker_id: an earlier entry has it too".into()));
        }
    }
    Ok(workers)
}

fn parse_entry(entry: &Value) -> Result<v1::Worker, String> {
    let worker: v1::Worker =
        serde_path_to_error::deserialize(entry).map_err(|error| error.to_string())?;
    // Reject unknown fields. `v1::Worker` ignores them, so a typo would silently drop a setting.
    let known_fields = serde_json::to_value(&worker).map_err(|error| error.to_string())?;
    let mut fields = entry.as_object().into_iter().flat_map(|entry| entry.keys());
    if let Some(unknown) = fields.find(|field| known_fields.get(field).is_none()) {
        return Err(format!("{unknown}: {BACKUP_COMMAND} prints no such field"));
    }
    let is_skipped = matches!(
        worker.origin(),
        v1::WorkerOrigin::Configuration | v1::WorkerOrigin::Discovery
    );
    if !is_skipped {
        check_registration(registration(&worker)).map_err(|error| error.to_string())?;
    }
    Ok(worker)
}

impl SavedWorker {
    fn new(worker: &v1::Worker, replace: bool) -> Self {
        Self {
            id: worker.worker_id.clone(),
            registration: v1::RegisterRequest {
                replace,
                ..registration(worker)
            },
            is_drained: worker.drained,
        }
    }

    async fn restore(&self, client: &Client) -> Result<v1::RegisterResponse, CallError> {
        let response = client.register(self.registration.clone()).await?;
        if self.is_drained {
            client.drain(response.worker_id.as_str()).await?;
        }
        Ok(response)
    }
}

/// Reconstructs the request that registered a worker.
fn registration(worker: &v1::Worker) -> v1::RegisterRequest {
    let worker = worker.clone();
    let scheme = if worker.https { "https://" } else { "" };
    let streams = worker.streams.into_iter().filter_map(|stream| {
        Some(v1::StreamSource {
            dp_rank: stream.dp_rank,
            // Skip streams whose events are pushed with the `Publish` call. They have no endpoint,
            // and are not part of the registration.
            endpoint: stream.endpoint?,
            replay_endpoint: stream.replay_endpoint.unwrap_or_default(),
            snapshot_endpoint: stream.snapshot_endpoint.unwrap_or_default(),
            topic: stream.topic,
        })
    });
    let mut transfer = worker.stated_transfer.unwrap_or_default();
    let weights = transfer.identity.remove(KvProperty::Weights.name());
    let mut request = v1::RegisterRequest {
        worker_id: worker.worker_id,
        model: worker.model,
        tenant: worker.tenant,
        engine: worker.engine,
        engine_version: worker.engine_version,
        address: worker.address.map(|address| format!("{scheme}{address}")),
        pod: worker.pod,
        service: worker.service,
        role: worker.role,
        pd_group: worker.pd_group,
        labels: worker.labels,
        copies: worker.copies,
        gap_policy: worker.gap_policy,
        streams: streams.collect(),
        hash_profile: worker.hash_profile,
        groups: worker.groups,
        cleared: worker.cleared,
        hidden_identity: worker.hidden_identity,
        offload_chunk: worker.offload_chunk,
        connector: transfer.connectors.first().copied().unwrap_or_default(),
        bootstrap_port: transfer.bootstrap_port,
        peer_host: transfer.peer_host,
        peer_port: transfer.peer_port,
        weights: weights.unwrap_or_default(),
        shared_store: transfer.shared_store,
        by_tenant: worker.by_tenant,
        // The endpoint, topic and rank count fields stay unset, because `streams` already describes
        // each rank.
        endpoint: String::new(),
        replay_endpoint: String::new(),
        snapshot_endpoint: String::new(),
        topic: String::new(),
        data_parallel_size: 0,
        replace: false,
    };
    leave_to_engine(&mut request, &worker.engine_fields);
    request
}

/// Clears the fields that the engine reported, so that the node refreshes them again after each
/// engine restart.
fn leave_to_engine(request: &mut v1::RegisterRequest, engine_fields: &[String]) {
    let is_from_engine = |field: EngineField| engine_fields.contains(&field.to_string());
    // A node asks the engine for its settings only if the request's model or worker id is empty, so
    // clear one of them. If the engine reported fields but not the model, the id must have been the
    // default, and can be cleared.
    if is_from_engine(EngineField::Model) {
        request.model.clear();
    } else if engine_fields.is_empty() {
        return;
    } else {
        request.worker_id.clear();
    }
    if is_from_engine(EngineField::Engine) {
        request.set_engine(v1::EngineKind::Unspecified);
    }
    if is_from_engine(EngineField::EngineVersion) {
        request.engine_version = None;
    }
    if is_from_engine(EngineField::Role) {
        request.role = None;
    }
    if is_from_engine(EngineField::Streams) {
        request.streams.clear();
    }
}
