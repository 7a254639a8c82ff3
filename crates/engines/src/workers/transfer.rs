//! The KV transfer settings in a worker definition: connectors, peer tier (vLLM's `p2p` tier,
//! through which engines pull KV from each other), and the identity of the weights and the KV
//! format.
//!
//! The settings come from three sources, which are stored separately. For each setting, the first
//! source with a value wins: the operator, then the engine, then the command line of its pod. The
//! operator sets only one property of the identity, the label of the weights. So a label adds to
//! the other properties, and never hides a difference in them.
//!
//! Separate sources keep discovery, the configuration file and the node's poller from overwriting
//! each other.

use kvindex_core::internal::EngineRole;
use kvindex_core::{DpRank, EngineKind, WorkerSpec};
use kvindex_net::Host;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use strum::VariantArray;

use super::pull_key::{self, NoPulls, PullKey};
use super::{Connector, FieldError, KvIdentity, KvProperty, RawWorker, WorkerDefinition};
use crate::client::answers::is_name;

/// The port on which SGLang and vLLM's `MooncakeConnector` serve their bootstrap unless they are
/// given another.
pub const DEFAULT_BOOTSTRAP_PORT: u16 = 8998;

/// An engine's KV transfer settings according to one source.
// Never skip a field when serializing: Raft log entries identify fields by their position.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferSettings {
    /// The connectors that the engine is known to have.
    pub connectors: BTreeSet<Connector>,
    /// Whether the engine is known to have no other connector.
    pub lists_all_connectors: bool,
    /// The port of a prefill engine's bootstrap server, which decode engines ask for that engine's
    /// transfer addresses.
    pub bootstrap_port: Option<u16>,
    /// The ids by which Mooncake's bootstrap server knows the engine's ranks. They change with each
    /// start.
    pub engine_ids: Vec<RankEngineId>,
    /// The host on which the peer tier listens, as the engine spells it.
    pub peer_host: Option<String>,
    /// The port of the peer tier of rank 0.
    pub peer_port: Option<u16>,
    /// Capacity of one rank's host tier in tokens.
    pub host_tier_tokens: Option<u64>,
    /// The weights and the KV format.
    pub identity: KvIdentity,
    /// The name of the store behind the engine's external tier, if other engines use it too. Only
    /// the operator knows it.
    pub shared_store: Option<String>,
}

impl TransferSettings {
    /// Returns the settings of an engine without transfers, which are only the hash settings of
    /// `identity`; `None` if it has none.
    #[must_use]
    pub fn for_hashing(identity: &KvIdentity) -> Option<Box<Self>> {
        let settings = Self {
            identity: identity.hash_settings(),
            ..Self::default()
        };
        (settings != Self::default()).then(|| Box::new(settings))
    }

    /// Returns false if these are only hash settings.
    pub(crate) fn is_about_transfers(&self) -> bool {
        Self::for_hashing(&self.identity).as_deref() != Some(self)
    }
}

/// The id of one data-parallel rank at Mooncake's bootstrap server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RankEngineId {
    /// The rank.
    pub dp_rank: u32,
    /// Its id, the `remote_engine_id` of a request.
    pub id: String,
}

/// The settings of each source. For an engine that has no part in transfers, only the hash settings
/// are kept, which prefix recovery needs too.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferFacts {
    /// The settings that the operator stated, in the fields of a registration or the labels of a
    /// pod.
    pub stated: Option<Box<TransferSettings>>,
    /// The settings that the engine reported. A registration never changes them; see
    /// [`WorkerDefinition::keep_reported_settings`].
    pub reported: Option<Box<TransferSettings>>,
    /// The command line of the engine's pod.
    pub from_pod: Option<Box<TransferSettings>>,
}

impl TransferFacts {
    /// Returns true if no source knows anything.
    pub(super) fn is_empty(&self) -> bool {
        self.sources().next().is_none()
    }

    /// Returns true if a source shows that the engine may take part in transfers.
    #[must_use]
    pub fn may_transfer(&self) -> bool {
        self.sources().any(TransferSettings::is_about_transfers)
    }

    /// Returns true if the engine has reported more than its hash settings.
    #[must_use]
    pub fn has_report(&self) -> bool {
        self.reported
            .as_deref()
            .is_some_and(TransferSettings::is_about_transfers)
    }

    /// Returns the sources in order of precedence.
    fn sources(&self) -> impl Iterator<Item = &TransferSettings> {
        [&self.stated, &self.reported, &self.from_pod]
            .into_iter()
            .filter_map(Option::as_deref)
    }

    /// Returns the value of a property of the weights or the KV format, if it is known.
    #[must_use]
    pub fn property(&self, property: KvProperty) -> Option<&str> {
        let mut values = self.sources();
        let first = values.find_map(|source| source.identity.get(property));
        if property != KvProperty::ModelOverrides {
            return first;
        }
        // A pod shows more of these flags than vLLM reports.
        let pod = self.from_pod.as_deref();
        let written = pod.and_then(|pod| pod.identity.get(property));
        let says_more =
            |value: &&str| ![KvIdentity::DEFAULT, KvIdentity::UNREADABLE].contains(value);
        written.filter(says_more).or(first)
    }

    /// Returns every property that is known, with its value.
    pub fn properties(&self) -> impl Iterator<Item = (KvProperty, &str)> {
        let all = KvProperty::VARIANTS.iter();
        all.filter_map(|property| Some((*property, self.property(*property)?)))
    }

    /// Returns the operator's name for the store that the engine shares with others.
    #[must_use]
    pub fn shared_store(&self) -> Option<&str> {
        self.stated.as_ref()?.shared_store.as_deref()
    }

    /// Returns the port of the bootstrap server of SGLang or Mooncake.
    #[must_use]
    pub fn bootstrap_port(&self) -> u16 {
        let known = self.sources().find_map(|source| source.bootstrap_port);
        known.unwrap_or(DEFAULT_BOOTSTRAP_PORT)
    }

    /// Returns the ids of the ranks at Mooncake's bootstrap server; empty unless a prefill engine
    /// reported them.
    #[must_use]
    pub fn engine_ids(&self) -> &[RankEngineId] {
        match &self.reported {
            Some(reported) => &reported.engine_ids,
            None => &[],
        }
    }

    /// Returns the engine's connectors, if a source knows all of them.
    pub(super) fn all_connectors(&self) -> Option<&BTreeSet<Connector>> {
        let complete = self.sources().find(|source| source.lists_all_connectors)?;
        Some(&complete.connectors)
    }

    /// Returns true if the engine has a peer tier. A configured peer port implies one, unless the
    /// engine is known to have none.
    pub(super) fn has_peer_tier(&self) -> bool {
        if self
            .sources()
            .any(|source| source.connectors.contains(&Connector::Offloading))
        {
            return true;
        }
        let may_have_one = self
            .all_connectors()
            .is_none_or(|connectors| connectors.contains(&Connector::Other));
        may_have_one && self.peer_port().is_some()
    }

    fn peer_port(&self) -> Option<u16> {
        self.sources().find_map(|source| source.peer_port)
    }
}

/// Where the peer tier of one rank listens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerAddress {
    /// The `remote_host` of a request. An IPv6 address has no brackets.
    pub host: String,
    /// The `remote_port` of a request.
    pub port: u16,
}

/// Validates and returns the transfer settings that the operator specified, or `None` if there are
/// none.
pub(super) fn stated_by(worker: &RawWorker) -> Result<Option<Box<TransferSettings>>, FieldError> {
    let mut stated = TransferSettings {
        connectors: worker
            .connector
            .optional("connector")?
            .into_iter()
            .collect(),
        bootstrap_port: optional_port("bootstrap_port", worker.bootstrap_port)?,
        peer_port: optional_port("peer_port", worker.peer_port)?,
        ..TransferSettings::default()
    };
    if !worker.peer_host.is_empty() {
        let host = Host::parse(&worker.peer_host)
            .map_err(|error| FieldError::new("peer_host", error.to_string()))?;
        stated.peer_host = Some(host.lookup_name());
    }
    if let Some(label) = optional_name("weights", &worker.weights)? {
        stated.identity.set(KvProperty::Weights, label);
    }
    stated.shared_store = optional_name("shared_store", &worker.shared_store)?.map(str::to_owned);
    let is_empty = stated == TransferSettings::default();
    Ok((!is_empty).then(|| Box::new(stated)))
}

/// Validates an optional name. An empty string means that the field is unset.
fn optional_name<'a>(field: &str, text: &'a str) -> Result<Option<&'a str>, FieldError> {
    if text.is_empty() {
        return Ok(None);
    }
    if !is_name(text) {
        let limit = kvindex_core::limits::MAX_NAME_BYTES;
        let message = format!("must have at most {limit} bytes, and no control character");
        return Err(FieldError::new(field, message));
    }
    Ok(Some(text))
}

/// Validates an optional port. 0 means that the field is unset.
fn optional_port(field: &str, number: u32) -> Result<Option<u16>, FieldError> {
    match u16::try_from(number) {
        Ok(0) => Ok(None),
        Ok(port) => Ok(Some(port)),
        Err(_) => Err(FieldError::new(
            field,
            format!("is {number}, must be a port from 1 to 65535"),
        )),
    }
}

impl WorkerDefinition {
    /// Returns vLLM's `--prefix-caching-hash-algo`, if the engine or its pod shows it.
    #[must_use]
    pub fn hash_algorithm(&self) -> Option<&str> {
        self.transfer.property(KvProperty::HashAlgorithm)
    }

    /// Returns vLLM's `PYTHONHASHSEED`, if its pod shows the value, and not just a reference to it.
    #[must_use]
    pub fn hash_seed(&self) -> Option<&str> {
        let seed = self.transfer.property(KvProperty::HashSeed)?;
        (!seed.contains('$')).then_some(seed)
    }

    /// Returns the worker's role; an unknown word counts as aggregate.
    #[must_use]
    pub fn role(&self) -> EngineRole {
        EngineRole::from_label(self.spec.role.as_deref())
    }

    /// Returns true if the worker is a prefill or a decode worker.
    #[must_use]
    pub fn is_part_of_pair(&self) -> bool {
        matches!(self.role(), EngineRole::Prefill | EngineRole::Decode)
    }

    /// Returns the connectors that the engine may use in a pair, in their order. Empty if it has
    /// none, or they are not known.
    #[must_use]
    pub fn connectors(&self) -> Vec<Connector> {
        let facts = &self.transfer;
        if let Some(stated) = &facts.stated
            && !stated.connectors.is_empty()
        {
            return stated.connectors.iter().copied().collect();
        }
        if self.spec.engine == EngineKind::Sglang && self.is_part_of_pair() {
            return vec![Connector::Sglang];
        }
        if let Some(all) = facts.all_connectors() {
            return all.iter().copied().collect();
        }
        let known = facts.sources().flat_map(|source| &source.connectors);
        let mut connectors: BTreeSet<Connector> = known.copied().collect();
        if facts.has_peer_tier() {
            connectors.insert(Connector::Offloading);
        }
        connectors.into_iter().collect()
    }

    /// Returns where other engines reach the peer tier of a rank; `None` without a peer tier, or if
    /// its port is unknown.
    #[must_use]
    pub fn peer_address(&self, rank: DpRank) -> Option<PeerAddress> {
        let facts = &self.transfer;
        if !facts.has_peer_tier() {
            return None;
        }
        let offset = u16::try_from(rank.0).ok()?;
        let port = facts.peer_port()?.checked_add(offset)?;
        let known_host = if self.by_tenant {
            // Use only the host from the registration, which was checked against the tenant's
            // allowed hosts. An engine could report another tenant's host.
            facts
                .stated
                .as_ref()
                .and_then(|stated| stated.peer_host.clone())
        } else {
            facts.sources().find_map(|source| source.peer_host.clone())
        };
        let host = match known_host {
            Some(host) => host,
            None => self.address()?.host.lookup_name(),
        };
        Some(PeerAddress { host, port })
    }

    /// Returns the engine's host name if no source provides the host of its peer tier. The name
    /// must then be resolved: vLLM identifies a peer only by the string `host:port`, and a peer
    /// tier usually uses an IP address.
    pub(crate) fn peer_host_name(&self) -> Option<String> {
        let facts = &self.transfer;
        let is_known = facts.sources().any(|source| source.peer_host.is_some());
        if is_known || !facts.has_peer_tier() {
            return None;
        }
        match self.address()?.host {
            Host::Name(name) => Some(name),
            Host::Ip(_) | Host::Zoned(..) => None,
        }
    }

    /// Returns the capacity of one rank's host tier in tokens. vLLM may report it only after its
    /// first step.
    #[must_use]
    pub fn host_tier_tokens(&self) -> Option<u64> {
        self.transfer.reported.as_ref()?.host_tier_tokens
    }

    /// Copies the engine-reported transfer and cache settings from the `registered` worker, if both
    /// have the same address.
    ///
    /// Only the node that leads the worker's shard writes these settings, when it polls the engine.
    /// Without this copy, a repeated registration would differ from the registered worker, or
    /// restore older settings.
    pub fn keep_reported_settings(&mut self, registered: &Self) {
        if registered.spec.address == self.spec.address {
            self.transfer
                .reported
                .clone_from(&registered.transfer.reported);
            self.reported_cache = registered.reported_cache;
        }
    }

    /// Returns the worker's spec as it is stored in the index, completed by what the engine has
    /// reported about its cache.
    ///
    /// The operator's name for the shared store is replaced by a digest of that name and of all
    /// known properties of the weights and the KV format. So engines with different weights or
    /// formats are not credited with each other's blocks, for example during a rollout.
    #[must_use]
    pub fn indexed_spec(&self) -> WorkerSpec {
        let digest = |name| format!("{:016x}", pull_key::identity_digest(self, [name]));
        let shared_store = self.transfer.shared_store().map(digest);
        let mut spec = self.spec.clone().with_shared_store(shared_store);
        self.reported_cache.complete(&mut spec);
        spec
    }

    /// Returns the key under which this worker's engine may pull from other engines, and they from
    /// it.
    ///
    /// # Errors
    /// Returns the reason if the engine has no peer tier, or if too little is known to decide which
    /// engines are compatible with it.
    pub fn pull_key(&self) -> Result<PullKey, NoPulls> {
        pull_key::for_worker(self)
    }
}

#[cfg(test)]
#[path = "transfer_test.rs"]
mod tests;
