//! Compares a worker's definition with its engine's own account, and finds the engine flags that are missing.

use kvindex_core::EngineKind;
use kvindex_core::engine::parse_version;
use kvindex_engines::{EngineDescription, EventSource};
use kvindex_scheduler::Role;

use crate::node::{EngineProblem, PageOutcome};
use kvindex_engines::workers::{EngineField, WorkerDefinition, events_flag};

const REGISTER_AGAIN: &str =
    "correct the worker's definition; `kvindex register HOST:PORT` takes it from the engine";

/// Whether the node receives all of a worker's streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Connected {
    AllStreams,
    NotAllStreams,
}

/// Returns all problems of a worker.
pub(super) fn find(
    worker: &WorkerDefinition,
    told: &EngineDescription,
    connected: Connected,
) -> Vec<EngineProblem> {
    let mut problems = missing_flags(worker, told);
    problems.extend(differences(worker, told));
    match told.events.as_deref() {
        // The events are pushed, or the engine tells nothing about them.
        _ if worker.streams.is_empty() => {}
        None => {}
        Some([]) if is_decode(worker, told) => {}
        Some([]) => {
            let remedy = format!(
                "start the engine with {}",
                events_flag(told.kind.unwrap_or_default())
            );
            problems.push(EngineProblem::error(
                "the engine publishes no KV events",
                remedy,
            ));
        }
        Some(sources) => {
            problems.extend(replay_problem(worker, sources));
            problems.extend(stream_problem(worker, sources, connected));
        }
    }
    problems
}

/// Returns the problem of an engine whose page of metrics is refused or exceeds a limit. An engine that does not respond
/// at all has another problem already.
pub(super) fn of_metrics_page(outcome: &PageOutcome) -> Option<EngineProblem> {
    let (cause, remedy) = match outcome {
        PageOutcome::Read(_) | PageOutcome::NoResponse => return None,
        PageOutcome::Refused(status) => (
            format!("the response has status {status}"),
            "let the nodes read /metrics; until then, each picker and router reads it",
        ),
        PageOutcome::OverLimit(cause) => (
            cause.clone(),
            "check that the address is that of an engine, and turn off metrics with many labels",
        ),
    };
    let message = format!("the node does not read the engine's load from /metrics: {cause}");
    Some(EngineProblem::warning(message, remedy))
}

/// Decode workers often have neither a prefix cache nor events, because they get no prompts to compute.
fn is_decode(worker: &WorkerDefinition, told: &EngineDescription) -> bool {
    let defined = Role::of_label(worker.spec.role.as_deref());
    told.role.unwrap_or(defined) == Role::Decode
}

fn missing_flags(worker: &WorkerDefinition, told: &EngineDescription) -> Vec<EngineProblem> {
    let is_sglang = told.kind == Some(EngineKind::Sglang);
    let mut problems = Vec::new();
    if told.caches_prefixes == Some(false) && !is_decode(worker, told) {
        let flag = if is_sglang {
            "without --disable-radix-cache"
        } else {
            "with --enable-prefix-caching"
        };
        problems.push(EngineProblem::error(
            "prefix caching is off",
            format!("start the engine {flag}"),
        ));
    }
    let warnings = [
        (
            told.has_metrics,
            "the engine reports no load, so picker and router see only their own requests",
            if is_sglang {
                "with --enable-metrics"
            } else {
                "without --disable-log-stats"
            },
        ),
        (
            told.reports_cached_tokens,
            "responses have no cached_tokens, so `hits` cannot compare matches with the engine's count",
            "with --enable-cache-report",
        ),
        (
            told.renders_messages,
            "the engine does not render Messages and Responses requests, so their matches are estimates",
            "with --enable-scale-out",
        ),
    ];
    for (_, message, flag) in warnings
        .into_iter()
        .filter(|(is_on, ..)| *is_on == Some(false))
    {
        problems.push(EngineProblem::warning(
            message,
            format!("start the engine {flag}"),
        ));
    }
    problems
}

fn differences(worker: &WorkerDefinition, told: &EngineDescription) -> Vec<EngineProblem> {
    let spec = &worker.spec;
    let mut problems = Vec::new();
    if let Some(kind) = told.kind.filter(|kind| *kind != spec.engine) {
        let message = format!(
            "the worker is defined as {}, but the engine is {}",
            spec.engine.name(),
            kind.name()
        );
        problems.push(EngineProblem::error(message, REGISTER_AGAIN));
    }
    if let Some((defined, version)) = spec.engine_version.as_deref().zip(told.version.as_deref())
        && parse_version(defined) != parse_version(version)
    {
        let message =
            format!("the worker is defined with version {defined}, but the engine has {version}");
        problems.push(EngineProblem::warning(message, REGISTER_AGAIN));
    }
    if let Some(role) = told.role
        && role != Role::of_label(spec.role.as_deref())
    {
        let role = role.name();
        let message = format!("the engine has the role {role}, but the worker does not");
        problems.push(EngineProblem::warning(message, REGISTER_AGAIN));
    }
    if !told.models.served(&[]).names.contains(&spec.model) {
        let name = told.models.first_name().unwrap_or_default();
        let message = format!(
            "the worker's model is {:?}, but the engine serves {name:?}",
            spec.model
        );
        problems.push(EngineProblem::warning(message, REGISTER_AGAIN));
    }
    problems
}

fn replay_problem(worker: &WorkerDefinition, sources: &[EventSource]) -> Option<EngineProblem> {
    let remedy = if worker
        .streams
        .iter()
        .all(|stream| stream.replay_endpoint.is_some())
    {
        return None;
    } else if sources.iter().all(|source| source.replay.is_some())
        && !worker.from_engine.contains(&EngineField::Streams)
    {
        REGISTER_AGAIN
    } else {
        r#"add "replay_endpoint": "tcp://*:6590" to the engine's --kv-events-config"#
    };
    Some(EngineProblem::warning(
        "the worker has no replay endpoint, so lost events cannot be recovered",
        remedy,
    ))
}

fn stream_problem(
    worker: &WorkerDefinition,
    sources: &[EventSource],
    connected: Connected,
) -> Option<EngineProblem> {
    let stream_of = |source: &EventSource| {
        worker
            .streams
            .iter()
            .find(|stream| stream.dp_rank.0 == source.rank)
    };
    // In Kubernetes, the other ranks belong to the workers of other pods.
    if worker.spec.pod.is_none() && sources.len() > worker.streams.len() {
        let message = format!(
            "the engine has {} ranks, but the worker has {}",
            sources.len(),
            worker.streams.len()
        );
        return Some(EngineProblem::warning(message, REGISTER_AGAIN));
    }
    // A connected stream may use another port: that of a relay, or one that a container maps.
    if connected == Connected::AllStreams {
        return None;
    }
    sources.iter().find_map(|source| {
        let port = source.publisher.as_ref()?.port;
        let endpoint = &stream_of(source)?.endpoint;
        let message = format!(
            "rank {} publishes on port {port}, but the worker has {endpoint}",
            source.rank
        );
        (!endpoint.ends_with(&format!(":{port}")))
            .then(|| EngineProblem::error(message, REGISTER_AGAIN))
    })
}
