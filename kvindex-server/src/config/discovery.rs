//! Keys for discovery: where to search for engines, which pods are engines, and which labels
//! describe them.

use std::time::Duration;

use kvindex_kubernetes::{DiscoveryConfig, LabelKeys, PortRef, PortSettings, Selector};
use kvindex_net::IpFamily;
use strum::VariantArray;

use super::ConfigError;
use super::forms::{Name, OneOf, Optional, Parsed, Text, Time};
use super::keys::{FromKeys, Key, Section, Shown, section};
use super::load::Reader;

/// Where engines are discovered.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr, strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
enum DiscoverySource {
    Off,
    Kubernetes,
}

section! {
    pub(super) struct DiscoveryKeys {
        /// Where to discover engines: off or kubernetes. Outside a cluster, KUBECONFIG selects the
        /// API server.
        source: DiscoverySource = "discovery.source", "off", OneOf(DiscoverySource::VARIANTS), essential, live;
        /// Namespace to search; * for all. Without a value: the node's own.
        namespace: Option<String> = "discovery.namespace", "", Optional("", Text), live;
        /// Label selector for engine pods, such as a=b,c=d; with a service selector as well, pods
        /// that match either.
        pod_selector: Option<Selector> = "discovery.pod_selector", "", Optional("", Parsed), essential, live;
        /// Label selector for Services whose pods are engines.
        service_selector: Option<Selector> = "discovery.service_selector", "", Optional("", Parsed), live;
        /// Interval at which the API server is asked for missed changes. New settings that find no
        /// engine unregister no running worker within this time.
        resync: Duration = "discovery.resync", "1m", Time(1000..=86_400_000), live;
        /// Name or number of the port on which engines publish events.
        port: PortRef = "discovery.port", "zmq-pub", Parsed, live;
        /// Name or number of the port on which engines replay lost events.
        replay_port: PortRef = "discovery.replay_port", "zmq-replay", Parsed, live;
        /// Name or number of the port for inference requests.
        http_port: PortRef = "discovery.http_port", "http", Parsed, live;
        /// Labels or annotations that hold a pod's engine, model, role, group or dp_size, such as
        /// role=llm-d.ai/role, separated by commas. The others keep InferNex's keys.
        labels: LabelKeys = "discovery.labels", "", Parsed, live;
        /// Tenant of discovered engines.
        tenant: String = "discovery.tenant", "default", Name, live;
        /// Preferred address family if a pod or this node has several addresses: any, ipv4 or ipv6.
        family: IpFamily = "server.ip_family", "any", OneOf(IpFamily::VARIANTS);
    }
}

impl FromKeys for DiscoveryConfig {
    type Keys = DiscoveryKeys;

    fn from_keys(keys: DiscoveryKeys, from: &Reader) -> Result<Self, ConfigError> {
        let enabled = keys.source == DiscoverySource::Kubernetes;
        if enabled && keys.service_selector.is_none() && keys.pod_selector.is_none() {
            let reason = "needs discovery.pod_selector or discovery.service_selector, or both: without them every pod \
                          would be treated as an engine";
            return Err(from.invalid("discovery.source", "kubernetes", reason));
        }
        Ok(Self {
            enabled,
            namespace: keys.namespace,
            pod_selector: keys.pod_selector,
            service_selector: keys.service_selector,
            resync: keys.resync,
            ports: PortSettings {
                publish: keys.port,
                replay: keys.replay_port,
                http: keys.http_port,
            },
            labels: keys.labels,
            tenant: keys.tenant,
            family: keys.family,
            ..Self::default()
        })
    }

    fn to_keys(&self) -> DiscoveryKeys {
        let config = self.clone();
        DiscoveryKeys {
            source: if config.enabled {
                DiscoverySource::Kubernetes
            } else {
                DiscoverySource::Off
            },
            namespace: config.namespace,
            pod_selector: config.pod_selector,
            service_selector: config.service_selector,
            resync: config.resync,
            port: config.ports.publish,
            replay_port: config.ports.replay,
            http_port: config.ports.http,
            labels: config.labels,
            tenant: config.tenant,
            family: config.family,
        }
    }
}
