//! Blocks that an index holds for a stream, in the form that the invariants compare.

use kvindex_core::{EngineBlockHash, KvIndex, StreamId, Tier};
use std::collections::BTreeMap;

use crate::cache::Truth;

/// Returns the blocks of each stream, by engine hash.
pub(super) fn by_stream(index: &KvIndex) -> BTreeMap<StreamId, Truth> {
    let mut all: BTreeMap<StreamId, Truth> = BTreeMap::new();
    for held in index.internal().held_blocks() {
        all.entry(held.stream)
            .or_default()
            .insert((held.tier, held.engine_hash), held.copies);
    }
    all
}

/// Returns the blocks of one stream.
#[must_use]
pub(crate) fn stream_blocks(index: &KvIndex, stream: &StreamId) -> Truth {
    let blocks = index
        .internal()
        .worker_blocks(&stream.worker)
        .into_iter()
        .filter(|held| held.stream == *stream);
    blocks
        .map(|held| ((held.tier, held.engine_hash), held.copies))
        .collect()
}

/// Returns the first block that is held but not allowed.
pub(super) fn unexpected(
    held: &Truth,
    allowed: impl Fn(&Tier, EngineBlockHash) -> bool,
) -> Option<(Tier, EngineBlockHash)> {
    held.keys()
        .find(|(tier, name)| !allowed(tier, *name))
        .cloned()
}
