//! Selects the blocks to evict. The selection depends only on the index's content, so replicas and restored snapshots
//! select the same blocks:
//!
//! - The caller decides how many entries each tenant loses, see [`memory::fairness`](crate::index::memory::fairness).
//! - Within a tenant, blocks without a known position go first, because only queries by engine hash can find them. Then
//!   follow the runs that no stored event has touched for longest, each from its end; all owners of the tenant lose a
//!   block together.
//! - A block that is hashed by content only is evicted with its most recently touched position.

use std::cmp::Reverse;
use std::sync::Arc;

use crate::hash::{EngineBlockHash, SequenceHash};
use crate::ids::{StreamId, WorkerId};
use crate::index::IndexReader;
use crate::index::memory::fairness::EvictionBudget;
use crate::index::tree::owner_set::OwnerSlot;
use crate::index::tree::{NamespaceId, Position, Run};
use crate::index::workers::Owner;
use crate::index::workers::owner_state::{Map, Set};
use crate::worker::{Namespace, WorkerSpec};

/// Blocks of one owner to be evicted, with their positions.
type Victims = Vec<(Option<Position>, EngineBlockHash)>;

/// Tenant of a slot that is not in use, or whose tenant loses nothing.
const NONE: u32 = u32::MAX;

/// Selection of blocks to evict. Tenants are numbered in the order of their names.
pub(crate) struct EvictionPlan<'a> {
    reader: IndexReader<'a>,
    /// Number of entries that each tenant still has to lose.
    left: Vec<usize>,
    /// Tenant number of each slot, or [`NONE`].
    tenant_of: Vec<u32>,
    /// By run and tenant, the offset from which on the tenant's owners lose the run's blocks.
    cuts: Map<(u32, u32), u32>,
    /// Blocks to evict, by owner slot.
    victims: Vec<Victims>,
    /// For owners with content hashes, the engine hash at each position.
    contents: Map<(OwnerSlot, NamespaceId, SequenceHash), EngineBlockHash>,
}

impl<'a> EvictionPlan<'a> {
    /// Creates a plan that evicts at least `budget` entries of each tenant, as far as the workers selected by `filter`
    /// hold that many.
    pub(crate) fn new(
        reader: IndexReader<'a>,
        budget: &EvictionBudget,
        filter: impl Fn(&WorkerId) -> bool,
    ) -> Self {
        let registry = reader.registry();
        let spec_of = |owner: &Owner| registry.stream(owner.stream).map(|stream| &stream.spec);
        let mut tenants: Vec<&str> = registry.workers().map(|worker| worker.spec.tenant.as_str()).collect();
        tenants.sort_unstable();
        tenants.dedup();
        let number = |spec: &Arc<WorkerSpec>| tenants.binary_search(&spec.tenant.as_str()).ok();
        let (mut held, mut tenant_of) = (vec![0; tenants.len()], vec![NONE; registry.slot_count()]);
        for (slot, owner) in registry.owners() {
            let spec = spec_of(owner).filter(|spec| filter(&spec.id));
            let Some(tenant) = spec.and_then(number) else { continue };
            held[tenant] += owner.blocks.len();
            tenant_of[slot.index()] = tenant as u32;
        }
        let requested = tenants.iter().map(|tenant| budget.get(*tenant).copied().unwrap_or(0));
        let left: Vec<usize> = requested.zip(&held).map(|(requested, held)| requested.min(*held)).collect();
        for tenant in &mut tenant_of {
            if left.get(*tenant as usize).is_none_or(|left| *left == 0) {
                *tenant = NONE;
            }
        }
        let victims = vec![Victims::new(); registry.slot_count()];
        Self { reader, left, tenant_of, cuts: Map::default(), victims, contents: Map::default() }
    }

    /// Returns the blocks to evict by owner, deepest ones first, so that runs shrink from their ends.
    pub(crate) fn victims(mut self) -> Vec<(OwnerSlot, Vec<EngineBlockHash>)> {
        if self.left.iter().any(|left| *left > 0) {
            self.take_without_position();
            self.take_runs();
            self.collect_private();
            self.collect_shared();
        }
        let by_owner = (0u32..).map(OwnerSlot).zip(self.victims).filter(|(_, victims)| !victims.is_empty());
        let deepest_first = |(slot, mut victims): (OwnerSlot, Victims)| {
            victims.sort_unstable_by_key(|victim| Reverse(*victim));
            (slot, victims.into_iter().map(|(_, block)| block).collect())
        };
        by_owner.map(deepest_first).collect()
    }

    /// Returns the slot's tenant if it still has entries to lose.
    fn tenant_to_evict(&self, slot: OwnerSlot) -> Option<u32> {
        let tenant = self.tenant_of.get(slot.index()).copied()?;
        self.left.get(tenant as usize).filter(|left| **left > 0).map(|_| tenant)
    }

    /// Returns true if an owner's engine hashes cover content only.
    fn uses_content_hashes(&self, slot: OwnerSlot) -> bool {
        self.reader.registry().owner(slot).is_some_and(|owner| owner.blocks.content_count() > 0)
    }

    /// Selects blocks without a position, ordered by engine hash, and records the positions of content hashes.
    fn take_without_position(&mut self) {
        let registry = self.reader.registry();
        let mut owners: Vec<(&StreamId, &Owner, OwnerSlot)> = registry
            .owners()
            .filter(|(slot, _)| self.tenant_to_evict(*slot).is_some())
            .filter_map(|(slot, owner)| Some((&registry.stream(owner.stream)?.id, owner, slot)))
            .collect();
        owners.sort_unstable_by_key(|(id, owner, _)| (*id, &owner.tier, owner.group));
        for (_, owner, slot) in owners {
            let mut without_position = Vec::new();
            if owner.blocks.without_position() > 0 {
                let own = owner.blocks.iter_private().filter(|(_, position)| position.is_none());
                without_position.extend(own.map(|(block, _)| block));
            }
            without_position.retain(|block| {
                let content = owner.blocks.content_of(*block);
                let positions = content.map(|content| content.positions.as_slice()).unwrap_or_default();
                self.contents.extend(
                    positions.iter().map(|(namespace_id, hash)| ((slot, *namespace_id, *hash), *block)),
                );
                positions.is_empty()
            });
            without_position.sort_unstable();
            let Some(tenant) = self.tenant_to_evict(slot) else { continue };
            let left = &mut self.left[tenant as usize];
            without_position.truncate(*left);
            *left -= without_position.len();
            self.victims[slot.index()].extend(without_position.into_iter().map(|block| (None, block)));
        }
    }

    /// Selects blocks of runs, least recently touched runs first.
    fn take_runs(&mut self) {
        let reader = self.reader;
        let (tree, ages, namespaces) = (reader.tree(), reader.ages(), reader.namespaces());
        let mut order: Vec<(Reverse<u32>, u32)> =
            tree.runs().map(|(number, _)| (Reverse(ages.age(number)), number)).collect();
        order.sort_unstable();
        let key = |number: u32| -> Option<(Option<&Namespace>, SequenceHash)> {
            let run = tree.run(number)?;
            Some((namespaces.get(NamespaceId(run.namespace_id)), *run.blocks.first()?))
        };
        for same_age in order.chunk_by_mut(|a, b| a.0 == b.0) {
            same_age.sort_by_key(|(_, number)| key(*number));
            for (_, number) in same_age {
                if self.left.iter().all(|left| *left == 0) {
                    return;
                }
                if let Some(run) = tree.run(*number) {
                    self.take_run(*number, run);
                }
            }
        }
    }

    /// Selects blocks of a run from its end, until its tenants have no entries to lose.
    fn take_run(&mut self, number: u32, run: &Run) {
        let segments = run.holders.segments();
        for (i, segment) in segments.iter().enumerate().rev() {
            let start = i.checked_sub(1).and_then(|before| segments.get(before)).map_or(0, |s| s.end);
            let mut candidates: Vec<(u32, OwnerSlot)> = Vec::new();
            for slot in segment.owners.iter() {
                let Some(tenant) = self.tenant_to_evict(slot) else { continue };
                if self.uses_content_hashes(slot) {
                    self.take_content(tenant, slot, run);
                } else {
                    candidates.push((tenant, slot));
                }
            }
            candidates.sort_unstable();
            for owners in candidates.chunk_by(|a, b| a.0 == b.0) {
                self.take_segment(number, start..segment.end, owners);
            }
        }
    }

    /// Selects blocks of a segment from its end, for the owners of one tenant.
    fn take_segment(&mut self, run: u32, range: std::ops::Range<u32>, owners: &[(u32, OwnerSlot)]) {
        let Some((tenant, _)) = owners.first() else { return };
        let registry = self.reader.registry();
        let owners = owners.iter().filter_map(|(_, slot)| registry.owner(*slot));
        let owners: Vec<&Owner> = owners.collect();
        let left = &mut self.left[*tenant as usize];
        let mut cut = range.end;
        if owners.iter().any(|owner| owner.blocks.has_extra_hashes()) {
            while *left > 0 && cut > range.start {
                cut -= 1;
                let at = Position { run, offset: cut };
                let entries: usize = owners.iter().map(|owner| 1 + owner.blocks.extra_hashes(at)).sum();
                *left = left.saturating_sub(entries);
            }
        } else {
            let blocks = left.div_ceil(owners.len()).min((range.end - range.start) as usize);
            *left = left.saturating_sub(blocks * owners.len());
            cut -= blocks as u32;
        }
        if cut < range.end {
            self.cuts.insert((run, *tenant), cut);
        }
    }

    /// Selects the content that an owner holds at a run's only block, unless another position was touched more
    /// recently.
    fn take_content(&mut self, tenant: u32, slot: OwnerSlot, run: &Run) {
        let (registry, tree, ages) = (self.reader.registry(), self.reader.tree(), self.reader.ages());
        let Some(first) = run.blocks.first() else { return };
        let Some(block) = self.contents.get(&(slot, NamespaceId(run.namespace_id), *first)).copied() else {
            return;
        };
        let content = registry.owner(slot).and_then(|owner| owner.blocks.content_of(block));
        let positions = content.map(|content| content.positions.as_slice()).unwrap_or_default();
        let age_at = |(namespace_id, hash): &(NamespaceId, SequenceHash)| {
            tree.head(*namespace_id, *hash).map(|run| ages.age(run))
        };
        let youngest = positions.iter().filter_map(age_at).min();
        if youngest == age_at(&(NamespaceId(run.namespace_id), *first)) {
            for (namespace_id, hash) in positions {
                self.contents.remove(&(slot, *namespace_id, *hash));
            }
            self.victims[slot.index()].push((None, block));
            let left = &mut self.left[tenant as usize];
            *left = left.saturating_sub(1);
        }
    }

    /// Adds the private hashes of all blocks selected in runs.
    fn collect_private(&mut self) {
        let tenants: Set<u32> = self.cuts.keys().map(|(_, tenant)| *tenant).collect();
        for (slot, owner) in self.reader.registry().owners() {
            let tenant = self.tenant_of[slot.index()];
            if !tenants.contains(&tenant) || owner.blocks.private_count() == 0 {
                continue;
            }
            // Most blocks are in the same run as the previous one.
            let mut last = None;
            for (block, at) in
                owner.blocks.iter_private().filter_map(|(block, position)| Some((block, position?)))
            {
                let cut = match last {
                    Some((run, cut)) if run == at.run => cut,
                    _ => self.cuts.get(&(at.run, tenant)).copied(),
                };
                last = Some((at.run, cut));
                if cut.is_some_and(|cut| at.offset >= cut) {
                    self.victims[slot.index()].push((Some(at), block));
                }
            }
        }
    }

    /// Adds the shared hashes of all blocks selected in runs.
    fn collect_shared(&mut self) {
        let held_blocks = self.reader.held_blocks();
        for ((number, tenant), cut) in &self.cuts {
            let Some(run) = held_blocks.tree.run(*number) else { continue };
            let mut from = *cut;
            for segment in run.holders.segments().iter().filter(|segment| segment.end > *cut) {
                for slot in segment.owners.iter().filter(|slot| self.tenant_of[slot.index()] == *tenant) {
                    if held_blocks.shared_hashes.is_private(*number, slot) {
                        continue;
                    }
                    let positions = (from..segment.end).map(|offset| Position { run: *number, offset });
                    let blocks =
                        positions.filter_map(|at| Some((Some(at), held_blocks.shared_hashes.hash_at(at)?)));
                    self.victims[slot.index()].extend(blocks);
                }
                from = segment.end;
            }
        }
    }
}
