//! Finds the faults of prefill and decode workers, from their definitions alone. [`Pairing`] decides
//! which engines form pairs; this module tells the operator what follows from that.

use kvindex_core::internal::EngineRole;
use kvindex_core::{DpRank, EngineKind, WorkerId};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use super::{
    Connector, KvProperty, PairConflict, PairProfile, Pairing, WorkerDefinition, pull_key,
};

/// What is wrong with the pairs of a prefill or decode worker.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PairFault {
    /// The engine is known to have no connector.
    #[error("the engine has no KV connector, so its P/D pairs move no KV")]
    NoConnector,
    /// Mooncake's bootstrap server has not listed the engine.
    #[error("the prefill engine's bootstrap server for Mooncake does not list it on port {0}")]
    NoBootstrap(u16),
    /// A pair of `OffloadingConnector`s needs the address of the prefill engine's peer (`p2p`)
    /// tier, but no reachable address is known.
    #[error("the prefill engine's peer tier has no known address at which decode engines reach it")]
    NoPeerAddress,
    /// The engine conflicts with every engine of the other role, so it is in no pair.
    #[error(
        "the engine cannot form a pair with {partner}: {cause}; it has no other partner, so it {outcome}"
    )]
    NoPartner {
        /// The id of the first of those workers.
        partner: String,
        /// How the two engines differ.
        cause: String,
        /// What the engine does without a partner.
        outcome: &'static str,
        /// Whether equal labels for the weights would end the conflict.
        needs_label: bool,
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
            Self::NoPartner {
                needs_label: true, ..
            } => {
                "if their weights are equal, give both engines the same label, with the pod label kvindex.io/weights \
                 or with `kvindex register --replace --weights`; during a rollout, wait for an equal engine of the \
                 other role"
            }
            Self::NoPartner { .. } => {
                "during a rollout, wait for an equal engine of the other role; otherwise start both engines with the \
                 same settings"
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

/// A worker for a [`PairCheck`].
#[derive(Debug, Clone, Copy)]
pub struct CheckedWorker<'a> {
    /// The worker's definition.
    pub definition: &'a WorkerDefinition,
    /// Whether the worker is drained, or its pod is not ready.
    pub is_withdrawn: bool,
}

/// Returns the profile of a worker's engine.
type ProfileSource<'a> = &'a dyn Fn(&WorkerDefinition) -> PairProfile;

/// The workers of one [`PairGroup`].
#[derive(Debug)]
struct GroupCheck<'a> {
    workers: Vec<CheckedWorker<'a>>,
    pairing: Pairing,
    /// The position of the first worker in service with each role and class. Checking only these
    /// keeps the check of a uniform fleet linear.
    distinct: Vec<usize>,
}

impl<'a> GroupCheck<'a> {
    fn new(workers: Vec<CheckedWorker<'a>>, profile: ProfileSource<'_>) -> Self {
        let definitions = workers.iter().map(|worker| worker.definition);
        let profiles: Vec<_> = definitions.map(profile).collect();
        let pairing = Pairing::new(&profiles.iter().collect::<Vec<_>>());
        let mut seen = HashSet::new();
        let mut distinct = Vec::new();
        for (position, worker) in workers.iter().enumerate() {
            let role = worker.definition.role().name();
            if !worker.is_withdrawn && seen.insert((role, pairing.class(position))) {
                distinct.push(position);
            }
        }
        Self {
            workers,
            pairing,
            distinct,
        }
    }

    fn conflict(&self, one: usize, other: usize) -> Option<PairConflict<'_>> {
        let pairing = &self.pairing;
        pairing.conflict(pairing.class(one), pairing.class(other))
    }

    fn id(&self, position: usize) -> String {
        let worker = self.workers[position].definition;
        worker.spec.id.as_str().to_owned()
    }

    /// Compares the prefill or decode worker at `position` with the workers of the other role.
    fn partner_fault(&self, position: usize) -> Option<PairFault> {
        let worker = self.workers[position];
        if worker.is_withdrawn {
            return None;
        }
        let role = worker.definition.role();
        let mut others = self.distinct.clone();
        others.retain(|other| {
            let definition = self.workers[*other].definition;
            definition.is_part_of_pair() && definition.role() != role
        });
        let first = *others.first()?;
        let conflict = self.conflict(position, first)?;
        let is_partner = |other: &usize| self.conflict(position, *other).is_none();
        if others.iter().any(is_partner) {
            return None;
        }
        Some(PairFault::NoPartner {
            partner: self.id(first),
            cause: describe(conflict),
            outcome: outcome_without_partner(worker.definition),
            needs_label: matches!(conflict, PairConflict::Origin | PairConflict::OneSided(_)),
        })
    }
}

fn describe(conflict: PairConflict<'_>) -> String {
    match conflict {
        PairConflict::Software => "one is vLLM, and the other SGLang".to_owned(),
        PairConflict::Connector { own, other } => format!(
            "its connector is {}, and the other's {}",
            own.name(),
            other.name()
        ),
        PairConflict::Property {
            property,
            own,
            other,
        } => format!(
            "its {} is {own:?}, and the other's {other:?}",
            property.name()
        ),
        PairConflict::OneSided(KvProperty::Weights) => {
            "only one of them has a label for its weights".to_owned()
        }
        PairConflict::OneSided(property) => {
            format!("only one of them has a known {}", property.name())
        }
        PairConflict::Origin => {
            "their files come from different volumes, downloads or images".to_owned()
        }
        PairConflict::Adapter(name) => {
            format!("they have loaded the adapter {name:?} from different paths")
        }
    }
}

fn outcome_without_partner(worker: &WorkerDefinition) -> &'static str {
    if worker.role() == EngineRole::Prefill || worker.spec.engine == EngineKind::Sglang {
        "serves no prompts"
    } else {
        "must compute prompts itself"
    }
}

/// Where a [`PairCheck`] keeps a worker.
#[derive(Debug, Clone, Copy)]
struct Place {
    group: usize,
    position: usize,
}

/// The pairs that the workers of any tenants and models may form.
#[derive(Debug, Default)]
pub struct PairCheck<'a> {
    groups: Vec<GroupCheck<'a>>,
    places: HashMap<&'a str, Place>,
}

impl<'a> PairCheck<'a> {
    /// Collects the workers that have a P/D role or a P/D group. O(workers).
    #[must_use]
    pub fn new(
        workers: impl Iterator<Item = CheckedWorker<'a>>,
        profile: ProfileSource<'_>,
    ) -> Self {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for worker in workers {
            let definition = worker.definition;
            if definition.is_part_of_pair() || definition.spec.pd_group.is_some() {
                let group = PairGroup::for_worker(definition);
                groups.entry(group).or_default().push(worker);
            }
        }
        let mut check = Self::default();
        for (group, members) in groups.into_values().enumerate() {
            for (position, worker) in members.iter().enumerate() {
                let definition: &'a WorkerDefinition = worker.definition;
                let id = definition.spec.id.as_str();
                check.places.insert(id, Place { group, position });
            }
            check.groups.push(GroupCheck::new(members, profile));
        }
        check
    }

    /// Returns the pairs in a form that outlives the workers' definitions. O(workers).
    #[must_use]
    pub fn into_allowed_pairs(self) -> AllowedPairs {
        let places = self.places.into_iter();
        AllowedPairs {
            pairings: self.groups.into_iter().map(|group| group.pairing).collect(),
            places: places.map(|(id, place)| (id.to_owned(), place)).collect(),
        }
    }

    /// Returns the first fault of one of the collected workers; `None` also if it is neither a
    /// prefill nor a decode worker.
    #[must_use]
    pub fn find_fault(&self, worker: &WorkerDefinition) -> Option<PairFault> {
        if !worker.is_part_of_pair() || worker.pod_terminating {
            return None;
        }
        let place = self.places.get(worker.spec.id.as_str())?;
        // The other faults describe pairs, and a worker without a partner is in none.
        let no_partner = self.groups[place.group].partner_fault(place.position);
        no_partner.or_else(|| own_fault(worker))
    }
}

/// The pairs that a [`PairCheck`] has found.
#[derive(Debug)]
pub struct AllowedPairs {
    /// The pairing of each group.
    pairings: Vec<Pairing>,
    places: HashMap<String, Place>,
}

impl AllowedPairs {
    /// Returns true if both workers were collected, and KV may pass from one to the other.
    #[must_use]
    pub fn contains(&self, prefill: &WorkerId, decode: &WorkerId) -> bool {
        let place = |worker: &WorkerId| self.places.get(worker.as_str()).copied();
        let (Some(one), Some(other)) = (place(prefill), place(decode)) else {
            return false;
        };
        let pairing = &self.pairings[one.group];
        one.group == other.group
            && pairing.allows(pairing.class(one.position), pairing.class(other.position))
    }
}

/// Returns the fault that a prefill or decode worker has with any partner.
fn own_fault(worker: &WorkerDefinition) -> Option<PairFault> {
    let facts = &worker.transfer;
    let has_stated_connector = facts
        .stated
        .as_ref()
        .is_some_and(|stated| !stated.connectors.is_empty());
    if !has_stated_connector && facts.all_connectors().is_some_and(BTreeSet::is_empty) {
        return Some(PairFault::NoConnector);
    }
    if worker.role() != EngineRole::Prefill {
        return None;
    }
    missing_address(worker)
}

/// Returns the fault of a prefill worker whose first connector needs an address that is not known.
fn missing_address(worker: &WorkerDefinition) -> Option<PairFault> {
    let facts = &worker.transfer;
    match worker.connectors().first()? {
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
