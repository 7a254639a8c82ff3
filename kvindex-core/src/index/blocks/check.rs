//! Checks the invariants of [`Blocks`] by recomputing all incrementally maintained state.
//! O(entries).

use super::parts::Parts;
use super::{
    Blocks, OwnerBlocks, UNEVEN_TERM, copies_term, orphan_term, parts_term, unconfirmed_term,
    unplaced_term,
};
use crate::containers::Map;
use crate::index::checksum::RunningSum;
use crate::index::namespaces::increment;
use crate::invariant::BrokenInvariant;
use crate::tree::owner_set::OwnerNumber;

impl Blocks {
    /// Returns an error that describes the first broken invariant. Closed owners, whose blocks were
    /// all dropped, must be removed from the tree before this check.
    pub(crate) fn check(&self) -> Result<(), BrokenInvariant> {
        let in_runs = self.tree.check()?;
        self.hashes.check(&self.tree)?;
        let owners = || {
            self.owners
                .iter()
                .map(|(owner_number, owner)| (OwnerNumber(owner_number), owner))
        };
        let uses =
            owners().flat_map(|(_, owner)| owner.namespaces().map(|id| (owner.uses.worker, id)));
        self.namespaces.check(uses)?;
        let mut held = 0;
        for (owner_number, owner) in owners() {
            held += self.check_owner(owner_number, owner)?;
        }
        let entries: usize = owners().map(|(_, owner)| owner.len()).sum();
        if entries != self.entries {
            return Err(BrokenInvariant(format!(
                "{entries} entries, counted {}",
                self.entries
            )));
        }
        (held == in_runs).then_some(()).ok_or_else(|| {
            BrokenInvariant(format!("owners hold {held} blocks, runs count {in_runs}"))
        })
    }

    /// Checks one owner's invariants. Returns the number of positions that it holds.
    fn check_owner(
        &self,
        owner_number: OwnerNumber,
        owner: &OwnerBlocks,
    ) -> Result<usize, BrokenInvariant> {
        let positions = self.hashes.check_owner(&self.tree, &owner.hashes)?;
        if !owner.orphans.is_consistent()
            || !owner
                .orphans
                .iter()
                .all(|it| owner.hashes.is_unplaced(it.block))
        {
            return Err(BrokenInvariant(format!(
                "{owner_number:?} has an orphan in an inconsistent state"
            )));
        }
        if !owner
            .unconfirmed()
            .all(|block| self.holds(owner_number, block))
        {
            return Err(BrokenInvariant(format!(
                "{owner_number:?} has an unconfirmed block that it does not hold"
            )));
        }
        let is_valid = |parts: &Parts| {
            parts.is_consistent() && parts.iter().all(|(unit, _)| self.holds(owner_number, unit))
        };
        if !owner.parts().is_none_or(is_valid) {
            return Err(BrokenInvariant(format!(
                "{owner_number:?} has parts in an inconsistent state"
            )));
        }
        let mut uses = Map::default();
        let run_namespaces = self
            .tree
            .owner_runs(owner_number)
            .map(|run| self.tree.run(run).namespace());
        for namespace in run_namespaces.chain(owner.orphans.iter().map(|orphan| orphan.namespace)) {
            increment(&mut uses, namespace);
        }
        if uses != owner.uses.counts {
            return Err(BrokenInvariant(format!(
                "{owner_number:?} counts its uses of namespaces wrongly"
            )));
        }
        if self.computed_digest(owner_number, owner) != owner.digest {
            return Err(BrokenInvariant(format!(
                "the running digest of {owner_number:?} is not that of its blocks"
            )));
        }
        Ok(positions)
    }

    fn computed_digest(&self, owner_number: OwnerNumber, owner: &OwnerBlocks) -> RunningSum {
        let ranges = self.ranges(owner_number, |_| true);
        let units = owner.parts().into_iter().flat_map(Parts::iter);
        let is_uneven = owner.parts().is_some_and(Parts::is_uneven);
        ranges
            .map(|(start, blocks)| self.range_term(start, blocks.iter().copied()))
            .chain(owner.hashes.unplaced().map(unplaced_term))
            .chain(owner.unconfirmed().map(unconfirmed_term))
            .chain(units.map(|(unit, parts)| parts_term(unit, parts)))
            .chain(is_uneven.then_some(UNEVEN_TERM))
            .chain(
                owner
                    .hashes
                    .extra_copies()
                    .map(|(block, copies)| copies_term(block, copies)),
            )
            .chain(
                owner
                    .orphans
                    .iter()
                    .map(|orphan| orphan_term(orphan, &self.namespaces)),
            )
            .collect()
    }
}
