//! Describes every measured stream in short form, for [`Lengths::stamped`](super::Lengths::stamped).

use super::answer::{FoundBy, Length, LengthStamp};
use super::doubt::Doubts;
use super::hashed::HashedQuery;
use super::match_doubts::{MatchDoubts, NeededTiers, OwnMatch};
use super::measure::Measured;
use super::prompt::Query;
use crate::ids::Tier;
use crate::index::Index;
use crate::index::workers::stream::{Stream, StreamStamp};
use crate::tree::owner_set::{FIRST_TIER, LAST_TIER};

/// The mask of the slowest tier that is not external, in each stream's four bits.
const LAST_LOCAL_TIER: u64 = LAST_TIER >> 1;

/// The lengths of a stream's match on its faster tiers, in tokens.
#[derive(Debug, Clone, Copy, Default)]
struct FasterTiers {
    device: u32,
    local: u32,
}

/// Appends a stamp to `out` for each measured stream that matches at least the query's
/// `min_blocks`. O(streams).
pub(super) fn stamp_lengths(
    index: &Index,
    hashed: &HashedQuery<'_>,
    measured: &mut Measured,
    out: &mut Vec<LengthStamp>,
) {
    let mut faster = vec![FasterTiers::default(); index.workers.ids().len()];
    let mut streams = 0;
    for length in &measured.lengths {
        for number in length.tiers.stream_numbers(FIRST_TIER) {
            faster[number.0 as usize].device = length.tokens;
            streams += 1;
        }
        for number in length.tiers.stream_numbers(LAST_LOCAL_TIER) {
            faster[number.0 as usize].local = length.tokens;
        }
    }
    out.reserve(streams);
    for at in 0..measured.lengths.len() {
        let length = measured.lengths[at];
        if (length.blocks as usize) < hashed.query.min_blocks {
            continue;
        }
        for number in length.tiers.stream_numbers(LAST_TIER) {
            let stream = index.workers.stream(number);
            let faster = faster[number.0 as usize];
            out.push(LengthStamp {
                stamp: stream.map_or_else(StreamStamp::default, |stream| stream.stamp),
                block_size: block_size(measured, stream, length),
                device_tokens: faster.device,
                doubts: doubts(index, hashed, measured, stream, length, faster),
            });
        }
    }
}

fn block_size(measured: &Measured, stream: Option<&Stream>, length: Length) -> u32 {
    let without_blocks = || match length.found_by {
        FoundBy::Layout(number) => measured.by_layout[number as usize].miss_block_size,
        FoundBy::Search(_) | FoundBy::Store(_) => stream.map_or(0, Stream::block_size),
    };
    let of_blocks = length.tokens.checked_div(length.blocks);
    of_blocks.unwrap_or_else(without_blocks)
}

fn doubts(
    index: &Index,
    hashed: &HashedQuery<'_>,
    measured: &mut Measured,
    stream: Option<&Stream>,
    length: Length,
    faster: FasterTiers,
) -> Doubts {
    let (own, is_in_store) = match length.found_by {
        FoundBy::Store(number) => (measured.before_store[number as usize], true),
        FoundBy::Search(_) | FoundBy::Layout(_) => (length, false),
    };
    let has_external_tier = || stream.is_some_and(|it| counts_external_tier(it, hashed.query));
    let needed = if length.tokens <= faster.device {
        NeededTiers::Device
    } else if length.tokens > faster.local && (is_in_store || has_external_tier()) {
        NeededTiers::External
    } else {
        NeededTiers::Offload
    };
    let mut doubts = MatchDoubts::default();
    let Some(stream) = stream else {
        return doubts.finish(needed);
    };
    let scheme = match own.found_by {
        FoundBy::Search(_) if own.blocks == 0 => None,
        FoundBy::Search(number) => Some(measured.searches.all[number as usize].hashing.scheme),
        FoundBy::Layout(number) => {
            let found = &measured.by_layout[number as usize];
            doubts.add_layout(found, stream);
            let scheme = found.scheme.filter(|_| own.blocks > 0);
            let searches = &mut measured.searches.all;
            doubts.add_guessed_chunks(index, hashed, searches, stream, own.tokens as usize);
            scheme
        }
        FoundBy::Store(_) => unreachable!("a store continues only a stream's own match"),
    };
    let own = OwnMatch {
        has_blocks: own.blocks > 0,
        block_size: block_size(measured, Some(stream), own),
        scheme,
        may_need_slower_tiers: needed != NeededTiers::Device,
    };
    doubts.add_stream(index, hashed.query, stream, own);
    doubts.finish(needed)
}

/// Returns true if the query counts blocks of the stream's external tier. Tiers with unknown names
/// share its length, but do announce removals.
fn counts_external_tier(stream: &Stream, query: &Query<'_>) -> bool {
    let external = Tier::External;
    query.filter.tier.is_none_or(|name| name == external.name())
        && stream.owners.iter().any(|owner| owner.tier == external)
}
