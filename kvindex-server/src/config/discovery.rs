//! Keys for discovery: where to search for engines, which pods are engines, and which labels describe them.

use std::path::PathBuf;
use std::time::Duration;

use super::ConfigError;
use super::forms::{BoundedName, Count, FilePath, OneOf, Optional, Parsed, Text, Time};
use super::keys::{Key, Section, Shown, section};
use super::load::Reader;
use super::selector::Selector;
use kvindex_net::IpFamily;

/// A port's name in Kubernetes.
const PORT: BoundedName = BoundedName(15);

/// The key of a label or annotation in Kubernetes: a prefix of 253 characters, a slash, and a name of 63.
const LABEL: BoundedName = BoundedName(317);

// Watches report changes immediately, so `resync` only limits how long a lost event goes unnoticed.
section! {
    /// Configuration of discovery.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct DiscoveryConfig {
        /// Where to discover engines: off or kubernetes.
        pub enabled: bool = "discovery.source", "off", OneOf(&[("off", false), ("kubernetes", true)]), essential, live;
        /// Kubeconfig file for the API server. Without a value: KUBECONFIG, ~/.kube/config or the pod's service
        /// account.
        pub kubeconfig: Option<PathBuf> = "discovery.kubeconfig", "", Optional("", FilePath), live;
        /// Namespace to search; * for all. Without a value: the node's own.
        pub namespace: Option<String> = "discovery.namespace", "", Optional("", Text), live;
        /// Label selector for engine pods, such as a=b,c=d; with a service selector as well, pods that match either.
        pub pod_selector: Option<Selector> =
            "discovery.pod_selector", "", Optional("", Parsed), essential, live;
        /// Label selector for Services whose pods are engines.
        pub service_selector: Option<Selector> = "discovery.service_selector", "", Optional("", Parsed), live;
        /// Interval at which the API server is asked for missed changes. New settings that find no engine unregister no
        /// running worker within this time.
        pub resync: Duration = "discovery.resync", "1m", Time(1000..=86_400_000), live;
        /// How an engine's ports are identified.
        pub ports: PortSettings;
        /// Labels that describe an engine.
        pub labels: LabelKeys;
        /// Tenant of discovered engines.
        pub tenant: String = "discovery.tenant", "default", BoundedName(usize::MAX), live;
        /// Preferred address family if a pod or this node has several addresses: any, ipv4 or ipv6.
        pub family: IpFamily = "server.ip_family", "any", OneOf(&IpFamily::ALL);
        /// Timers without a key.
        pub timers: DiscoveryTimers;
    }
}

/// Timers of discovery. They have no keys; tests shorten them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiscoveryTimers {
    /// Interval of comparisons without a change in Kubernetes: a worker may have been unregistered by hand, or the
    /// leader may have changed.
    pub reconcile: Duration,
    /// A watch works if it lasts this long or delivers an event. A server that permits list but not watch rejects the
    /// request earlier.
    pub healthy_after: Duration,
    /// Time for which a watch must fail before the failure is reported. Connections break, tokens are renewed, and an
    /// API server that has just started denies all requests until it has loaded the roles.
    pub grace: Duration,
    /// Shortest pause before a watch is restarted.
    pub min_backoff: Duration,
    /// Shortest pause between two searches for a pod's ranks. It grows to a quarter of the time since the pod became
    /// ready.
    pub min_search_interval: Duration,
}

impl Section for DiscoveryTimers {
    fn read(_: &Reader) -> Result<Self, ConfigError> {
        Ok(Self {
            reconcile: Duration::from_secs(2),
            healthy_after: Duration::from_secs(5),
            grace: Duration::from_secs(10),
            min_backoff: Duration::from_millis(500),
            min_search_interval: Duration::from_secs(1),
        })
    }

    fn show(&self, _: &mut Shown) {}

    fn keys(_: &mut Vec<Key>) {}
}

section! {
    /// How an engine's ports are identified.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct PortSettings {
        /// Name of the port on which engines publish events.
        pub publish: String = "discovery.port_name", "zmq-pub", PORT, live;
        /// Name of the port on which engines replay lost events.
        pub replay: String = "discovery.replay_port_name", "zmq-replay", PORT, live;
        /// Name of the port for inference requests, which answers contain as the worker's address.
        pub http: String = "discovery.http_port_name", "http", PORT, live;
        /// Number of the event port in pods without a port of that name; 0 for none.
        pub publish_number: Option<u16> = "discovery.port", "0", Optional("0", Count(0..=65_535)), live;
        /// Number of the replay port in pods without a port of that name; 0 for none.
        pub replay_number: Option<u16> = "discovery.replay_port", "0", Optional("0", Count(0..=65_535)), live;
    }
}

section! {
    /// Keys of the labels that describe an engine.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct LabelKeys {
        /// Label with the type of engine: vllm or sglang.
        pub engine: String = "discovery.label_engine", "openfuyao.com/engine", LABEL, live;
        /// Label or annotation with the model's name.
        pub model: String = "discovery.label_model", "openfuyao.com/model", LABEL, live;
        /// Label with the role: aggregate, prefill or decode.
        pub role: String = "discovery.label_role", "openfuyao.com/pdRole", LABEL, live;
        /// Label with the prefill-decode group.
        pub group: String = "discovery.label_group", "openfuyao.com/pdGroupID", LABEL, live;
        /// Label with the number of data-parallel ranks in the pod.
        pub dp_size: String = "discovery.label_dp_size", "openfuyao.com/dpSize", LABEL, live;
        /// Label with the tensor-parallel size, passed on to clients.
        pub tp_size: String = "discovery.label_tp_size", "openfuyao.com/tpSize", LABEL, live;
    }
}

impl DiscoveryConfig {
    pub(super) fn check(&self, from: &Reader) -> Result<(), ConfigError> {
        if self.enabled && self.service_selector.is_none() && self.pod_selector.is_none() {
            let reason = "needs discovery.pod_selector or discovery.service_selector, or both: without them every pod \
                          would be treated as an engine";
            return Err(from.invalid("discovery.source", "kubernetes", reason));
        }
        Ok(())
    }
}
