//! Decides which prefill and decode engines may form a pair. The node's scheduler, a gateway's
//! local scheduler and the messages for operators all use this one rule.
//!
//! KV from other weights silently changes a completion, and the decode engine keeps it in its
//! cache. Two things separate engines:
//!
//! - A *conflict* is a property that both engines have, with different values. It always separates
//!   them.
//! - Engines of different *kinds* may or may not have equal weights. The kind is the operator's
//!   label, or else the revision and the origin of the files. Kinds separate two engines only while
//!   each has a partner of its own kind, because equal weights may lie on separate volumes.
//!
//! For example, prefill engines P and decode engines D load one path from the volumes `a` and `b`:
//!
//! | engines | pairs |
//! |---|---|
//! | Pa, Db | Pa with Db |
//! | Pa, Da, Db | Pa with Da or Db |
//! | Pa, Pb, Da, Db | Pa with Da, and Pb with Db |
//!
//! The relation is not transitive: an engine whose revision is unknown may pair with engines of two
//! revisions. So it cannot be expressed as a P/D group.
//!
//! Pulls have a stricter rule (`pull_key.rs`). A refused pull costs some computing, whereas a
//! refused pair ends the disaggregation, and with SGLang the service. So without labels, a rollout
//! that changes only the volume forms mixed pairs while one kind lacks a role. New files on the
//! same volume are not noticed.

use kvindex_core::EngineKind;
use kvindex_core::internal::EngineRole;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::{Connector, KvIdentity, KvProperty, WorkerDefinition};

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

/// A known difference that keeps two engines from forming a pair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PairConflict<'a> {
    /// One engine is vLLM, the other SGLang.
    Software,
    /// The engines have no connector in common.
    Connector {
        /// This engine's first connector.
        own: Connector,
        /// The other engine's first connector.
        other: Connector,
    },
    /// The engines differ in their weights or in the format of their KV.
    Property {
        /// The first property that differs.
        property: KvProperty,
        /// This engine's value.
        own: &'a str,
        /// The other engine's value.
        other: &'a str,
    },
}

/// The facts about an engine that decide which engines it may pair with. The default says that
/// nothing is known.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct PairProfile {
    settings: PairSettings,
    kind: WeightsKind,
}

/// The facts in which two engines can conflict.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct PairSettings {
    /// `None` unless the engine is vLLM or SGLang.
    software: Option<EngineKind>,
    connectors: Vec<Connector>,
    /// The [`normalized`] values of [`COMPARED`]. A property left at the engine's default is
    /// `None`, because its actual value is unknown.
    values: [Option<String>; COMPARED.len()],
}

/// Identifies the engines that are taken to have equal weights.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum WeightsKind {
    Labelled(String),
    Unlabelled {
        /// `None` if the revision is not pinned, or not known.
        revision: Option<String>,
        /// The volume or the image that has the model's files, if that is known.
        origin: Option<String>,
    },
}

impl Default for WeightsKind {
    fn default() -> Self {
        Self::Unlabelled {
            revision: None,
            origin: None,
        }
    }
}

impl PairProfile {
    /// Creates the profile of an engine. `property` returns a property's value if it is known.
    #[must_use]
    pub fn new<'a>(
        software: EngineKind,
        connectors: Vec<Connector>,
        property: impl Fn(KvProperty) -> Option<&'a str>,
    ) -> Self {
        let value = |name: KvProperty| normalized(name, property(name)?).map(str::to_owned);
        let is_folder = property(KvProperty::ModelPath).is_some_and(|path| path.starts_with('/'));
        let origin = match value(KvProperty::ModelFiles) {
            // A folder that is on no volume is part of the image.
            None if is_folder => value(KvProperty::Image),
            volume => volume,
        };
        let kind = match value(KvProperty::Weights) {
            Some(label) => WeightsKind::Labelled(label),
            None => WeightsKind::Unlabelled {
                revision: value(KvProperty::Revision),
                origin,
            },
        };
        let is_known = matches!(software, EngineKind::Vllm | EngineKind::Sglang);
        let settings = PairSettings {
            software: is_known.then_some(software),
            connectors,
            values: COMPARED.map(value),
        };
        Self { settings, kind }
    }

    /// Creates the profile of a worker's engine.
    #[must_use]
    pub fn from_worker(worker: &WorkerDefinition) -> Self {
        Self::new(worker.spec.engine, worker.connectors(), |property| {
            worker.transfer.property(property)
        })
    }

    /// Returns the first known difference that keeps this engine from pairing with `other`.
    #[must_use]
    pub fn conflict<'a>(&'a self, other: &'a Self) -> Option<PairConflict<'a>> {
        self.settings.conflict(&other.settings)
    }

    /// Returns true if the engine is known to have loaded its model from another path than `path`.
    #[must_use]
    pub fn has_other_path(&self, path: &str) -> bool {
        // An identity stores a long path as a digest.
        let mut identity = KvIdentity::default();
        identity.set(KvProperty::ModelPath, path);
        let other = Self::new(EngineKind::Other, Vec::new(), |name| identity.get(name));
        self.conflict(&other).is_some()
    }

    /// Returns true if the two engines are taken to have equal weights, unless they conflict.
    pub(super) fn has_same_kind(&self, other: &Self) -> bool {
        self.kind == other.kind
    }

    pub(super) fn has_label(&self) -> bool {
        matches!(self.kind, WeightsKind::Labelled(_))
    }

    /// Returns true if both engines are known to get their files from different places.
    pub(super) fn has_other_origin(&self, other: &Self) -> bool {
        let origins = self.origin().zip(other.origin());
        origins.is_some_and(|(own, others)| own != others)
    }

    fn origin(&self) -> Option<&str> {
        match &self.kind {
            WeightsKind::Labelled(_) => None,
            WeightsKind::Unlabelled { origin, .. } => origin.as_deref(),
        }
    }
}

impl PairSettings {
    fn conflict<'a>(&'a self, other: &'a Self) -> Option<PairConflict<'a>> {
        if let Some(own) = self.software
            && let Some(others) = other.software
            && own != others
        {
            return Some(PairConflict::Software);
        }
        let connector = Connector::for_pair(&self.connectors, &other.connectors);
        if connector.is_none()
            && let Some(&own) = self.connectors.first()
            && let Some(&others) = other.connectors.first()
        {
            return Some(PairConflict::Connector { own, other: others });
        }
        for (position, property) in COMPARED.into_iter().enumerate() {
            if let Some(own) = self.values[position].as_deref()
                && let Some(others) = other.values[position].as_deref()
                && differ(property, own, others)
                && matters(property, connector)
            {
                return Some(PairConflict::Property {
                    property,
                    own,
                    other: others,
                });
            }
        }
        None
    }
}

/// Returns one spelling for all values that mean the same; `None` if the value leaves the choice to
/// the engine.
pub(super) fn normalized(property: KvProperty, value: &str) -> Option<&str> {
    match (property, value) {
        // The operator may choose any word as a label.
        (KvProperty::Weights, _) => Some(value),
        (_, KvIdentity::DEFAULT)
        | (KvProperty::Revision, "main")
        | (KvProperty::DataType, "auto") => None,
        (KvProperty::ModelPath, _) => Some(value.trim_end_matches('/')),
        (KvProperty::DataType, "half") => Some("float16"),
        (KvProperty::DataType, "float") => Some("float32"),
        (KvProperty::KvCacheType, "bf16") => Some("bfloat16"),
        (KvProperty::KvCacheType, "fp8") => Some("fp8_e4m3"),
        _ => Some(value),
    }
}

/// Returns true if two [`normalized`] values are known to mean different things.
fn differ(property: KvProperty, own: &str, other: &str) -> bool {
    match (property, own, other) {
        // The cache then has the model's data type, which is never a quantized one.
        (KvProperty::KvCacheType, "auto", named) | (KvProperty::KvCacheType, named, "auto") => {
            !matches!(named, "auto" | "bfloat16" | "float16")
        }
        _ => own != other,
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

/// One of the engines of a [`Pairing`].
#[derive(Debug, Clone, Copy)]
pub struct PairMember<'a> {
    /// The engine's role.
    pub role: EngineRole,
    /// The engine's P/D group. An engine has partners only there.
    pub group: Option<&'a str>,
    /// The facts about the engine.
    pub profile: &'a Arc<PairProfile>,
    /// Whether the engine is drained, or its pod is not ready. It then counts as no engine's
    /// partner. An engine that merely fails requests still counts, so that a retry does not mix
    /// kinds.
    pub is_withdrawn: bool,
}

impl<'a> PairMember<'a> {
    fn side(&self, is_prefill: bool) -> Side<'a> {
        let profile: &'a PairProfile = self.profile;
        Side {
            group: self.group,
            kind: &profile.kind,
            is_prefill,
        }
    }

    /// Returns `None` for an engine that is neither a prefill nor a decode engine.
    fn is_prefill(&self) -> Option<bool> {
        match self.role {
            EngineRole::Prefill => Some(true),
            EngineRole::Decode => Some(false),
            EngineRole::Aggregate | EngineRole::Encode => None,
        }
    }
}

/// Identifies the prefill engines, or the decode engines, of one kind in one P/D group.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Side<'a> {
    group: Option<&'a str>,
    kind: &'a WeightsKind,
    is_prefill: bool,
}

/// The engines that may pair with the same engines.
#[derive(Debug)]
struct PairClass {
    /// The profile of the first member.
    profile: Arc<PairProfile>,
    has_own_partner: bool,
}

/// Which engines of one model may form a pair, if they are in the same P/D group.
///
/// Engines are sorted into numbered *classes*, so that a scheduler compares classes and not
/// engines. A fleet normally has one class, and a few during a rollout.
#[derive(Debug, Default)]
pub struct Pairing {
    classes: Vec<PairClass>,
    /// Each member's position in `classes`.
    class_numbers: Vec<usize>,
}

impl Pairing {
    /// Sorts `members` into classes. O(members × classes) at worst.
    #[must_use]
    pub fn new(members: &[PairMember<'_>]) -> Self {
        let mut in_service = HashMap::<Side<'_>, HashSet<&PairSettings>>::new();
        for member in members.iter().filter(|member| !member.is_withdrawn) {
            if let Some(is_prefill) = member.is_prefill() {
                let side = in_service.entry(member.side(is_prefill)).or_default();
                side.insert(&member.profile.settings);
            }
        }
        let mut pairing = Self::default();
        let mut numbers = HashMap::new();
        for member in members {
            let settings = &member.profile.settings;
            let own_kind = member
                .is_prefill()
                .and_then(|is_prefill| in_service.get(&member.side(!is_prefill)));
            let mut others = own_kind.into_iter().flatten();
            let has_own_partner = others.any(|other| settings.conflict(other).is_none());
            // Without a partner of its own, an engine's kind has no effect. So pods that each have
            // their own volume share one class.
            let kind = has_own_partner.then_some(&member.profile.kind);
            let next = pairing.classes.len();
            let number = *numbers.entry((settings, kind)).or_insert(next);
            if number == next {
                pairing.classes.push(PairClass {
                    profile: Arc::clone(member.profile),
                    has_own_partner,
                });
            }
            pairing.class_numbers.push(number);
        }
        pairing
    }

    /// Returns the class of the member at this position.
    ///
    /// # Panics
    /// Panics if there is no such member.
    #[must_use]
    pub fn class(&self, position: usize) -> usize {
        self.class_numbers[position]
    }

    /// Returns true if engines of these two classes may form a pair.
    ///
    /// # Panics
    /// Panics if there is no such class.
    #[must_use]
    pub fn allows(&self, one: usize, other: usize) -> bool {
        let one = &self.classes[one];
        let other = &self.classes[other];
        let have_own_partners = one.has_own_partner && other.has_own_partner;
        if have_own_partners && !one.profile.has_same_kind(&other.profile) {
            return false;
        }
        one.profile.conflict(&other.profile).is_none()
    }
}

#[cfg(test)]
#[path = "pairing_test.rs"]
mod tests;
