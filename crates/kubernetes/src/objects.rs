//! The fields of pods, Services and EndpointSlices that discovery uses. Storing only these saves
//! memory, and lets tests do without the types of the Kubernetes API.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kvindex_core::EngineKind;

use super::command_line::EngineFlags;
use super::config::PortRef;
use super::programs::OtherProgram;

/// Namespace and name of an object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ObjectName {
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl std::fmt::Display for ObjectName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pod {
    /// The pod's namespace and name, which a StatefulSet reuses for later pods.
    pub(crate) name: ObjectName,
    /// The first part of the pod's DNS name.
    pub(crate) host_name: String,
    /// The pod's UID, which is never reused.
    pub(crate) uid: String,
    pub(crate) labels: BTreeMap<String, String>,
    /// The annotations that discovery uses. They are an alternative to labels, whose values cannot
    /// contain the slash in many model names.
    pub(crate) annotations: BTreeMap<String, String>,
    /// The pod's IP addresses, primary address first.
    pub(crate) addresses: Vec<IpAddr>,
    /// `Pending`, `Running`, `Succeeded`, `Failed` or `Unknown`.
    pub(crate) phase: String,
    /// If the pod is being deleted: the end of its grace period, in seconds since the epoch.
    pub(crate) deleted_by: Option<i64>,
    /// Whether the pod's `Ready` condition is true.
    pub(crate) ready: bool,
    /// Creation time in seconds since the epoch; decides which of two pods is newer.
    pub(crate) created: i64,
    /// The pod's containers, with sidecars last.
    pub(crate) containers: Vec<Container>,
}

impl Pod {
    /// Returns true if the pod is being deleted.
    pub(crate) fn is_terminating(&self) -> bool {
        self.deleted_by.is_some()
    }

    /// Returns the value of a label, or else of an annotation with this key.
    pub(crate) fn label(&self, key: &str) -> Option<&str> {
        let value = self.labels.get(key).or_else(|| self.annotations.get(key));
        value.map(String::as_str)
    }

    /// Returns the pod's index in its group of a LeaderWorkerSet. The leader has 0.
    pub(crate) fn group_index(&self) -> Option<u32> {
        self.labels
            .get("leaderworkerset.sigs.k8s.io/worker-index")?
            .parse()
            .ok()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Container {
    pub(crate) name: String,
    /// Declared TCP ports.
    pub(crate) ports: Vec<Port>,
    /// The engine kind that the image's name suggests.
    pub(crate) image: Option<EngineKind>,
    /// A recognized program on the command line that is not an engine.
    pub(crate) other_program: Option<OtherProgram>,
    /// The engine settings on the command line; `None` if it shows no engine.
    pub(crate) flags: Option<EngineFlags>,
    /// The current run; `None` if the container is not running.
    pub(crate) run: Option<ContainerRun>,
    /// Reason why the container is not running, such as `CrashLoopBackOff`.
    pub(crate) waiting_reason: String,
}

impl Container {
    /// Returns the number of a port; `None` for a name that the container does not declare.
    pub(crate) fn port(&self, wanted: &PortRef) -> Option<u16> {
        match wanted {
            PortRef::Name(name) => self
                .ports
                .iter()
                .find(|port| port.name == *name)
                .map(|port| port.number),
            PortRef::Number(number) => Some(*number),
        }
    }
}

/// Identifies one run of a container. The value changes with each restart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ContainerRun {
    /// Start time in seconds since the epoch.
    pub(crate) started: i64,
    /// Number of restarts before this run.
    pub(crate) restarts: i32,
    /// Container id given by the container runtime.
    pub(crate) id: String,
}

/// A declared port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Port {
    /// The port's name; empty if it has none.
    pub(crate) name: String,
    pub(crate) number: u16,
}

/// A Service that matches the service selector.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KubeService {
    pub(crate) name: ObjectName,
}

/// An EndpointSlice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Slice {
    pub(crate) name: ObjectName,
    /// Name of the Service that owns the slice.
    pub(crate) service: String,
    /// UIDs of the pods behind the Service.
    pub(crate) pods: Vec<String>,
    /// Number of endpoints that are not pods.
    pub(crate) other_endpoints: usize,
}

/// All watched objects, in no particular order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KubeObjects {
    /// All pods of the namespace, or only those that match the pod selector.
    pub(crate) pods: Vec<std::sync::Arc<Pod>>,
    /// Services that match the service selector.
    pub(crate) services: Vec<std::sync::Arc<KubeService>>,
    /// EndpointSlices of all Services of the namespace.
    pub(crate) slices: Vec<std::sync::Arc<Slice>>,
    /// When the objects were read, in seconds since the epoch. Used to detect that a deleted pod's
    /// grace period has ended, because the object of a pod on a lost Kubernetes node no longer
    /// changes.
    pub(crate) read_at: i64,
}

/// Returns the present time in seconds since the epoch.
pub(crate) fn unix_seconds() -> i64 {
    let since_epoch = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    i64::try_from(since_epoch.as_secs()).unwrap_or(i64::MAX)
}
