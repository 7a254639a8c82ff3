//! Counts the blocks of a stream that are *unplaced*: the index does not know their position in a
//! prompt, so they match no query by tokens.
//!
//! The index decides after each batch whether most of a stream's blocks are unplaced, and keeps the
//! result in the stream's stamp. So replicas agree, embedders get it too, and a query only reads a
//! flag.

use super::Index;
use super::workers::groups::Required;
use super::workers::stream::{Owner, Stream};
use crate::ids::Tier;

/// Minimum number of blocks on a tier for the unplaced share to be meaningful. For example, a tier
/// has fewer just after kvindex subscribes to an engine that is already running.
const MIN_BLOCKS: usize = 64;

/// The unplaced blocks of a tier, and all its blocks. Both are 0 if no block is unplaced.
#[derive(Debug, Default)]
pub(crate) struct UnplacedCount {
    pub(crate) unplaced: usize,
    pub(crate) blocks: usize,
}

impl Index {
    /// Returns true if most of a stream's blocks on a tier are unplaced. O(its owners).
    pub(crate) fn is_mostly_unplaced(&self, stream: &Stream, tier: &Tier) -> bool {
        let count = self.count_unplaced(stream, tier);
        count.blocks >= MIN_BLOCKS && 2 * count.unplaced > count.blocks
    }

    /// Counts a stream's unplaced blocks on a tier. O(its owners).
    ///
    /// If the stream has KV-cache groups that need every block of a prefix for a cache hit, as full
    /// attention does, only those groups are counted. Events of the other groups often do not
    /// reveal positions, even if no event was missed.
    pub(crate) fn count_unplaced(&self, stream: &Stream, tier: &Tier) -> UnplacedCount {
        let owners = stream.owners.iter().filter(|owner| owner.tier == *tier);
        let held = |owner: &Owner| self.blocks.owner(owner.number);
        let unplaced = |owner: &Owner| held(owner).hashes.unplaced_count();
        // This runs after every batch, and most streams have no unplaced block.
        if owners.clone().all(|owner| unplaced(owner) == 0) {
            return UnplacedCount::default();
        }
        let mut dense_groups = stream.groups.shapes(&stream.spec.groups);
        dense_groups.retain(|shape| shape.required == Required::All);
        let counted = owners.filter(|owner| {
            dense_groups.is_empty() || dense_groups.iter().any(|shape| shape.group == owner.group)
        });
        UnplacedCount {
            unplaced: counted.clone().map(unplaced).sum(),
            blocks: counted.map(|owner| held(owner).len()).sum(),
        }
    }
}
