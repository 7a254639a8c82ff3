//! Keys for a node's cluster and storage.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use kvindex_core::internal::replication::log_store::BackendKind;

use super::forms::{
    ByteSize, Count, FilePath, LIST, Listen, OneOf, Optional, Switch, TIMEOUT, Text, ValueSyntax,
};
use super::keys::{Key, Section, Shown, section};
use super::load::Reader;
use super::{Config, ConfigError};
use crate::config::InvalidValue;
use kvindex_net::{AddressScope, HostPort};

/// Number of shards of a new cluster if none is configured. Each of three nodes then leads one.
///
/// The default is small because each shard needs its own Raft round each time that received events
/// are proposed. `docs/operate/sizing.md` says which fleets need more.
pub const DEFAULT_SHARDS: u16 = 3;
/// Largest number of shards.
pub const MAX_SHARDS: u64 = 256;

const LOG_STORES: [BackendKind; 2] = [BackendKind::Segments, BackendKind::Sled];

section! {
    /// Configuration of a node's cluster and storage.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct ClusterConfig {
        /// Address and port for the other nodes of the cluster, its peers; without it the node is a
        /// cluster of one.
        pub listen: Option<SocketAddr> = "cluster.listen", "", Optional("", Listen(9591)), essential;
        /// Open cluster.listen to other machines and users without tls.peer_cert. Every host that
        /// reaches that port can then join the cluster, register engines, and receive prompts.
        pub allow_plaintext: bool = "cluster.allow_plaintext", "false", Switch;
        /// Address at which other nodes, its peers, reach this one. Without a value: the listen
        /// address, or one of this machine.
        pub peer_address: Option<String> = "cluster.advertise", "", Optional("", Text);
        /// Address at which clients reach this node of a cluster. Without a value: the listen
        /// address, or one of this machine.
        pub client_address: Option<String> = "server.advertise", "", Optional("", Text);
        /// Addresses of other nodes, separated by commas: host:port, or dns:host:port for all
        /// addresses of a DNS name.
        pub peers: Vec<String> = "cluster.peers", "", PeerList, essential;
        /// Number of voting nodes; the cluster is created when this many nodes have started.
        pub size: u16 = "cluster.size", "3", Count(1..=9);
        /// Number of shards, fixed when the cluster is created; 0 for that of the existing cluster,
        /// or 3 in a new one.
        pub shards: Option<u16> = "cluster.shards", "0", Optional("0", Count(1..=MAX_SHARDS));
        /// Directory for the node's identity, log and snapshots; without it the node stores nothing
        /// on disk.
        pub data_dir: Option<PathBuf> = "server.data_dir", "", Optional("", FilePath), essential;
        /// Storage engine of the log in server.data_dir: segments or sled.
        pub log_store: BackendKind = "cluster.log_store", "segments", OneOf(&LOG_STORES);
        /// Interval between a leader's heartbeats; an election starts after 6 to 8 intervals
        /// without one.
        pub heartbeat: Duration = "cluster.heartbeat", "100ms", TIMEOUT;
        /// Log size after which a shard writes a snapshot; at most 4 MiB without server.data_dir.
        pub snapshot_after: u64 = "cluster.snapshot_log", "64MiB", ByteSize(1 << 20..=1 << 40);
    }
}

/// Syntax of a comma-separated list of peer addresses.
struct PeerList;

impl ValueSyntax<Vec<String>> for PeerList {
    const PLACEHOLDER: &'static str = LIST;

    fn parse(&self, text: &str) -> Result<Vec<String>, InvalidValue> {
        let peers = text
            .split(',')
            .map(str::trim)
            .filter(|peer| !peer.is_empty());
        let peer = |peer: &str| {
            let (prefix, name) = peer
                .strip_prefix("dns:")
                .map_or(("", peer), |name| ("dns:", name));
            let reason = match HostPort::parse(name) {
                Ok(HostPort { port: 0, .. }) => "has port 0".into(),
                Ok(address) => return Ok(format!("{prefix}{address}")),
                Err(error) => error.to_string(),
            };
            Err(InvalidValue(format!(
                "{peer} must be host:port, or dns:host:port for all addresses of a DNS name; it {reason}"
            )))
        };
        peers.map(peer).collect()
    }

    fn print(&self, value: &Vec<String>) -> String {
        value.join(",")
    }
}

impl ClusterConfig {
    /// Checks the values that depend on others.
    pub(super) fn check(&self, all: &Config, from: &Reader) -> Result<(), ConfigError> {
        if self.listen.is_none() && !self.peers.is_empty() {
            let reason = "needs cluster.listen; without it the node is a cluster of one";
            return Err(from.invalid("cluster.peers", &PeerList.print(&self.peers), reason));
        }
        let addresses = [
            (
                "cluster.advertise",
                &self.peer_address,
                self.listen.unwrap_or(all.listen),
            ),
            ("server.advertise", &self.client_address, all.listen),
        ];
        for (key, text, bound) in addresses {
            if let Some((text, reason)) = text
                .as_ref()
                .and_then(|text| Some((text, why_unreachable(text, bound)?)))
            {
                let reason = format!(
                    "must be a host or host:port that other machines can reach; it {reason}"
                );
                return Err(from.invalid(key, text, &reason));
            }
        }
        Ok(())
    }
}

/// Other machines could use the peer port without authentication.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "cluster.listen = {0} has no TLS, so any host that reaches it could join the cluster and receive prompts and API \
     keys, also without a token. Set tls.peer_cert, tls.peer_key and tls.peer_ca on all nodes, or set \
     cluster.allow_plaintext if only the nodes can reach this port"
)]
pub struct OpenPeerPort(SocketAddr);

impl Config {
    /// Checks that only nodes can use the peer port. A node needs this to start; commands that
    /// only read its configuration, such as `dump`, do not.
    ///
    /// # Errors
    /// Returns an error if the port is off loopback without TLS, unless a setting allows that.
    pub fn check_peer_port(&self) -> Result<(), OpenPeerPort> {
        let Some(listen) = self.cluster.listen else {
            return Ok(());
        };
        let is_loopback = listen.ip().to_canonical().is_loopback();
        if is_loopback || self.tls.peer.is_some() || self.cluster.allow_plaintext {
            Ok(())
        } else {
            Err(OpenPeerPort(listen))
        }
    }
}

/// Returns why other machines cannot reach an advertised address, if they cannot. `bound` is the
/// listener's address, and supplies the default port. A loopback address is accepted only if the
/// listener is also bound to loopback.
fn why_unreachable(text: &str, bound: SocketAddr) -> Option<String> {
    let address = match HostPort::parse_or(text, bound.port()) {
        Ok(address) => address,
        Err(error) => return Some(error.to_string()),
    };
    // Reject only an explicit port 0. A 0 taken from `bound` stands for the port that the system
    // will choose for the listener.
    if address.port == 0 && text.ends_with(":0") {
        return Some("has port 0".into());
    }
    let listener = AddressScope::from_ip(bound.ip());
    address
        .host
        .ip()
        .and_then(|ip| AddressScope::from_ip(ip).why_not_advertisable(listener))
        .map(Into::into)
}
