//! Match lengths keyed by stream number, for callers that cannot afford to handle every stream id
//! in every query.

use std::sync::Arc;

use super::answer::{Length, Lengths};
use crate::ids::StreamId;
use crate::index::workers::models::StreamIds;
use crate::tree::owner_set::{FIRST_TIER, TIERS_PER_STREAM, Word};

/// A snapshot of one shard's stream numbering. The numbers are meaningless on another replica.
///
/// Two values are equal if they come from the same shard, and no stream was added or removed
/// between the times at which they were taken. Comparing and cloning are O(1).
#[derive(Debug, Clone)]
pub struct StreamNumbering(pub(crate) Arc<StreamIds>);

impl StreamNumbering {
    /// Returns the stream ids, indexed by stream number.
    #[must_use]
    pub fn ids(&self) -> &[Option<StreamId>] {
        &self.0
    }
}

impl PartialEq for StreamNumbering {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// Lengths of a prefix in tokens. Each includes the faster tiers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct TierLengths {
    /// Prefix length on the device.
    pub device: u32,
    /// Prefix length including host memory.
    pub host: u32,
    /// Prefix length including disks.
    pub disk: u32,
    /// Prefix length including external stores.
    pub all: u32,
    /// Tokens per block; 0 without a match.
    pub block_size: u32,
}

/// Up to sixteen streams of one shard, whose matches are equal on all tiers.
#[derive(Debug, Clone, Copy)]
pub struct LengthGroup {
    /// The match lengths that all streams of the group share.
    pub lengths: TierLengths,
    /// Bit mask of the group's streams. Each stream has four bits, one per tier, of which only the
    /// first is set.
    streams: Word,
}

impl LengthGroup {
    /// Returns the streams, as positions in [`StreamNumbering::ids`].
    #[inline]
    pub fn numbers(&self) -> impl Iterator<Item = usize> + use<> {
        let numbers = self.streams.stream_numbers(FIRST_TIER);
        numbers.map(|number| number.0 as usize)
    }

    /// Creates a group from the length of each tier, fastest first.
    fn new(streams: Word, tiers: [&Length; TIERS_PER_STREAM as usize]) -> Self {
        let [device, host, disk, all] = tiers;
        let lengths = TierLengths {
            device: device.tokens,
            host: host.tokens,
            disk: disk.tokens,
            all: all.tokens,
            block_size: all.tokens.checked_div(all.blocks).unwrap_or(0),
        };
        Self { lengths, streams }
    }
}

/// Returns, for each shard, the streams that have a match, in groups of up to sixteen with equal
/// lengths. O(streams ÷ 16) if all matches are equal. Ignores
/// [`min_blocks`](crate::Query::min_blocks).
pub fn grouped_lengths(
    lengths: &Lengths,
) -> impl Iterator<Item = (StreamNumbering, Vec<LengthGroup>)> {
    let mut start = 0;
    lengths.shards.iter().map(move |(end, ids)| {
        let groups = group(&lengths.all[start..*end]);
        start = *end;
        (StreamNumbering(Arc::clone(ids)), groups)
    })
}

/// Groups one shard's matching streams by their lengths. `lengths` must cover every tier of every
/// stream exactly once.
fn group(lengths: &[Length]) -> Vec<LengthGroup> {
    let mut groups = Vec::with_capacity(lengths.len());
    // Collects the streams whose length differs between tiers.
    let mut tiered = Vec::new();
    for length in lengths {
        let bits = length.tiers.bits;
        let with_all_tiers = bits & (bits >> 1) & (bits >> 2) & (bits >> 3) & FIRST_TIER;
        if with_all_tiers != 0 && length.tokens > 0 {
            let streams = Word {
                bits: with_all_tiers,
                ..length.tiers
            };
            groups.push(LengthGroup::new(streams, [length; 4]));
        }
        let mut rest = *length;
        rest.tiers.bits &= !(with_all_tiers * 0xf);
        if rest.tiers.bits != 0 {
            tiered.push(rest);
        }
    }
    tiered.sort_unstable_by_key(|length| length.tiers.index);
    for word_lengths in tiered.chunk_by(|one, next| one.tiers.index == next.tiers.index) {
        group_word(word_lengths, &mut groups);
    }
    groups
}

/// Groups the up to sixteen streams that share one 64-bit mask word. Repeatedly picks a stream, and
/// groups it with all streams that have the same four tier lengths.
fn group_word(lengths: &[Length], groups: &mut Vec<LengthGroup>) {
    let all_bits = lengths
        .iter()
        .fold(0, |bits, length| bits | length.tiers.bits);
    let mut left = all_bits & FIRST_TIER;
    while left != 0 {
        let first: u64 = 1 << left.trailing_zeros();
        let mut equal = left;
        let tiers = std::array::from_fn(|tier| {
            let has_tier = |length: &&Length| length.tiers.bits & (first << tier) != 0;
            let length = lengths.iter().find(has_tier);
            let length = length.expect("a measured stream lacks a tier");
            equal &= length.tiers.bits >> tier;
            length
        });
        let streams = Word {
            bits: equal,
            ..lengths[0].tiers
        };
        groups.push(LengthGroup::new(streams, tiers));
        left &= !equal;
    }
}
