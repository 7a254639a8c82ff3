//! An engine's KV transfer settings, taken from its worker's definition.

use kvindex_client::v1;
use kvindex_core::EngineKind;
use kvindex_engines::workers::{
    Connector, DEFAULT_BOOTSTRAP_PORT, KvProperty, PairProfile, PeerAddress,
};
use std::collections::BTreeMap;

/// How an engine exchanges KV blocks with others. The default says that nothing is known.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct EngineTransfer {
    pub(crate) connectors: Vec<Connector>,
    bootstrap_port: Option<u16>,
    /// Mooncake's id of each data-parallel rank.
    pub(crate) engine_ids: BTreeMap<u32, String>,
    /// Compatibility key: only engines with the same key may pull KV blocks from each other.
    pub(crate) pull_key: Option<String>,
    /// The address of the peer tier, from which other engines pull KV blocks. Used if the engine
    /// has no known ranks.
    pub(super) peer: Option<PeerAddress>,
}

impl EngineTransfer {
    pub(super) fn from_worker(worker: &v1::Worker) -> Self {
        let Some(transfer) = &worker.transfer else {
            return Self::default();
        };
        Self {
            connectors: transfer.connectors().map(connector_from_proto).collect(),
            bootstrap_port: valid_port(transfer.bootstrap_port),
            engine_ids: transfer.engine_ids.clone().into_iter().collect(),
            pull_key: Some(transfer.pull_key.clone()).filter(|key| !key.is_empty()),
            peer: rank_peer_address(worker, 0),
        }
    }

    /// Returns the port at which a decode engine finds this prefill engine, with SGLang or
    /// Mooncake.
    pub(crate) fn bootstrap_port(&self) -> u16 {
        self.bootstrap_port.unwrap_or(DEFAULT_BOOTSTRAP_PORT)
    }

    /// Returns true if the engine is known to support pulls.
    pub(crate) fn has_peer_tier(&self) -> bool {
        self.pull_key.is_some() || self.connectors.contains(&Connector::Offloading)
    }
}

/// Returns the facts that decide which engines a worker's engine may pair with.
pub(super) fn pair_profile(worker: &v1::Worker, kind: EngineKind) -> PairProfile {
    // An engine that the index does not know has a default worker, and its kind is only assumed.
    if worker.worker_id.is_empty() {
        return PairProfile::default();
    }
    let Some(transfer) = &worker.transfer else {
        return PairProfile::new(kind, Vec::new(), |_| None);
    };
    let connectors = transfer.connectors().map(connector_from_proto).collect();
    let value = |property: KvProperty| transfer.identity.get(property.name()).map(String::as_str);
    PairProfile::new(kind, connectors, value)
}

/// Returns the address of a rank's peer tier, if that is known.
pub(super) fn rank_peer_address(worker: &v1::Worker, dp_rank: u32) -> Option<PeerAddress> {
    let transfer = worker.transfer.as_ref()?;
    let first_port = valid_port(transfer.peer_port)?;
    if transfer.peer_host.is_empty() {
        return None;
    }
    Some(PeerAddress {
        host: transfer.peer_host.clone(),
        port: first_port.checked_add(u16::try_from(dp_rank).ok()?)?,
    })
}

pub(super) fn valid_port(number: u32) -> Option<u16> {
    u16::try_from(number).ok().filter(|port| *port > 0)
}

fn connector_from_proto(connector: v1::KvConnector) -> Connector {
    match connector {
        v1::KvConnector::Nixl => Connector::Nixl,
        v1::KvConnector::Mooncake => Connector::Mooncake,
        v1::KvConnector::Offloading => Connector::Offloading,
        v1::KvConnector::Sglang => Connector::Sglang,
        v1::KvConnector::SharedStore => Connector::SharedStore,
        v1::KvConnector::Other | v1::KvConnector::Unspecified => Connector::Other,
    }
}
