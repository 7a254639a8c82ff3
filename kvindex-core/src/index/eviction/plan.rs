//! Selects the blocks to evict. The selection depends only on the index's content, so replicas
//! select the same blocks. However, a replica may have been restored from a snapshot that was
//! exported piece by piece while the index kept changing. Its block ages may then differ from other
//! replicas' by the duration of that export. The rules are:
//!
//! - The caller decides how many entries each tenant loses, and which of its owners lose them.
//! - Within a tenant, blocks without a known position are evicted first, because only queries by
//!   engine hash can find them. The rest follow [`eviction_order`], and each is evicted from all
//!   selected owners together.
//!
//! A new leader plans from the applied state, so it names the same blocks as its predecessor's
//! entries that are still in flight. A block that is already removed is ignored. Only if their ages
//! differ can the two plans name different blocks, which evicts at most one round too many.

use std::cmp::Reverse;
use std::ops::Range;

use super::EvictionBudget;
use crate::containers::{Map, Set};
use crate::hash::EngineBlockHash;
use crate::index::Index;
use crate::index::blocks::Blocks;
use crate::index::workers::stream::{Owner, Stream};
use crate::tree::eviction_order::{EvictedNamespace, eviction_order};
use crate::tree::owner_set::OwnerNumber;
use crate::tree::run::{NamespaceId, Position, RunRange};

/// A block to evict. Sorting puts each block before its prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Victim {
    /// [`Cut::rank`] of the block's run; 0 for a block without a position.
    rank: u32,
    offset: Reverse<u32>,
    block: EngineBlockHash,
}

/// The suffix of a run that is selected for eviction.
#[derive(Debug, Clone, Copy)]
struct Cut {
    /// Offset of the first selected block.
    offset: u32,
    /// 1-based position, in eviction order, of the range that contains the first selected block.
    rank: u32,
}

impl Cut {
    fn victim(self, offset: u32, block: EngineBlockHash) -> Victim {
        Victim {
            rank: self.rank,
            offset: Reverse(offset),
            block,
        }
    }
}

/// An owner that is eligible for eviction.
struct EvictedOwner<'a> {
    stream: &'a Stream,
    owner: &'a Owner,
    tenant: usize,
    victims: Vec<Victim>,
}

/// The blocks to evict from one owner, children before parents.
pub(super) struct OwnerVictims<'a> {
    pub(super) stream: &'a Stream,
    pub(super) owner: &'a Owner,
    pub(super) hashes: Vec<EngineBlockHash>,
}

/// Selection of blocks to evict. Tenants are numbered in the order of their names.
pub(super) struct EvictionPlan<'a> {
    blocks: &'a Blocks,
    /// Number of entries still to evict, indexed by tenant number.
    left: Vec<usize>,
    /// Owners eligible for eviction, ordered by stream id, tier and group.
    owners: Vec<EvictedOwner<'a>>,
    /// Maps each eligible owner to its index in `owners`.
    number_of: Map<OwnerNumber, usize>,
    namespaces: Map<NamespaceId, EvictedNamespace>,
    /// Maps (run, tenant) to the suffix of the run to evict from the tenant's owners.
    cuts: Map<(u32, usize), Cut>,
}

impl<'a> EvictionPlan<'a> {
    pub(super) fn new(
        index: &'a Index,
        budget: &EvictionBudget,
        is_selected: impl Fn(&Stream, &Owner) -> bool,
    ) -> Self {
        let (tenants, left): (Vec<&String>, Vec<usize>) =
            budget.iter().filter(|(_, left)| **left > 0).unzip();
        let mut owners = Vec::new();
        let mut with_holes = Set::default();
        for stream in index
            .workers
            .iter()
            .flat_map(|worker| index.workers.streams_for(worker))
        {
            let Ok(tenant) = tenants.binary_search(&&stream.spec.tenant) else {
                continue;
            };
            if stream.has_holes() {
                with_holes.extend(
                    stream
                        .owners
                        .iter()
                        .flat_map(|it| index.blocks.owner(it.number).namespaces()),
                );
            }
            let selected = stream.owners.iter();
            let selected = selected.filter(|owner| is_selected(stream, owner));
            owners.extend(selected.map(|owner| EvictedOwner {
                stream,
                owner,
                tenant,
                victims: Vec::new(),
            }));
        }
        let namespaces = index.blocks.namespaces().iter();
        let mut namespaces: Vec<_> = namespaces
            .filter(|(_, it)| budget.get(&*it.tenant) > Some(&0))
            .collect();
        namespaces.sort_unstable_by_key(|(_, namespace)| *namespace);
        let evicted = |(rank, (id, _))| {
            (
                id,
                EvictedNamespace {
                    rank,
                    has_holes: with_holes.contains(&id),
                },
            )
        };
        Self {
            blocks: &index.blocks,
            left,
            number_of: owners
                .iter()
                .enumerate()
                .map(|(number, it)| (it.owner.number, number))
                .collect(),
            owners,
            namespaces: namespaces.into_iter().enumerate().map(evicted).collect(),
            cuts: Map::default(),
        }
    }

    /// Returns the blocks to evict from each owner, children before parents, so that even a partly
    /// applied plan leaves an owner's blocks connected.
    pub(super) fn victims(mut self) -> impl Iterator<Item = OwnerVictims<'a>> {
        self.take_unplaced();
        if self.has_entries_left() {
            self.take_runs();
            self.collect_cut_blocks();
        }
        self.owners.into_iter().map(
            |EvictedOwner {
                 stream,
                 owner,
                 mut victims,
                 ..
             }| {
                victims.sort_unstable();
                OwnerVictims {
                    stream,
                    owner,
                    hashes: victims.into_iter().map(|victim| victim.block).collect(),
                }
            },
        )
    }

    fn has_entries_left(&self) -> bool {
        self.left.iter().any(|left| *left > 0)
    }

    /// Selects blocks without a position, ordered by engine hash.
    fn take_unplaced(&mut self) {
        for EvictedOwner {
            owner,
            tenant,
            victims,
            ..
        } in &mut self.owners
        {
            let held = self.blocks.owner(owner.number);
            let mut unplaced: Vec<EngineBlockHash> = held.hashes.unplaced().collect();
            unplaced.sort_unstable();
            unplaced.truncate(self.left[*tenant]);
            self.left[*tenant] -= unplaced.len();
            victims.extend(unplaced.into_iter().map(|block| Victim {
                rank: 0,
                offset: Reverse(0),
                block,
            }));
        }
    }

    /// Selects blocks of runs, in the order of eviction.
    fn take_runs(&mut self) {
        let order = eviction_order(self.blocks.tree(), |id| self.namespaces.get(&id).copied());
        for (rank, range) in (1..).zip(order) {
            if !self.has_entries_left() {
                return;
            }
            self.take_range(range, rank);
        }
    }

    /// Selects blocks from the end of a range until the tenant's eviction target is met.
    fn take_range(&mut self, range: RunRange, rank: u32) {
        let run = self.blocks.tree().run(range.start.run);
        let offsets = range.offsets();
        let segments = run.segments();
        let first = segments.partition_point(|segment| segment.end <= offsets.start);
        let last = segments.partition_point(|segment| segment.end < offsets.end);
        for (i, segment) in segments.iter().enumerate().take(last + 1).skip(first).rev() {
            let start = i.checked_sub(1).map_or(0, |before| segments[before].end);
            let offsets = start.max(offsets.start)..segment.end.min(offsets.end);
            let mut numbers: Vec<usize> = segment
                .owners
                .iter()
                .filter_map(|it| self.number_of.get(&it).copied())
                .collect();
            numbers.sort_unstable();
            // A run belongs to one tenant, so the first owner's tenant is that of all its owners.
            let Some(tenant) = numbers.first().map(|number| self.owners[*number].tenant) else {
                continue;
            };
            let owner_numbers: Vec<_> = numbers
                .iter()
                .map(|number| self.owners[*number].owner.number)
                .collect();
            self.take_segment(range.start.run, offsets, tenant, &owner_numbers, rank);
        }
    }

    /// Selects blocks from the end of a segment, a part of a run in which all blocks have the same
    /// owners.
    fn take_segment(
        &mut self,
        run: u32,
        offsets: Range<u32>,
        tenant: usize,
        owner_numbers: &[OwnerNumber],
        rank: u32,
    ) {
        let owners = || {
            owner_numbers
                .iter()
                .map(|owner_number| &self.blocks.owner(*owner_number).hashes)
        };
        let left = &mut self.left[tenant];
        let mut cut = offsets.end;
        if owners().any(|owner| owner.has_aliases()) {
            while *left > 0 && cut > offsets.start {
                cut -= 1;
                let entries: usize = owners()
                    .map(|owner| 1 + owner.aliases_at(Position { run, offset: cut }))
                    .sum();
                *left = left.saturating_sub(entries);
            }
        } else {
            let blocks = left.div_ceil(owner_numbers.len()).min(offsets.len());
            *left = left.saturating_sub(blocks * owner_numbers.len());
            cut -= blocks as u32;
        }
        if cut < offsets.end {
            self.cuts.insert((run, tenant), Cut { offset: cut, rank });
        }
    }

    /// Adds the engine hashes of the blocks in `cuts` to each owner's victims.
    fn collect_cut_blocks(&mut self) {
        for EvictedOwner {
            owner,
            tenant,
            victims,
            ..
        } in &mut self.owners
        {
            let cuts = &self.cuts;
            let tenant = *tenant;
            for (start, hashes) in self
                .blocks
                .ranges(owner.number, |run| cuts.contains_key(&(run, tenant)))
            {
                let cut = cuts[&(start.run, tenant)];
                let selected = (start.offset..)
                    .zip(hashes)
                    .filter(|(offset, _)| *offset >= cut.offset);
                victims.extend(selected.map(|(offset, block)| cut.victim(offset, *block)));
            }
        }
    }
}
