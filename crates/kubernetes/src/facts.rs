//! What the engines in pods have told the node's poller: model, version and event ports.
//!
//! An answer stays valid until the next one, however many calls fail. Until a node has heard an engine, the answer that
//! its registered worker contains counts. So no worker falls back to its command line and loses its blocks.

use std::collections::BTreeMap;

use kvindex_core::EngineKind;
use kvindex_engines::{EngineAddress, EngineDescription, EventSocket};

use super::streams::RankPorts;
use kvindex_engines::workers::WorkerDefinition;
use kvindex_net::Endpoint;

/// The last answer of each engine, by worker id.
pub type KnownFacts = BTreeMap<String, EngineFacts>;

/// The part of an engine's answer that defines its worker. A value is `None` if the engine does not tell it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EngineFacts {
    pub(crate) kind: Option<EngineKind>,
    pub(crate) version: Option<String>,
    pub(crate) model: Option<String>,
    pub(crate) role: Option<String>,
    /// The ranks that publish on the engine's host, or on all addresses of theirs.
    pub(crate) ranks: Option<Vec<RankPorts>>,
}

impl EngineFacts {
    /// Returns the facts in the answer of the engine at this address.
    pub fn of_description(description: &EngineDescription, engine: &EngineAddress) -> Self {
        let port = |socket: &Option<EventSocket>| {
            socket
                .as_ref()
                .filter(|socket| socket.endpoint(engine).is_some())
                .map(|socket| socket.port.into())
        };
        let machines = description.machines.unwrap_or(1).max(1) as usize;
        let ranks = description.events.as_ref().map(|sources| {
            let local = sources.iter().take(sources.len().div_ceil(machines));
            let ports = local.filter_map(|source| {
                Some(RankPorts {
                    rank: source.rank,
                    publish: port(&source.publisher)?,
                    replay: port(&source.replay),
                })
            });
            ports.collect()
        });
        Self {
            kind: description.kind,
            version: description.version.clone(),
            model: description.models.first_name().map(str::to_owned),
            role: description.role.map(|role| role.name().to_owned()),
            ranks,
        }
    }

    /// Returns the answer from which a discovered worker was defined. Only an answer gives it a version.
    pub fn of_worker(WorkerDefinition { spec, streams, .. }: &WorkerDefinition) -> Option<Self> {
        let version = spec.engine_version.clone()?;
        let port = |endpoint: &str| match Endpoint::parse(endpoint) {
            Ok(Endpoint::Tcp { port, .. }) => Some(port.into()),
            _ => None,
        };
        let ranks = streams.iter().map(|stream| {
            let replay = stream.replay_endpoint.as_deref().and_then(port);
            Some(RankPorts {
                rank: stream.dp_rank.0,
                publish: port(&stream.endpoint)?,
                replay,
            })
        });
        Some(Self {
            kind: Some(spec.engine),
            version: Some(version),
            model: Some(spec.model.clone()),
            role: spec.role.clone(),
            ranks: ranks.collect(),
        })
    }
}
