//! Chooses and formats a pod's IP address.

use std::net::IpAddr;

use super::config::DiscoveryConfig;
use super::objects::Pod;

/// Returns the pod's first usable address of the preferred family, or else its first usable
/// address.
pub(super) fn usable_ip(pod: &Pod, config: &DiscoveryConfig) -> Option<IpAddr> {
    let usable = |address: &&IpAddr| {
        let link_local = match address {
            IpAddr::V4(v4) => v4.is_link_local(),
            IpAddr::V6(v6) => v6.is_unicast_link_local(),
        };
        !address.is_unspecified() && !link_local
    };
    let mut addresses = pod.addresses.iter().filter(usable);
    let first = addresses.clone().next();
    addresses
        .find(|address| config.family.contains(address))
        .or(first)
        .copied()
}

/// Formats an IP address as the host of an endpoint, with brackets for IPv6.
pub(super) fn host(address: IpAddr) -> String {
    match address {
        IpAddr::V4(v4) => v4.to_string(),
        IpAddr::V6(v6) => format!("[{v6}]"),
    }
}
