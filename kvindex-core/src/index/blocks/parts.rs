//! The *parts* of a unit: the [small blocks](crate::hash_unit) that a hit needs in it, besides the
//! last one, whose engine hash names the unit. Prompts that diverge inside a unit share its first
//! parts, so a part can belong to many units.

use std::collections::BTreeSet;
use std::ops::Bound;

use crate::containers::chunked_map::ChunkedMap;
use crate::hash::EngineBlockHash;
use crate::heap::{btree_bytes, vec_bytes};

/// Number of links that [`Parts::free_some`] frees at a time.
const FREED_LINKS: usize = 1024;

/// The parts of the units that one owner holds. The owner need not hold the parts.
#[derive(Debug, Default)]
pub(crate) struct Parts {
    /// Maps each unit to its parts, in the order of the prompt.
    by_unit: ChunkedMap<EngineBlockHash, Box<[EngineBlockHash]>>,
    /// Pairs of a part and one of its units.
    links: BTreeSet<(EngineBlockHash, EngineBlockHash)>,
    /// Memory of the lists in `by_unit`, in bytes.
    list_bytes: usize,
    /// Whether an event has listed an incomplete unit, as those of a drafter do. No further parts are
    /// recorded then.
    pub(super) is_uneven: bool,
}

impl Parts {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_unit.is_empty()
    }

    pub(crate) fn is_uneven(&self) -> bool {
        self.is_uneven
    }

    /// Returns the parts of a unit, in the order of the prompt.
    pub(crate) fn get(&self, unit: EngineBlockHash) -> &[EngineBlockHash] {
        self.by_unit.get(unit).map_or(&[], |parts| parts)
    }

    /// Returns the units that have a part, in ascending order, beginning behind the unit `after`.
    pub(crate) fn units_with(
        &self,
        part: EngineBlockHash,
        after: Option<EngineBlockHash>,
    ) -> impl Iterator<Item = EngineBlockHash> {
        let start = match after {
            Some(unit) => Bound::Excluded((part, unit)),
            None => Bound::Included((part, EngineBlockHash(0))),
        };
        let links = self.links.range((start, Bound::Unbounded));
        links.map_while(move |(linked, unit)| (*linked == part).then_some(*unit))
    }

    /// Returns each unit with its parts.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (EngineBlockHash, &[EngineBlockHash])> {
        self.by_unit.iter().map(|(unit, parts)| (unit, &**parts))
    }

    /// Records the parts of a unit. Returns false and changes nothing if it has parts already.
    pub(super) fn insert(&mut self, unit: EngineBlockHash, parts: &[EngineBlockHash]) -> bool {
        if parts.is_empty() || !self.by_unit.insert(unit, parts.into()) {
            return false;
        }
        self.links.extend(parts.iter().map(|part| (*part, unit)));
        self.list_bytes += vec_bytes::<EngineBlockHash>(parts.len());
        true
    }

    /// Forgets a unit, and returns its parts.
    pub(super) fn remove(&mut self, unit: EngineBlockHash) -> Option<Box<[EngineBlockHash]>> {
        let parts = self.by_unit.remove(unit)?;
        for part in &parts {
            self.links.remove(&(*part, unit));
        }
        self.list_bytes -= vec_bytes::<EngineBlockHash>(parts.len());
        Some(parts)
    }

    /// Frees some memory, so that a discarded owner's parts are freed incrementally. Returns false if
    /// nothing was left.
    pub(super) fn free_some(&mut self) -> bool {
        let links = std::iter::from_fn(|| self.links.pop_last());
        links.take(FREED_LINKS).count() > 0 || self.by_unit.free_some()
    }

    pub(super) fn heap_bytes(&self) -> usize {
        let links = btree_bytes::<(EngineBlockHash, EngineBlockHash), ()>(self.links.len());
        self.by_unit.heap_bytes() + self.list_bytes + links
    }

    /// Returns true if both tables list the same pairs.
    pub(super) fn is_consistent(&self) -> bool {
        let pairs = self
            .iter()
            .flat_map(|(unit, parts)| parts.iter().map(move |part| (*part, unit)));
        pairs.collect::<BTreeSet<_>>() == self.links
    }
}
