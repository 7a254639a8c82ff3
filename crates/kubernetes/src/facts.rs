//! The settings that engines in pods reported to the node's poller: model, version, ranks and event
//! ports.
//!
//! An engine's report stays valid until its next one, however many polls fail. Until a kvindex node
//! receives an engine's first report, it uses the values in the registered worker. Otherwise the
//! worker would be redefined from the pod's command line, and could lose its indexed blocks.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

use kvindex_core::EngineKind;
use kvindex_engines::workers::{RankRouting, WorkerDefinition};
use kvindex_engines::{EngineAddress, EngineDescription, EventSocket};

use super::command_line::ANY_IPV4;

/// The event ports of one rank. They are `u32`, so that validating the definition detects a port
/// above 65535.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RankPorts {
    pub(crate) rank: u32,
    pub(crate) publish: u32,
    pub(crate) replay: Option<u32>,
    pub(crate) snapshots: Option<u32>,
    /// The address that the rank binds, which is usually [`ANY_IPV4`].
    pub(crate) bound: IpAddr,
}

impl RankPorts {
    /// Returns the ports of the rank that is `offset` higher.
    pub(super) fn plus(self, offset: u32) -> Self {
        Self {
            rank: self.rank.saturating_add(offset),
            publish: self.publish.saturating_add(offset),
            replay: self.replay.map(|port| port.saturating_add(offset)),
            snapshots: self.snapshots.map(|port| port.saturating_add(offset)),
            ..self
        }
    }
}

/// Maps each worker id to the settings that its engine last reported.
pub type KnownFacts = BTreeMap<String, EngineFacts>;

/// The engine-reported settings that define a worker. A value is `None` if the engine does not
/// report it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EngineFacts {
    pub(crate) kind: Option<EngineKind>,
    pub(crate) version: Option<String>,
    pub(crate) model: Option<String>,
    pub(crate) role: Option<String>,
    /// The ranks that requests to the engine's address reach.
    pub(crate) ranks: Option<Vec<u32>>,
    /// The ports of the ranks that publish on the engine's machine. A rank that names an IP address
    /// is included, because that may be another address of its pod.
    pub(crate) publishers: Vec<RankPorts>,
    /// Whether each rank has an HTTP port of its own. Only SGLang reports that.
    pub(crate) has_port_per_rank: bool,
}

impl EngineFacts {
    /// Extracts the facts from the `description` reported by `engine`.
    pub fn from_description(description: &EngineDescription, engine: &EngineAddress) -> Self {
        let may_be_in_pod =
            |socket: &&EventSocket| socket.ip.is_some() || socket.endpoint(engine).is_some();
        let publishers = description.sources_on_first_machine().filter_map(|source| {
            let publisher = source.publisher.as_ref().filter(may_be_in_pod)?;
            let replay = source.replay.as_ref().filter(may_be_in_pod);
            let snapshots = source.snapshots.as_ref().filter(may_be_in_pod);
            Some(RankPorts {
                rank: source.rank,
                publish: publisher.port.into(),
                replay: replay.map(|socket| socket.port.into()),
                snapshots: snapshots.map(|socket| socket.port.into()),
                bound: publisher.ip.unwrap_or(ANY_IPV4),
            })
        });
        Self {
            kind: description.kind,
            version: description.version.clone(),
            model: description.models.model_name().map(str::to_owned),
            role: description.role.map(|role| role.name().to_owned()),
            ranks: description.ranks.clone(),
            has_port_per_rank: description.has_port_per_rank,
            publishers: publishers.collect(),
        }
    }

    /// Drops the publishers that name an address which the pod does not have.
    pub(crate) fn within_pod(mut self, addresses: &[IpAddr]) -> Self {
        self.publishers
            .retain(|ports| ports.bound.is_unspecified() || addresses.contains(&ports.bound));
        self
    }

    /// Returns true if the server was identified as vLLM or SGLang. The version is required because
    /// a router in front of such engines may list the same models, but reports no version.
    pub(crate) fn show_engine(&self) -> bool {
        self.kind.is_some() && self.version.is_some()
    }

    /// Reconstructs the facts from which a discovered worker was defined. Returns `None` for a vLLM
    /// or SGLang worker without a version, because only the engine's report provides one.
    pub fn from_worker(worker: &WorkerDefinition) -> Option<Self> {
        let spec = &worker.spec;
        if spec.engine_version.is_none() && spec.engine != EngineKind::Other {
            return None;
        }
        let socket = |endpoint: &str| EventSocket::parse(endpoint, 0);
        let publishers = worker.streams.iter().filter_map(|stream| {
            let publisher = socket(&stream.endpoint)?;
            let replay = stream.replay_endpoint.as_deref().and_then(socket);
            let snapshots = stream.snapshot_endpoint.as_deref().and_then(socket);
            Some(RankPorts {
                rank: stream.dp_rank.0,
                publish: publisher.port.into(),
                replay: replay.map(|socket| socket.port.into()),
                snapshots: snapshots.map(|socket| socket.port.into()),
                bound: match publisher.ip {
                    Some(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
                    _ => ANY_IPV4,
                },
            })
        });
        Some(Self {
            kind: Some(spec.engine),
            version: spec.engine_version.clone(),
            model: Some(spec.model.clone()),
            role: spec.role.clone(),
            ranks: Some(worker.ranks().into_iter().map(|rank| rank.0).collect()),
            publishers: publishers.collect(),
            has_port_per_rank: spec.engine == EngineKind::Sglang
                && worker.rank_routing == RankRouting::PortPerRank,
        })
    }
}
