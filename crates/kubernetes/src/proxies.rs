//! Finds the proxies of InferNex's prefill/decode (P/D) groups. InferNex's decode pods have no
//! routing sidecar. Instead, each group has a proxy pod, which sends a request to both the prefill
//! and the decode engine.
//!
//! The proxy is a property of the group's workers, so router and picker need no flag for it.

use std::collections::BTreeMap;

use super::addresses::{host, usable_ip};
use super::objects::Pod;
use super::verdict::Verdict;
use crate::config::DiscoveryConfig;

/// InferNex's label for a pod's role, and its value for a proxy.
pub(crate) const ROLE_LABEL: &str = "openfuyao.com/pdRole";
pub(crate) const PROXY_ROLE: &str = "leader";
/// The name and the default number of the proxy's port.
const PORT_NAME: &str = "proxy-port";
const DEFAULT_PORT: u16 = 8000;

/// Identifies a P/D group. Includes the model label, because InferNex's group label is optional.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey<'a> {
    namespace: &'a str,
    model: Option<&'a str>,
    group: Option<&'a str>,
}

impl<'a> GroupKey<'a> {
    fn for_pod(pod: &'a Pod, config: &DiscoveryConfig) -> Self {
        Self {
            namespace: &pod.name.namespace,
            model: pod.label(&config.labels.model),
            group: pod.label(&config.labels.group),
        }
    }
}

/// The `host:port` of each group's proxy.
#[derive(Debug)]
pub(super) struct Proxies<'a>(BTreeMap<GroupKey<'a>, String>);

impl<'a> Proxies<'a> {
    /// Keeps the oldest ready proxy of each group. A newer one may still be starting, because a
    /// proxy has no readiness probe.
    pub(super) fn new(pods: impl Iterator<Item = &'a Pod>, config: &DiscoveryConfig) -> Self {
        let mut ready: Vec<_> = pods
            .filter(|pod| is_proxy(pod) && pod.ready && !pod.is_terminating())
            .collect();
        ready.sort_by_key(|pod| (pod.created, &pod.uid));
        let mut by_group = BTreeMap::new();
        for pod in ready {
            if let Some(ip) = usable_ip(pod, config) {
                let address = format!("{}:{}", host(ip), proxy_port(pod));
                by_group
                    .entry(GroupKey::for_pod(pod, config))
                    .or_insert(address);
            }
        }
        Self(by_group)
    }

    /// Returns the address of the proxy of an engine's group.
    pub(super) fn address_for(&self, pod: &'a Pod, config: &DiscoveryConfig) -> Option<&String> {
        self.0.get(&GroupKey::for_pod(pod, config))
    }
}

/// Returns the verdict on a pod if it is a proxy.
pub(super) fn verdict(pod: &Pod, config: &DiscoveryConfig) -> Option<Verdict> {
    if !is_proxy(pod) {
        return None;
    }
    let reason = match pod.label(&config.labels.group) {
        Some(group) => format!("the pod calls the pairs of the group {group}"),
        None => "the pod calls the pairs of its model".to_owned(),
    };
    Some(Verdict::Proxy { reason })
}

fn is_proxy(pod: &Pod) -> bool {
    pod.label(ROLE_LABEL) == Some(PROXY_ROLE)
}

fn proxy_port(pod: &Pod) -> u16 {
    let ports = || pod.containers.iter().flat_map(|container| &container.ports);
    let port = ports()
        .find(|port| port.name == PORT_NAME)
        .or(ports().next());
    port.map_or(DEFAULT_PORT, |port| port.number)
}
