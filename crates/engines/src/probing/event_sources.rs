//! Parses the KV event endpoints that an engine reports.
//!
//! An engine reports a host other than its own if it connects to a subscriber there, or if a rank
//! runs there. The report may also be malicious. [`EventSocket::endpoint`] therefore returns only
//! endpoints on the host that the operator configured.

use kvindex_core::limits::MAX_DP_RANKS;
use kvindex_net::{NameOwner, look_up};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::client::answers::is_name;
use crate::client::{EngineAddress, EngineError};

/// The default `endpoint` of `--kv-events-config` in both engines.
const DEFAULT_ENDPOINT: &str = "tcp://*:5557";

/// The publisher of one data-parallel rank.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventSource {
    /// The rank's number in its events.
    pub rank: u32,
    /// The publishing socket; `None` if it does not use TCP.
    pub publisher: Option<EventSocket>,
    /// The replay socket; `None` if there is none, or it does not use TCP.
    pub replay: Option<EventSocket>,
    /// The snapshot socket; `None` if there is none, or it does not use TCP.
    pub snapshots: Option<EventSocket>,
    /// The topic of the events; may be empty.
    pub topic: String,
}

/// A TCP endpoint from an engine's configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventSocket {
    /// The host; `None` if the rank binds all addresses of its machine. An IPv6 address has
    /// brackets.
    pub host: Option<String>,
    /// The port of this rank.
    pub port: u16,
    /// The host as an IP address, which may be unspecified; `None` for a name. `*` is `0.0.0.0`,
    /// because the engines bind it without the socket option for IPv6.
    pub ip: Option<IpAddr>,
}

impl EventSocket {
    /// Returns `tcp://host:port` with the engine's host; `None` if the socket names another host. A
    /// rank that binds all addresses of another machine cannot be distinguished from one on the
    /// engine's host.
    #[must_use]
    pub fn endpoint(&self, engine: &EngineAddress) -> Option<String> {
        let host = engine.host();
        self.host
            .as_ref()
            .is_none_or(|named| named == host)
            .then(|| format!("tcp://{host}:{}", self.port))
    }

    /// Parses `tcp://HOST:PORT`, and adds `port_offset` to the port.
    #[must_use]
    pub fn parse(endpoint: &str, port_offset: u32) -> Option<Self> {
        let (host, port) = endpoint.strip_prefix("tcp://")?.rsplit_once(':')?;
        let port = port.parse::<u16>().ok().filter(|port| *port > 0)?;
        let port = port.checked_add(port_offset.try_into().ok()?)?;
        let ip = ip_address(if host == "*" { "0.0.0.0" } else { host });
        if ip.is_some_and(|ip| ip.is_unspecified()) {
            return Some(Self {
                host: None,
                port,
                ip,
            });
        }
        let is_host = is_name(host)
            && host
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_.:[]".contains(c));
        is_host.then(|| Self {
            host: Some(host.into()),
            port,
            ip,
        })
    }
}

fn ip_address(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

/// The fields of `--kv-events-config`.
#[derive(Default, Deserialize)]
pub(crate) struct PublisherConfig {
    enable_kv_cache_events: Option<bool>,
    publisher: Option<String>,
    endpoint: Option<String>,
    replay_endpoint: Option<String>,
    snapshot_endpoint: Option<String>,
    topic: Option<String>,
}

impl PublisherConfig {
    fn source(&self, rank: u32, port_offset: u32) -> EventSource {
        let socket = |endpoint| EventSocket::parse(endpoint, port_offset);
        EventSource {
            rank,
            publisher: socket(self.endpoint.as_deref().unwrap_or(DEFAULT_ENDPOINT)),
            replay: self.replay_endpoint.as_deref().and_then(socket),
            snapshots: self.snapshot_endpoint.as_deref().and_then(socket),
            // Fall back to the empty topic, which subscribes to all events.
            topic: self
                .topic
                .clone()
                .filter(|topic| is_name(topic))
                .unwrap_or_default(),
        }
    }
}

/// Parses vLLM's `/kv_event_sources`, which lists each rank's own ports. Returns `None` unless all
/// ranks are below `MAX_DP_RANKS`.
pub(crate) fn parse_vllm(
    mut publishers: BTreeMap<u32, PublisherConfig>,
) -> Option<Vec<EventSource>> {
    publishers.retain(|_, config| {
        config.enable_kv_cache_events != Some(false) && config.publisher.as_deref() != Some("null")
    });
    let source = |(rank, config): (&u32, &PublisherConfig)| {
        let mut source = config.source(*rank, 0);
        // Only SGLang's protocol for snapshots is known.
        source.snapshots = None;
        // vLLM binds only `*` and `::`. For `0.0.0.0` it connects instead, so there is no socket to
        // subscribe to.
        source.publisher.take_if(|_| {
            config
                .endpoint
                .as_ref()
                .is_some_and(|text| text.contains("//0.0.0.0:"))
        });
        source
    };
    let sources = publishers.iter().map(source);
    publishers
        .keys()
        .all(|rank| *rank < MAX_DP_RANKS)
        .then(|| sources.collect())
}

/// Reads SGLang's `--kv-events-config`, or else the summary in `/server_info`. Rank n adds n to each
/// port. Returns `None` if the flag's text or the number of ranks
/// is invalid.
pub(crate) fn parse_sglang(
    flag: Option<&str>,
    summary: Option<&EventSummary>,
    ranks: u32,
) -> Option<Vec<EventSource>> {
    let config = match (flag, summary) {
        (Some(flag), _) => serde_json::from_str(flag).ok()?,
        (None, Some(summary)) => {
            let endpoint = |port| {
                format!(
                    "tcp://{}:{port}",
                    summary.endpoint_host.as_deref().unwrap_or("*")
                )
            };
            PublisherConfig {
                enable_kv_cache_events: None,
                publisher: Some("zmq".into()),
                endpoint: summary.endpoint_port_base.map(endpoint),
                replay_endpoint: summary.replay_endpoint_port_base.map(endpoint),
                snapshot_endpoint: summary.snapshot_endpoint_port_base.map(endpoint),
                topic: summary.topic.clone(),
            }
        }
        (None, None) => PublisherConfig::default(),
    };
    if config.publisher.as_deref() != Some("zmq") {
        return Some(Vec::new());
    }
    let sources = (0..ranks).map(|rank| config.source(rank, rank));
    (1..=MAX_DP_RANKS)
        .contains(&ranks)
        .then(|| sources.collect())
}

/// Replaces IP addresses that belong to the engine's host with the host's name. With `tcp://*:0`,
/// vLLM reports its IP address.
pub(crate) async fn use_engine_host(
    sources: &mut [EventSource],
    engine: &EngineAddress,
    owner: &NameOwner,
) -> Result<(), EngineError> {
    let sockets = sources
        .iter_mut()
        .flat_map(|source| {
            [
                &mut source.publisher,
                &mut source.replay,
                &mut source.snapshots,
            ]
        })
        .flatten();
    let hosts: Vec<&mut String> = sockets.filter_map(|socket| socket.host.as_mut()).collect();
    if hosts.is_empty() {
        return Ok(());
    }
    let found = look_up(engine.host().trim_matches(['[', ']']), owner).await;
    let found = found.map_err(|error| EngineError::Unreachable(error.to_string()))?;
    let addresses: Vec<IpAddr> = found.iter().map(|address| address.ip()).collect();
    for host in hosts {
        if ip_address(host).is_some_and(|ip| addresses.contains(&ip)) {
            engine.host().clone_into(host);
        }
    }
    Ok(())
}

#[derive(Deserialize)]
pub(crate) struct EventSummary {
    pub(crate) endpoint_host: Option<String>,
    pub(crate) endpoint_port_base: Option<u16>,
    pub(crate) replay_endpoint_port_base: Option<u16>,
    pub(crate) snapshot_endpoint_port_base: Option<u16>,
    pub(crate) topic: Option<String>,
    pub(crate) block_size: Option<u32>,
    pub(crate) dp_size: Option<u32>,
}
