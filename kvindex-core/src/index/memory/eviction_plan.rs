//! Selects the blocks to evict. The selection depends only on the index's content, so replicas and restored snapshots
//! select the same blocks:
//!
//! - The caller decides how many entries each tenant loses, see [`memory::fairness`](crate::index::memory::fairness).
//! - Within a tenant, blocks without a known position go first, because only queries by engine hash can find them. The
//!   others follow in the order of [`memory::eviction_order`](crate::index::memory::eviction_order); all owners of the
//!   tenant lose a block together.
//! - A block that is hashed by content only is evicted with the last of its positions.

use std::cmp::Reverse;
use std::ops::Range;
use std::sync::Arc;

use crate::hash::{EngineBlockHash, SequenceHash};
use crate::ids::{StreamId, WorkerId};
use crate::index::IndexReader;
use crate::index::memory::eviction_order::{RunRange, eviction_order};
use crate::index::memory::fairness::EvictionBudget;
use crate::index::tree::owner_set::OwnerSlot;
use crate::index::tree::{NamespaceId, Position, Run};
use crate::index::workers::Owner;
use crate::index::workers::owner_state::{Map, Set};
use crate::worker::{Namespace, WorkerSpec};

/// A block to evict. Sorting puts each block before its prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Victim {
    /// [`Cut::rank`] of its run; 0 for a block without a position.
    rank: u32,
    offset: Reverse<u32>,
    block: EngineBlockHash,
}

/// The selected end of a run.
#[derive(Debug, Clone, Copy)]
struct Cut {
    /// Offset of the first selected block.
    offset: u32,
    /// Position of that block's range in the order of eviction, from 1.
    rank: u32,
}

impl Cut {
    fn victim(self, offset: u32, block: EngineBlockHash) -> Victim {
        Victim { rank: self.rank, offset: Reverse(offset), block }
    }
}

/// Tenant of a slot that is not in use, or whose tenant loses nothing.
const NONE: u32 = u32::MAX;

/// Selection of blocks to evict. Tenants are numbered in the order of their names.
pub(crate) struct EvictionPlan<'a> {
    reader: IndexReader<'a>,
    /// Names of the tenants, sorted.
    tenants: Vec<&'a str>,
    /// Number of entries that each tenant still has to lose.
    left: Vec<usize>,
    /// Tenant number of each slot, or [`NONE`].
    tenant_of: Vec<u32>,
    /// By run and tenant, the blocks that the tenant's owners lose.
    cuts: Map<(u32, u32), Cut>,
    /// Blocks to evict, by owner slot.
    victims: Vec<Vec<Victim>>,
    /// For owners with content hashes, the engine hash at each position that is not selected yet.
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
        let victims = vec![Vec::new(); registry.slot_count()];
        Self { reader, tenants, left, tenant_of, cuts: Map::default(), victims, contents: Map::default() }
    }

    /// Returns the blocks to evict by owner, each one before its prefix. So a partly applied plan leaves an owner's
    /// blocks connected too.
    pub(crate) fn victims(mut self) -> Vec<(OwnerSlot, Vec<EngineBlockHash>)> {
        if self.left.iter().any(|left| *left > 0) {
            self.take_without_position();
            self.take_runs();
            self.collect_private();
            self.collect_shared();
        }
        let by_owner = (0u32..).map(OwnerSlot).zip(self.victims).filter(|(_, victims)| !victims.is_empty());
        let leaves_first = |(slot, mut victims): (OwnerSlot, Vec<Victim>)| {
            victims.sort_unstable();
            (slot, victims.into_iter().map(|victim| victim.block).collect())
        };
        by_owner.map(leaves_first).collect()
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
            let victim = |block| Victim { rank: 0, offset: Reverse(0), block };
            self.victims[slot.index()].extend(without_position.into_iter().map(victim));
        }
    }

    /// Selects blocks of runs, in the order of eviction.
    fn take_runs(&mut self) {
        let loses_entries = |namespace: Option<&Namespace>| {
            let tenant = namespace.and_then(|namespace| self.tenants.binary_search(&&*namespace.tenant).ok());
            tenant.is_some_and(|tenant| self.left[tenant] > 0)
        };
        let selected: Vec<bool> = self.reader.namespaces().by_number().map(loses_entries).collect();
        let order = eviction_order(self.reader, |id| selected.get(id.0 as usize) == Some(&true));
        for (rank, range) in (1..).zip(&order) {
            if self.left.iter().all(|left| *left == 0) {
                return;
            }
            self.take_range(range, rank);
        }
    }

    /// Selects blocks of a range from its end, until its tenants have no entries to lose.
    fn take_range(&mut self, RunRange { run: number, offsets }: &RunRange, rank: u32) {
        let Some(run) = self.reader.tree().run(*number) else { return };
        let segments = run.holders.segments();
        let first = segments.partition_point(|segment| segment.end <= offsets.start);
        let last = segments.partition_point(|segment| segment.end < offsets.end);
        for (i, segment) in segments.iter().enumerate().take(last + 1).skip(first).rev() {
            let start = i.checked_sub(1).and_then(|before| segments.get(before)).map_or(0, |s| s.end);
            let offsets = start.max(offsets.start)..segment.end.min(offsets.end);
            let mut candidates: Vec<(u32, OwnerSlot)> = Vec::new();
            for slot in segment.owners.iter() {
                let Some(tenant) = self.tenant_to_evict(slot) else { continue };
                if self.uses_content_hashes(slot) {
                    self.take_content(tenant, slot, run, rank);
                } else {
                    candidates.push((tenant, slot));
                }
            }
            candidates.sort_unstable();
            for owners in candidates.chunk_by(|a, b| a.0 == b.0) {
                self.take_segment(*number, offsets.clone(), owners, rank);
            }
        }
    }

    /// Selects blocks of a segment from its end, for the owners of one tenant.
    fn take_segment(&mut self, run: u32, range: Range<u32>, owners: &[(u32, OwnerSlot)], rank: u32) {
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
            self.cuts.insert((run, *tenant), Cut { offset: cut, rank });
        }
    }

    /// Selects a run's only block. The content that an owner holds there is evicted if it has no other position left.
    fn take_content(&mut self, tenant: u32, slot: OwnerSlot, run: &Run, rank: u32) {
        let Some(first) = run.blocks.first() else { return };
        let Some(block) = self.contents.remove(&(slot, NamespaceId(run.namespace_id), *first)) else {
            return;
        };
        let content = self.reader.registry().owner(slot).and_then(|owner| owner.blocks.content_of(block));
        let positions = content.map(|content| content.positions.as_slice()).unwrap_or_default();
        if !positions
            .iter()
            .any(|(namespace_id, hash)| self.contents.contains_key(&(slot, *namespace_id, *hash)))
        {
            self.victims[slot.index()].push(Victim { rank, offset: Reverse(0), block });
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
                if let Some(cut) = cut.filter(|cut| at.offset >= cut.offset) {
                    self.victims[slot.index()].push(cut.victim(at.offset, block));
                }
            }
        }
    }

    /// Adds the shared hashes of all blocks selected in runs.
    fn collect_shared(&mut self) {
        let held_blocks = self.reader.held_blocks();
        for ((number, tenant), cut) in &self.cuts {
            let Some(run) = held_blocks.tree.run(*number) else { continue };
            let mut from = cut.offset;
            for segment in run.holders.segments().iter().filter(|segment| segment.end > cut.offset) {
                for slot in segment.owners.iter().filter(|slot| self.tenant_of[slot.index()] == *tenant) {
                    if held_blocks.shared_hashes.is_private(*number, slot) {
                        continue;
                    }
                    let positions = (from..segment.end).map(|offset| Position { run: *number, offset });
                    let blocks = positions
                        .filter_map(|at| Some(cut.victim(at.offset, held_blocks.shared_hashes.hash_at(at)?)));
                    self.victims[slot.index()].extend(blocks);
                }
                from = segment.end;
            }
        }
    }
}
