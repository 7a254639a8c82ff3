//! Decides which prefill and decode engines may form a pair. The node's scheduler, a gateway's
//! local scheduler and the messages for operators all use this one rule.
//!
//! KV from other weights silently changes a completion, and the decode engine keeps it in its
//! cache. So two engines form no pair if they *conflict*: they are known to differ in something
//! that decides the KV. That holds even if an engine then has no partner, because every rollout
//! begins so.
//!
//! | prefill engine | decode engine | without labels | with equal labels |
//! |---|---|---|---|
//! | volume `a` | volume `b` | conflict | pair |
//! | `--revision a` | no revision | conflict | pair |
//! | `--revision a` | `--revision b` | conflict | conflict |
//! | `--hf-overrides …` | no overrides | conflict | conflict |
//! | `-tp 1` | `-tp 8` | pair | pair |
//!
//! The relation is not transitive: an engine whose path is unknown may pair with engines of two
//! paths. So it cannot be expressed as a P/D group.
//!
//! Pulls have a stricter rule (`pull_key.rs`), because a refused pull only costs some computing.
//! New files on the same volume are not noticed.

use kvindex_core::EngineKind;
use std::collections::{BTreeMap, HashMap, HashSet};

use super::{Connector, KvIdentity, KvProperty, WorkerDefinition};

/// The properties in which the two engines of a pair must not differ. Others, such as the
/// parallelism, may properly differ between the roles.
const COMPARED: [KvProperty; 11] = [
    KvProperty::Weights,
    KvProperty::ModelPath,
    KvProperty::Revision,
    KvProperty::ModelOverrides,
    KvProperty::DataType,
    KvProperty::Quantization,
    KvProperty::KvCacheType,
    KvProperty::BlockSize,
    KvProperty::HashAlgorithm,
    KvProperty::TransferBackend,
    KvProperty::ModelFiles,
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
    /// This property of the weights is known for only one of the engines.
    OneSided(KvProperty),
    /// The engines get the model's files from different places.
    Origin,
    /// The engines have loaded the adapter of this name from different paths.
    Adapter(&'a str),
}

/// The facts about an engine that decide which engines it may pair with. The default says that
/// nothing is known.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct PairProfile {
    settings: PairSettings,
    /// Maps the name of each loaded adapter to its path.
    adapter_paths: BTreeMap<String, String>,
}

/// The facts that change only when an engine restarts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct PairSettings {
    /// `None` unless the engine is vLLM or SGLang.
    software: Option<EngineKind>,
    connectors: Vec<Connector>,
    has_label: bool,
    /// The [`normalized`] values of [`COMPARED`].
    values: [Option<String>; COMPARED.len()],
}

impl PairProfile {
    /// Creates the profile of an engine. `property` returns a property's value if it is known.
    #[must_use]
    pub fn new<'a>(
        software: EngineKind,
        connectors: Vec<Connector>,
        property: impl Fn(KvProperty) -> Option<&'a str>,
    ) -> Self {
        let has_label = property(KvProperty::Weights).is_some();
        let path = property(KvProperty::ModelPath);
        let is_folder = path.is_some_and(|path| path.starts_with('/'));
        // A long path is stored as a digest, which has no slash.
        let is_repository = path.is_some_and(|path| !is_folder && path.contains('/'));
        // SGLang reports all its flags along with its version.
        let shows_all_flags =
            software == EngineKind::Sglang && property(KvProperty::EngineVersion).is_some();
        let value = |name: KvProperty| {
            let known = match (name, property(name)) {
                // All partners have the same label or repository, which stands for the files.
                (KvProperty::ModelFiles, _) if has_label || is_repository => None,
                // A folder that is on no volume is part of the image.
                (KvProperty::ModelFiles, None) if is_folder => property(KvProperty::Image),
                (KvProperty::ModelOverrides | KvProperty::Quantization, None) => {
                    shows_all_flags.then_some(KvIdentity::DEFAULT)
                }
                (_, known) => known,
            };
            normalized(name, known?).map(str::to_owned)
        };
        let is_known = matches!(software, EngineKind::Vllm | EngineKind::Sglang);
        let settings = PairSettings {
            software: is_known.then_some(software),
            connectors,
            has_label,
            values: COMPARED.map(value),
        };
        Self {
            settings,
            adapter_paths: BTreeMap::new(),
        }
    }

    /// Creates the profile of a worker's engine, without its adapters.
    #[must_use]
    pub fn from_worker(worker: &WorkerDefinition) -> Self {
        Self::new(worker.spec.engine, worker.connectors(), |property| {
            worker.transfer.property(property)
        })
    }

    /// Sets the path of each adapter that the engine has loaded, by the adapter's name.
    pub fn set_adapter_paths(&mut self, paths: &BTreeMap<String, String>) {
        let plain = |(name, path): (&String, &String)| {
            (name.clone(), path.trim_end_matches('/').to_owned())
        };
        self.adapter_paths = paths.iter().map(plain).collect();
    }

    /// Returns the first known difference that keeps this engine from pairing with `other`.
    #[must_use]
    pub fn conflict<'a>(&'a self, other: &'a Self) -> Option<PairConflict<'a>> {
        self.settings.conflict(&other.settings).or_else(|| {
            let (name, _) = self.adapter_paths.iter().find(|(name, own)| {
                let others = other.adapter_paths.get(*name);
                others.is_some_and(|others| others != *own)
            })?;
            Some(PairConflict::Adapter(name))
        })
    }

    /// Returns true if the engine is known to have loaded its model from another path than `path`.
    #[must_use]
    pub fn has_other_path(&self, path: &str) -> bool {
        // An identity stores a long path as a digest.
        let mut identity = KvIdentity::default();
        identity.set(KvProperty::ModelPath, path);
        let other = Self::new(EngineKind::Other, Vec::new(), |name| identity.get(name));
        let mut values = self.settings.values.iter().zip(&other.settings.values);
        values.any(|(own, others)| own.is_some() && others.is_some() && own != others)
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
        // Different labels conflict first, so any that are left are equal.
        let have_labels = self.has_label && other.has_label;
        let values = self.values.iter().zip(&other.values);
        for (property, (own, others)) in COMPARED.into_iter().zip(values) {
            match (own.as_deref(), others.as_deref()) {
                _ if own == others => {}
                (Some(KvIdentity::UNREADABLE), _) | (_, Some(KvIdentity::UNREADABLE))
                    if have_labels => {}
                (Some(KvIdentity::UNREADABLE), _) | (_, Some(KvIdentity::UNREADABLE)) => {
                    return Some(PairConflict::OneSided(property));
                }
                (Some(own), Some(other)) if differ(property, own, other, connector) => {
                    return Some(match property {
                        KvProperty::ModelFiles => PairConflict::Origin,
                        _ => PairConflict::Property {
                            property,
                            own,
                            other,
                        },
                    });
                }
                (Some(value), None) | (None, Some(value))
                    if !have_labels && selects_weights(property, value) =>
                {
                    return Some(PairConflict::OneSided(property));
                }
                _ => {}
            }
        }
        None
    }
}

/// Returns one spelling for all values that mean the same; `None` if the value leaves it open what
/// the engine chooses.
fn normalized(property: KvProperty, value: &str) -> Option<&str> {
    match (property, value) {
        (KvProperty::Quantization, "none") => Some(KvIdentity::DEFAULT),
        // The operator may choose any word as a label. The other two change nothing by default.
        (KvProperty::Weights | KvProperty::ModelOverrides | KvProperty::Quantization, _) => {
            Some(value)
        }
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

/// Returns true if a [`normalized`] value shows a choice of weights, which an engine without a
/// value cannot be assumed to share.
fn selects_weights(property: KvProperty, value: &str) -> bool {
    match property {
        KvProperty::Weights
        | KvProperty::Revision
        | KvProperty::DataType
        | KvProperty::ModelFiles => true,
        KvProperty::ModelOverrides | KvProperty::Quantization => value != KvIdentity::DEFAULT,
        _ => false,
    }
}

/// Returns true if two [`normalized`] values are known to mean different things, which the
/// connector cannot bridge.
fn differ(property: KvProperty, own: &str, other: &str, connector: Option<Connector>) -> bool {
    match (property, own, other) {
        // The cache then has the model's data type, which is never a quantized one.
        (KvProperty::KvCacheType, "auto", named) | (KvProperty::KvCacheType, named, "auto") => {
            !matches!(named, "bfloat16" | "float16")
        }
        // NIXL converts between block sizes.
        (KvProperty::BlockSize, ..) => {
            matches!(connector, Some(Connector::Offloading | Connector::Sglang))
        }
        // Only the `OffloadingConnector` identifies blocks by hash; the others identify them by
        // request.
        (KvProperty::HashAlgorithm, ..) => connector == Some(Connector::Offloading),
        _ => true,
    }
}

/// Which engines of one model may form a pair, if they are in the same P/D group.
///
/// Engines are sorted into numbered *classes*, so that a scheduler compares classes and not
/// engines. A fleet normally has one class, and a few during a rollout.
#[derive(Debug)]
pub struct Pairing {
    classes: Vec<PairProfile>,
    /// Each engine's position in `classes`.
    class_numbers: Vec<usize>,
}

impl Default for Pairing {
    fn default() -> Self {
        Self::new(&[])
    }
}

impl Pairing {
    /// The class of an engine about which nothing is known.
    pub const UNKNOWN_CLASS: usize = 0;

    /// Sorts the engines with these profiles into classes. O(engines + their adapters).
    #[must_use]
    pub fn new(profiles: &[&PairProfile]) -> Self {
        // Only an adapter with several paths separates engines, so the others need no class.
        let mut first_paths = HashMap::new();
        let mut disputed = HashSet::new();
        for (name, path) in profiles.iter().flat_map(|profile| &profile.adapter_paths) {
            if *first_paths.entry(name).or_insert(path) != path {
                disputed.insert(name);
            }
        }
        let mut pairing = Self {
            classes: vec![PairProfile::default()],
            class_numbers: Vec::new(),
        };
        let mut numbers = HashMap::new();
        for profile in profiles {
            let mut paths: Vec<_> = profile.adapter_paths.iter().collect();
            paths.retain(|(name, _)| disputed.contains(name));
            let class = numbers.entry((&profile.settings, paths));
            let number = class.or_insert_with_key(|(settings, paths)| {
                let owned = |&(name, path): &(&String, &String)| (name.clone(), path.clone());
                pairing.classes.push(PairProfile {
                    settings: PairSettings::clone(settings),
                    adapter_paths: paths.iter().map(owned).collect(),
                });
                pairing.classes.len() - 1
            });
            pairing.class_numbers.push(*number);
        }
        pairing
    }

    /// Returns the class of the engine at this position.
    ///
    /// # Panics
    /// Panics if there is no such engine.
    #[must_use]
    pub fn class(&self, position: usize) -> usize {
        self.class_numbers[position]
    }

    /// Returns why the engines of two classes may not form a pair.
    pub(super) fn conflict(&self, one: usize, other: usize) -> Option<PairConflict<'_>> {
        self.classes[one].conflict(&self.classes[other])
    }

    /// Returns true if engines of these two classes may form a pair.
    ///
    /// # Panics
    /// Panics if there is no such class.
    #[must_use]
    pub fn allows(&self, one: usize, other: usize) -> bool {
        self.conflict(one, other).is_none()
    }
}

#[cfg(test)]
#[path = "pairing_test.rs"]
mod tests;
