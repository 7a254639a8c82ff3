//! The *hash unit* of a stream: the number of tokens that the index hashes at a time.
//!
//! The KV-cache groups of a hybrid model can have different block sizes, and their blocks must lie
//! on one chain of hashes. vLLM hashes in the greatest common divisor of these sizes. The index
//! cannot always do that, because an event shows images and lookahead tokens only for its own whole
//! blocks. But a hit ends with a full-attention block, so that block can usually be the unit.
//!
//! For example, Gemma 4 has full-attention blocks of 128 tokens, and window blocks of 64:
//!
//! ```text
//! tokens            0       64      128     192     256
//! full attention    |       b       |       d       |      hashed, and placed by their tokens
//! sliding window    |   a   |   b   |   c   |   d   |      `b` and `d` are placed by engine hash
//! ```
//!
//! The window's *small blocks* are not hashed. The last one in each unit has the engine hash of the
//! full-attention block, takes its position, and stands for the others. It keeps that position only
//! while the engine holds those others, its [parts](crate::index::blocks::parts). Small Mamba blocks
//! are placed in the same way, and have no parts.
//!
//! A count of the parts would not do, because prompts that diverge inside a unit share a part. Each
//! small window must fit into one unit, or cover whole ones. Other layouts are hashed in the
//! greatest common divisor, because their matches would otherwise be too long.
//!
//! The unit belongs to the stream, and follows from the groups that it has announced on the device.
//! With a unit taken from each batch, the hashes of a chunk would depend on the other events in its
//! batch. A stream can still have blocks in several units, for example if a group with smaller
//! blocks is announced late. Each unit has its own namespace, and a query compares their results by
//! token position.
//!
//! Queries by sequence hashes must use the index's unit. Queries by engine hashes keep the
//! engine's.

use crate::engine::{GroupKind, GroupSpec, gcd};

/// The hash units of a stream, in tokens. Both are 0 if no block size is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HashUnits {
    /// The unit of the index's hashes; a multiple of `engine`.
    pub(crate) index: u32,
    /// The unit of the engine's own hashes.
    pub(crate) engine: u32,
}

impl HashUnits {
    /// Chooses the units for a stream's groups on the device. `registered` is the index's unit for
    /// the worker's registered groups, if it has any. O(groups).
    pub(crate) fn new(
        groups: impl Iterator<Item = GroupSpec> + Clone,
        registered: Option<u32>,
    ) -> Self {
        let registered = registered.unwrap_or(0);
        let sizes = groups.clone().map(|group| group.block_size);
        let engine = sizes.fold(registered, gcd);
        let dense_groups = groups.clone().filter(needs_every_block);
        let dense = dense_groups
            .map(|group| group.block_size)
            .fold(registered, gcd);
        let mut groups = groups;
        let is_dense_usable = dense > engine && groups.all(|group| fits(&group, dense));
        let index = if is_dense_usable { dense } else { engine };
        Self { index, engine }
    }

    /// Returns true if a group has blocks that are smaller than the index's unit.
    pub(crate) fn has_small_blocks(self) -> bool {
        self.index != self.engine
    }
}

fn needs_every_block(group: &GroupSpec) -> bool {
    match group.kind {
        GroupKind::Mamba => false,
        GroupKind::SlidingWindow | GroupKind::DrafterWindow => group.sliding_window.is_none(),
        GroupKind::Full | GroupKind::Other | GroupKind::ChunkedLocal => true,
    }
}

/// Returns true if the blocks that end with a unit show what a group holds.
///
/// That fails for a window that covers, say, one and a half units. The windows before the ends of
/// the units 2 and 4 then include the ends of the units 1 to 4, which feigns a window before the
/// end of unit 3.
fn fits(group: &GroupSpec, unit: u32) -> bool {
    if group.block_size.is_multiple_of(unit) {
        return true;
    }
    if !unit.is_multiple_of(group.block_size) {
        return false;
    }
    let window_blocks = match (group.kind, group.sliding_window) {
        (GroupKind::Mamba, _) | (_, None) => 1,
        // The window includes the token that is computed next.
        (_, Some(tokens)) => tokens.saturating_sub(1).div_ceil(group.block_size),
    };
    let unit_blocks = unit / group.block_size;
    window_blocks <= unit_blocks || window_blocks.is_multiple_of(unit_blocks)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Group;

    fn full(block_size: u32) -> GroupSpec {
        GroupSpec::new(Group(0), GroupKind::Full, block_size)
    }

    fn mamba(block_size: u32) -> GroupSpec {
        GroupSpec::new(Group(0), GroupKind::Mamba, block_size)
    }

    fn window(block_size: u32, tokens: u32) -> GroupSpec {
        GroupSpec::new(Group(0), GroupKind::SlidingWindow, block_size)
            .with_sliding_window(Some(tokens))
    }

    #[test]
    fn unit_is_the_full_attention_block_if_all_groups_fit() {
        let deepseek_v4 = vec![window(64, 128), full(256), window(4, 8), window(8, 128)];
        for (groups, index, engine) in [
            (vec![], 0, 0),
            (vec![full(16)], 16, 16),
            (vec![window(64, 1024), full(128)], 128, 64),
            (deepseek_v4, 256, 4),
            (vec![mamba(1536), full(12_288)], 12_288, 1536),
            (vec![window(128, 512), full(64)], 64, 64),
            // The window covers one and a half full-attention blocks.
            (vec![window(16, 48), full(32)], 16, 16),
            (vec![window(48, 48), full(64)], 16, 16),
            (vec![window(16, 64), mamba(32)], 16, 16),
        ] {
            let units = HashUnits::new(groups.iter().copied(), None);
            assert_eq!(units, HashUnits { index, engine }, "{groups:?}");
        }
    }

    #[test]
    fn registered_unit_applies_before_full_attention_is_announced() {
        let units = HashUnits::new([window(64, 1024)].into_iter(), Some(128));
        assert_eq!((units.index, units.engine), (128, 64));
    }
}
