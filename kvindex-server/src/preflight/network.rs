//! Checks the network: listen addresses, advertised addresses, peers and interfaces.

use kvindex_net::HttpClient;
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};

use super::finding::Finding;
use crate::config::{ClusterConfig, Config};

/// Time limit for a DNS lookup or a connection, the same as between nodes.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Substrings that identify a node's `/readyz` response: by default, in InferNex compatibility
/// mode, and on a port that requires TLS.
const NODE_ANSWERS: [&str; 3] = ["ready", r#"{"status":"ok"}"#, "this port requires TLS"];

/// Size limit of a `/readyz` response. A longer response is not from a node.
const MAX_ANSWER_BYTES: usize = 4096;

/// Why a name has no address.
#[derive(Debug, thiserror::Error)]
pub(super) enum ResolveError {
    #[error("DNS lookup returned no address")]
    NoAddress,
    #[error("DNS lookup failed: {0}")]
    Failed(std::io::Error),
    #[error("no response to the DNS lookup within {} s", TIMEOUT.as_secs())]
    TimedOut,
}

/// Whether a node answers at the configured public address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LocalNode {
    Running,
    NotRunning,
}

pub(super) async fn check(config: &Config, findings: &mut Vec<Finding>) {
    check_address_families(findings);
    let node = if answers_as_kvindex(config.listen).await {
        LocalNode::Running
    } else {
        LocalNode::NotRunning
    };
    findings.push(listen_address("server.listen", config.listen, node).await);
    if let Some(listen) = config.cluster.listen {
        findings.push(listen_address("cluster.listen", listen, node).await);
        check_addresses(config, &config.cluster, findings).await;
        peers(&config.cluster.peers, findings).await;
    }
    check_overlaps(findings);
}

/// Reports which address families the machine has. Addresses of a missing one are unreachable.
fn check_address_families(findings: &mut Vec<Finding>) {
    let has = |address: &str| std::net::UdpSocket::bind(address).is_ok();
    findings.push(match (has("127.0.0.1:0"), has("[::1]:0")) {
        (true, true) => Finding::ok("address families", "IPv4 and IPv6"),
        (true, false) => Finding::ok("address families", "IPv4 only"),
        (false, true) => Finding::ok("address families", "IPv6 only"),
        (false, false) => {
            let next = "bring the loopback interface up: `ip link set lo up`";
            Finding::failed(
                "address families",
                "neither 127.0.0.1 nor ::1 is available",
                next,
            )
        }
    });
}

/// Checks that a listen address is free, or that the node is already running. A running node can
/// only be detected on the public port, because the peer port does not support HTTP/1.
async fn listen_address(key: &'static str, address: SocketAddr, node: LocalNode) -> Finding {
    match TcpListener::bind(address).await {
        Ok(_) => Finding::ok(key, format!("{address} is free")),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse && node == LocalNode::Running => {
            Finding::ok(
                key,
                format!("{address} is in use, probably by the kvindex node that runs here"),
            )
        }
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            let next = format!("stop the other program, or set {key} to another port");
            Finding::failed(
                key,
                format!("{address} is in use by another program, or by a node that is starting"),
                next,
            )
        }
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
            let next = format!("set {key} to an address of this machine, or to [::] for all");
            Finding::failed(
                key,
                format!("{address} is not an address of this machine"),
                next,
            )
        }
        Err(error) => Finding::failed(
            key,
            format!("{address}: {error}"),
            format!("set {key} to another address"),
        ),
    }
}

async fn answers_as_kvindex(mut address: SocketAddr) -> bool {
    if address.ip().is_unspecified() {
        // `[::]` also accepts IPv4, and binds even if the machine has no `::1`.
        address.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    let url = format!("http://{address}/readyz");
    let client = HttpClient::default();
    let Ok(response) = client.get(&url, MAX_ANSWER_BYTES, TIMEOUT).await else {
        return false;
    };
    let answer = String::from_utf8_lossy(response.body());
    NODE_ANSWERS.iter().any(|text| answer.contains(text))
}

/// Checks that the advertised addresses can be resolved, and that other machines can reach them.
async fn check_addresses(config: &Config, cluster: &ClusterConfig, findings: &mut Vec<Finding>) {
    let addresses = [
        ("cluster.advertise", &cluster.peer_address, cluster.listen),
        (
            "server.advertise",
            &cluster.client_address,
            Some(config.listen),
        ),
    ];
    for (key, address, listen) in addresses {
        let Some(address) = address else { continue };
        match resolve(address).await {
            Err(reason) => {
                let next = format!("set {key} to a name or address that other nodes can resolve");
                findings.push(Finding::failed(key, format!("{address}: {reason}"), next));
            }
            Ok(found) => {
                let local_only = listen.is_some_and(|listen| listen.ip().is_loopback());
                let loopback = found.iter().any(|address| address.ip().is_loopback());
                findings.push(if loopback && !local_only {
                    let next = format!("set {key} to an address that is not loopback");
                    Finding::failed(
                        key,
                        format!(
                            "{address} is a loopback address, which other machines cannot reach"
                        ),
                        next,
                    )
                } else {
                    Finding::ok(key, format!("{address} resolves to {}", list(&found)))
                });
            }
        }
    }
}

async fn peers(peers: &[String], findings: &mut Vec<Finding>) {
    for peer in peers {
        let name = peer.strip_prefix("dns:").unwrap_or(peer);
        let found = match resolve(name).await {
            Ok(found) => found,
            Err(reason) => {
                let next = "correct cluster.peers; in Kubernetes use a headless Service with \
                            publishNotReadyAddresses";
                findings.push(Finding::failed("peers", format!("{peer}: {reason}"), next));
                continue;
            }
        };
        for address in found {
            findings.push(match try_connect(address).await {
                Ok(()) => Finding::ok("peers", format!("{peer}: {address} is reachable")),
                // Only a warning, because the other nodes may not be running yet.
                Err(reason) => Finding::warning(
                    "peers",
                    format!("{peer}: {address}: {reason}"),
                    "start kvindex there, and open its peer port in firewalls",
                ),
            });
        }
    }
}

/// Reports interfaces whose networks overlap, because packets for one may leave through the other.
fn check_overlaps(findings: &mut Vec<Finding>) {
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    let networks: BTreeSet<(String, IpAddr, u8)> = interfaces
        .iter()
        .filter(|interface| !interface.is_loopback() && !interface.is_link_local())
        .map(|interface| match &interface.addr {
            if_addrs::IfAddr::V4(v4) => (interface.name.clone(), IpAddr::V4(v4.ip), v4.prefixlen),
            if_addrs::IfAddr::V6(v6) => (interface.name.clone(), IpAddr::V6(v6.ip), v6.prefixlen),
        })
        .collect();
    let mut found = false;
    for (name, ip, prefix) in &networks {
        for (other, other_ip, other_prefix) in networks.iter().filter(|(other, ..)| other > name) {
            // Skip networks of one address, which are only host routes.
            let single = |ip: &IpAddr, prefix: u8| prefix == if ip.is_ipv4() { 32 } else { 128 };
            if single(ip, *prefix) || single(other_ip, *other_prefix) {
                continue;
            }
            if overlap(*ip, *prefix, *other_ip, *other_prefix) {
                found = true;
                let what = format!(
                    "{name} ({ip}/{prefix}) and {other} ({other_ip}/{other_prefix}) overlap"
                );
                let next = "use separate networks for containers, pods and hosts";
                findings.push(Finding::warning("networks", what, next));
            }
        }
    }
    if !found {
        findings.push(Finding::ok(
            "networks",
            format!("{} interfaces, none overlap", networks.len()),
        ));
    }
}

/// Returns true if two networks have an address in common.
fn overlap(a: IpAddr, a_prefix: u8, b: IpAddr, b_prefix: u8) -> bool {
    let bits = |ip: IpAddr| match ip {
        // Left-align IPv4 addresses, so that the same prefix mask works for both families.
        IpAddr::V4(ip) => u128::from(ip.to_bits()) << 96,
        IpAddr::V6(ip) => ip.to_bits(),
    };
    let shorter = u32::from(a_prefix.min(b_prefix));
    let mask = u128::MAX.checked_shl(128 - shorter).unwrap_or(0);
    a.is_ipv4() == b.is_ipv4() && bits(a) & mask == bits(b) & mask
}

pub(super) async fn resolve(name: &str) -> Result<Vec<SocketAddr>, ResolveError> {
    match tokio::time::timeout(TIMEOUT, kvindex_net::look_up_address(name)).await {
        Ok(Ok(found)) => {
            if found.is_empty() {
                Err(ResolveError::NoAddress)
            } else {
                Ok(found)
            }
        }
        Ok(Err(error)) => Err(ResolveError::Failed(error)),
        Err(_) => Err(ResolveError::TimedOut),
    }
}

async fn try_connect(address: SocketAddr) -> Result<(), String> {
    match tokio::time::timeout(TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("no connection within {} s", TIMEOUT.as_secs())),
    }
}

fn list(addresses: &[SocketAddr]) -> String {
    addresses
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_overlap_when_the_shorter_prefix_is_the_same() {
        let overlaps = |a: &str, b: &str| {
            let parse = |text: &str| {
                let (ip, prefix) = text.split_once('/').unwrap_or((text, "32"));
                (
                    ip.parse().unwrap_or(IpAddr::from([0, 0, 0, 0])),
                    prefix.parse().unwrap_or(0),
                )
            };
            let (a, a_prefix) = parse(a);
            let (b, b_prefix) = parse(b);
            overlap(a, a_prefix, b, b_prefix)
        };
        assert!(overlaps("10.0.0.1/8", "10.244.0.1/16"));
        assert!(overlaps("172.17.0.1/16", "172.17.9.9/24"));
        assert!(!overlaps("172.17.0.1/16", "172.18.0.1/16"));
        assert!(
            overlaps("fd00::1/64", "fd00::2/64") && !overlaps("fd00::1/64", "fd00:0:0:1::1/64")
        );
        assert!(
            !overlaps("10.0.0.1/8", "a00::1/8"),
            "an IPv4 and an IPv6 network never overlap"
        );
        assert!(overlaps("10.0.0.1/0", "192.168.0.1/24"));
    }
}
