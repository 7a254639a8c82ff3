//! The engines that may serve a request.

use kvindex_core::internal::EngineRole;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::engine_set::{EngineId, EngineSet};
use crate::matches::Matches;
use crate::pulls::HostPrefixes;

/// The engines that may serve one request, and how much of its prompt each has cached.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Offer {
    /// The engines. Many requests share this value.
    pub candidates: Arc<Candidates>,
    /// The candidates that this request must not use.
    pub excluded: EngineSet,
    /// The matches reported by the index. They may include engines that are not candidates.
    pub matches: Matches,
    /// The engines whose caches may be missing from `matches`, such as those without KV events. For
    /// these, the scheduler also assumes that the prompts it sent there are cached.
    pub unseen_caches: EngineSet,
    /// The prefixes on the engines' host tiers, which the chosen engine could pull (fetch) instead
    /// of computing them. They may be on engines that are not candidates.
    pub host_prefixes: HostPrefixes,
}

impl Offer {
    /// Creates an offer of all `candidates`, with no matches.
    #[must_use]
    pub fn new(candidates: Arc<Candidates>) -> Self {
        Self {
            candidates,
            excluded: EngineSet::default(),
            matches: Matches::default(),
            unseen_caches: EngineSet::default(),
            host_prefixes: HostPrefixes::default(),
        }
    }

    /// Sets the candidates that this request must not use, such as one that has just failed it.
    #[must_use]
    pub fn with_excluded(mut self, engines: EngineSet) -> Self {
        self.excluded = engines;
        self
    }

    /// Sets how much of the prompt each engine has cached.
    #[must_use]
    pub fn with_matches(mut self, matches: Matches) -> Self {
        self.matches = matches;
        self
    }

    /// Sets the engines whose caches the index cannot see. Prompts sent to them count as cached
    /// even without a match.
    #[must_use]
    pub fn with_unseen_caches(mut self, engines: EngineSet) -> Self {
        self.unseen_caches = engines;
        self
    }

    /// Sets how much of the prompt each engine has on its host tier (CPU memory). Call this only if
    /// you can carry out a pull: without these lengths, the scheduler plans no pull. A request with
    /// a LoRA adapter never pulls.
    #[must_use]
    pub fn with_host_prefixes(mut self, prefixes: HostPrefixes) -> Self {
        self.host_prefixes = prefixes;
        self
    }
}

/// An engine that may serve requests.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Candidate {
    /// The engine.
    pub engine: EngineId,
    /// The engine's role. A decode engine whose group has no prefill engine serves whole requests.
    pub role: EngineRole,
    /// The engine's P/D group. All engines without a group form one group.
    pub group: Option<Arc<str>>,
}

impl Candidate {
    /// Creates a candidate with the aggregate role: the engine does both prefill and decode.
    #[must_use]
    pub fn new(engine: EngineId) -> Self {
        Self {
            engine,
            role: EngineRole::Aggregate,
            group: None,
        }
    }

    /// Sets the part of a request that the engine handles.
    #[must_use]
    pub fn with_role(mut self, role: EngineRole) -> Self {
        self.role = role;
        self
    }

    /// Sets the P/D group. Both engines of a pair are in one group.
    #[must_use]
    pub fn with_group(mut self, group: impl Into<Option<Arc<str>>>) -> Self {
        self.group = group.into();
        self
    }
}

/// A set of candidates, sorted by role and group.
///
/// Building the set takes O(engines × log groups), so reuse it until the fleet changes. If an
/// engine is listed twice, its first entry wins. Encoders are left out.
///
/// ```
/// use kvindex_scheduler::{Candidate, Candidates, EngineId, EngineRole};
///
/// let engines = [
///     Candidate::new(EngineId(0)).with_role(EngineRole::Prefill),
///     Candidate::new(EngineId(1)).with_role(EngineRole::Decode),
/// ];
/// let pair: Candidates = engines.into_iter().collect();
/// assert!(pair.prefill_engines().contains(EngineId(0)));
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Candidates {
    all: EngineSet,
    pub(crate) prefill: EngineSet,
    pub(crate) decode: EngineSet,
    /// The engines of each group, in the order of the groups' names.
    pub(crate) groups: Vec<Vec<EngineId>>,
    /// Each engine's position in `groups`, indexed by `EngineId`.
    group_numbers: Vec<u32>,
}

impl Candidates {
    /// Returns all engines.
    #[must_use]
    pub fn engines(&self) -> &EngineSet {
        &self.all
    }

    /// Returns the engines with the role [`EngineRole::Prefill`].
    #[must_use]
    pub fn prefill_engines(&self) -> &EngineSet {
        &self.prefill
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        let sets = self.all.heap_bytes() + self.prefill.heap_bytes() + self.decode.heap_bytes();
        let groups = self.groups.len() * size_of::<Vec<EngineId>>();
        sets + groups + (self.all.len() + self.group_numbers.len()) * size_of::<u32>()
    }

    /// Returns the engines of a candidate's group.
    pub(crate) fn group_members(&self, engine: EngineId) -> &[EngineId] {
        &self.groups[self.group_number(engine)]
    }

    pub(crate) fn group_number(&self, engine: EngineId) -> usize {
        self.group_numbers[engine.index()] as usize
    }
}

impl FromIterator<Candidate> for Candidates {
    fn from_iter<I: IntoIterator<Item = Candidate>>(listed: I) -> Self {
        let mut candidates = Self::default();
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for Candidate {
            engine,
            role,
            group,
        } in listed
        {
            if candidates.all.contains(engine) {
                continue;
            }
            match role {
                EngineRole::Aggregate => {}
                EngineRole::Prefill => candidates.prefill.insert(engine),
                EngineRole::Decode => candidates.decode.insert(engine),
                EngineRole::Encode => continue,
            }
            candidates.all.insert(engine);
            groups.entry(group).or_default().push(engine);
        }
        candidates.groups = groups.into_values().collect();
        let highest = candidates.all.iter().last();
        candidates.group_numbers = vec![0; highest.map_or(0, |engine| engine.index() + 1)];
        for (group, number) in candidates.groups.iter().zip(0..) {
            for engine in group {
                candidates.group_numbers[engine.index()] = number;
            }
        }
        candidates
    }
}
