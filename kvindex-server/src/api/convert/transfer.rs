//! Converts a worker's KV transfer settings to protocol messages.

use kvindex_core::DpRank;
use kvindex_engines::workers::{Connector, KvProperty, NoPulls, WorkerDefinition};
use kvindex_proto::v1;

use crate::node::ListedWorker;

/// Returns a worker's KV transfer settings, or `None` if its engine does not take part in
/// transfers.
pub(super) fn worker_transfer(listed: &ListedWorker) -> Option<v1::WorkerTransfer> {
    let worker = &listed.definition;
    let facts = &worker.transfer;
    let connectors = worker.connectors();
    if !facts.may_transfer() && connectors.is_empty() {
        return None;
    }
    let mut transfer = v1::WorkerTransfer {
        host_tier_tokens: worker.host_tier_tokens().unwrap_or(0),
        shared_store: facts.shared_store().unwrap_or_default().to_owned(),
        ..v1::WorkerTransfer::default()
    };
    for connector in connectors {
        transfer.push_connectors(api_connector(connector));
        if matches!(connector, Connector::Mooncake | Connector::Sglang) {
            transfer.bootstrap_port = facts.bootstrap_port().into();
        }
    }
    for rank in facts.engine_ids() {
        transfer.engine_ids.insert(rank.dp_rank, rank.id.clone());
    }
    if let Some(peer) = worker.peer_address(DpRank(0)) {
        transfer.peer_host = peer.host;
        transfer.peer_port = peer.port.into();
    }
    for (property, value) in facts.properties() {
        let name = property.name().to_owned();
        transfer.identity.insert(name, value.to_owned());
    }
    match listed.pull_key {
        Ok(key) => transfer.pull_key = key.to_string(),
        Err(NoPulls::NoPeerTier) => {}
        Err(reason) => {
            transfer.no_pulls = Some(v1::EngineProblem {
                message: reason.to_string(),
                remedy: reason.remedy().to_owned(),
                ..v1::EngineProblem::default()
            });
        }
    }
    Some(transfer)
}

/// Returns the transfer settings that were set explicitly, by a registration or a pod's labels.
pub(super) fn stated_transfer(worker: &WorkerDefinition) -> Option<v1::WorkerTransfer> {
    let stated = worker.transfer.stated.as_deref()?;
    let mut transfer = v1::WorkerTransfer {
        bootstrap_port: stated.bootstrap_port.unwrap_or(0).into(),
        peer_host: stated.peer_host.clone().unwrap_or_default(),
        peer_port: stated.peer_port.unwrap_or(0).into(),
        shared_store: stated.shared_store.clone().unwrap_or_default(),
        ..v1::WorkerTransfer::default()
    };
    for connector in &stated.connectors {
        transfer.push_connectors(api_connector(*connector));
    }
    if let Some(label) = stated.identity.get(KvProperty::Weights) {
        let name = KvProperty::Weights.name().to_owned();
        transfer.identity.insert(name, label.to_owned());
    }
    Some(transfer)
}

fn api_connector(connector: Connector) -> v1::KvConnector {
    match connector {
        Connector::Nixl => v1::KvConnector::Nixl,
        Connector::Mooncake => v1::KvConnector::Mooncake,
        Connector::Offloading => v1::KvConnector::Offloading,
        Connector::Sglang => v1::KvConnector::Sglang,
        Connector::SharedStore => v1::KvConnector::SharedStore,
        Connector::Other => v1::KvConnector::Other,
    }
}
