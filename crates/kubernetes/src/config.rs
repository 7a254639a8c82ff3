//! Where to search for engines, which pods are engines, and which labels describe them.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use kvindex_core::worker::DEFAULT_TENANT;
use kvindex_net::IpFamily;

use crate::selector::Selector;

/// Kubernetes' limit on a port's name.
const MAX_PORT_NAME: usize = 15;
/// Kubernetes' limit on a label's key: a prefix of 253 characters, a slash, and a name of 63.
const MAX_LABEL_KEY: usize = 317;

/// A discovery setting is malformed. The message states the accepted form.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidSetting(String);

/// Configuration of discovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscoveryConfig {
    /// Whether a node discovers engines.
    pub enabled: bool,
    /// Kubeconfig file; `None` for KUBECONFIG, ~/.kube/config or the pod's service account.
    pub kubeconfig: Option<PathBuf>,
    /// Namespace to search: `*` for all, `None` for the caller's own.
    pub namespace: Option<String>,
    /// Selects engine pods.
    pub pod_selector: Option<Selector>,
    /// Selects Services whose pods are engines too.
    pub service_selector: Option<Selector>,
    /// Interval at which each watch is resumed. It limits how long a lost watch event goes
    /// unnoticed.
    pub resync: Duration,
    /// How an engine's ports are identified.
    pub ports: PortSettings,
    /// Labels that describe an engine.
    pub labels: LabelKeys,
    /// Tenant of discovered engines.
    pub tenant: String,
    /// Preferred address family if a pod has several addresses.
    pub family: IpFamily,
    /// Intervals and timeouts.
    pub timers: DiscoveryTimers,
}

impl Default for DiscoveryConfig {
    fn default() -> Self {
        let named = |name: &str| PortRef::Name(name.into());
        Self {
            enabled: false,
            kubeconfig: None,
            namespace: None,
            pod_selector: None,
            service_selector: None,
            resync: Duration::from_secs(60),
            ports: PortSettings {
                publish: named("zmq-pub"),
                replay: named("zmq-replay"),
                http: named("http"),
            },
            labels: LabelKeys::default(),
            tenant: DEFAULT_TENANT.into(),
            family: IpFamily::Any,
            timers: DiscoveryTimers {
                reconcile: Duration::from_secs(2),
                healthy_after: Duration::from_secs(5),
                grace: Duration::from_secs(10),
                min_backoff: Duration::from_millis(500),
                min_search_interval: Duration::from_secs(1),
            },
        }
    }
}

/// Timers of discovery. Tests shorten them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiscoveryTimers {
    /// Interval at which the registered workers are reconciled with the pods even without a change
    /// in Kubernetes: a worker may have been unregistered by hand, or another kvindex node may have
    /// become the leader.
    pub reconcile: Duration,
    /// Time after which a watch counts as healthy even without an event. If the API server permits
    /// `list` but not `watch`, its rejection arrives within this time.
    pub healthy_after: Duration,
    /// Time for which a watch must fail before the failure is reported. Brief failures are normal:
    /// connections break, tokens are renewed, and an API server that has just started denies all
    /// requests until it has loaded the roles.
    pub grace: Duration,
    /// Shortest pause before a watch is restarted.
    pub min_backoff: Duration,
    /// Shortest pause between two scans of a pod's event ports, which find the data-parallel ranks
    /// that it runs. The pause grows to a quarter of the time since the pod became ready.
    pub min_search_interval: Duration,
}

/// An engine's ports. They take precedence over its command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortSettings {
    /// The port that publishes events.
    pub publish: PortRef,
    /// The port that replays lost events.
    pub replay: PortRef,
    /// The port that serves inference requests.
    pub http: PortRef,
}

/// A port of a pod, like a Service's `targetPort`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PortRef {
    /// The port that a container declares with this name.
    Name(String),
    /// This port, whether it is declared or not.
    Number(u16),
}

impl FromStr for PortRef {
    type Err = InvalidSetting;

    fn from_str(text: &str) -> Result<Self, InvalidSetting> {
        let is_name = text.len() <= MAX_PORT_NAME
            && text.contains(|letter: char| letter.is_ascii_lowercase());
        match text.parse() {
            Ok(number @ 1..) => Ok(Self::Number(number)),
            _ if is_name => Ok(Self::Name(text.into())),
            _ => Err(InvalidSetting(format!(
                "must be a number from 1 to 65535, or a port's name of at most {MAX_PORT_NAME} characters"
            ))),
        }
    }
}

impl fmt::Display for PortRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => name.fmt(f),
            Self::Number(number) => number.fmt(f),
        }
    }
}

/// Keys of the labels or annotations that describe an engine. The text form lists those that differ
/// from the defaults: `role=llm-d.ai/role,model=example.com/model`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LabelKeys {
    /// Type of engine: vllm or sglang.
    pub engine: String,
    /// The model's name.
    pub model: String,
    /// Role: aggregate, prefill or decode.
    pub role: String,
    /// P/D group.
    pub group: String,
    /// Number of data-parallel ranks in the pod.
    pub dp_size: String,
}

impl LabelKeys {
    fn by_name(&mut self) -> [(&'static str, &mut String); 5] {
        let Self {
            engine,
            model,
            role,
            group,
            dp_size,
        } = self;
        [
            ("engine", engine),
            ("model", model),
            ("role", role),
            ("group", group),
            ("dp_size", dp_size),
        ]
    }
}

/// Defaults to InferNex's labels.
impl Default for LabelKeys {
    fn default() -> Self {
        Self {
            engine: "openfuyao.com/engine".into(),
            model: "openfuyao.com/model".into(),
            role: "openfuyao.com/pdRole".into(),
            group: "openfuyao.com/pdGroupID".into(),
            dp_size: "openfuyao.com/dpSize".into(),
        }
    }
}

impl FromStr for LabelKeys {
    type Err = InvalidSetting;

    fn from_str(text: &str) -> Result<Self, InvalidSetting> {
        let mut keys = Self::default();
        for entry in text
            .split(',')
            .map(str::trim)
            .filter(|entry| !entry.is_empty())
        {
            let (name, key) = entry.split_once('=').unwrap_or((entry, ""));
            let Some((_, field)) = keys
                .by_name()
                .into_iter()
                .find(|(known, _)| *known == name.trim())
            else {
                return Err(InvalidSetting(format!(
                    "{name} must be one of {}",
                    keys.by_name().map(|(known, _)| known).join(", ")
                )));
            };
            if !(1..=MAX_LABEL_KEY).contains(&key.len()) {
                return Err(InvalidSetting(format!(
                    "{name} needs a label's key of at most {MAX_LABEL_KEY} characters: {name}=KEY"
                )));
            }
            *field = key.trim().into();
        }
        Ok(keys)
    }
}

impl fmt::Display for LabelKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut own = self.clone();
        let mut defaults = Self::default();
        let changed = own
            .by_name()
            .into_iter()
            .zip(defaults.by_name())
            .filter(|(own, default)| own != default);
        changed
            .map(|((name, key), _)| format!("{name}={key}"))
            .collect::<Vec<_>>()
            .join(",")
            .fmt(f)
    }
}
