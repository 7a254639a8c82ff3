//! Finds the container of a pod that runs an engine, its HTTP address and its worker's id.
//!
//! A worker id consists of the pod's namespace and name and a digest of pod UID, container, container start and
//! declared port. A container that restarts in the same pod becomes a different worker, because its cache is empty.

use std::net::IpAddr;

use xxhash_rust::xxh3::xxh3_64;

use super::command_line::{EngineFlags, RankLayout};
use super::objects::{Container, ContainerRun, ObjectName, Pod, Port};
use super::roles::LLM_D_LABEL;
use super::verdict::Verdict;
use crate::config::{DiscoveryConfig, PortRef};

/// Maximum bytes of the pod's name within a worker id. With a namespace of 63 bytes the id stays below 256 bytes.
const MAX_POD_NAME: usize = 170;
/// Seconds by which this machine's clock may be ahead of the API server's, as `kvindex doctor` allows between nodes.
const CLOCK_MARGIN_SECONDS: i64 = 5;
/// Port of the routing sidecar in decode pods of llm-d and KServe.
const SIDECAR_PORT: u16 = 8000;

/// A pod that has not ended, with the container that runs an engine.
#[derive(Debug, Clone, Copy)]
pub(super) struct EnginePod<'a> {
    pub(super) pod: &'a Pod,
    pub(super) container: &'a Container,
    /// The event port by `discovery.port`.
    pub(super) declared_port: Option<u16>,
    pub(super) config: &'a DiscoveryConfig,
}

impl<'a> EnginePod<'a> {
    /// Finds the container, or returns the reason why the pod has no engine. `now` is in seconds since the epoch.
    ///
    /// A terminating pod has an engine while that runs, so that other engines can pull its cache.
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
            // The kubelet has killed the container by now, unless its node is lost.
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
        if let Some((container, port)) = declared_publisher(pod, config)? {
            return Ok(Self {
                pod,
                container,
                declared_port: Some(port),
                config,
            });
        }
        let first = |is_engine: &dyn Fn(&Container) -> bool| {
            pod.containers.iter().find(|found| is_engine(found))
        };
        let container = first(&|container| {
            container
                .flags
                .as_ref()
                .is_some_and(|flags| flags.events.is_ok())
        })
        .or_else(|| first(&|container| container.flags.is_some()))
        // Other pods are not asked: a broad selector matches other applications, which must not get the API key.
        .or_else(|| first(&|container| container.has_engine_image));
        let container = container.ok_or_else(|| no_port(pod, config))?;
        Ok(Self {
            pod,
            container,
            declared_port: None,
            config,
        })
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
        self.pod
            .labels
            .get(key)
            .or_else(|| self.pod.annotations.get(key))
            .map(String::as_str)
    }

    /// Returns the pod's first usable address of the preferred family, or else its first usable address.
    pub(super) fn ip(&self) -> Option<IpAddr> {
        let usable = |address: &&IpAddr| {
            let link_local = match address {
                IpAddr::V4(v4) => v4.is_link_local(),
                IpAddr::V6(v6) => v6.is_unicast_link_local(),
            };
            !address.is_unspecified() && !link_local
        };
        let mut addresses = self.pod.addresses.iter().filter(usable);
        let first = addresses.clone().next();
        addresses
            .find(|address| self.config.family.contains(address))
            .or(first)
            .copied()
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

    /// Returns the HTTP port of the engine's container, or else of any container: requests may go through a sidecar.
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
            let [only] = container.ports.as_slice() else {
                return None;
            };
            return self.declared_port.is_none().then_some(only.number);
        };
        let mut others = pod
            .containers
            .iter()
            .filter(|other| other.name != container.name)
            .flat_map(|other| &other.ports);
        let has_sidecar =
            pod.labels.contains_key(LLM_D_LABEL) && others.any(|port| port.number == SIDECAR_PORT);
        if has_sidecar {
            Some(SIDECAR_PORT)
        } else {
            flags.http_port
        }
    }

    /// Returns a readable id that differs for every start of the container; `None` if the container does not run.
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

/// Returns the container with the event port that the settings name, and this port.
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
            Err(Verdict::NoPort { reason })
        }
    }
}

/// Returns the verdict on a pod without an event port and without an engine's command line.
pub(super) fn no_port(pod: &Pod, config: &DiscoveryConfig) -> Verdict {
    if pod.group_index().is_some_and(|index| index > 0) {
        return Verdict::NoRanks {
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
        "no container's command line shows an engine (it may be in a script file), and no port is named {} \
         ({declared}); set discovery.port",
        config.ports.publish
    );
    Verdict::NoPort { reason }
}

fn port_text(port: &Port) -> String {
    if port.name.is_empty() {
        port.number.to_string()
    } else {
        format!("{} {}", port.name, port.number)
    }
}

/// Returns an address as the host of an endpoint.
pub(super) fn host(address: IpAddr) -> String {
    match address {
        IpAddr::V4(v4) => v4.to_string(),
        IpAddr::V6(v6) => format!("[{v6}]"),
    }
}
