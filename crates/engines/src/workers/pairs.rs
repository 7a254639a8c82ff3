//! Finds prefill and decode workers that cannot work together, from their definitions alone.
//!
//! Only known faults are reported. Engines whose connectors or weights are unknown are assumed to
//! be compatible.

use kvindex_core::internal::EngineRole;
use kvindex_core::{DpRank, EngineKind};
use std::collections::{BTreeMap, BTreeSet};

use super::{Connector, KvIdentity, KvProperty, WorkerDefinition, pull_key};

/// The properties in which the two engines of a pair must not differ. They may differ in their
/// parallelism.
const COMPARED: [KvProperty; 9] = [
    KvProperty::Weights,
    KvProperty::ModelPath,
    KvProperty::Revision,
    KvProperty::DataType,
    KvProperty::Quantization,
    KvProperty::KvCacheType,
    KvProperty::BlockSize,
    KvProperty::HashAlgorithm,
    KvProperty::TransferBackend,
];

/// Maximum number of distinct `PairProfile`s that are compared for each role of a P/D group. There
/// is normally one, and two during a rollout. The limit keeps the check linear in the number of
/// workers.
const MAX_PROFILES: usize = 8;

/// Why a prefill or decode worker cannot work in a pair.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PairFault {
    /// The engine is known to have no connector.
    #[error("the engine has no KV connector, so it cannot be part of a P/D pair")]
    NoConnector,
    /// Mooncake's bootstrap server has not listed the engine.
    #[error("the prefill engine's bootstrap server for Mooncake does not list it on port {0}")]
    NoBootstrap(u16),
    /// A pair of `OffloadingConnector`s needs the address of the prefill engine's peer (`p2p`)
    /// tier, but no reachable address is known.
    #[error("the prefill engine's peer tier has no known address at which decode engines reach it")]
    NoPeerAddress,
    /// One engine is vLLM, the other SGLang.
    #[error("the engine cannot form a pair with {0}: one is vLLM, and the other SGLang")]
    OtherSoftware(String),
    /// The engines have no connector in common.
    #[error(
        "the engine cannot form a pair with {partner}: its connector is {own}, and the other's {other}"
    )]
    OtherConnector {
        /// The id of the other worker.
        partner: String,
        /// The name of this engine's first connector.
        own: &'static str,
        /// The name of the other engine's first connector.
        other: &'static str,
    },
    /// The engines differ in their weights or in the format of their KV.
    #[error("the engine cannot form a pair with {partner}: its {} is {own:?}, and the other's {other:?}", .property.name())]
    OtherProperty {
        /// The id of the other worker.
        partner: String,
        /// The first property that differs.
        property: KvProperty,
        /// This engine's value.
        own: String,
        /// The other engine's value.
        other: String,
    },
}

impl PairFault {
    /// Returns how the operator can fix the fault.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::NoConnector => {
                "start vLLM with --kv-transfer-config, or SGLang with --disaggregation-mode; or register the engine \
                 without a role"
            }
            Self::NoBootstrap(_) => {
                "let the node reach the engine's VLLM_MOONCAKE_BOOTSTRAP_PORT; give another port with `kvindex register \
                 --replace --bootstrap-port`, or with the pod label kvindex.io/bootstrap-port"
            }
            Self::NoPeerAddress => {
                "set \"host\" of the engine's p2p tier to its IP address, and give the tier's port with `kvindex \
                 register --replace --peer-port`, or with the pod label kvindex.io/peer-port"
            }
            Self::OtherSoftware(_) | Self::OtherConnector { .. } | Self::OtherProperty { .. } => {
                "start both engines with the same settings, or put them into different P/D groups"
            }
        }
    }
}

/// Identifies a group of workers that may form pairs with each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PairGroup<'a> {
    tenant: &'a str,
    model: &'a str,
    group: Option<&'a str>,
}

impl<'a> PairGroup<'a> {
    fn for_worker(worker: &'a WorkerDefinition) -> Self {
        Self {
            tenant: &worker.spec.tenant,
            model: &worker.spec.model,
            group: worker.spec.pd_group.as_deref(),
        }
    }
}

/// The settings of an engine that decide which engines it can pair with.
#[derive(Debug, PartialEq, Eq)]
struct PairProfile<'a> {
    software: EngineKind,
    connectors: Vec<Connector>,
    /// The values of [`COMPARED`]. A property left at the engine's default is `None`, because its
    /// actual value is unknown.
    values: [Option<&'a str>; COMPARED.len()],
}

impl<'a> PairProfile<'a> {
    fn from_worker(worker: &'a WorkerDefinition) -> Self {
        let value = |property: KvProperty| {
            let known = worker.transfer.property(property);
            known.filter(|value| *value != KvIdentity::DEFAULT)
        };
        Self {
            software: worker.spec.engine,
            connectors: worker.connectors(),
            values: COMPARED.map(value),
        }
    }

    fn difference(&self, partner: &Partner<'_>) -> Option<PairFault> {
        let other = &partner.profile;
        let partner = partner.id.to_owned();
        if self.software != other.software {
            return Some(PairFault::OtherSoftware(partner));
        }
        let connector = Connector::for_pair(&self.connectors, &other.connectors);
        if connector.is_none()
            && let Some(own) = self.connectors.first()
            && let Some(others) = other.connectors.first()
        {
            return Some(PairFault::OtherConnector {
                partner,
                own: own.name(),
                other: others.name(),
            });
        }
        for (position, property) in COMPARED.into_iter().enumerate() {
            if let Some(own) = self.values[position]
                && let Some(others) = other.values[position]
                && own != others
                && matters(property, connector)
            {
                return Some(PairFault::OtherProperty {
                    partner,
                    property,
                    own: own.to_owned(),
                    other: others.to_owned(),
                });
            }
        }
        None
    }
}

/// Returns false if the connector can bridge a difference in this property.
fn matters(property: KvProperty, connector: Option<Connector>) -> bool {
    match property {
        // NIXL converts between block sizes.
        KvProperty::BlockSize => {
            matches!(connector, Some(Connector::Offloading | Connector::Sglang))
        }
        // Only the `OffloadingConnector` identifies blocks by hash; the others identify them by
        // request.
        KvProperty::HashAlgorithm => connector == Some(Connector::Offloading),
        _ => true,
    }
}

/// A distinct profile, with the id of the first worker that has it.
#[derive(Debug)]
struct Partner<'a> {
    id: &'a str,
    profile: PairProfile<'a>,
}

#[derive(Debug, Default)]
struct GroupPartners<'a> {
    prefills: Vec<Partner<'a>>,
    decodes: Vec<Partner<'a>>,
}

/// Checks a worker's compatibility with the prefill and decode workers that may receive new
/// requests.
#[derive(Debug, Default)]
pub struct PairCheck<'a>(BTreeMap<PairGroup<'a>, GroupPartners<'a>>);

impl<'a> PairCheck<'a> {
    /// Collects the prefill and decode workers among `workers`. O(workers).
    #[must_use]
    pub fn new(workers: impl Iterator<Item = &'a WorkerDefinition>) -> Self {
        let mut check = Self::default();
        for worker in workers {
            if !worker.is_part_of_pair() || worker.pod_terminating {
                continue;
            }
            let group = check.0.entry(PairGroup::for_worker(worker)).or_default();
            let partners = if worker.role() == EngineRole::Prefill {
                &mut group.prefills
            } else {
                &mut group.decodes
            };
            let profile = PairProfile::from_worker(worker);
            let is_new = partners.iter().all(|known| known.profile != profile);
            if is_new && partners.len() < MAX_PROFILES {
                let id = worker.spec.id.as_str();
                partners.push(Partner { id, profile });
            }
        }
        check
    }

    /// Returns the first reason why a worker cannot work in a pair; `None` also for a worker
    /// without such a role.
    #[must_use]
    pub fn find_fault(&self, worker: &'a WorkerDefinition) -> Option<PairFault> {
        if !worker.is_part_of_pair() || worker.pod_terminating {
            return None;
        }
        let facts = &worker.transfer;
        let has_stated_connector = facts
            .stated
            .as_ref()
            .is_some_and(|stated| !stated.connectors.is_empty());
        if !has_stated_connector && facts.all_connectors().is_some_and(BTreeSet::is_empty) {
            return Some(PairFault::NoConnector);
        }
        let profile = PairProfile::from_worker(worker);
        let is_prefill = worker.role() == EngineRole::Prefill;
        if is_prefill && let Some(fault) = missing_address(worker, &profile) {
            return Some(fault);
        }
        let group = self.0.get(&PairGroup::for_worker(worker))?;
        let partners = if is_prefill {
            &group.decodes
        } else {
            &group.prefills
        };
        partners
            .iter()
            .find_map(|partner| profile.difference(partner))
    }
}

/// Returns the fault of a prefill worker whose first connector needs an address that is not known.
fn missing_address(worker: &WorkerDefinition, profile: &PairProfile<'_>) -> Option<PairFault> {
    let facts = &worker.transfer;
    match profile.connectors.first()? {
        Connector::Mooncake if facts.has_report() && facts.engine_ids().is_empty() => {
            Some(PairFault::NoBootstrap(facts.bootstrap_port()))
        }
        Connector::Offloading => match worker.peer_address(DpRank(0)) {
            Some(peer) if pull_key::is_reachable(&peer.host, worker) => None,
            _ => Some(PairFault::NoPeerAddress),
        },
        _ => None,
    }
}
