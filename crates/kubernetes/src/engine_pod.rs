//! Finds the container of a pod that runs an engine, its HTTP address and its worker's id.
//!
//! A worker id consists of the pod's namespace and name and a digest of pod UID, container,
//! container start and declared port. A container that restarts in the same pod becomes a different
//! worker, because its cache is empty.
//!
//! A pod becomes a worker when its container runs, ready or not. Waiting for readiness would lose
//! the engine's first events, and hide the engines that are still loading.
//!
//! A pod is an engine by what it runs, which its command line or its server's answer shows. It
//! needs no event port and no label, because most engines start without KV events, and users would
//! otherwise have to change other projects' charts.

use std::net::IpAddr;

use kvindex_core::EngineKind;
use xxhash_rust::xxh3::xxh3_64;

use super::addresses::{host, usable_ip};
use super::command_line::{EngineFlags, Launch, RankLayout, SGLANG_PORT, VLLM_PORT};
use super::facts::EngineFacts;
use super::labels::{LLM_D_LABEL, parse_engine_label};
use super::objects::{Container, ContainerRun, ObjectName, Pod, Port};
use super::programs::OtherProgram;
use super::proxies;
use super::verdict::Verdict;
use crate::config::{DiscoveryConfig, PortRef};

/// Maximum bytes of the pod's name within a worker id. With a namespace of 63 bytes the id stays
/// below 256 bytes.
const MAX_POD_NAME: usize = 170;
/// Seconds by which this machine's clock may be ahead of the API server's. `kvindex doctor`
/// tolerates the same skew between kvindex nodes.
const CLOCK_MARGIN_SECONDS: i64 = 5;
/// Port of the routing sidecar in decode pods of llm-d and KServe.
const SIDECAR_PORT: u16 = 8000;
/// The label with which KubeRay marks its pods as `head` or `worker`.
const RAY_LABEL: &str = "ray.io/node-type";

/// A pod that has not ended, with the container that runs an engine, or may run one.
#[derive(Debug, Clone, Copy)]
pub(super) struct EnginePod<'a> {
    pub(super) pod: &'a Pod,
    pub(super) container: &'a Container,
    /// The event port that `discovery.port` selects.
    pub(super) declared_port: Option<u16>,
    pub(super) config: &'a DiscoveryConfig,
}

impl<'a> EnginePod<'a> {
    /// Finds the container, or returns the reason why the pod has no engine. `now` is in seconds
    /// since the epoch.
    ///
    /// A terminating pod counts as an engine while its container runs, so that other engines can
    /// pull from its cache.
    pub(super) fn find(
        pod: &'a Pod,
        config: &'a DiscoveryConfig,
        now: i64,
    ) -> Result<Self, Verdict> {
        let found = Self::find_container(pod, config);
        let Some(deleted_by) = pod.deleted_by else {
            return found;
        };
        let reason = match found {
            // The grace period has ended, so the kubelet has killed the container, unless its
            // Kubernetes node is lost. Either way, treat the engine as gone.
            Ok(_) if now >= deleted_by.saturating_add(CLOCK_MARGIN_SECONDS) => {
                "the pod is being deleted, and its grace period has ended"
            }
            Ok(engine) if engine.container.run.is_some() => return Ok(engine),
            _ => "the pod is being deleted, and runs no engine",
        };
        Err(Verdict::Gone {
            reason: reason.into(),
        })
    }

    fn find_container(pod: &'a Pod, config: &'a DiscoveryConfig) -> Result<Self, Verdict> {
        if matches!(pod.phase.as_str(), "Succeeded" | "Failed") {
            return Err(Verdict::Gone {
                reason: format!("the pod's phase is {}", pod.phase),
            });
        }
        if let Some(verdict) = proxies::verdict(pod, config) {
            return Err(verdict);
        }
        if is_ray_worker(pod) {
            return Err(Verdict::Part {
                reason: format!("the pod runs {}", OtherProgram::RayWorker),
            });
        }
        let with = |container, declared_port| Self {
            pod,
            container,
            declared_port,
            config,
        };
        // Skip a container whose program looks like a non-engine, such as a router, unless it also
        // starts an engine or the operator has labelled the pod as one.
        let has_engine_label = pod.label(&config.labels.engine).is_some();
        if let Some((container, port)) = declared_publisher(pod, config)?
            && (container.other_program.is_none() || starts_engine(container) || has_engine_label)
        {
            return Ok(with(container, Some(port)));
        }
        // Require some sign of an engine before sending HTTP requests to a pod. A broad selector
        // also matches other applications, which must not receive the engines' API key.
        let unknown = || {
            pod.containers
                .iter()
                .filter(|container| container.other_program.is_none())
        };
        let container = (pod
            .containers
            .iter()
            .find(|container| starts_engine(container)))
        .or_else(|| unknown().find(|container| container.image.is_some()))
        .or_else(|| unknown().chain(&pod.containers).find(|_| has_engine_label));
        Ok(with(container.ok_or_else(|| no_engine(pod, config))?, None))
    }

    /// Returns true if the pod's spec, its labels or its server's response identify it as an
    /// engine.
    pub(super) fn is_engine(&self, facts: &EngineFacts) -> bool {
        let labelled = self
            .label(&self.config.labels.engine)
            .map(parse_engine_label);
        let is_stated = self.declared_port.is_some() || labelled == Some(Ok(EngineKind::Other));
        is_stated || starts_engine(self.container) || facts.show_engine()
    }

    pub(super) fn flags(&self) -> Option<&'a EngineFlags> {
        self.container.flags.as_ref()
    }

    pub(super) fn layout(&self) -> Option<&'a RankLayout> {
        Some(&self.flags()?.ranks)
    }

    /// Returns whether requests reach the pod's ranks through another pod.
    pub(super) fn is_follower(&self) -> bool {
        self.layout().is_some_and(|layout| layout.is_follower)
    }

    /// Returns the value of a label, or else of an annotation with this key.
    pub(super) fn label(&self, key: &str) -> Option<&'a str> {
        self.pod.label(key)
    }

    pub(super) fn ip(&self) -> Option<IpAddr> {
        usable_ip(self.pod, self.config)
    }

    /// Returns the address at which the pod serves requests: `host:port` or `https://host:port`.
    pub(super) fn http_address(&self) -> Option<String> {
        let scheme = if self.flags().is_some_and(|flags| flags.is_https) {
            "https://"
        } else {
            ""
        };
        Some(format!(
            "{scheme}{}:{}",
            host(self.ip()?),
            self.http_port()?
        ))
    }

    /// Returns the HTTP port of the engine's container, or else of any container: requests may go
    /// through a sidecar.
    fn http_port(&self) -> Option<u16> {
        let Self {
            pod,
            container,
            config,
            ..
        } = *self;
        let mut all = std::iter::once(container).chain(&pod.containers);
        if let Some(named) = all.find_map(|container| container.port(&config.ports.http)) {
            return Some(named);
        }
        let Some(flags) = self.flags() else {
            return self.guessed_port();
        };
        let mut others = pod
            .containers
            .iter()
            .filter(|other| other.name != container.name)
            .flat_map(|other| &other.ports);
        let has_sidecar =
            pod.labels.contains_key(LLM_D_LABEL) && others.any(|port| port.number == SIDECAR_PORT);
        let event_port = flags.events.as_ref().ok().map(|events| events.publish);
        let is_for_events =
            |port: &Port| [event_port, self.declared_port].contains(&Some(port.number));
        match container.ports.as_slice() {
            _ if has_sidecar => Some(SIDECAR_PORT),
            [only] if flags.may_hide_port && !is_for_events(only) => Some(only.number),
            _ => flags.http_port,
        }
    }

    /// Guesses the HTTP port of a container whose command line shows no engine.
    fn guessed_port(&self) -> Option<u16> {
        if self.declared_port.is_some() {
            return None;
        }
        let default = match self.container.image {
            Some(EngineKind::Sglang) => SGLANG_PORT,
            _ => VLLM_PORT,
        };
        match self.container.ports.as_slice() {
            // No port is declared. Assume the default, except for the worker pods of a
            // LeaderWorkerSet, which rarely run a server.
            [] => (self.pod.group_index().unwrap_or(0) == 0).then_some(default),
            [only] => Some(only.number),
            ports => ports
                .iter()
                .any(|port| port.number == default)
                .then_some(default),
        }
    }

    /// Returns a readable id that differs for every start of the container; `None` if the container
    /// does not run.
    pub(super) fn worker_id(&self) -> Option<String> {
        let ContainerRun {
            started,
            restarts,
            id,
        } = self.container.run.as_ref()?;
        let uid = &self.pod.uid;
        let container = &self.container.name;
        let port = self.declared_port.unwrap_or(0);
        let digest =
            xxh3_64(format!("{uid}\0{container}\0{id}\0{started}\0{restarts}\0{port}").as_bytes())
                >> 16;
        let ObjectName { namespace, name } = &self.pod.name;
        let cut = name
            .char_indices()
            .map(|(at, _)| at)
            .take_while(|at| *at <= MAX_POD_NAME)
            .last()
            .unwrap_or(0);
        let name = if name.len() <= MAX_POD_NAME {
            name.as_str()
        } else {
            &name[..cut]
        };
        Some(format!("{namespace}.{name}.{digest:012x}"))
    }
}

/// Returns true if the command line starts an engine that serves requests or publishes events.
fn starts_engine(container: &Container) -> bool {
    container
        .flags
        .as_ref()
        .is_some_and(|flags| match flags.launch {
            Launch::Server => true,
            Launch::WithoutHttp | Launch::Unknown => flags.events.is_ok(),
        })
}

/// Returns true if the pod is a Ray worker. The leader and the workers of a LeaderWorkerSet may
/// share one script, so `vllm serve` in that script does not rule out a worker.
fn is_ray_worker(pod: &Pod) -> bool {
    let joins_ray = |container: &Container| {
        let is_worker = pod.group_index() > Some(0) || !starts_engine(container);
        is_worker && container.other_program == Some(OtherProgram::RayWorker)
    };
    pod.label(RAY_LABEL) == Some("worker") || pod.containers.iter().any(joins_ray)
}

/// Finds the event port that `discovery.port` selects, and returns its container and number.
fn declared_publisher<'a>(
    pod: &'a Pod,
    config: &DiscoveryConfig,
) -> Result<Option<(&'a Container, u16)>, Verdict> {
    let PortRef::Number(number) = config.ports.publish else {
        let named =
            |container: &'a Container| Some((container, container.port(&config.ports.publish)?));
        return Ok(pod.containers.iter().find_map(named));
    };
    let declares =
        |container: &&Container| container.ports.iter().any(|port| port.number == number);
    match (
        pod.containers.iter().find(declares),
        pod.containers.as_slice(),
    ) {
        (Some(container), _) | (None, [container]) => Ok(Some((container, number))),
        (None, containers) => {
            let reason = format!(
                "none of the pod's {} containers declares port {number} (discovery.port); declare it in the engine's \
                 container, so that its restarts are detected",
                containers.len()
            );
            Err(Verdict::NoEngine { reason })
        }
    }
}

/// Returns the verdict for a pod with no sign of an engine.
pub(super) fn no_engine(pod: &Pod, config: &DiscoveryConfig) -> Verdict {
    if let Some(program) = pod
        .containers
        .iter()
        .find_map(|container| container.other_program)
    {
        return Verdict::NoEngine {
            reason: format!("the pod runs {program}"),
        };
    }
    let mut all_flags = pod
        .containers
        .iter()
        .filter_map(|container| container.flags.as_ref());
    if all_flags.any(|flags| flags.launch == Launch::WithoutHttp) {
        return Verdict::NoEngine {
            reason: "the engine has neither an OpenAI-compatible server nor KV events".into(),
        };
    }
    if pod.group_index().is_some_and(|index| index > 0) {
        return Verdict::Part {
            reason: "the pod is a worker of a LeaderWorkerSet, and starts no engine".into(),
        };
    }
    let declared: Vec<String> = pod
        .containers
        .iter()
        .flat_map(|c| &c.ports)
        .map(port_text)
        .collect();
    let declared = if declared.is_empty() {
        "none declared".into()
    } else {
        declared.join(", ")
    };
    let reason = format!(
        "no container's command line starts the server of vLLM or SGLang, and no port is named {} ({declared}); if the \
         pod is an engine, give it the label {}=vllm, sglang or other",
        config.ports.publish, config.labels.engine
    );
    Verdict::NoEngine { reason }
}

fn port_text(port: &Port) -> String {
    if port.name.is_empty() {
        port.number.to_string()
    } else {
        format!("{} {}", port.name, port.number)
    }
}
