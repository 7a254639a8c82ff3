//! Blocks that an index holds for a stream, in the form that the invariants compare.

use kvindex_core::{EngineBlockHash, Index, StreamId, Tier};
use std::collections::BTreeMap;

use crate::cache::Truth;

/// Returns the blocks of each stream, by engine hash.
pub(super) fn by_stream(index: &Index) -> BTreeMap<StreamId, Truth> {
    let mut all: BTreeMap<StreamId, Truth> = BTreeMap::new();
    for (stream, tier, _, name, copies) in index.reader().engine_hashes() {
        all.entry(stream.clone()).or_default().insert((tier.clone(), name), copies);
    }
    all
}

/// Returns the blocks of one stream.
#[must_use]
pub(crate) fn of(index: &Index, stream: &StreamId) -> Truth {
    let reader = index.reader();
    let names = reader.engine_hashes().filter(|(of, ..)| *of == stream);
    names.map(|(_, tier, _, name, copies)| ((tier.clone(), name), copies)).collect()
}

/// Returns the first block that is held but not allowed.
pub(super) fn unexpected(
    held: &Truth,
    allowed: impl Fn(&Tier, EngineBlockHash) -> bool,
) -> Option<(Tier, EngineBlockHash)> {
    held.keys().find(|(tier, name)| !allowed(tier, *name)).cloned()
}
