//! The engines that may serve a request.

use kvindex_core::internal::EngineRole;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::engine_set::{EngineId, EngineSet};
use crate::matches::Matches;
use crate::pulls::HostPrefixes;

/// The engines that may serve one request, and how much of its prompt each has cached.
#[derive(Debug, Clone, Default)]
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
    /// of computing them. They may be on engines that are not candidates. Set them only if you can
    /// carry out a pull. A request with a LoRA adapter never pulls.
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
}

/// An engine that may serve requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// The engine.
    pub engine: EngineId,
    /// The engine's role. A decode engine without a prefill engine to pair with serves whole
    /// requests.
    pub role: EngineRole,
    /// The engine's P/D group. All engines without a group form one group.
    pub group: Option<Arc<str>>,
    /// The number by which [`Candidates::new`] asks which engines of its group this one may pair
    /// with.
    pub class: usize,
}

impl Candidate {
    /// Creates a candidate with the aggregate role: the engine does both prefill and decode.
    #[must_use]
    pub fn new(engine: EngineId) -> Self {
        Self {
            engine,
            role: EngineRole::Aggregate,
            group: None,
            class: 0,
        }
    }
}

/// A set of candidates, sorted by role and group.
///
/// Building the set takes O(engines × log groups), so reuse it until the fleet changes. If an
/// engine is listed twice, its first entry wins. Encoders are left out. In a set that is collected
/// from an iterator, all prefill and decode engines of a group may pair; [`Candidates::new`]
/// restricts that.
///
/// ```
/// use kvindex_scheduler::{Candidate, Candidates, EngineId, EngineRole};
///
/// let engines = [
///     Candidate { role: EngineRole::Prefill, ..Candidate::new(EngineId(0)) },
///     Candidate { role: EngineRole::Decode, ..Candidate::new(EngineId(1)) },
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
    cohorts: Vec<Cohort>,
    /// Each engine's position in `cohorts`, indexed by `EngineId`.
    cohort_numbers: Vec<u32>,
}

/// The engines with the same group, role and class.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Cohort {
    members: Vec<EngineId>,
    /// The positions of the cohorts whose engines may pair with these.
    partners: Vec<usize>,
}

impl Candidates {
    /// Creates a set in which a prefill and a decode engine of one group may pair only if
    /// `may_pair` returns true for their [classes](Candidate::class), in that order. The relation
    /// need not be transitive. `may_pair` is called once for each two such classes of a group.
    #[must_use]
    pub fn new(
        listed: impl IntoIterator<Item = Candidate>,
        may_pair: impl Fn(usize, usize) -> bool,
    ) -> Self {
        let mut candidates = Self::default();
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for mut candidate in listed {
            let engine = candidate.engine;
            if candidates.all.contains(engine) {
                continue;
            }
            match candidate.role {
                EngineRole::Aggregate => {}
                EngineRole::Prefill => candidates.prefill.insert(engine),
                EngineRole::Decode => candidates.decode.insert(engine),
                EngineRole::Encode => continue,
            }
            candidates.all.insert(engine);
            let group = candidate.group.take();
            groups.entry(group).or_default().push(candidate);
        }
        let highest = candidates.all.iter().last();
        candidates.cohort_numbers = vec![0; highest.map_or(0, |engine| engine.index() + 1)];
        for members in groups.into_values() {
            candidates.add_group(&members, &may_pair);
        }
        candidates
    }

    fn add_group(&mut self, members: &[Candidate], may_pair: &dyn Fn(usize, usize) -> bool) {
        let engines = members.iter().map(|member| member.engine);
        self.groups.push(engines.collect());
        self.add_cohorts(members, EngineRole::Aggregate);
        let prefills = self.add_cohorts(members, EngineRole::Prefill);
        let decodes = self.add_cohorts(members, EngineRole::Decode);
        for (&prefill_class, &prefill) in &prefills {
            for (&decode_class, &decode) in &decodes {
                if may_pair(prefill_class, decode_class) {
                    self.cohorts[prefill].partners.push(decode);
                    self.cohorts[decode].partners.push(prefill);
                }
            }
        }
    }

    /// Adds the `members` with this role to new cohorts. Returns the cohort of each class.
    fn add_cohorts(&mut self, members: &[Candidate], role: EngineRole) -> BTreeMap<usize, usize> {
        let mut numbers = BTreeMap::new();
        for member in members.iter().filter(|member| member.role == role) {
            let next = self.cohorts.len();
            let number = *numbers.entry(member.class).or_insert(next);
            if number == next {
                self.cohorts.push(Cohort {
                    members: Vec::new(),
                    partners: Vec::new(),
                });
            }
            self.cohorts[number].members.push(member.engine);
            self.cohort_numbers[member.engine.index()] = number as u32;
        }
        numbers
    }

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

    /// Returns the `engines` that may pair with one of `partners`. O(engines + partners).
    ///
    /// # Panics
    /// May panic if one of the engines is no candidate.
    #[must_use]
    pub fn with_partner(&self, engines: &EngineSet, partners: &EngineSet) -> EngineSet {
        if engines.is_empty() || partners.is_empty() {
            return EngineSet::default();
        }
        let mut is_present = vec![false; self.cohorts.len()];
        for partner in partners.iter() {
            is_present[self.cohort_number(partner)] = true;
        }
        let has_partner: Vec<bool> = self
            .cohorts
            .iter()
            .map(|cohort| cohort.partners.iter().any(|partner| is_present[*partner]))
            .collect();
        engines
            .iter()
            .filter(|engine| has_partner[self.cohort_number(*engine)])
            .collect()
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        let sets = self.all.heap_bytes() + self.prefill.heap_bytes() + self.decode.heap_bytes();
        let groups = self.groups.len() * size_of::<Vec<EngineId>>();
        let cohort_bytes =
            |cohort: &Cohort| size_of::<Cohort>() + size_of_val(&cohort.partners[..]);
        let cohorts: usize = self.cohorts.iter().map(cohort_bytes).sum();
        // Each engine is in one group and in one cohort.
        let numbers = 2 * self.all.len() + self.cohort_numbers.len();
        sets + groups + cohorts + numbers * size_of::<u32>()
    }

    /// Returns true if two candidates may form a pair.
    pub(crate) fn may_pair(&self, one: EngineId, other: EngineId) -> bool {
        self.cohort(one)
            .partners
            .contains(&self.cohort_number(other))
    }

    /// Returns the engines that a candidate may pair with.
    pub(crate) fn partners(&self, engine: EngineId) -> impl Iterator<Item = EngineId> + '_ {
        let cohorts = self.cohort(engine).partners.iter();
        cohorts.flat_map(|number| self.cohorts[*number].members.iter().copied())
    }

    /// Returns the engines with the same group, role and class as a candidate, including it.
    pub(crate) fn cohort_members(&self, engine: EngineId) -> &[EngineId] {
        &self.cohort(engine).members
    }

    fn cohort(&self, engine: EngineId) -> &Cohort {
        &self.cohorts[self.cohort_number(engine)]
    }

    fn cohort_number(&self, engine: EngineId) -> usize {
        self.cohort_numbers[engine.index()] as usize
    }
}

impl FromIterator<Candidate> for Candidates {
    fn from_iter<I: IntoIterator<Item = Candidate>>(listed: I) -> Self {
        Self::new(listed, |_, _| true)
    }
}
