//! The answer to a query: the length of every stream's match, and a description of the best ones.

use smallvec::SmallVec;
use std::cmp::Reverse;
use std::sync::Arc;

use super::doubt::Doubts;
use crate::ids::{DpRank, StreamId, Tier, WorkerId};
use crate::index::workers::models::StreamIds;
use crate::index::workers::stream::{STANDARD_TIERS, StreamStamp};
use crate::tree::owner_set::{FIRST_TIER, LAST_TIER, StreamNumber, Word};
use crate::worker::WorkerSpec;

/// The result of [`KvIndex::find`](crate::KvIndex::find), in two views.
///
/// [`workers`](Self::workers) describes the best streams in full, with their tiers and
/// doubts. [`lengths`](Self::lengths) has only a length for each stream, but
/// costs little even in a large fleet. Both are empty if no worker serves the model. The [module's
/// page](crate::query) has an example.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Matches {
    /// Number of tokens in the prompt; with hashes, blocks times block size.
    pub prompt_tokens: usize,
    /// The best streams: [`top_k`](crate::Query::with_top_k) of them, or by default all, even those
    /// that hold nothing. Sorted by matched tokens, most first, then by worker id and rank.
    pub workers: Vec<WorkerMatch>,
    /// The length of the match of every stream that the query selects.
    pub lengths: Lengths,
}

/// The prefix of a prompt that one stream holds, and how certain that is.
///
/// ```
/// use kvindex_core::{Coverage, Query, Tier};
///
#[doc = include_str!("two_workers.txt")]
/// // `vllm-0` has cached the tokens 1 to 8, and `vllm-1` the tokens 1 to 4, in blocks of four.
/// let matches = index.find(&Query::tokens("llama", &[1, 2, 3, 4, 5, 6, 7, 8, 9, 10]))?;
/// let best = &matches.workers[0];
/// assert_eq!(best.worker.id.as_str(), "vllm-0");
/// assert_eq!(best.matched_blocks, 2);
/// assert_eq!(matches.prompt_tokens - best.matched_tokens, 2); // left to compute
/// assert_eq!(best.tiers[0].tier, Tier::Device);
///
/// assert_eq!(best.stream.coverage, Coverage::Complete);
/// assert!(best.doubts.is_empty());
/// assert!(best.is_exact_as_of_last_batch());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct WorkerMatch {
    /// The worker as it was registered, with its id and address.
    pub worker: Arc<WorkerSpec>,
    /// Data-parallel rank of the stream.
    pub dp_rank: DpRank,
    /// Tokens per block, which is the unit for sequence hashes. In hybrid models, that is usually
    /// the full-attention block, or else a common divisor of all groups' block sizes. 0 if the
    /// stream has not announced any block yet.
    pub block_size: u32,
    /// Length of the longest prefix that the stream holds without a gap, on all tiers together, in
    /// blocks.
    pub matched_blocks: usize,
    /// Length of the same prefix in tokens.
    ///
    /// If the whole prompt is cached, the engine reports one block less as its `cached_tokens`,
    /// because it always computes the last token.
    pub matched_tokens: usize,
    /// The part of the match on each tier, fastest tier first.
    pub tiers: Vec<TierMatch>,
    /// The stream's generation, last applied batch and coverage (whether batches or blocks were
    /// lost).
    pub stream: StreamStamp,
    /// Properties of the engine's events that make the match uncertain; empty if there are none.
    pub doubts: Doubts,
}

/// The part of a match on one tier.
///
/// For example, a stream holds the first two blocks on the device, and the next three in host
/// memory. The device then has `blocks` 2 and `prefix_blocks` 2, and the host has `blocks` 3 and
/// `prefix_blocks` 5.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TierMatch {
    /// Tier that holds the blocks.
    pub tier: Tier,
    /// Number of matched blocks on this tier. A block with copies on several tiers counts on each.
    /// Blocks that other workers have written to a [shared store](crate::WorkerSpec::shared_store)
    /// count only if they make the match longer.
    pub blocks: usize,
    /// Length of the longest prefix on this tier and all faster ones together, in blocks.
    pub prefix_blocks: usize,
}

impl TierMatch {
    /// Creates the part of a match that has `blocks` blocks on `tier`. `prefix_blocks` is the
    /// length of the prefix on this tier and all faster ones together.
    #[must_use]
    pub fn new(tier: Tier, blocks: usize, prefix_blocks: usize) -> Self {
        Self {
            tier,
            blocks,
            prefix_blocks,
        }
    }
}

/// The length of the match of every stream that a query selects, whatever its
/// [`top_k`](crate::Query::with_top_k) is.
///
/// Use it to score all engines by a rule of your own. Only [`stamped`](Self::stamped) lengths have
/// doubts (reasons why a match may be wrong), and so show whether a match is exact.
///
/// ```
/// use std::collections::BTreeMap;
/// use kvindex_core::Query;
///
#[doc = include_str!("two_workers.txt")]
/// // `vllm-0` has cached the tokens 1 to 8, and `vllm-1` the tokens 1 to 4, in blocks of four.
/// let query = Query::tokens("llama", &[1, 2, 3, 4, 5, 6, 7, 8]).with_top_k(0);
/// let lengths = index.find(&query)?.lengths;
/// let tokens_by_worker: BTreeMap<&str, usize> =
///     lengths.iter().map(|(stream, tokens)| (stream.worker.as_str(), tokens)).collect();
/// assert_eq!(tokens_by_worker, BTreeMap::from([("vllm-0", 8), ("vllm-1", 4)]));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, Default)]
pub struct Lengths {
    pub(super) all: Vec<Length>,
    /// One entry per shard that has the model: the end offset of its lengths in `all`, and its
    /// stream ids.
    pub(super) shards: SmallVec<[(usize, Arc<StreamIds>); 8]>,
    pub(super) min_blocks: usize,
    /// The state (*stamp*) of each stream, in the order of [`Self::iter`]; `None` unless the query
    /// requested stamps.
    pub(super) stamps: Option<Vec<LengthStamp>>,
}

/// The additional per-stream data needed to build a [`StampedLength`].
#[derive(Debug, Clone, Copy)]
pub(super) struct LengthStamp {
    pub(super) stamp: StreamStamp,
    pub(super) block_size: u32,
    pub(super) device_tokens: u32,
    pub(super) doubts: Doubts,
}

/// The match of one stream in short form.
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
pub struct StampedLength<'a> {
    /// The stream.
    pub id: &'a StreamId,
    /// Length of the longest prefix held without a gap, in tokens.
    pub tokens: usize,
    /// Length of the longest prefix on the device, in tokens.
    pub device_tokens: usize,
    /// Tokens per block, as in [`WorkerMatch`].
    pub block_size: u32,
    /// Generation, last applied batch and coverage of the stream.
    pub stamp: StreamStamp,
    /// The doubts, as in [`WorkerMatch`].
    pub doubts: Doubts,
}

/// A prefix length shared by all (stream, tier) pairs in the bit mask `tiers`, which covers up to
/// sixteen streams. A tier's length includes the faster tiers, so the slowest tier's length is the
/// stream's whole match.
#[derive(Debug, Clone, Copy)]
pub(super) struct Length {
    pub(super) tiers: Word,
    pub(super) tokens: u32,
    pub(super) blocks: u32,
    pub(super) found_by: FoundBy,
}

/// How a [`Length`] was found, with an index into one of the lists in
/// [`Measured`](super::measure::Measured), the query's intermediate results for one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FoundBy {
    /// Read directly from the prefix tree. Holds the index of the search (the prompt's lookup in
    /// one namespace) that found it.
    Search(u32),
    /// Computed from the stream's layout (its KV-cache groups and chunk sizes). Holds the index of
    /// that match in `by_layout`.
    Layout(u32),
    /// Extended by a shared store. Holds the index of the stream's original match in
    /// `before_store`.
    Store(u32),
}

impl Lengths {
    /// Returns each stream with its matched tokens, in no particular order. Leaves out streams with
    /// fewer than [`min_blocks`](crate::Query::min_blocks). O(streams).
    pub fn iter(&self) -> impl Iterator<Item = (&StreamId, usize)> {
        self.iter_tier(LAST_TIER, self.min_blocks)
    }

    /// Returns each stream with the tokens that it can serve from `tier` and the faster tiers, in
    /// no particular order. Tiers with unknown names count as external. Ignores
    /// [`min_blocks`](crate::Query::min_blocks). O(streams).
    pub fn up_to(&self, tier: &Tier) -> impl Iterator<Item = (&StreamId, usize)> + use<'_> {
        let tier_number = STANDARD_TIERS.iter().position(|known| known == tier);
        self.iter_tier(
            tier_number.map_or(LAST_TIER, |tier_number| FIRST_TIER << tier_number),
            0,
        )
    }

    /// Like [`iter`](Self::iter), with the state of each stream at the time of its match. Returns
    /// `None` unless the query had [`stamp_lengths`](crate::Query::stamp_lengths).
    #[must_use]
    pub fn stamped(&self) -> Option<impl Iterator<Item = StampedLength<'_>>> {
        Some(
            self.iter()
                .zip(self.stamps.as_ref()?)
                .map(|((id, tokens), stamped)| StampedLength {
                    id,
                    tokens,
                    device_tokens: stamped.device_tokens as usize,
                    block_size: stamped.block_size,
                    stamp: stamped.stamp,
                    doubts: stamped.doubts,
                }),
        )
    }

    fn iter_tier(
        &self,
        tier_mask: u64,
        min_blocks: usize,
    ) -> impl Iterator<Item = (&StreamId, usize)> {
        let mut start = 0;
        self.shards.iter().flat_map(move |(end, ids)| {
            let lengths = self.all[std::mem::replace(&mut start, *end)..*end].iter();
            lengths
                .filter(move |length| length.blocks as usize >= min_blocks)
                .flat_map(move |length| {
                    let id = |stream_number: StreamNumber| {
                        ids[stream_number.0 as usize]
                            .as_ref()
                            .expect("a measured stream has no id")
                    };
                    length
                        .tiers
                        .stream_numbers(tier_mask)
                        .map(move |stream_number| (id(stream_number), length.tokens as usize))
                })
        })
    }
}

/// Compares the lengths by stream, however they are stored. Ignores stamps.
impl PartialEq for Lengths {
    fn eq(&self, other: &Self) -> bool {
        let sorted = |lengths: &'_ Self, tier| {
            let mut all: Vec<_> = lengths
                .up_to(tier)
                .map(|(id, tokens)| (id.clone(), tokens))
                .collect();
            all.sort_unstable();
            all
        };
        self.min_blocks == other.min_blocks
            && STANDARD_TIERS
                .iter()
                .all(|tier| sorted(self, tier) == sorted(other, tier))
    }
}

impl WorkerMatch {
    /// Returns the id of the stream.
    #[must_use]
    pub fn stream_id(&self) -> StreamId {
        StreamId::new(self.worker.id.clone(), self.dp_rank)
    }

    /// Returns the length of the prefix that needs no block on [`Tier::External`], in tokens.
    #[must_use]
    pub fn local_tokens(&self) -> usize {
        match self
            .tiers
            .iter()
            .position(|part| part.tier == Tier::External)
        {
            None => self.matched_tokens,
            Some(at) => self.tiers[..at]
                .last()
                .map_or(0, |part| part.prefix_blocks * self.block_size as usize),
        }
    }

    /// Returns the key by which matches are sorted in a query result.
    pub(crate) fn rank(&self) -> Rank<'_> {
        (Reverse(self.matched_tokens), &self.worker.id, self.dp_rank)
    }
}

/// Sort key of a stream in a query result. The best match sorts first.
pub(crate) type Rank<'a> = (Reverse<usize>, &'a WorkerId, DpRank);
