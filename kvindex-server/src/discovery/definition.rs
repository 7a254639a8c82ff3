//! Converts a pod's ports, labels and container state into a worker definition, or gives the reason why the pod is not
//! an engine. The engine's command line supplies values that labels, named ports and settings omit.
//!
//! A worker id consists of the pod's namespace and name and a digest of pod UID, container, container start and port. A
//! container that restarts in the same pod becomes a different worker, because its cache is empty.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kvindex_core::{GapPolicy, PodRef};
use xxhash_rust::xxh3::xxh3_64;

use super::objects::{Container, ContainerRun, ObjectName, Pod, Port};
use super::roles;
use super::verdict::{PodReport, Verdict};
use crate::config::DiscoveryConfig;
use crate::net::Endpoint;
use crate::workers::{RawWorker, WorkerDefinition};

/// Maximum bytes of the pod's name within a worker id. With a namespace of 63 bytes the id stays below 256 bytes.
const MAX_POD_NAME: usize = 170;
/// Maximum length of label keys copied to the worker; Kubernetes allows 317 bytes.
const MAX_LABEL: usize = kvindex_core::limits::MAX_NAME_BYTES;
/// Port of the routing sidecar in decode pods of llm-d and KServe.
const SIDECAR_PORT: u16 = 8000;

/// An engine discovered in a pod.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct FoundEngine {
    /// The worker to register.
    pub definition: WorkerDefinition,
    /// Whether the pod is ready.
    pub ready: bool,
    /// Container start, pod creation and pod UID. If two engines claim one endpoint, the greater value wins.
    pub(super) recency: (i64, i64, String),
    /// Endpoint of data-parallel rank 0 if that rank ran in this pod.
    pub(super) base: Endpoint,
}

impl FoundEngine {
    /// Returns the number of data-parallel ranks in the pod.
    pub(super) fn ranks(&self) -> u32 {
        u32::try_from(self.definition.streams.len()).unwrap_or(u32::MAX)
    }

    /// Returns the key shared by all pods of one data-parallel deployment.
    pub(super) fn deployment(&self) -> impl Ord + use<'_> {
        let spec = &self.definition.spec;
        let port = match &self.base {
            Endpoint::Tcp { port, .. } => *port,
            Endpoint::Bind { .. } | Endpoint::Local(_) => 0,
        };
        (spec.pod.as_ref().map(|pod| &pod.namespace), &spec.model, &spec.role, &spec.pd_group, port)
    }

    /// Shifts rank numbers and ports so that the pod's first rank is `first` instead of 0.
    pub(super) fn start_at_rank(&mut self, first: u32) {
        if first == 0 {
            return;
        }
        let shifted =
            |endpoint: &str| Some(Endpoint::parse(endpoint).ok()?.for_rank(first).ok()?.to_string());
        for stream in &mut self.definition.streams {
            // The probe found a publisher on this port, so the endpoint is valid.
            let Some(endpoint) = shifted(&stream.endpoint) else { continue };
            stream.endpoint = endpoint;
            stream.dp_rank.0 += first;
            stream.replay_endpoint = stream.replay_endpoint.as_deref().and_then(shifted);
        }
    }
}

/// Returns the engine in a pod, or the reason why there is none.
pub(super) fn engine_of(
    pod: &Pod,
    report: &mut PodReport,
    config: &DiscoveryConfig,
    gap_policy: GapPolicy,
) -> Result<FoundEngine, Verdict> {
    if pod.terminating {
        return Err(Verdict::Gone { reason: "the pod is being deleted".into() });
    }
    if matches!(pod.phase.as_str(), "Succeeded" | "Failed") {
        return Err(Verdict::Gone { reason: format!("the pod's phase is {}", pod.phase) });
    }
    let (container, port) = publisher(pod, config)?;
    let Some(run) = &container.run else {
        let why =
            if container.waiting_reason.is_empty() { "not started yet" } else { &container.waiting_reason };
        return Err(Verdict::NotYet {
            reason: format!("container {} is not running: {why}", container.name),
        });
    };
    let Some(address) = address(pod, config, &mut report.notes) else {
        return Err(Verdict::NotYet { reason: "the pod has no address yet".into() });
    };
    let raw = raw_worker(pod, container, (address, port, run), config, report)?;
    let definition = raw
        .check(gap_policy)
        .map_err(|error| Verdict::Refused { reason: label_error(&error.field, &error.message, config) })?;
    report.streams = definition.streams.iter().map(|stream| stream.endpoint.clone()).collect();
    let since = (run.started, pod.created, pod.uid.clone());
    let base = Endpoint::Tcp { host: host(address), port };
    Ok(FoundEngine { definition, ready: pod.ready, recency: since, base })
}

/// Returns the container that publishes events, and its port.
fn publisher<'a>(pod: &'a Pod, config: &DiscoveryConfig) -> Result<(&'a Container, u16), Verdict> {
    let ports = &config.ports;
    let named = |container: &'a Container| {
        let port = container.ports.iter().find(|port| port.name == ports.publish)?;
        Some((container, port.number))
    };
    if let Some(found) = pod.containers.iter().find_map(named) {
        return Ok(found);
    }
    let Some(number) = ports.publish_number else {
        let with_flags = |container: &'a Container| Some((container, container.flags.as_ref()?.event_port));
        if let Some((container, port)) = pod.containers.iter().find_map(with_flags) {
            let reason = "--kv-events-config must enable events, with an endpoint such as tcp://*:5557";
            return Ok((container, port.ok_or_else(|| Verdict::Refused { reason: reason.into() })?));
        }
        let declared: Vec<String> = pod.containers.iter().flat_map(|c| &c.ports).map(port_text).collect();
        let declared = if declared.is_empty() { "none declared".into() } else { declared.join(", ") };
        let reason = format!(
            "no container has --kv-events-config, and no port is named {} ({declared}); enable KV events, or set \
             discovery.port_name or discovery.port",
            ports.publish
        );
        return Err(Verdict::NoPort { reason });
    };
    let declares = |container: &&Container| container.ports.iter().any(|port| port.number == number);
    match (pod.containers.iter().find(declares), pod.containers.as_slice()) {
        (Some(container), _) | (None, [container]) => Ok((container, number)),
        (None, containers) => {
            let reason = format!(
                "none of the pod's {} containers declares port {number} (discovery.port); declare it in the engine's \
                 container, so that its restarts are detected",
                containers.len()
            );
            Err(Verdict::NoPort { reason })
        }
    }
}

fn port_text(port: &Port) -> String {
    if port.name.is_empty() { port.number.to_string() } else { format!("{} {}", port.name, port.number) }
}

/// Returns the pod's first usable address of the preferred family, or else its first usable address.
fn address(pod: &Pod, config: &DiscoveryConfig, notes: &mut Vec<String>) -> Option<IpAddr> {
    let usable = |address: &&IpAddr| {
        let link_local = match address {
            IpAddr::V4(v4) => v4.is_link_local(),
            IpAddr::V6(v6) => v6.is_unicast_link_local(),
        };
        !address.is_unspecified() && !link_local
    };
    let mut addresses = pod.addresses.iter().filter(usable);
    let first = *addresses.clone().next()?;
    let preferred = addresses.find(|address| config.family.contains(address)).copied();
    if preferred.is_none() {
        notes.push(format!("the pod has no address of the family set by server.ip_family; using {first}"));
    }
    Some(preferred.unwrap_or(first))
}

fn raw_worker(
    pod: &Pod,
    container: &Container,
    (address, port, run): (IpAddr, u16, &ContainerRun),
    config: &DiscoveryConfig,
    report: &mut PodReport,
) -> Result<RawWorker, Verdict> {
    let keys = &config.labels;
    let label_value =
        |key: &str| pod.labels.get(key).or_else(|| pod.annotations.get(key)).map(String::as_str);
    let refused = |reason: String| Verdict::Refused { reason };
    let flags = container.flags.clone().unwrap_or_default();
    let Some(model) = label_value(&keys.model).filter(|model| !model.is_empty()).or(flags.model.as_deref())
    else {
        return Err(refused(format!(
            "there is no label or annotation {} with the model's name, and no literal --served-model-name",
            keys.model
        )));
    };
    let engine =
        roles::engine(label_value(&keys.engine).or(flags.is_sglang.then_some("sglang"))).map_err(|text| {
            refused(format!("{}={text}: unsupported engine, must be vllm or sglang", keys.engine))
        })?;
    let ranks =
        match label_value(&keys.dp_size).map_or(Ok(flags.ranks.unwrap_or(1)), |text| text.trim().parse()) {
            Ok(ranks) if ranks > 0 => ranks,
            _ => {
                let text = label_value(&keys.dp_size).unwrap_or_default();
                return Err(refused(format!("{}={text}: must be a number of at least 1", keys.dp_size)));
            }
        };
    let role = roles::role(label_value(&keys.role));
    if !roles::is_known(&role) {
        report.notes.push(format!("{}={role}: unknown role, passed on unchanged", keys.role));
    }
    let replay = replay_port(container, config).or(flags.replay_port);
    if replay.is_none() {
        report.notes.push(format!(
            "no replay_endpoint, and no port is named {}: lost event batches cannot be replayed",
            config.ports.replay
        ));
    }
    let http = http_port(pod, container, config);
    if http.is_none() {
        report.notes.push(format!(
            "no port is named {} (discovery.http_port_name): answers will not contain the worker's address",
            config.ports.http
        ));
    }
    let host = host(address);
    report.ready = pod.ready;
    report.role.clone_from(&role);
    Ok(RawWorker {
        worker_id: worker_id(pod, container, port, run),
        model: model.to_owned(),
        tenant: config.tenant.clone(),
        engine: engine.to_owned(),
        address: http.map(|port| format!("{host}:{port}")),
        pod: Some(PodRef {
            namespace: pod.name.namespace.clone(),
            name: pod.name.name.clone(),
            uid: pod.uid.clone(),
        }),
        service: report.services.first().cloned(),
        role: Some(role),
        pd_group: label_value(&keys.group).map(str::to_owned),
        labels: labels(pod),
        endpoint: format!("tcp://{host}:{port}"),
        replay_endpoint: replay.map_or_else(String::new, |port| format!("tcp://{host}:{port}")),
        data_parallel_size: ranks,
        ..RawWorker::default()
    })
}

/// Returns the labels that queries can filter by: all but those that identify a rollout's revision and those with long
/// keys.
fn labels(pod: &Pod) -> BTreeMap<String, String> {
    const REVISION_LABELS: [&str; 3] =
        ["pod-template-hash", "controller-revision-hash", "pod-template-generation"];
    let kept = pod
        .labels
        .iter()
        .filter(|(key, _)| key.len() <= MAX_LABEL && !REVISION_LABELS.contains(&key.as_str()));
    kept.map(|(key, value)| (key.clone(), value.clone())).collect()
}

fn replay_port(container: &Container, config: &DiscoveryConfig) -> Option<u16> {
    let named = container.ports.iter().find(|port| port.name == config.ports.replay);
    named.map(|port| port.number).or(config.ports.replay_number)
}

/// Returns the HTTP port of the engine's container, or else of any container: requests may go through a sidecar.
fn http_port(pod: &Pod, container: &Container, config: &DiscoveryConfig) -> Option<u16> {
    let all = container.ports.iter().chain(pod.containers.iter().flat_map(|container| &container.ports));
    let named = all.into_iter().find(|port| port.name == config.ports.http).map(|port| port.number);
    named.or_else(|| {
        let own = container.flags.as_ref()?.http_port?;
        let mut others =
            pod.containers.iter().filter(|other| other.name != container.name).flat_map(|other| &other.ports);
        let has_sidecar =
            pod.labels.contains_key("llm-d.ai/role") && others.any(|port| port.number == SIDECAR_PORT);
        Some(if has_sidecar { SIDECAR_PORT } else { own })
    })
}

fn host(address: IpAddr) -> String {
    match address {
        IpAddr::V4(v4) => v4.to_string(),
        IpAddr::V6(v6) => format!("[{v6}]"),
    }
}

/// Returns a readable id that differs for every start of the container.
fn worker_id(pod: &Pod, container: &Container, port: u16, run: &ContainerRun) -> String {
    let ContainerRun { started, restarts, id } = run;
    let identity = format!("{}\0{}\0{id}\0{started}\0{restarts}\0{port}", pod.uid, container.name);
    let digest = xxh3_64(identity.as_bytes()) >> 16;
    let ObjectName { namespace, name } = &pod.name;
    let cut = name.char_indices().map(|(at, _)| at).take_while(|at| *at <= MAX_POD_NAME).last().unwrap_or(0);
    let name = if name.len() <= MAX_POD_NAME { name.as_str() } else { &name[..cut] };
    format!("{namespace}.{name}.{digest:012x}")
}

/// Formats an error of a definition's field with the label or setting from which the field was read.
fn label_error(field: &str, message: &str, config: &DiscoveryConfig) -> String {
    let keys = &config.labels;
    let label = match field {
        "model" => &keys.model,
        "role" => &keys.role,
        "pd_group" => &keys.group,
        "data_parallel_size" | "endpoint" | "replay_endpoint" => &keys.dp_size,
        "tenant" => "discovery.tenant",
        field => field,
    };
    format!("{label}: {message}")
}
