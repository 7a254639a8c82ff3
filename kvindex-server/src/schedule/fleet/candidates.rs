//! A caller's candidate engines: as names, which are sent between nodes, and resolved to the
//! scheduler's engine ids.

use kvindex_proto::v1;
use kvindex_scheduler::{Candidate, Candidates, EngineId, EngineRole, EngineSet};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::fmt;
use std::sync::Arc;

use super::other_engines::OtherEngine;
use super::roster::Roster;
use crate::schedule::messages::{CandidateError, EngineName};

/// Identifies a [`CandidateList`]. It is a cryptographic hash of the content, so no caller can
/// replace another's list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct ListId([u8; ListId::BYTES]);

impl ListId {
    const BYTES: usize = 16;

    /// Parses an id from its `Display` form.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        if text.len() != 2 * Self::BYTES {
            return None;
        }
        let number = u128::from_str_radix(text, 16).ok()?;
        Some(Self(number.to_be_bytes()))
    }
}

impl fmt::Display for ListId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

/// The `candidates` of a call.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct CandidateList(Vec<ListedSet>);

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct ListedSet {
    /// All names concatenated, so that cloning them takes only two allocations.
    text: String,
    /// The length of each name in bytes.
    lengths: Vec<usize>,
    dp_rank: Option<u32>,
    role: Option<EngineRole>,
    group: Option<Arc<str>>,
}

impl ListedSet {
    fn names(&self) -> impl Iterator<Item = &str> {
        let mut rest = self.text.as_str();
        self.lengths.iter().map_while(move |length| {
            let (name, after) = rest.split_at_checked(*length)?;
            rest = after;
            Some(name)
        })
    }
}

impl CandidateList {
    pub(crate) fn new(sets: &[v1::CandidateSet]) -> Self {
        let convert = |set: &v1::CandidateSet| ListedSet {
            text: set.names.concat(),
            lengths: set.names.iter().map(String::len).collect(),
            dp_rank: set.dp_rank,
            role: set
                .role
                .as_deref()
                .map(|role| EngineRole::from_label(Some(role))),
            group: set.pd_group.as_deref().map(Arc::from),
        };
        Self(sets.iter().map(convert).collect())
    }

    pub(crate) fn id(&self) -> ListId {
        // Writing into memory does not fail.
        let encoded = rmp_serde::to_vec(self).unwrap_or_default();
        let digest = Sha256::digest(encoded);
        ListId(std::array::from_fn(|at| digest[at]))
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        let bytes = |set: &ListedSet| {
            let group = set.group.as_deref().map_or(0, str::len);
            size_of::<ListedSet>() + set.text.len() + size_of_val(&set.lengths[..]) + group
        };
        self.0.iter().map(bytes).sum()
    }

    /// Resolves the names to engines. `number_others` is called with the names that match no
    /// worker, if there are any, and returns an engine for each. O(names).
    pub(crate) fn resolve(
        &self,
        roster: &Roster,
        number_others: impl FnOnce(&[EngineName]) -> Result<Vec<Arc<OtherEngine>>, CandidateError>,
    ) -> Result<ResolvedSet, CandidateError> {
        let mut candidates = Vec::new();
        let mut seen = EngineSet::default();
        let mut positions = Vec::new();
        let mut other_names = Vec::new();
        let mut other_positions = Vec::new();
        for set in &self.0 {
            for name in set.names() {
                let Some(ranks) = NamedRanks::find(roster, name, set.dp_rank) else {
                    other_names.push(EngineName {
                        name: name.to_owned(),
                        dp_rank: set.dp_rank.unwrap_or(0),
                    });
                    other_positions.push((positions.len(), set));
                    positions.push(None);
                    continue;
                };
                for engine in ranks.engines().iter().filter_map(|id| roster.get(*id)) {
                    if !seen.contains(engine.id) {
                        seen.insert(engine.id);
                        candidates.push(engine.candidate(set.role, set.group.as_ref()));
                    }
                }
                positions.push(Some(ranks));
            }
        }
        let others = if other_names.is_empty() {
            Vec::new()
        } else {
            number_others(&other_names)?
        };
        for (other, (position, set)) in others.iter().zip(other_positions) {
            positions[position] = Some(NamedRanks::One(other.id));
            if !seen.contains(other.id) {
                seen.insert(other.id);
                candidates.push(Candidate {
                    role: set.role.unwrap_or_default(),
                    group: set.group.clone(),
                    ..Candidate::new(other.id)
                });
            }
        }
        Ok(ResolvedSet {
            version: roster.version,
            positions: positions.into_iter().flatten().collect(),
            others: others.into(),
            ..ResolvedSet::from_candidates(roster, candidates)
        })
    }
}

/// The engines that one name resolves to.
#[derive(Debug)]
enum NamedRanks {
    One(EngineId),
    Several(Arc<[EngineId]>),
}

impl NamedRanks {
    /// Resolves a name. Returns `None` if it matches no worker, or the worker lacks the rank.
    fn find(roster: &Roster, name: &str, dp_rank: Option<u32>) -> Option<Self> {
        if dp_rank.is_none() {
            return Some(match roster.all_ranks(name)? {
                ranks if ranks.len() == 1 => Self::One(ranks[0]),
                ranks => Self::Several(Arc::clone(ranks)),
            });
        }
        // Several workers may share an address.
        let mut engines = roster.named(name, dp_rank).map(|engine| engine.id);
        let first = engines.next()?;
        Some(match engines.next() {
            None => Self::One(first),
            Some(second) => Self::Several([first, second].into_iter().chain(engines).collect()),
        })
    }

    fn engines(&self) -> &[EngineId] {
        match self {
            Self::One(engine) => std::slice::from_ref(engine),
            Self::Several(engines) => engines,
        }
    }
}

/// The engines of a [`CandidateList`], resolved against one version of the `Roster`,
/// the model's list of engines.
#[derive(Debug, Default)]
pub(crate) struct ResolvedSet {
    pub(crate) version: u64,
    pub(crate) candidates: Arc<Candidates>,
    /// The candidates that are not registered workers. Holding these references prevents reuse of
    /// their ids.
    pub(crate) others: Arc<[Arc<OtherEngine>]>,
    decode: EngineSet,
    /// The engines of each name, in list order.
    positions: Vec<NamedRanks>,
}

impl ResolvedSet {
    /// Creates a set without a list of names, so a caller cannot exclude engines by their position
    /// in such a list. `candidates` must not contain duplicates.
    pub(crate) fn from_candidates(roster: &Roster, candidates: Vec<Candidate>) -> Self {
        let decoding = candidates
            .iter()
            .filter(|candidate| candidate.role == EngineRole::Decode);
        Self {
            decode: decoding.map(|candidate| candidate.engine).collect(),
            candidates: Arc::new(roster.with_pairs(candidates)),
            ..Self::default()
        }
    }

    pub(crate) fn with_role(&self, role: EngineRole) -> EngineSet {
        let prefill = self.candidates.prefill_engines();
        match role {
            EngineRole::Prefill => prefill.clone(),
            EngineRole::Decode => self.decode.clone(),
            EngineRole::Encode => EngineSet::default(),
            EngineRole::Aggregate => self
                .candidates
                .engines()
                .difference(&prefill.union(&self.decode)),
        }
    }

    /// Returns the engines of the names at these positions.
    pub(crate) fn engines_at(&self, positions: &[u32]) -> Result<EngineSet, CandidateError> {
        let mut engines = EngineSet::default();
        for &position in positions {
            let Some(ranks) = self.positions.get(position as usize) else {
                let names = self.positions.len();
                return Err(CandidateError::NoSuchPosition { position, names });
            };
            engines.extend(ranks.engines().iter().copied());
        }
        Ok(engines)
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        kvindex_scheduler::internal::candidates_heap_bytes(&self.candidates)
            + size_of_val(&self.positions[..])
            + size_of_val(&*self.others)
    }
}
