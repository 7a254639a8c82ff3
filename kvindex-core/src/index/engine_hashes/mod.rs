//! Tracks the position and copy count of each owner's blocks, keyed by engine hash. A position is
//! an offset in a *run*, a chain of consecutive blocks in the prefix tree.
//!
//! Hashes on which owners agree are stored once ([`shared`]), all others per owner ([`private`]).
//! The distinction affects only memory usage and is invisible outside this module. This module
//! reads the tree but never modifies it: each method states which tree update the caller must make.
//!
//! Engines store and remove each physical copy separately, so copies are counted. Two engine hashes
//! may stand for one block, for example if an adapter name now refers to another path. The second
//! one is an *alias*; the owner holds the block until both are removed.
//!
//! Nearly all counts are 1, so the tables store only positions, and a separate map stores the
//! additional copies. Sequence hashes alone would not do, because engines remove blocks by their
//! own hashes.

mod private;
mod shared;

pub(crate) use shared::HashDomain;

use crate::containers::Map;
use crate::containers::chunked_map::ChunkedMap;
use crate::hash::EngineBlockHash;
use crate::invariant::BrokenInvariant;
use crate::tree::lengths::Path;
use crate::tree::owner_set::{OwnerNumber, OwnerSet};
use crate::tree::run::{Position, RunRange};
use crate::tree::{PrefixTree, RunChange};
use private::PrivateHashes;
use shared::SharedHashes;

/// Engine hash state shared by all owners.
#[derive(Debug, Default)]
pub(crate) struct EngineHashes {
    shared: SharedHashes,
    /// Owners that have private hashes.
    with_private: OwnerSet,
    /// Number of hashes moved from the shared table to private ones since the last
    /// [`take_work`](Self::take_work).
    moved: usize,
}

/// Engine hash state of one owner.
#[derive(Debug)]
pub(crate) struct OwnerHashes {
    number: OwnerNumber,
    domain: HashDomain,
    private: PrivateHashes,
    /// Number of blocks for which the owner uses the shared hash. Only the tree records which
    /// blocks these are.
    shared_count: usize,
    /// Number of copies beyond the first, by block.
    extra_copies: ChunkedMap<EngineBlockHash, u32>,
    /// Number of engine hashes beyond the first, by position.
    aliases: ChunkedMap<Position, u32>,
    /// Position of the most recently removed block. Only a lookup hint, which may be stale.
    last_removed: Option<Position>,
}

/// How an owner held blocks before [`EngineHashes::insert`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HeldBefore {
    /// The owner did not hold the blocks. The caller must add the owner to these blocks in the
    /// tree.
    No,
    /// The owner held the blocks under other engine hashes.
    ByOtherHashes,
    /// The owner held the blocks under these engine hashes, so nothing changed.
    ByTheseHashes,
}

/// Whether an owner holds a block, and where.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Holding {
    /// The owner does not hold the block.
    Absent,
    /// The owner holds the block, but its position is unknown.
    Unplaced,
    At(Position),
}

impl Holding {
    /// Returns the state of a held block, whose position may be unknown.
    #[inline]
    fn from_held_position(position: Option<Position>) -> Self {
        position.map_or(Self::Unplaced, Self::At)
    }

    /// Returns the position if the block is held at a known one.
    #[inline]
    pub(crate) fn position(self) -> Option<Position> {
        match self {
            Self::At(position) => Some(position),
            Self::Absent | Self::Unplaced => None,
        }
    }
}

/// Result of [`EngineHashes::remove`].
#[derive(Debug, Clone, Copy)]
pub(crate) enum HashRemoval {
    /// The owner does not hold the first block.
    Unknown,
    /// One of several copies of the first block was removed.
    Copy,
    /// The last copy of the first block was removed. It had no position.
    Unplaced,
    /// The last copy of the first block was removed. The owner still holds its position by another
    /// engine hash.
    Alias(Position),
    /// The last copies of the first `range.len` blocks were removed. The caller must remove the
    /// owner from `range`.
    Range {
        range: RunRange,
        /// True if the event lists the last block first.
        backwards: bool,
    },
}

impl OwnerHashes {
    pub(crate) fn new(owner_number: OwnerNumber, domain: HashDomain) -> Self {
        Self {
            number: owner_number,
            domain,
            private: PrivateHashes::default(),
            shared_count: 0,
            extra_copies: ChunkedMap::default(),
            aliases: ChunkedMap::default(),
            last_removed: None,
        }
    }

    /// Returns the number of held blocks.
    pub(crate) fn len(&self) -> usize {
        self.private.len() + self.shared_count
    }

    /// Returns the number of held blocks whose position is unknown.
    pub(crate) fn unplaced_count(&self) -> usize {
        self.private.without_position()
    }

    /// Returns true if the block is held and its position is unknown.
    pub(crate) fn is_unplaced(&self, block: EngineBlockHash) -> bool {
        self.unplaced_count() > 0 && self.private.holding(block) == Holding::Unplaced
    }

    /// Returns the held blocks whose position is unknown, in no particular order.
    pub(crate) fn unplaced(&self) -> impl Iterator<Item = EngineBlockHash> {
        let all = (self.unplaced_count() > 0)
            .then(|| self.private.iter())
            .into_iter()
            .flatten();
        all.filter_map(|(block, position)| position.is_none().then_some(block))
    }

    /// Returns the number of copies of a held block.
    pub(crate) fn copies(&self, block: EngineBlockHash) -> u32 {
        1 + self.extra_copies.get(block).copied().unwrap_or(0)
    }

    /// Returns the blocks that have more than one copy, each with its number of extra copies.
    pub(crate) fn extra_copies(&self) -> impl Iterator<Item = (EngineBlockHash, u32)> {
        self.extra_copies.iter().map(|(block, more)| (block, *more))
    }

    /// Adds copies of a held block, saturating at a total of `u32::MAX`. Returns the number of
    /// copies added.
    pub(crate) fn add_copies(&mut self, block: EngineBlockHash, copies: u32) -> u32 {
        let extra = self.extra_copies.get_or_default(block);
        let added = copies.min(u32::MAX - 1 - *extra);
        *extra += added;
        added
    }

    /// Removes all copies of a block except one. Returns the number removed.
    pub(crate) fn drop_extra_copies(&mut self, block: EngineBlockHash) -> u32 {
        self.extra_copies.remove(block).unwrap_or(0)
    }

    /// Returns the number of engine hashes beyond the first at a position that the owner holds.
    pub(crate) fn aliases_at(&self, position: Position) -> usize {
        self.aliases
            .get(position)
            .map_or(0, |count| *count as usize)
    }

    pub(crate) fn has_aliases(&self) -> bool {
        !self.aliases.is_empty()
    }

    /// Loads the table entries of these blocks into the CPU cache.
    pub(crate) fn prefetch(&self, blocks: &[EngineBlockHash]) {
        self.private.prefetch(blocks);
    }

    /// Reclaims the memory of removed hashes if the waste is significant.
    pub(crate) fn compact(&mut self) {
        self.private.compact();
    }

    /// Frees one chunk of the copy or alias counts of a closed owner (one whose blocks were all
    /// dropped). Returns false if no chunk was left.
    pub(crate) fn free_some(&mut self) -> bool {
        self.extra_copies.free_some() || self.aliases.free_some()
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.private.heap_bytes() + self.extra_copies.heap_bytes() + self.aliases.heap_bytes()
    }

    fn holds_any_privately(&self, blocks: &[EngineBlockHash]) -> bool {
        self.private.len() > 0 && blocks.iter().any(|block| self.private.holds(*block))
    }
}

/// Decrements a counter, and removes its entry when it reaches 0. Returns false if it was
/// already 0.
fn decrement<K: Copy + Eq + std::hash::Hash>(counters: &mut ChunkedMap<K, u32>, key: K) -> bool {
    match counters.get_mut(key) {
        None => return false,
        Some(1) => _ = counters.remove(key),
        Some(count) => *count -= 1,
    }
    true
}

impl EngineHashes {
    /// Returns whether the owner holds a block, and where.
    pub(crate) fn holding(
        &self,
        tree: &PrefixTree,
        owner: &OwnerHashes,
        block: EngineBlockHash,
    ) -> Holding {
        if owner.private.len() > 0 {
            let private = owner.private.holding(block);
            if private != Holding::Absent {
                return private;
            }
        }
        self.shared_position(tree, owner, block)
            .map_or(Holding::Absent, Holding::At)
    }

    fn shared_position(
        &self,
        tree: &PrefixTree,
        owner: &OwnerHashes,
        block: EngineBlockHash,
    ) -> Option<Position> {
        if owner.shared_count == 0 {
            return None;
        }
        // Engines evict a chain from its end, so try the predecessor of the last removed block
        // before searching the table.
        let before = owner.last_removed.and_then(|at| {
            Some(Position {
                offset: at.offset.checked_sub(1)?,
                ..at
            })
        });
        let before = before.filter(|at| self.shared.match_len(owner.domain, *at, &[block]) == 1);
        let at = before.or_else(|| self.shared.find(owner.domain, block))?;
        (tree.holds(at, owner.number) && !self.shared.is_private(at.run, owner.number))
            .then_some(at)
    }

    /// Returns the hashes of the owner's placed blocks in the runs that `is_wanted` selects. Each
    /// item is a start position and the hashes of consecutive blocks. At most O(blocks of the
    /// owner).
    pub(crate) fn ranges<'a>(
        &'a self,
        tree: &'a PrefixTree,
        owner: &'a OwnerHashes,
        is_wanted: impl Fn(u32) -> bool + Copy + 'a,
    ) -> impl Iterator<Item = (Position, &'a [EngineBlockHash])> + 'a {
        let runs = tree
            .owner_runs(owner.number)
            .filter(move |run| owner.shared_count > 0 && is_wanted(*run));
        let shared = runs.flat_map(move |run| self.shared_ranges(tree, owner, run));
        let private = owner
            .private
            .ranges()
            .filter_map(|(start, hashes)| Some((start?, hashes)));
        shared.chain(private.filter(move |(start, _)| is_wanted(start.run)))
    }

    fn shared_ranges<'a>(
        &'a self,
        tree: &'a PrefixTree,
        owner: &OwnerHashes,
        run: u32,
    ) -> impl Iterator<Item = (Position, &'a [EngineBlockHash])> + use<'a> {
        let owner_number = owner.number;
        let domain = owner.domain;
        let run_if_shared = tree
            .get(run)
            .filter(|_| !self.shared.is_private(run, owner_number));
        run_if_shared
            .into_iter()
            .flat_map(move |run| run.held_by(owner_number))
            .map(move |offsets| {
                let start = Position {
                    run,
                    offset: offsets.start,
                };
                (
                    start,
                    &self.shared.hashes_from(domain, start)[..offsets.len()],
                )
            })
    }

    /// Fills `path` with the positions of a prompt's engine hashes. The path is valid for all
    /// owners in the domain (tenant and model) except those in [`off_path`](Self::off_path).
    /// O(runs + unknown hashes).
    pub(crate) fn follow(&self, domain: HashDomain, hashes: &[EngineBlockHash], path: &mut Path) {
        let mut at = 0;
        while let Some(hash) = hashes.get(at) {
            let Some(start) = self.shared.find(domain, *hash) else {
                at += 1;
                continue;
            };
            let len = self.shared.match_len(domain, start, &hashes[at..]);
            path.push(at, start.range(len));
            at += len;
        }
    }

    /// Returns the owners that have private hashes, which `follow` does not search. Their blocks
    /// must be looked up one by one, with [`position`](Self::position).
    pub(crate) fn off_path(&self) -> &OwnerSet {
        &self.with_private
    }
}

impl EngineHashes {
    /// Adds consecutive blocks to an owner, beginning at `start`. They need not be in the tree yet.
    /// Inserts as many as one operation can handle, and returns their range.
    ///
    /// Returns `None` and adds nothing if the owner holds one of these hashes elsewhere or without
    /// a position, or if one occurs twice. May also return `None` if the owner already holds them
    /// at `start`.
    pub(crate) fn insert(
        &mut self,
        tree: &PrefixTree,
        owner: &mut OwnerHashes,
        start: Position,
        hashes: &[EngineBlockHash],
    ) -> Option<(RunRange, HeldBefore)> {
        let (range, is_held) = tree.uniform_start(start.range(hashes.len()), owner.number);
        let hashes = &hashes[..range.len];
        if !self.shared.is_private(start.run, owner.number) {
            let equal = self.shared.match_len(owner.domain, start, hashes);
            if is_held && equal > 0 {
                return Some((start.range(equal), HeldBefore::ByTheseHashes));
            }
            let len = if equal > 0 { equal } else { hashes.len() };
            if owner.holds_any_privately(&hashes[..len]) {
                return None;
            }
            if equal > 0 || self.shared.try_insert(owner.domain, start, hashes) {
                owner.shared_count += len;
                return Some((start.range(len), HeldBefore::No));
            }
        }
        self.insert_private(tree, owner, start, hashes)?;
        if !is_held {
            return Some((range, HeldBefore::No));
        }
        (0..range.len).for_each(|i| *owner.aliases.get_or_default(start.plus(i)) += 1);
        Some((range, HeldBefore::ByOtherHashes))
    }

    fn insert_private(
        &mut self,
        tree: &PrefixTree,
        owner: &mut OwnerHashes,
        start: Position,
        hashes: &[EngineBlockHash],
    ) -> Option<()> {
        if hashes
            .iter()
            .any(|block| self.shared_position(tree, owner, *block).is_some())
        {
            return None;
        }
        let had_private = owner.private.len() > 0;
        if !owner.private.insert_all(hashes, start) {
            return None;
        }
        if !had_private {
            self.with_private.insert(owner.number.word());
        }
        self.make_private(tree, owner, start.run);
        Some(())
    }

    /// Adds an unplaced block to an owner, which must not hold it yet.
    pub(crate) fn insert_unplaced(&mut self, owner: &mut OwnerHashes, block: EngineBlockHash) {
        if owner.private.len() == 0 {
            self.with_private.insert(owner.number.word());
        }
        owner.private.insert(block, None);
    }

    /// Records the position of a held block that has none. Returns true if the caller must add the
    /// owner to that position in the tree.
    pub(crate) fn place(
        &mut self,
        tree: &PrefixTree,
        owner: &mut OwnerHashes,
        block: EngineBlockHash,
        at: Position,
    ) -> bool {
        let is_held = tree.holds(at, owner.number);
        let shares = !is_held
            && !self.shared.is_private(at.run, owner.number)
            && (self.shared.match_len(owner.domain, at, &[block]) == 1
                || self.shared.try_insert(owner.domain, at, &[block]));
        if shares {
            self.remove_private(owner, block);
            owner.shared_count += 1;
            return true;
        }
        self.make_private(tree, owner, at.run);
        owner.private.set_position(block, at);
        if is_held {
            *owner.aliases.get_or_default(at) += 1;
        }
        !is_held
    }

    /// Detaches a block from position `at`, leaving it held but unplaced. Returns true if the
    /// caller must remove the owner from that position in the tree.
    pub(crate) fn unplace(
        &mut self,
        owner: &mut OwnerHashes,
        block: EngineBlockHash,
        at: Position,
    ) -> bool {
        if self.remove_private(owner, block) == Holding::Absent {
            owner.shared_count -= 1;
        }
        self.insert_unplaced(owner, block);
        !decrement(&mut owner.aliases, at)
    }

    /// Removes one copy of `hashes[0]`, and of the following hashes that form a contiguous range
    /// with it.
    pub(crate) fn remove(
        &mut self,
        tree: &PrefixTree,
        owner: &mut OwnerHashes,
        hashes: &[EngineBlockHash],
    ) -> HashRemoval {
        if !owner.extra_copies.is_empty() && decrement(&mut owner.extra_copies, hashes[0]) {
            return HashRemoval::Copy;
        }
        match self.remove_private(owner, hashes[0]) {
            Holding::Unplaced => return HashRemoval::Unplaced,
            Holding::At(at) if decrement(&mut owner.aliases, at) => return HashRemoval::Alias(at),
            Holding::At(at) => {
                return HashRemoval::Range {
                    range: at.range(1),
                    backwards: false,
                };
            }
            Holding::Absent => {}
        }
        let Some(first) = self.shared_position(tree, owner, hashes[0]) else {
            return HashRemoval::Unknown;
        };
        let (range, backwards) = self
            .removable_range(tree, owner, first, hashes)
            .unwrap_or((first.range(1), false));
        owner.shared_count -= range.len;
        owner.last_removed = Some(range.start);
        HashRemoval::Range { range, backwards }
    }

    /// Returns the contiguous range that the leading `hashes` cover, if the owner holds all of it,
    /// and whether they list it backwards. The range stops before a block with several copies. The
    /// first block must have only one copy.
    fn removable_range(
        &self,
        tree: &PrefixTree,
        owner: &OwnerHashes,
        first: Position,
        hashes: &[EngineBlockHash],
    ) -> Option<(RunRange, bool)> {
        if hashes.len() == 1 {
            return None;
        }
        let (len, backwards) = match self.shared.match_len_back(first, hashes) {
            len @ 2.. => (len, true),
            _ => (self.shared.match_len(owner.domain, first, hashes), false),
        };
        let range_with_len = |len: usize| {
            let mut start = first;
            if backwards {
                start.offset -= len as u32 - 1;
            }
            start.range(len)
        };
        let range = range_with_len(len);
        if tree.uniform_start(range, owner.number) != (range, true) {
            return None;
        }
        if owner.extra_copies.is_empty() {
            return Some((range, backwards));
        }
        // Check for extra copies last. If the checks above reject a long list, this function runs
        // again for each of its blocks, so an earlier check would look up the same blocks
        // repeatedly.
        let first_with_copies = hashes[..len]
            .iter()
            .position(|block| owner.copies(*block) > 1);
        Some((first_with_copies.map_or(range, range_with_len), backwards))
    }

    fn remove_private(&mut self, owner: &mut OwnerHashes, block: EngineBlockHash) -> Holding {
        if owner.private.len() == 0 {
            return Holding::Absent;
        }
        let removed = owner.private.remove(block);
        if owner.private.len() == 0 {
            self.with_private.remove(owner.number.word());
        }
        removed
    }

    /// Moves an owner's hashes of a run from the shared table to its private one, which must not be
    /// empty. O(blocks of the run).
    fn make_private(&mut self, tree: &PrefixTree, owner: &mut OwnerHashes, run: u32) {
        if owner.shared_count > 0 {
            let mut moved = 0;
            for (start, hashes) in self.shared_ranges(tree, owner, run) {
                assert!(
                    owner.private.insert_all(hashes, start),
                    "a hash is both shared and private"
                );
                moved += hashes.len();
            }
            owner.shared_count -= moved;
            self.moved += moved;
        }
        if !self.shared.is_private(run, owner.number) {
            self.shared.mark_private(run, owner.number);
        }
    }

    /// Updates the shared hashes. Must be called after an owner is removed from blocks in the tree.
    pub(crate) fn on_removed(&mut self, tree: &PrefixTree, owner: OwnerNumber, change: RunChange) {
        if change.has_left {
            self.shared.unmark_private(change.run, owner);
        }
        if let Some(len) = change.new_len {
            self.on_trimmed(tree, change.run, len);
        }
    }

    /// Drops the shared hashes of trimmed blocks. Must be called after a run is shortened to `len`
    /// blocks, or deleted (`len` is 0).
    pub(crate) fn on_trimmed(&mut self, tree: &PrefixTree, run: u32, len: usize) {
        self.shared.truncate_run(run, len);
        if len == 0 && tree.is_chunk_free(run) {
            self.shared.free_chunk(run);
        }
    }

    /// Removes an owner from `with_private`. Must be called when the owner is closed.
    pub(crate) fn on_closed(&mut self, owner: OwnerNumber) {
        self.with_private.remove(owner.word());
    }

    /// Returns and resets the number of hashes that were moved from the shared table to private
    /// ones. Callers count these as work, in addition to the blocks that they passed in.
    pub(crate) fn take_work(&mut self) -> usize {
        std::mem::take(&mut self.moved)
    }
}

impl EngineHashes {
    /// Overhead per run in bytes, excluding its hashes.
    pub(crate) const RUN_BYTES: usize = SharedHashes::RUN_BYTES;

    /// Returns the memory used by a domain's shared hashes, in bytes.
    pub(crate) fn domain_bytes(&self, domain: HashDomain) -> usize {
        self.shared.domain_bytes(domain)
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.shared.heap_bytes() + self.with_private.heap_bytes()
    }

    pub(crate) fn check(&self, tree: &PrefixTree) -> Result<(), BrokenInvariant> {
        self.shared
            .check(|run| tree.get(run).map_or(0, |run| run.blocks().len()))
    }

    /// Checks that an owner's tables agree with each other and with the tree. Returns the number of
    /// its positions.
    pub(crate) fn check_owner(
        &self,
        tree: &PrefixTree,
        owner: &OwnerHashes,
    ) -> Result<usize, BrokenInvariant> {
        let owner_number = owner.number;
        owner.private.check()?;
        if self.with_private.contains(owner_number) != (owner.private.len() > 0) {
            return Err(BrokenInvariant(format!(
                "{owner_number:?} is wrongly listed as having or lacking private hashes"
            )));
        }
        let is_stray = |(block, more): &(_, u32)| {
            *more == 0 || self.holding(tree, owner, *block) == Holding::Absent
        };
        if let Some((block, more)) = owner.extra_copies().find(is_stray) {
            return Err(BrokenInvariant(format!(
                "{more} additional copies of {block}, which is not held"
            )));
        }
        let mut hashes_at: Map<Position, usize> = Map::default();
        for (start, hashes) in self.ranges(tree, owner, |_| true) {
            (0..hashes.len()).for_each(|i| *hashes_at.entry(start.plus(i)).or_default() += 1);
        }
        let held = hashes_at.values().sum::<usize>() + owner.unplaced_count();
        if held != owner.len() {
            return Err(BrokenInvariant(format!(
                "{owner_number:?} holds {held} blocks, counted {}",
                owner.len()
            )));
        }
        for (at, hashes) in &hashes_at {
            if !tree.holds(*at, owner_number) {
                return Err(BrokenInvariant(format!(
                    "{owner_number:?} holds {at:?}, but the run does not list it there"
                )));
            }
            if hashes - 1 != owner.aliases_at(*at) {
                return Err(BrokenInvariant(format!(
                    "wrong count of the {hashes} hashes at {at:?}"
                )));
            }
        }
        Ok(hashes_at.len())
    }
}
