//! The longest cached prefix found by the last query: its hashes, where other chains branch off, and how many streams
//! hold how much of it. Used for statistics about frequently requested prefixes.

use super::matches::{Scratch, Walk};
use super::prepared::PreparedQuery;
use crate::hash::SequenceHash;
use crate::index::IndexReader;

/// The longest prefix of a prompt that an owner holds.
#[derive(Debug, Clone)]
pub struct HeldPrefix<'a> {
    /// Tokens per block.
    pub block_size: u32,
    /// Sequence hashes of the prefix's blocks, first to last.
    pub hashes: &'a [SequenceHash],
    walk: &'a Walk,
    /// Number of blocks that each stream holds, ascending.
    depths: Vec<u32>,
}

impl PreparedQuery<'_> {
    /// Returns the longest prefix that a single owner holds. Call it after [`find`](Self::find), with the same reader
    /// and scratch. Returns `None` if no owner holds the first block, and for engine hashes.
    #[must_use]
    pub fn held_prefix<'a>(
        &'a self,
        reader: &IndexReader<'_>,
        scratch: &'a Scratch,
    ) -> Option<HeldPrefix<'a>> {
        let tokens = |walk: &&Walk| walk.longest_held() * walk.hashing.block_size as usize;
        let walk = scratch.walks.iter().max_by_key(tokens)?;
        let hashes = self.hashes(walk.hashing).get(..walk.longest_held()).filter(|held| !held.is_empty())?;
        let registry = reader.registry();
        let stream = |(slot, depth)| Some((registry.owner(slot)?.stream, depth));
        let mut streams: Vec<(u32, u32)> = walk.held().filter_map(stream).collect();
        // A stream has one owner per tier and group. Count the one that holds most.
        streams.sort_unstable();
        let deepest = streams.chunk_by(|a, b| a.0 == b.0).filter_map(<[_]>::last);
        let mut depths: Vec<u32> = deepest.map(|(_, depth)| *depth).collect();
        depths.sort_unstable();
        Some(HeldPrefix { block_size: walk.hashing.block_size, hashes, walk, depths })
    }
}

impl HeldPrefix<'_> {
    /// Returns the lengths, in blocks, at which the index starts a new run, mostly because other chains branch off
    /// there. The last one is the length of the whole prefix.
    pub fn branch_points(&self) -> impl Iterator<Item = usize> {
        let whole = self.hashes.len();
        let ends = self.walk.path.iter().map(|stretch| stretch.end);
        ends.take_while(move |end| *end < whole).chain([whole])
    }

    /// Returns the number of streams that hold at least the first `blocks` blocks on a single tier.
    #[must_use]
    pub fn holder_count(&self, blocks: usize) -> usize {
        self.depths.len() - self.depths.partition_point(|depth| (*depth as usize) < blocks)
    }
}
