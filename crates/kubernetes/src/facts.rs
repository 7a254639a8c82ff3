//! The settings that engines in pods reported to the node's poller: model, version, ranks and event
//! ports.
//!
//! An engine's report stays valid until its next one, however many polls fail. Until a kvindex node
//! receives an engine's first report, it uses the values in the registered worker. Otherwise the
//! worker would be redefined from the pod's command line, and could lose its indexed blocks.

use std::collections::BTreeMap;

use kvindex_core::EngineKind;
use kvindex_engines::{EngineAddress, EngineDescription, EventSocket};

/// The event ports of one rank. They are `u32`, so that validating the definition detects a port
/// above 65535.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RankPorts {
    pub(crate) rank: u32,
    pub(crate) publish: u32,
    pub(crate) replay: Option<u32>,
}

impl RankPorts {
    /// Returns the ports of the rank that is `offset` higher.
    pub(super) fn plus(self, offset: u32) -> Self {
        Self {
            rank: self.rank.saturating_add(offset),
            publish: self.publish.saturating_add(offset),
            replay: self.replay.map(|port| port.saturating_add(offset)),
        }
    }
}

use kvindex_engines::workers::WorkerDefinition;
use kvindex_net::Endpoint;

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
    /// The ports of the ranks that publish on the engine's host or on a wildcard address.
    pub(crate) publishers: Vec<RankPorts>,
}

impl EngineFacts {
    /// Extracts the facts from the `description` reported by `engine`.
    pub fn from_description(description: &EngineDescription, engine: &EngineAddress) -> Self {
        let port = |socket: &Option<EventSocket>| {
            socket
                .as_ref()
                .filter(|socket| socket.endpoint(engine).is_some())
                .map(|socket| socket.port.into())
        };
        let publishers = description.local_publishers(engine).filter_map(|source| {
            Some(RankPorts {
                rank: source.rank,
                publish: port(&source.publisher)?,
                replay: port(&source.replay),
            })
        });
        Self {
            kind: description.kind,
            version: description.version.clone(),
            model: description.models.model_name().map(str::to_owned),
            role: description.role.map(|role| role.name().to_owned()),
            ranks: description.ranks.clone(),
            publishers: publishers.collect(),
        }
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
        let port = |endpoint: &str| match Endpoint::parse(endpoint) {
            Ok(Endpoint::Tcp { port, .. }) => Some(port.into()),
            _ => None,
        };
        let publishers = worker.streams.iter().filter_map(|stream| {
            let replay = stream.replay_endpoint.as_deref().and_then(port);
            Some(RankPorts {
                rank: stream.dp_rank.0,
                publish: port(&stream.endpoint)?,
                replay,
            })
        });
        Some(Self {
            kind: Some(spec.engine),
            version: spec.engine_version.clone(),
            model: Some(spec.model.clone()),
            role: spec.role.clone(),
            ranks: Some(worker.ranks().into_iter().map(|rank| rank.0).collect()),
            publishers: publishers.collect(),
        })
    }
}
