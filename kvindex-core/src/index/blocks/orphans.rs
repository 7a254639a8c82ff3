//! Orphans: blocks that an owner holds, but that have no position in the tree until their parent is
//! known.

use std::collections::BTreeMap;

use crate::containers::chunked_map::ChunkedMap;
use crate::hash::{EngineBlockHash, LocalBlockHash};
use crate::heap::btree_bytes;
use crate::tree::run::NamespaceId;

/// A block that waits for its parent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Orphan {
    pub(crate) parent: EngineBlockHash,
    pub(crate) block: EngineBlockHash,
    pub(crate) namespace: NamespaceId,
    pub(crate) local: LocalBlockHash,
}

/// The orphans of one owner.
#[derive(Debug, Default)]
pub(crate) struct Orphans {
    by_parent: ChunkedMap<EngineBlockHash, BTreeMap<EngineBlockHash, Orphan>>,
    parent_of: ChunkedMap<EngineBlockHash, EngineBlockHash>,
}

impl Orphans {
    pub(crate) fn len(&self) -> usize {
        self.parent_of.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Orphan> {
        self.by_parent
            .iter()
            .flat_map(|(_, children)| children.values().copied())
    }

    /// Returns the blocks that wait for `parent`, ordered by engine hash.
    pub(crate) fn children(&self, parent: EngineBlockHash) -> impl Iterator<Item = Orphan> {
        self.by_parent
            .get(parent)
            .into_iter()
            .flat_map(|children| children.values().copied())
    }

    /// Adds an orphan. Its block must not be an orphan already.
    pub(super) fn insert(&mut self, orphan: Orphan) {
        self.parent_of.insert(orphan.block, orphan.parent);
        self.by_parent
            .get_or_default(orphan.parent)
            .insert(orphan.block, orphan);
    }

    pub(super) fn remove(&mut self, block: EngineBlockHash) -> Option<Orphan> {
        if self.parent_of.is_empty() {
            return None;
        }
        let parent = self.parent_of.remove(block)?;
        let children = self
            .by_parent
            .get_mut(parent)
            .expect("an orphan is not listed under its parent");
        let orphan = children.remove(&block);
        if children.is_empty() {
            self.by_parent.remove(parent);
        }
        orphan
    }

    /// Frees one chunk of the tables, so that a discarded owner's orphans are freed incrementally.
    /// Returns false if no chunk was left.
    pub(super) fn free_some(&mut self) -> bool {
        self.by_parent.free_some() || self.parent_of.free_some()
    }

    /// Estimates the heap usage in bytes. A parent usually has few orphans, which fit into one
    /// B-tree node.
    pub(super) fn heap_bytes(&self) -> usize {
        let nodes = self.by_parent.len().max(self.len() / 7);
        self.by_parent.heap_bytes()
            + self.parent_of.heap_bytes()
            + nodes * btree_bytes::<EngineBlockHash, Orphan>(1)
    }

    /// Returns true if both tables list the same blocks.
    pub(super) fn is_consistent(&self) -> bool {
        self.iter().count() == self.len()
            && self
                .iter()
                .all(|it| self.parent_of.get(it.block) == Some(&it.parent))
    }
}
