//! Blocks of an engine that hashes a block's content without its prefix (SGLang before 0.5.6). One engine hash may have
//! many positions, each a run of one block. The owner holds all of them while it holds the block.

use super::{Blocks, OwnerBlocks};
use crate::containers::chunked_map::ChunkedMap;
use crate::hash::{EngineBlockHash, LocalBlockHash, SequenceHash};
use crate::heap::vec_bytes;
use crate::index::checksum;
use crate::index::namespaces::Namespaces;
use crate::tree::owner_set::OwnerNumber;
use crate::tree::run::NamespaceId;

/// Maximum number of positions kept for one block.
pub(crate) const MAX_POSITIONS: usize = 64;
/// Maximum number of blocks whose content an owner keeps although it no longer holds them. They may be stored again
/// without tokens, or be the parents of other blocks.
const MAX_STALE: usize = 16_384;
/// The same limit for an owner with more than [`FEW_NAMESPACES`] namespaces, because contents keep theirs in use.
const MAX_STALE_WITH_MANY_NAMESPACES: usize = 1024;
const FEW_NAMESPACES: usize = 64;
/// Maximum number of contents dropped after one removal. The next removals drop the others.
const MAX_DROPPED: usize = 4096;

/// A place in a prompt: a hash of the previous block's content and of the block's own.
pub(crate) type ContentPosition = (NamespaceId, SequenceHash);

/// A block's content, and every position at which it was announced.
#[derive(Debug, Clone)]
pub(crate) struct Content {
    pub(crate) local: LocalBlockHash,
    pub(crate) positions: Vec<ContentPosition>,
}

/// The contents of one owner's blocks, including some that it no longer holds.
#[derive(Debug, Default)]
pub(crate) struct Contents {
    by_block: ChunkedMap<EngineBlockHash, Content>,
    /// All positions in `by_block`. A position has one engine hash.
    claimed: ChunkedMap<ContentPosition, ()>,
}

impl Contents {
    pub(crate) fn len(&self) -> usize {
        self.by_block.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_block.is_empty()
    }

    pub(crate) fn get(&self, block: EngineBlockHash) -> Option<&Content> {
        self.by_block.get(block)
    }

    pub(crate) fn positions(&self, block: EngineBlockHash) -> &[ContentPosition] {
        self.get(block).map_or(&[], |content| &content.positions)
    }

    /// Returns all contents. Their order decides which stale ones are dropped first, so snapshots must keep it.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (EngineBlockHash, &Content)> {
        self.by_block.iter()
    }

    /// Frees some of a closed owner's memory. Returns false if there is little left.
    pub(super) fn free_some(&mut self) -> bool {
        self.by_block.free_some() || self.claimed.free_some()
    }

    /// Returns the memory in bytes. Estimates that of the many small lists, which start with a capacity of four.
    pub(super) fn heap_bytes(&self) -> usize {
        let lists = self.len().min(self.claimed.len());
        let beyond = self.claimed.len().saturating_sub(4 * lists);
        self.by_block.heap_bytes()
            + self.claimed.heap_bytes()
            + lists * vec_bytes::<ContentPosition>(4)
            + beyond * size_of::<ContentPosition>()
    }
}

impl Content {
    /// Returns its term in the owner's digest.
    pub(super) fn term(&self, block: EngineBlockHash, namespaces: &Namespaces) -> u64 {
        let positions = self
            .positions
            .iter()
            .map(|(id, hash)| hash.0 ^ namespaces.digest(*id));
        checksum::of_words([block.0, self.local.0].into_iter().chain(positions))
    }
}

impl Blocks {
    /// Records a block's content, and that it was announced at `position`. Returns true if the position is new.
    pub(crate) fn learn_content(
        &mut self,
        owner_number: OwnerNumber,
        block: EngineBlockHash,
        local: LocalBlockHash,
        position: Option<ContentPosition>,
    ) -> bool {
        let OwnerBlocks {
            hashes,
            contents,
            digest,
            uses,
            ..
        } = &mut self.owners[owner_number.0];
        hashes.allow_positions_without_hash();
        match contents.get(block) {
            Some(before) => digest.subtract(before.term(block, &self.namespaces)),
            None => {
                _ = contents.by_block.insert(
                    block,
                    Content {
                        local,
                        positions: Vec::new(),
                    },
                )
            }
        }
        let content = contents
            .by_block
            .get_mut(block)
            .expect("the content was just added");
        content.local = local;
        let new = position.filter(|at| {
            content.positions.len() < MAX_POSITIONS && contents.claimed.insert(*at, ())
        });
        if let Some(position) = new {
            content.positions.push(position);
            uses.add(position.0, &mut self.namespaces);
        }
        digest.add(content.term(block, &self.namespaces));
        new.is_some()
    }

    /// Adds an owner to the holders of a position of a block that it holds.
    pub(crate) fn store_content(
        &mut self,
        owner_number: OwnerNumber,
        (namespace, hash): ContentPosition,
    ) {
        let location = self.tree.locate(namespace, None, &[hash]);
        self.tree.create(location, &[hash]);
        self.store_in_tree(owner_number, location.range);
        self.tree.set_age(location.range.start.run, 0);
    }

    /// Removes an owner from all positions of a block that it no longer holds. Returns their number.
    pub(super) fn remove_content(
        &mut self,
        owner_number: OwnerNumber,
        block: EngineBlockHash,
    ) -> usize {
        let Some(Content { positions, .. }) =
            self.owners[owner_number.0].contents.get(block).cloned()
        else {
            return 0;
        };
        for (namespace, hash) in &positions {
            if let Some(at) = self
                .tree
                .head(*namespace, *hash)
                .filter(|at| self.tree.holds(*at, owner_number))
            {
                self.remove_from_tree(owner_number, at.range(1));
            }
        }
        self.drop_stale_contents(owner_number);
        positions.len()
    }

    /// Drops contents of blocks that are no longer held, once there are more of them than held blocks plus a limit. So
    /// the cost of the search is spread over many removals.
    fn drop_stale_contents(&mut self, owner_number: OwnerNumber) {
        let OwnerBlocks {
            hashes,
            contents,
            digest,
            uses,
            ..
        } = &mut self.owners[owner_number.0];
        let max = if uses.len() > FEW_NAMESPACES {
            MAX_STALE_WITH_MANY_NAMESPACES
        } else {
            MAX_STALE
        };
        if contents.len() <= 2 * hashes.len() + max {
            return;
        }
        let is_stale =
            |block: &EngineBlockHash| self.hashes.position(&self.tree, hashes, *block).is_none();
        let stale: Vec<_> = contents
            .iter()
            .map(|(block, _)| block)
            .filter(is_stale)
            .take(MAX_DROPPED)
            .collect();
        for block in stale {
            let content = contents
                .by_block
                .remove(block)
                .expect("the content was just listed");
            digest.subtract(content.term(block, &self.namespaces));
            for position in content.positions {
                contents.claimed.remove(position);
                uses.remove(position.0, &mut self.namespaces);
            }
        }
    }
}
