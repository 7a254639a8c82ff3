//! Converts a pod into a worker definition, or returns the reason why the pod is not an engine.
//! Labels take precedence, then the settings that the engine reports, then its command line. In an
//! engine that spans several pods, a *follower* receives its requests through another pod, its
//! *leader*, and takes its description and its address from that pod.

use kvindex_core::internal::EngineRole;
use std::collections::BTreeMap;
use std::net::IpAddr;

use kvindex_core::command::GapPolicy;
use kvindex_core::worker::PodRef;
use kvindex_core::{DpRank, EngineKind};

use super::addresses::{host, ip_of_socket};
use super::engine_pod::{EnginePod, no_engine};
use super::facts::{EngineFacts, KnownFacts, RankPorts};
use super::labels::parse_engine_label;
use super::leaders::Leaders;
use super::objects::Pod;
use super::proxies::Proxies;
use super::ranks::{PodRanks, pod_ranks};
use super::roles::{self, Stages};
use super::transfer;
use super::verdict::{PodReport, Verdict};
use kvindex_engines::workers::{
    FieldError, RankRouting, RawStream, RawWorker, WorkerDefinition, WrittenChoice,
};
use kvindex_net::Endpoint;

/// Maximum length of label keys copied to the worker; Kubernetes allows 317 bytes.
const MAX_LABEL: usize = kvindex_core::limits::MAX_NAME_BYTES;

/// An engine discovered in a pod.
#[derive(Debug, Clone, PartialEq)]
pub struct FoundEngine {
    /// The worker to register.
    pub definition: WorkerDefinition,
    /// Whether the pod is ready, and is not being deleted.
    pub ready: bool,
    /// How new the engine is. If two engines claim one endpoint, the newer one wins.
    pub(super) recency: Recency,
    /// Whether requests reach the pod's ranks through another pod.
    pub(super) is_follower: bool,
    /// Endpoint of the pod's first rank, before [`Self::start_at_rank`]; `None` without events.
    pub(super) base: Option<Endpoint>,
    /// False if the pod's ranks are only assumed to start at 0.
    pub(super) is_first_rank_known: bool,
}

/// Sort key that orders engines from oldest to newest. The fields are compared in declaration
/// order.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Recency {
    container_started: i64,
    pod_created: i64,
    pod_uid: String,
}

impl FoundEngine {
    /// Returns the number of data-parallel ranks that publish in the pod.
    pub(super) fn ranks(&self) -> u32 {
        u32::try_from(self.definition.streams.len()).unwrap_or(u32::MAX)
    }

    /// Returns the key shared by all pods of one data-parallel deployment.
    pub(super) fn deployment(&self) -> impl Ord + use<'_> {
        let spec = &self.definition.spec;
        let port = match &self.base {
            Some(Endpoint::Tcp { port, .. }) => *port,
            _ => 0,
        };
        (
            spec.pod.as_ref().map(|pod| &pod.namespace),
            &spec.model,
            &spec.role,
            &spec.pd_group,
            port,
        )
    }

    /// Shifts rank numbers and ports so that the pod's first rank is `first` instead of 0.
    pub(super) fn start_at_rank(&mut self, first: u32) {
        if first == 0 {
            return;
        }
        // Drop the ranks that run in other pods, because only the server of rank 0 can forward
        // requests to them.
        self.definition.unseen_ranks.clear();
        let shifted = |endpoint: &str| {
            Some(
                Endpoint::parse(endpoint)
                    .ok()?
                    .for_rank(first)
                    .ok()?
                    .to_string(),
            )
        };
        for stream in &mut self.definition.streams {
            // The caller found `first` by probing the pod's ports for event publishers, so the
            // shifted endpoint is valid.
            let Some(endpoint) = shifted(&stream.endpoint) else {
                continue;
            };
            stream.endpoint = endpoint;
            stream.dp_rank.0 += first;
            stream.replay_endpoint = stream.replay_endpoint.as_deref().and_then(shifted);
            stream.snapshot_endpoint = stream.snapshot_endpoint.as_deref().and_then(shifted);
        }
    }
}

/// The inputs for evaluating a pod, other than the pod itself.
pub(super) struct PodContext<'a> {
    pub(super) leaders: Leaders<'a>,
    pub(super) stages: Stages<'a>,
    pub(super) proxies: Proxies<'a>,
    pub(super) facts: &'a KnownFacts,
    pub(super) gap_policy: GapPolicy,
}

impl PodContext<'_> {
    fn engine_facts(&self, pod: &EnginePod<'_>) -> Option<&EngineFacts> {
        self.facts.get(&pod.worker_id()?)
    }
}

/// Returns the engine in a pod, or the reason why there is none.
pub(super) fn define_engine<'a>(
    pod: &EnginePod<'a>,
    context: &PodContext<'a>,
    report: &mut PodReport,
) -> Result<FoundEngine, Verdict> {
    let facts = context.engine_facts(pod).cloned().unwrap_or_default();
    let facts = if pod.is_follower() {
        EngineFacts::default()
    } else {
        facts.within_pod(&pod.pod.addresses)
    };
    if !pod.is_engine(&facts) {
        return Err(no_engine(pod.pod, pod.config));
    }
    let PodRanks {
        all: ranks,
        streams,
        is_first_known,
    } = pod_ranks(pod, &facts)?;
    let container = pod.container;
    let (Some(run), Some(worker_id)) = (&container.run, pod.worker_id()) else {
        let why = if container.waiting_reason.is_empty() {
            "not started yet"
        } else {
            &container.waiting_reason
        };
        return Err(Verdict::NotYet {
            reason: format!("container {} is not running: {why}", container.name),
        });
    };
    let ip = pod.ip().ok_or_else(|| Verdict::NotYet {
        reason: "the pod has no address yet".into(),
    })?;
    if !pod.config.family.contains(&ip) {
        report.notes.push(format!(
            "the pod has no address of the family set by server.ip_family; using {ip}"
        ));
    }
    report.notes.extend(
        pod.flags()
            .into_iter()
            .flat_map(|flags| flags.notes.iter().cloned()),
    );
    let streams = streams.unwrap_or_else(|reason| {
        report.notes.push(format!("without KV events: {reason}"));
        Vec::new()
    });
    if streams.iter().any(|ports| ports.replay.is_none()) {
        let name = &pod.config.ports.replay;
        report.notes.push(format!(
            "no replay_endpoint, and no port is named {name}: lost event batches cannot be replayed"
        ));
    }
    let server = http_server(pod, &context.leaders, &mut report.notes);
    let described = server.unwrap_or(*pod);
    let mut raw = RawWorker {
        worker_id,
        address: server.and_then(|server| server.http_address()),
        service: report.services.first().cloned(),
        streams: streams
            .iter()
            .map(|ports| stream(ip_of_socket(pod.pod, ports.bound).unwrap_or(ip), ports))
            .collect(),
        ..describe(pod, &described, context, &mut report.notes)?
    };
    transfer::state_labels(pod, &described, &mut raw, &mut report.notes);
    let mut definition = raw
        .check(context.gap_policy)
        .map_err(|error| refusal(&error, pod))?;
    definition.set_ranks(ranks.into_iter().map(DpRank));
    if definition.is_part_of_pair() {
        definition.pd_proxy = context
            .proxies
            .address_for(described.pod, pod.config)
            .cloned();
    }
    // Use the leader's readiness for a follower, which receives its requests through the leader and
    // often has no probe of its own.
    definition.pod_terminating = pod.pod.is_terminating() || described.pod.is_terminating();
    definition.pod_unready = !described.pod.ready || definition.pod_terminating;
    if definition.pod_terminating {
        report.notes.push(
            "the pod is being deleted: it gets no new requests, and stays a worker while its engine runs".into(),
        );
    }
    definition.transfer.from_pod =
        transfer::from_command_line(&described, &definition, &mut report.notes);
    let first_stream = definition.streams.first();
    let base = first_stream.and_then(|stream| Endpoint::parse(&stream.endpoint).ok());
    Ok(FoundEngine {
        definition,
        ready: pod.pod.ready && !pod.pod.is_terminating(),
        recency: Recency {
            container_started: run.started,
            pod_created: pod.pod.created,
            pod_uid: pod.pod.uid.clone(),
        },
        is_follower: pod.is_follower(),
        // Treat the first rank as known if the engine has no event ports, because a different one
        // could be found only by probing those ports.
        is_first_rank_known: is_first_known || base.is_none(),
        base,
    })
}

/// Returns the pod that serves the requests for `pod`'s ranks: `pod` itself, or its leader.
fn http_server<'a>(
    pod: &EnginePod<'a>,
    leaders: &Leaders<'a>,
    notes: &mut Vec<String>,
) -> Option<EnginePod<'a>> {
    let mut server = *pod;
    if pod.is_follower() {
        server = leaders
            .find_leader(pod)
            .map_err(|error| notes.push(error.to_string()))
            .ok()?;
        notes.push(format!(
            "requests reach these ranks through {}",
            server.pod.name
        ));
    }
    if server.http_address().is_none() {
        let name = &pod.config.ports.http;
        notes.push(format!(
            "no port is named {name} (discovery.http_port): answers will not contain the worker's address"
        ));
    }
    Some(server)
}

/// Returns a definition without id, address and streams. `server` serves the pod's requests.
fn describe(
    pod: &EnginePod<'_>,
    server: &EnginePod<'_>,
    context: &PodContext<'_>,
    notes: &mut Vec<String>,
) -> Result<RawWorker, Verdict> {
    let keys = &pod.config.labels;
    let facts = context.engine_facts(server).cloned().unwrap_or_default();
    let label = |key: &str| pod.label(key).or_else(|| server.label(key));
    let base_names = server
        .flags()
        .or(pod.flags())
        .map(|flags| flags.names.clone())
        .unwrap_or_default();
    let served_name = facts
        .model
        .as_deref()
        .or(base_names.first().map(String::as_str));
    let names_other_model = |label: &&str| !label.is_empty() && !is_label_form(label, served_name);
    let Some(model) = label(&keys.model).filter(names_other_model).or(served_name) else {
        let reason = format!(
            "there is no label or annotation {} with the model's name, and neither the engine nor its flags give one",
            keys.model
        );
        return Err(Verdict::Refused { reason });
    };
    let by_flags = pod
        .flags()
        .is_some_and(|flags| flags.is_sglang)
        .then_some(EngineKind::Sglang);
    let engine = match label(&keys.engine) {
        Some(text) => parse_engine_label(text),
        None => Ok(facts.kind.or(by_flags).unwrap_or_default()),
    };
    let engine = engine.map_err(|text| Verdict::Refused {
        reason: format!(
            "{}={text}: unsupported engine, must be vllm, sglang or other",
            keys.engine
        ),
    })?;
    let by_platform = roles::from_platform_labels(label, server, &context.stages);
    let by_flags = roles::from_flags(server, &context.stages).map(EngineRole::name);
    let role_label = label(&keys.role)
        .or(by_platform)
        .or(facts.role.as_deref())
        .or(by_flags);
    let role = if let Some(role) = EngineRole::parse(role_label) {
        role.name().to_owned()
    } else {
        let word = role_label.unwrap_or_default().trim().to_ascii_lowercase();
        notes.push(format!("{word} is an unknown role, passed on unchanged"));
        word
    };
    let Pod { name, uid, .. } = pod.pod;
    Ok(RawWorker {
        model: model.to_owned(),
        tenant: pod.config.tenant.clone(),
        engine: WrittenChoice::Known(engine),
        engine_version: facts.version,
        pod: Some(PodRef {
            namespace: name.namespace.clone(),
            name: name.name.clone(),
            uid: uid.clone(),
        }),
        role: Some(role),
        pd_group: label(&keys.group).map(str::to_owned),
        labels: labels(pod.pod),
        base_names,
        rank_routing: match pod.layout() {
            _ if facts.has_port_per_rank => RankRouting::PortPerRank,
            Some(layout) => layout.routing,
            None => RankRouting::LocalHeader,
        },
        ..RawWorker::default()
    })
}

/// Returns true if `label` is the model's `name`, converted to the characters that labels allow.
/// For example, InferNex writes `qwen-qwen3-8b` for `Qwen/Qwen3-8B`.
fn is_label_form(label: &str, name: Option<&str>) -> bool {
    let letters = |text: &str| text.to_lowercase().replace(['/', '.', '_'], "-");
    name.is_some_and(|name| letters(name) == letters(label))
}

fn stream(ip: IpAddr, ports: &RankPorts) -> RawStream {
    let host = host(ip);
    let endpoint = |port: u32| format!("tcp://{host}:{port}");
    RawStream {
        dp_rank: ports.rank,
        endpoint: endpoint(ports.publish),
        replay_endpoint: ports.replay.map(endpoint).unwrap_or_default(),
        snapshot_endpoint: ports.snapshots.map(endpoint).unwrap_or_default(),
        ..RawStream::default()
    }
}

/// Returns the labels that queries can filter by: all but those that identify a rollout's revision
/// and those with long keys.
fn labels(pod: &Pod) -> BTreeMap<String, String> {
    const REVISION_LABELS: [&str; 3] = [
        "pod-template-hash",
        "controller-revision-hash",
        "pod-template-generation",
    ];
    let kept = pod
        .labels
        .iter()
        .filter(|(key, _)| key.len() <= MAX_LABEL && !REVISION_LABELS.contains(&key.as_str()));
    kept.map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

/// Converts a field error into a verdict that names the label or setting from which the field was
/// read.
fn refusal(error: &FieldError, pod: &EnginePod<'_>) -> Verdict {
    let keys = &pod.config.labels;
    let label = match error.field.as_str() {
        "model" => Some(&keys.model),
        "role" => Some(&keys.role),
        "pd_group" => Some(&keys.group),
        field => field.starts_with("streams").then_some(&keys.dp_size),
    };
    let source = match label.filter(|key| pod.label(key).is_some()) {
        Some(key) => key.as_str(),
        None if error.field == "tenant" => "discovery.tenant",
        None => &error.field,
    };
    Verdict::Refused {
        reason: format!("{source}: {}", error.message),
    }
}
