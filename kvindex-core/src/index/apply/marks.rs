//! Keeps the two marks of a stream's stamp that tell a router not to believe a short match.
//!
//! **`has_hidden_blocks`** follows missed events. For example, a node joins a running engine at
//! 12:00:00. A conversation that the engine cached at 11:59:50 matches nothing, and a router that
//! took this for an eviction would move it away from its cache. By 12:03:00, most conversations have
//! returned or ended. If their prefixes were recovered, the mark ends, and routers see evictions
//! again. If not, their new blocks are unplaced, and the mark stays until those are recovered or
//! evicted. The clock is the time of the batches, because an engine without batches evicts nothing.
//! An eviction by the index's own memory cap counts like a gap.
//!
//! **`is_mostly_unplaced`** marks a KV-cache layout that the index cannot follow. The share of
//! unplaced blocks changes with the traffic, but the layout does not, so the mark is kept.
//!
//! By the rules of version 1, the first mark lasts as long as the stream needs recovery, and the
//! second one follows the share.

use super::applier::Applier;
use crate::ids::Tier;
use crate::index::workers::groups::Required;
use crate::index::workers::stream::{Coverage, Stream};
use crate::version::Version;

/// How long a gap hides blocks. Most users and agents that return do so within this time.
const HIDDEN_TIME_MS: u64 = 180_000;
/// Blocks stay hidden while more than one in this many is unplaced. The share is small, because
/// each false miss can cost the prefill of a whole conversation.
const BLOCKS_PER_UNPLACED: usize = 32;

/// Updates both marks when a batch has been applied.
pub(super) fn after_batch(applier: &mut Applier<'_>) {
    let stream = applier.stream();
    let is_mostly_unplaced = !stream.needs_recovery()
        && (has_unusable_layout(applier)
            || applier.index.is_mostly_unplaced(stream, &Tier::Device));
    applier.stream_mut().stamp.is_mostly_unplaced = is_mostly_unplaced;
    update_hidden_blocks(applier, applier.origin.at_ms.saturating_add(HIDDEN_TIME_MS));
}

/// Ends the time of hidden blocks if a clear of the device has left the cache empty.
pub(super) fn after_clear(applier: &mut Applier<'_>) {
    if applier.stream().owners.is_empty() {
        applier.stream_mut().hidden_until_ms = None;
        update_hidden_blocks(applier, 0);
    }
}

/// Hides blocks because the index has evicted some that the engine still holds.
pub(super) fn after_eviction(applier: &mut Applier<'_>) {
    if applier.version() >= Version::TWO {
        let until_ms = applier.origin.at_ms.saturating_add(HIDDEN_TIME_MS);
        let stream = applier.stream_mut();
        stream.hidden_until_ms = Some(until_ms);
        stream.stamp.has_hidden_blocks = true;
    }
}

/// Returns true if the stream is marked as mostly unplaced, and only its layout can be the cause.
pub(super) fn has_unusable_layout(applier: &Applier<'_>) -> bool {
    let stream = applier.stream();
    applier.version() >= Version::TWO
        && stream.stamp.is_mostly_unplaced
        && stream.stamp.coverage == Coverage::Complete
        && !may_have_partial_blocks(stream)
}

/// Returns true for a Mamba hybrid. It may announce the end of each prompt as an unplaced block, so
/// a burst of short prompts can outnumber the blocks that match.
fn may_have_partial_blocks(stream: &Stream) -> bool {
    let has = |required| {
        let groups = &stream.groups;
        groups.any(stream.spec.matched_groups(), |shape| {
            shape.required == required
        })
    };
    has(Required::State) && has(Required::All)
}

/// Sets `has_hidden_blocks`. If the latest gap has no deadline yet, it gets `until_ms`.
fn update_hidden_blocks(applier: &mut Applier<'_>, until_ms: u64) {
    let stream = applier.stream();
    let hidden_until_ms = if stream.needs_recovery() && applier.version() >= Version::TWO {
        stream.hidden_until_ms.or(Some(until_ms))
    } else if stream.stamp.coverage == Coverage::Complete {
        None
    } else {
        stream.hidden_until_ms
    };
    let has_hidden_blocks = match hidden_until_ms {
        None => stream.needs_recovery(),
        Some(until_ms) if applier.origin.at_ms < until_ms => true,
        Some(_) => [Tier::Device, Tier::Host].iter().any(|tier| {
            let count = applier.index.count_unplaced(stream, tier);
            count.unplaced * BLOCKS_PER_UNPLACED > count.blocks
        }),
    };
    let stream = applier.stream_mut();
    stream.hidden_until_ms = hidden_until_ms;
    stream.stamp.has_hidden_blocks = has_hidden_blocks;
}
