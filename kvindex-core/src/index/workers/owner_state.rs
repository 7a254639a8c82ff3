//! The blocks that one owner holds, by engine hash: their copies and their positions.
//!
//! Engines store and remove each physical copy separately, so copies are counted. Two engine hashes may stand for one
//! block (for example if an adapter name now refers to another path); the owner holds the block until both are removed.
//!
//! Blocks that the owner holds by their shared hash
//! ([`engine_hashes::shared`](crate::index::engine_hashes::shared)) are not listed here but in the runs;
//! only their number and further copies are kept. [`engine_hashes`](crate::index::engine_hashes) combines both.

use foldhash::fast::RandomState;
use hashbrown::{HashMap, HashSet};
use std::collections::BTreeMap;

use crate::hash::{EngineBlockHash, LocalBlockHash, SequenceHash};
use crate::index::containers::chunked_map::ChunkedMap;
use crate::index::engine_hashes::private::PrivateHashes;
use crate::index::memory::{allocated, tree_bytes, vec_bytes};
use crate::index::tree::namespaces::NamespaceRef;
use crate::index::tree::{NamespaceId, Position};

/// A hash map for small or short-lived data. Its order is random.
pub(crate) type Map<K, V> = HashMap<K, V, RandomState>;
pub(crate) type Set<K> = HashSet<K, RandomState>;

/// A block that waits for its parent.
#[derive(Debug, Clone)]
pub(crate) struct Orphan {
    pub(crate) block: EngineBlockHash,
    pub(crate) namespace: NamespaceRef,
    pub(crate) local: LocalBlockHash,
}

/// A block of an engine that hashes content only: its content, and every position at which it was announced.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Content {
    pub(crate) local: Option<LocalBlockHash>,
    pub(crate) positions: Vec<(NamespaceId, SequenceHash)>,
}

/// Maximum number of blocks whose content an owner keeps although it no longer holds them. They may be stored again
/// without tokens, or be the parents of other blocks.
const MAX_STALE_CONTENTS: usize = 16_384;
/// The same limit for an owner with blocks in more than [`FEW_NAMESPACES`] namespaces, because contents keep their
/// namespaces in use.
const MAX_STALE_CONTENTS_MANY_NAMESPACES: usize = 1024;
const FEW_NAMESPACES: usize = 64;

/// Result of removing one copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyRemoval {
    /// Other copies are left.
    OthersRemain,
    /// The last copy was removed. The value is the block's position, if known.
    Last(Option<Position>),
    /// There was no copy to remove.
    Unknown,
}

/// The blocks of one owner.
#[derive(Debug, Default)]
pub(crate) struct OwnerBlocks {
    /// Blocks held by the owner's private hashes, with their positions.
    private: PrivateHashes,
    /// Number of blocks held by their shared hashes.
    shared_count: usize,
    /// Number of copies beyond the first, by block.
    extra_copies: ChunkedMap<EngineBlockHash, u32>,
    /// Number of engine hashes beyond the first, by position.
    extra_hashes: ChunkedMap<Position, u32>,
    /// Blocks that wait for their parent, by parent. `parent_of` has the parent of each.
    waiting: ChunkedMap<EngineBlockHash, BTreeMap<EngineBlockHash, Orphan>>,
    parent_of: ChunkedMap<EngineBlockHash, EngineBlockHash>,
    /// Content of blocks, only for engines that hash content only.
    contents: ChunkedMap<EngineBlockHash, Content>,
    /// All positions in `contents`. A position has one engine hash.
    claimed: ChunkedMap<(NamespaceId, SequenceHash), ()>,
    /// References to the namespaces of these positions.
    claimed_in: Map<NamespaceId, NamespaceRef>,
}

impl OwnerBlocks {
    pub(crate) fn len(&self) -> usize {
        self.private.len() + self.shared_count
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of blocks held by private hashes.
    pub(crate) fn private_count(&self) -> usize {
        self.private.len()
    }

    /// Returns the number of blocks held by their shared hashes.
    pub(crate) fn shared_count(&self) -> usize {
        self.shared_count
    }

    /// Returns true if some blocks are held by their shared hashes, and no block has a second copy or a content hash.
    pub(crate) fn can_remove_ranges(&self) -> bool {
        self.shared_count > 0 && self.extra_copies.is_empty() && self.contents.is_empty()
    }

    /// Increases the number of blocks held by their shared hashes.
    pub(crate) fn add_shared(&mut self, count: usize) {
        self.shared_count += count;
    }

    pub(crate) fn remove_shared(&mut self, count: usize) {
        self.shared_count -= count;
    }

    /// Returns the position of a block held by a private hash: `None` if there is no such block, `Some(None)` if its
    /// position is unknown.
    pub(crate) fn private_position(&self, block: EngineBlockHash) -> Option<Option<Position>> {
        self.private.position(block)
    }

    /// Returns true if one of these blocks is held by a private hash.
    pub(crate) fn holds_any_private(&self, blocks: &[EngineBlockHash]) -> bool {
        self.private.len() > 0 && blocks.iter().any(|block| self.private.holds(*block))
    }

    /// Returns the number of held blocks whose position is unknown.
    pub(crate) fn without_position(&self) -> usize {
        self.private.without_position()
    }

    /// Returns true if the block is held and its position is unknown.
    pub(crate) fn has_no_position(&self, block: EngineBlockHash) -> bool {
        self.private.without_position() > 0 && self.private.position(block) == Some(None)
    }

    pub(crate) fn orphans(&self) -> usize {
        self.parent_of.len()
    }

    /// Adds the first copies of consecutive blocks, the first one at `position`. `already_there` is true if the owner
    /// holds these positions by other engine hashes. Returns `None` and changes nothing if a block is already held or
    /// occurs twice.
    pub(crate) fn add_at(
        &mut self,
        blocks: &[EngineBlockHash],
        position: Position,
        already_there: bool,
    ) -> Option<()> {
        if !self.private.insert_all(blocks, position) {
            return None;
        }
        for i in (0..blocks.len() as u32).filter(|_| already_there) {
            *self.extra_hashes.get_or_default(Position { run: position.run, offset: position.offset + i }) +=
                1;
        }
        Some(())
    }

    /// Loads the table entries of these blocks into the CPU cache.
    pub(crate) fn prefetch(&self, blocks: &[EngineBlockHash]) {
        self.private.prefetch(blocks);
    }

    /// Adds a block that is not held, without a known position.
    pub(crate) fn add(&mut self, block: EngineBlockHash) {
        self.private.insert(block, None);
    }

    /// Adds a copy of a held block.
    pub(crate) fn add_copy(&mut self, block: EngineBlockHash) {
        *self.extra_copies.get_or_default(block) += 1;
    }

    /// Removes all copies of a held block except one.
    pub(crate) fn drop_copies(&mut self, block: EngineBlockHash) {
        self.extra_copies.remove(block);
    }

    /// Returns the number of engine hashes beyond the first at a position that the owner holds.
    pub(crate) fn extra_hashes(&self, position: Position) -> usize {
        self.extra_hashes.get(position).map_or(0, |n| *n as usize)
    }

    /// Returns true if a position has more than one engine hash.
    pub(crate) fn has_extra_hashes(&self) -> bool {
        !self.extra_hashes.is_empty()
    }

    /// Frees the memory of removed hashes if it is a significant part.
    pub(crate) fn compact(&mut self) {
        self.private.compact();
    }

    /// Removes the private hash of a block that is held by its shared hash from now on.
    pub(crate) fn remove_private(&mut self, block: EngineBlockHash) {
        self.forget_orphan(block);
        if self.private.len() > 0 {
            self.private.remove(block);
        }
    }

    /// Sets the number of copies of a held block. Used to restore snapshots.
    pub(crate) fn set_copies(&mut self, block: EngineBlockHash, copies: u32) {
        if copies > 1 {
            self.extra_copies.insert(block, copies - 1);
        }
    }

    /// Removes a copy. Returns `Unknown` if the block has no further copy and is not held by a private hash; it may
    /// still be held by its shared hash.
    pub(crate) fn take_copy(&mut self, block: EngineBlockHash) -> CopyRemoval {
        if let Some(more) = self.extra_copies.get_mut(block) {
            *more -= 1;
            if *more == 0 {
                self.extra_copies.remove(block);
            }
            return CopyRemoval::OthersRemain;
        }
        let Some(position) = (self.private.len() > 0).then(|| self.private.remove(block)).flatten() else {
            return CopyRemoval::Unknown;
        };
        self.forget_orphan(block);
        CopyRemoval::Last(position)
    }

    /// Records the position of a held block. `already_there` is true if the owner holds this position by another engine
    /// hash.
    pub(crate) fn set_position(&mut self, block: EngineBlockHash, position: Position, already_there: bool) {
        self.forget_orphan(block);
        self.private.set_position(block, position);
        if already_there {
            *self.extra_hashes.get_or_default(position) += 1;
        }
    }

    /// Frees a part of a closed owner's memory. Returns false if there is little left.
    pub(crate) fn free_some(&mut self) -> bool {
        self.waiting.free_some()
            || self.parent_of.free_some()
            || self.contents.free_some()
            || self.claimed.free_some()
            || self.extra_copies.free_some()
            || self.extra_hashes.free_some()
    }

    /// Removes one engine hash from a position. Returns true if it was the last one, and the caller must release the
    /// position.
    pub(crate) fn remove_hash_at(&mut self, position: Position) -> bool {
        let Some(more) = self.extra_hashes.get_mut(position) else { return true };
        *more -= 1;
        if *more == 0 {
            self.extra_hashes.remove(position);
        }
        false
    }

    /// Records that a held block waits for `parent`.
    pub(crate) fn wait_for(&mut self, parent: EngineBlockHash, orphan: Orphan) {
        self.forget_orphan(orphan.block);
        self.parent_of.insert(orphan.block, parent);
        self.waiting.get_or_default(parent).insert(orphan.block, orphan);
    }

    /// Removes and returns up to `max` blocks that wait for `parent`.
    pub(crate) fn take_waiting(&mut self, parent: EngineBlockHash, max: usize) -> Vec<Orphan> {
        let Some(list) = self.waiting.get_mut(parent) else { return Vec::new() };
        let orphans: Vec<Orphan> =
            std::iter::from_fn(|| list.pop_first()).map(|(_, orphan)| orphan).take(max).collect();
        if list.is_empty() {
            self.waiting.remove(parent);
        }
        for orphan in &orphans {
            self.parent_of.remove(orphan.block);
        }
        orphans
    }

    fn forget_orphan(&mut self, block: EngineBlockHash) {
        let Some(parent) = self.parent_of.remove(block) else { return };
        if let Some(list) = self.waiting.get_mut(parent) {
            list.remove(&block);
            if list.is_empty() {
                self.waiting.remove(parent);
            }
        }
    }

    pub(crate) fn content(&mut self, block: EngineBlockHash) -> &mut Content {
        self.contents.get_or_default(block)
    }

    /// Assigns a position to one content. Returns false if another one has it.
    pub(crate) fn claim(&mut self, namespace: &NamespaceRef, hash: SequenceHash) -> bool {
        self.claimed_in.entry(namespace.id()).or_insert_with(|| namespace.clone());
        self.claimed.insert((namespace.id(), hash), ())
    }

    /// Forgets contents of blocks that are no longer held, once there are more of them than held blocks plus a limit.
    /// So the cost of the walk is spread over many removals.
    pub(crate) fn prune_stale_contents(&mut self) {
        let max = if self.claimed_in.len() > FEW_NAMESPACES {
            MAX_STALE_CONTENTS_MANY_NAMESPACES
        } else {
            MAX_STALE_CONTENTS
        };
        if self.contents.len() <= 2 * self.private.len() + max {
            return;
        }
        let gone = self.contents.iter().map(|(block, _)| block).filter(|block| !self.private.holds(*block));
        // The next removals forget the others.
        for block in gone.take(4096).collect::<Vec<_>>() {
            let content = self.contents.remove(block).unwrap_or_default();
            for position in content.positions {
                self.claimed.remove(position);
            }
        }
        let used: Set<NamespaceId> =
            self.claimed.iter().map(|((namespace_id, _), ())| namespace_id).collect();
        self.claimed_in.retain(|namespace_id, _| used.contains(namespace_id));
    }

    pub(crate) fn content_of(&self, block: EngineBlockHash) -> Option<&Content> {
        self.contents.get(block)
    }

    pub(crate) fn content_count(&self) -> usize {
        self.contents.len()
    }

    /// Returns all blocks held by private hashes, in no particular order.
    pub(crate) fn iter_private(&self) -> impl Iterator<Item = (EngineBlockHash, Option<Position>)> {
        self.private.iter()
    }

    /// Returns the number of copies of a held block.
    pub(crate) fn copies(&self, block: EngineBlockHash) -> u32 {
        1 + self.extra_copies.get(block).copied().unwrap_or(0)
    }

    /// Returns all held blocks with more than one copy, with the number of copies, in no particular order.
    pub(crate) fn iter_copies(&self) -> impl Iterator<Item = (EngineBlockHash, u32)> {
        self.extra_copies.iter().map(|(block, more)| (block, 1 + more))
    }

    pub(crate) fn iter_waiting(&self) -> impl Iterator<Item = (EngineBlockHash, &Orphan)> {
        self.waiting.iter().flat_map(|(parent, list)| list.values().map(move |orphan| (parent, orphan)))
    }

    pub(crate) fn iter_contents(&self) -> impl Iterator<Item = (EngineBlockHash, &Content)> {
        self.contents.iter()
    }

    /// Returns the memory in bytes. Estimates that of the many small lists by their number and total length.
    pub(crate) fn heap_bytes(&self) -> usize {
        // Mostly few blocks wait for one parent, and fit into one B-tree node.
        let nodes = self.waiting.len().max(self.parent_of.len() / 7);
        let orphans = nodes * tree_bytes::<EngineBlockHash, Orphan>(1);
        // The first allocation of a list has capacity for four.
        let (lists, all) = (self.contents.len().min(self.claimed.len()), self.claimed.len());
        let beyond = all.saturating_sub(4 * lists);
        let positions = lists * vec_bytes::<(NamespaceId, SequenceHash)>(4)
            + beyond * size_of::<(NamespaceId, SequenceHash)>();
        self.private.heap_bytes()
            + self.extra_copies.heap_bytes()
            + self.extra_hashes.heap_bytes()
            + self.waiting.heap_bytes()
            + self.parent_of.heap_bytes()
            + self.contents.heap_bytes()
            + self.claimed.heap_bytes()
            + allocated(self.claimed_in.allocation_size())
            + orphans
            + positions
    }

    /// Checks that the other tables refer only to held blocks. `shares` returns true for a block held by its shared
    /// hash.
    pub(crate) fn check(&self, shares: impl Fn(EngineBlockHash) -> bool) -> Result<(), String> {
        let held = |block: EngineBlockHash| self.private.holds(block) || shares(block);
        let stray_copy = self.extra_copies.iter().find(|(b, n)| **n == 0 || !held(*b));
        if let Some((block, n)) = stray_copy {
            return Err(format!("{n} additional copies of {block}, which is not held"));
        }
        self.private.check()?;
        let mut hash_counts: Map<Position, u32> = Map::default();
        for position in self.private.iter().filter_map(|(_, position)| position) {
            *hash_counts.entry(position).or_default() += 1;
        }
        for (position, n) in &hash_counts {
            if n - 1 != self.extra_hashes.get(*position).copied().unwrap_or(0) {
                return Err(format!("wrong count of the {n} hashes at {position:?}"));
            }
        }
        for (block, parent) in self.parent_of.iter() {
            let waits = self.waiting.get(*parent).is_some_and(|l| l.contains_key(&block));
            if !waits || self.private.position(block) != Some(None) {
                return Err(format!("inconsistent state of orphan {block} of {parent}"));
            }
        }
        Ok(())
    }
}
