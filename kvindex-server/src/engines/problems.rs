//! Compares a worker's definition with its engine's description, and finds missing engine flags.

use kvindex_core::engine::parse_version;
use kvindex_core::internal::EngineRole;
use kvindex_engines::{
    EngineDescription, EngineFlag, EngineMetrics, EventAdvice, EventSource, FlagState, ReportGap,
};

use crate::node::{EngineProblem, EngineReport, ScrapeOutcome};
use kvindex_engines::UnusableEvents;
use kvindex_engines::workers::{EngineField, PairFault, WorkerDefinition};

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
    reported: &EngineDescription,
    connected: Connected,
) -> Vec<EngineProblem> {
    let mut problems = missing_flags(worker, reported);
    problems.extend(differences(worker, reported));
    problems.extend(silent_bootstrap(worker, reported));
    let sources = reported.events.as_deref().unwrap_or_default();
    problems.extend(shared_endpoint(worker));
    if !worker.unseen_ranks.is_empty() && !is_decode(worker, reported) {
        problems.extend(missing_event_source(worker, reported));
    }
    if !worker.streams.is_empty() && !sources.is_empty() {
        problems.extend(replay_problem(
            worker,
            sources,
            event_advice(worker, reported),
        ));
        problems.extend(stream_problem(worker, sources, connected));
    }
    problems
}

/// Returns the problem for a scrape that has not given the metrics of an engine that lists its
/// models. An engine whose metrics are switched off is reported as missing a flag.
pub(super) fn scrape_problem(
    outcome: &ScrapeOutcome,
    report: &EngineReport,
) -> Option<EngineProblem> {
    let description = report.description.as_deref();
    let claims_metrics = description.is_some_and(|engine| engine.has_metrics == Some(true));
    let (cause, remedy) = match outcome {
        ScrapeOutcome::Read(metrics) if claims_metrics && *metrics == EngineMetrics::default() => (
            "the engine has metrics, but the scrape found none".to_owned(),
            "let the nodes read the engine's own /metrics, also through a proxy in front of it",
        ),
        ScrapeOutcome::NoResponse => (
            format!("its port {} does not answer", report.metrics_port()?),
            "let the nodes reach the port of --metrics-server-port; in the chart, add it to networkPolicy.enginePorts",
        ),
        ScrapeOutcome::Read(_) => return None,
        ScrapeOutcome::Refused(status) => (
            format!("the response has status {status}"),
            "let the nodes read /metrics; until then, each picker and router reads it",
        ),
        ScrapeOutcome::OverLimit(cause) | ScrapeOutcome::TimedOut(cause) => (
            cause.clone(),
            "check that the address is that of an engine. If vLLM has run many adapters, restart it: \
             the series of vllm:lora_requests_info never shrink",
        ),
    };
    let message = format!("the node does not read the engine's load from /metrics: {cause}");
    Some(EngineProblem::warning(message, remedy))
}

/// Returns a problem if the engine's bootstrap server for KV transfers stopped responding. The
/// check of prefill/decode pairs misses this case, because the worker's definition keeps the engine
/// ids that this server reported earlier.
fn silent_bootstrap(
    worker: &WorkerDefinition,
    reported: &EngineDescription,
) -> Option<EngineProblem> {
    let facts = &worker.transfer;
    if reported.transfer.gap != Some(ReportGap::Bootstrap) || facts.engine_ids().is_empty() {
        return None;
    }
    let fault = PairFault::NoBootstrap(facts.bootstrap_port());
    Some(EngineProblem::from(&fault))
}

/// Returns true for a decode worker. Decode workers compute no prompts, so they often have neither
/// a prefix cache nor events.
fn is_decode(worker: &WorkerDefinition, reported: &EngineDescription) -> bool {
    let defined = EngineRole::from_label(worker.spec.role.as_deref());
    reported.role.unwrap_or(defined) == EngineRole::Decode
}

/// Returns where the worker's engine should publish its events.
fn event_advice(worker: &WorkerDefinition, reported: &EngineDescription) -> EventAdvice {
    let address = worker.spec.address.as_deref().unwrap_or_default();
    let kind = reported.kind.unwrap_or_default();
    EventAdvice::for_engine(kind, reported.version.as_deref(), address)
}

fn missing_flags(worker: &WorkerDefinition, reported: &EngineDescription) -> Vec<EngineProblem> {
    let kind = reported.kind.unwrap_or_default();
    let events = event_advice(worker, reported);
    let pushes_events = worker.ranks().is_empty();
    let has_written_streams =
        !worker.streams.is_empty() && !worker.from_engine.contains(&EngineField::Streams);
    let mut problems = Vec::new();
    for flag in EngineFlag::ALL {
        if flag.state(reported) != FlagState::Missing {
            continue;
        }
        let alarm = match flag {
            EngineFlag::PrefixCaching | EngineFlag::KvEvents if is_decode(worker, reported) => {
                continue;
            }
            EngineFlag::KvEvents if pushes_events => continue,
            // An encoder has neither events nor a prefix cache, and cannot get one.
            EngineFlag::PrefixCaching if worker.lacks_events() => continue,
            EngineFlag::PrefixCaching => true,
            EngineFlag::KvEvents => has_written_streams,
            EngineFlag::PageSize
            | EngineFlag::Load
            | EngineFlag::CachedTokens
            | EngineFlag::Rendering => false,
        };
        problems.push(EngineProblem {
            message: flag.symptom().to_owned(),
            remedy: format!(
                "start the engine {}. {}",
                flag.advice(kind, events),
                flag.gain()
            ),
            alarm,
            flag: Some(flag.name(kind)),
        });
    }
    problems
}

/// Returns a problem if the engine reports the same event endpoint as another engine.
fn shared_endpoint(worker: &WorkerDefinition) -> Option<EngineProblem> {
    let endpoint = &worker.withheld_streams().next()?.endpoint;
    let message = format!(
        "another engine has the event endpoint {endpoint} too, so kvindex does not follow it for this one. An engine in \
         a container reports its inner port, and the machine may map that to another one"
    );
    let remedy = "give each engine's port on the machine: `kvindex register HOST:PORT --replace --endpoint \
                  tcp://HOST:5558 --replay-endpoint tcp://HOST:6591`, or the same fields under [[workers]] in the file \
                  of --config";
    Some(EngineProblem::warning(message, remedy))
}

/// Returns a problem if the engine may publish events, but not at an endpoint that the node knows
/// and is allowed to follow.
fn missing_event_source(
    worker: &WorkerDefinition,
    reported: &EngineDescription,
) -> Option<EngineProblem> {
    let address = worker.engine_address()?;
    let kind = reported.kind?;
    if reported.imitates_vllm() && reported.events.is_none() {
        let message = "the server has vLLM's API, but reports neither a version nor where it publishes KV events";
        let remedy = "give the endpoint with `kvindex register HOST:PORT --replace --endpoint ENDPOINT`. \
                      llm-d's simulator connects to one node, which must bind it, so its endpoint is bind+tcp://NODE_IP:PORT";
        return Some(EngineProblem::warning(message, remedy));
    }
    let gain = EngineFlag::KvEvents.gain();
    let advice = EngineFlag::KvEvents.advice(kind, event_advice(worker, reported));
    if worker.spec.pod.is_some() {
        // Report only a pod that has no event stream although its events are not disabled. Disabled
        // events are reported as a missing flag, and ranks in other pods may have workers of their
        // own.
        let is_off =
            UnusableEvents::from_description(reported, &address) == Some(UnusableEvents::Off);
        let message = "discovery has found no port at which the pod publishes KV events; `kvindex discover --explain` \
                       shows why";
        let remedy = format!("start the engine {advice}. {gain}");
        return (worker.lacks_events() && !is_off).then(|| EngineProblem::warning(message, remedy));
    }
    // The messages omit the address, so that workers with the same problem can be grouped.
    let give_endpoints = "`kvindex register HOST:PORT --replace --endpoint tcp://HOST:5557 --replay-endpoint tcp://HOST:6590`, \
                          or the same fields in the configuration file";
    let (message, remedy) = match UnusableEvents::from_description(reported, &address)? {
        // Already reported as a missing flag.
        UnusableEvents::Off => return None,
        UnusableEvents::NotReported => {
            let message =
                "the engine does not report where it publishes KV events; vLLM does since 0.31";
            let events = EventAdvice::for_fixed_ports(&address.authority);
            let mut remedy = format!(
                "start the engine {}",
                EngineFlag::KvEvents.advice(kind, events)
            );
            if events.registration().is_none() {
                remedy += &format!(", and give its ports with {give_endpoints}");
            }
            (message.to_owned(), remedy)
        }
        UnusableEvents::SeveralMachines => (
            "some ranks publish KV events on other machines, whose addresses it does not report"
                .to_owned(),
            "list the ranks as the worker's `streams` in the configuration file".to_owned(),
        ),
        UnusableEvents::OtherHost(rank) => (
            format!(
                "rank {rank} does not publish its KV events on a TCP port of the engine's host, and kvindex follows no \
                 other address that an engine names"
            ),
            format!("start the engine {advice}, or give the endpoints with {give_endpoints}"),
        ),
    };
    Some(EngineProblem::warning(message, format!("{remedy}. {gain}")))
}

fn differences(worker: &WorkerDefinition, reported: &EngineDescription) -> Vec<EngineProblem> {
    let spec = &worker.spec;
    let mut problems = Vec::new();
    if let Some(kind) = reported.kind.filter(|kind| *kind != spec.engine) {
        let message = format!(
            "the worker is defined as {}, but the engine is {}",
            spec.engine.name(),
            kind.name()
        );
        problems.push(EngineProblem::error(message, REGISTER_AGAIN));
    }
    if let Some((defined, version)) = spec
        .engine_version
        .as_deref()
        .zip(reported.version.as_deref())
        && parse_version(defined) != parse_version(version)
    {
        let message =
            format!("the worker is defined with version {defined}, but the engine has {version}");
        problems.push(EngineProblem::warning(message, REGISTER_AGAIN));
    }
    if let Some(role) = reported.role
        && role != EngineRole::from_label(spec.role.as_deref())
    {
        let role = role.name();
        let message = format!("the engine has the role {role}, but the worker does not");
        problems.push(EngineProblem::warning(message, REGISTER_AGAIN));
    }
    if !reported.models.served(&[]).names.contains(&spec.model) {
        let name = reported.models.model_name().unwrap_or_default();
        let message = format!(
            "the worker's model is {:?}, but the engine serves {name:?}",
            spec.model
        );
        problems.push(EngineProblem::warning(message, REGISTER_AGAIN));
    }
    problems
}

fn replay_problem(
    worker: &WorkerDefinition,
    sources: &[EventSource],
    events: EventAdvice,
) -> Option<EngineProblem> {
    let remedy = if worker
        .streams
        .iter()
        .all(|stream| stream.replay_endpoint.is_some() || stream.snapshot_endpoint.is_some())
    {
        return None;
    } else if sources.iter().all(|source| source.replay.is_some())
        && !worker.from_engine.contains(&EngineField::Streams)
    {
        REGISTER_AGAIN.to_owned()
    } else {
        let endpoint = events.replay_endpoint();
        format!(r#"add "replay_endpoint": "{endpoint}" to the engine's --kv-events-config"#)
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
    // Do not compare rank counts in Kubernetes, where the engine's other ranks belong to the
    // workers of other pods.
    let ranks = worker.ranks().len();
    if worker.spec.pod.is_none() && sources.len() > ranks {
        let message = format!(
            "the engine has {} ranks, but the worker has {ranks}",
            sources.len()
        );
        return Some(EngineProblem::warning(message, REGISTER_AGAIN));
    }
    // Do not compare ports if all streams are connected. A working stream may use another port than
    // the engine reports: that of a relay, or one that a container maps.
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

#[cfg(test)]
mod tests {
    use super::*;
    use kvindex_core::command::GapPolicy;
    use kvindex_core::{DpRank, EngineKind};
    use kvindex_engines::workers::{RawWorker, UnseenRank};

    /// An encoder has no prefix cache, and no flag gives it one.
    #[test]
    fn only_an_engine_with_events_is_told_to_enable_prefix_caching() {
        let reported = EngineDescription {
            kind: Some(EngineKind::Vllm),
            caches_prefixes: Some(false),
            ..EngineDescription::default()
        };
        for (endpoint, expected) in [("tcp://10.0.0.1:5557", true), ("", false)] {
            let raw = RawWorker {
                worker_id: "w".into(),
                model: "m".into(),
                address: Some("10.0.0.1:8000".into()),
                endpoint: endpoint.into(),
                ..RawWorker::default()
            };
            let mut worker = raw.check(GapPolicy::default()).unwrap();
            if endpoint.is_empty() {
                worker.unseen_ranks.push(UnseenRank {
                    dp_rank: DpRank(0),
                    withheld: None,
                });
            }
            let is_told = missing_flags(&worker, &reported)
                .iter()
                .any(|problem| problem.message == "prefix caching is off");
            assert_eq!(is_told, expected, "endpoint {endpoint:?}");
        }
    }
}
