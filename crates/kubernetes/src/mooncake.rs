//! Finds the masters (metadata servers) of the Mooncake store that InferNex's chart installs.

use futures_util::future::BoxFuture;
use kvindex_net::{Host, HostPort};

use crate::addresses::usable_ip;
use crate::api;
use crate::config::DiscoveryConfig;
use crate::objects::Pod;

/// The label of the master's pod.
const MASTER_LABEL: &str = "openfuyao.com/kvmanager=mooncake";
/// The name of the master's HTTP port.
const PORT_NAME: &str = "http";

/// No pod is a Mooncake master, or the pods cannot be listed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct MasterNotFound(String);

/// Returns the HTTP addresses of the masters in discovery's namespace. A pod that names no port has
/// `default_port`.
///
/// # Errors
/// Returns the cause if the pods cannot be listed, or if none of them has an address.
pub fn mooncake_masters(
    config: &DiscoveryConfig,
    default_port: u16,
) -> BoxFuture<'_, Result<Vec<HostPort>, MasterNotFound>> {
    Box::pin(async move {
        let unlisted = |failure: crate::DiscoveryFailure| {
            MasterNotFound(format!("pods cannot be listed: {}", failure.message))
        };
        let connection = api::connect(config).await.map_err(unlisted)?;
        let pods = api::pods_with_label(&connection, config, MASTER_LABEL).await;
        let address = |pod: &Pod| {
            let mut ports = pod.containers.iter().flat_map(|container| &container.ports);
            let named = ports.find(|port| port.name == PORT_NAME);
            Some(HostPort {
                host: Host::Ip(usable_ip(pod, config)?),
                port: named.map_or(default_port, |port| port.number),
            })
        };
        let masters: Vec<_> = pods.map_err(unlisted)?.iter().filter_map(address).collect();
        if masters.is_empty() {
            let namespace = connection.namespace();
            return Err(MasterNotFound(format!(
                "no running pod in namespace {namespace} has the label {MASTER_LABEL}"
            )));
        }
        Ok(masters)
    })
}
