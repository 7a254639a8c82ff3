//! Step 1 of a query: the match lengths of all selected streams of one shard. The prefix tree
//! measures those of plain, non-hybrid models
//! ([`PrefixTree::lengths`](crate::tree::PrefixTree::lengths)), and [`PromptPaths`] all others.

use std::borrow::Cow;
use std::cmp::Reverse;

use super::answer::{FoundBy, Length};
use super::group_reader::ChunkGuess;
use super::hashed::HashedQuery;
use super::layout_match::{LayoutMatch, PromptPaths, SelectedWord};
use super::prompt::{Prompt, Query};
use super::search::Searches;
use super::select::{counted_tiers, selected};
use crate::index::Index;
use crate::index::workers::layout::Lanes;
use crate::index::workers::models::{Model, ModelWord};
use crate::index::workers::stream::{STANDARD_TIERS, Stream};
use crate::tree::lengths::Candidates;
use crate::tree::owner_set::{LAST_TIER, OwnerSet, TIERS_PER_STREAM, Word, all_tiers};

/// The match lengths measured in one shard (step 1 of a query). The buffers are reused.
#[derive(Debug, Default)]
pub(super) struct Measured {
    pub(super) searches: Searches,
    /// Match lengths, each with a 64-bit mask (a *word*) of the streams and tiers that have this
    /// length. Sorted by tokens, then by word index, ascending.
    pub(super) lengths: Vec<Length>,
    /// The matches of the streams that the tree cannot measure.
    pub(super) by_layout: Vec<LayoutMatch>,
    /// Lengths of matches before they were extended with blocks from a KV store that several
    /// workers share.
    pub(super) before_store: Vec<Length>,
    candidates: Vec<Candidates>,
}

impl Measured {
    /// Measures the match of every stream of `model` that the query's filter accepts.
    pub(super) fn measure(&mut self, index: &Index, model: &Model, hashed: &mut HashedQuery<'_>) {
        self.searches.start(index, hashed);
        self.lengths.clear();
        self.by_layout.clear();
        self.before_store.clear();
        let mut has_unmeasurable = false;
        let mut with_chunks = OwnerSet::default();
        for (number, search) in (0..).zip(&self.searches.all) {
            for word in selected(model, &hashed.query.filter) {
                let unmeasurable = unmeasurable(index, model, hashed.query, &word);
                has_unmeasurable |= unmeasurable != 0;
                if word.whole_chunks != 0 {
                    with_chunks.insert(Word {
                        bits: word.whole_chunks,
                        ..word.streams
                    });
                }
                let streams = Word {
                    bits: word.streams.bits & !unmeasurable,
                    ..word.streams
                };
                self.candidates.push(Candidates {
                    streams,
                    owners: word.owners,
                });
            }
            index
                .blocks
                .tree()
                .lengths(&search.path, &mut self.candidates, |blocks, tiers| {
                    let blocks = blocks as u32;
                    let size = search.hashing.block_size;
                    self.lengths.push(Length {
                        tiers,
                        tokens: blocks * size,
                        blocks,
                        found_by: FoundBy::Search(number),
                    });
                });
        }
        let needs_chunks = self.take_beyond_device(&with_chunks);
        has_unmeasurable |= !needs_chunks.is_empty();
        if has_unmeasurable {
            self.match_layouts(index, model, hashed, &needs_chunks);
        }
        if self.searches.all.len() > 1 {
            self.keep_best_search();
        }
        if self.searches.all.len() > 1 || has_unmeasurable {
            self.sort_lengths();
        }
    }

    /// Restores the order of the lengths, and drops those without a stream.
    pub(super) fn sort_lengths(&mut self) {
        self.lengths.retain(|length| length.tiers.bits != 0);
        self.lengths
            .sort_by_key(|length| (length.tokens, length.tiers.index));
    }

    /// Returns the subset of `streams` whose match extends beyond the device tier, and discards
    /// their lengths.
    fn take_beyond_device(&mut self, streams: &OwnerSet) -> OwnerSet {
        let mut taken = OwnerSet::default();
        if streams.is_empty() {
            return taken;
        }
        for Length { tiers, .. } in &self.lengths {
            let ends_on_device = tiers.bits << (TIERS_PER_STREAM - 1);
            let beyond_device = tiers.bits & LAST_TIER & !ends_on_device;
            if beyond_device != 0 {
                taken.insert(Word {
                    bits: all_tiers(beyond_device) & streams.bits(tiers.index),
                    ..*tiers
                });
            }
        }
        if !taken.is_empty() {
            for Length { tiers, .. } in &mut self.lengths {
                tiers.bits &= !taken.bits(tiers.index);
            }
        }
        taken
    }

    /// The prompt is searched once per block size and hash scheme, so a stream can have several
    /// matches. Keeps only the lengths of its longest match. On a tie, the first one wins.
    fn keep_best_search(&mut self) {
        self.lengths
            .sort_by_key(|length| (Reverse(length.tokens), length.found_by));
        let searches = self.searches.all.len();
        let position = |length: &Length| match length.found_by {
            FoundBy::Search(number) => number as usize,
            FoundBy::Layout(number) => searches + number as usize,
            FoundBy::Store(_) => unreachable!("stores are added after the measurement"),
        };
        let mut seen = OwnerSet::default();
        let mut best_in = vec![OwnerSet::default(); searches + self.by_layout.len()];
        for length in &self.lengths {
            let index = length.tiers.index;
            let unseen = Word {
                index,
                bits: all_tiers(length.tiers.bits & LAST_TIER) & !seen.bits(index),
            };
            seen.insert(unseen);
            best_in[position(length)].insert(unseen);
        }
        for length in &mut self.lengths {
            length.tiers.bits &= best_in[position(length)].bits(length.tiers.index);
        }
    }

    /// Adds the lengths of the selected streams that the tree cannot measure, and of those in
    /// `needs_chunks`, whose match may depend on a slower tier that serves only whole chunks.
    fn match_layouts(
        &mut self,
        index: &Index,
        model: &Model,
        hashed: &HashedQuery<'_>,
        needs_chunks: &OwnerSet,
    ) {
        let words = self.select_layouts(index, model, hashed.query, needs_chunks);
        let searches = &mut self.searches.all;
        let paths = PromptPaths::new(index, hashed, searches, &words, ChunkGuess::Cautious);
        for selected in &words {
            let first = self.by_layout.len();
            paths.match_word(selected, &mut self.by_layout);
            let word = selected.word.streams;
            for (number, found) in self.by_layout.iter().enumerate().skip(first) {
                let found_by = FoundBy::Layout(number as u32);
                let mut add = |bits: u64, blocks: usize| {
                    let blocks = blocks as u32;
                    self.lengths.push(Length {
                        tiers: Word { bits, ..word },
                        tokens: blocks.saturating_mul(found.hash_block_size),
                        blocks,
                        found_by,
                    });
                };
                match found.lanes {
                    Lanes::SixteenStreams => lengths_of_word(found, &mut add),
                    Lanes::OneStream => {
                        for stream_number in word.stream_numbers(LAST_TIER) {
                            lengths_of_stream(found, &index.workers[stream_number], &mut add);
                        }
                    }
                }
            }
        }
    }

    /// Returns the streams that [`Self::match_layouts`] matches. Adds an empty match for a worker
    /// without streams.
    fn select_layouts<'m>(
        &mut self,
        index: &Index,
        model: &'m Model,
        query: &Query<'_>,
        needs_chunks: &OwnerSet,
    ) -> Vec<SelectedWord<'m>> {
        let tiers = counted_tiers(&query.filter);
        let mut words = Vec::with_capacity(model.layouts().count());
        for word in selected(model, &query.filter) {
            let mut left =
                unmeasurable(index, model, query, &word) | needs_chunks.bits(word.streams.index);
            for layout in model.layouts().in_word(word.streams.index) {
                let streams = layout.streams.bits & left;
                left &= !streams;
                if streams != 0 {
                    words.push(SelectedWord {
                        word: Cow::Borrowed(layout),
                        streams,
                        tiers,
                    });
                }
            }
            let alone = Word {
                bits: left,
                ..word.streams
            };
            for stream_number in alone.stream_numbers(LAST_TIER) {
                match index.workers.stream(stream_number) {
                    Some(stream) => words.push(SelectedWord::alone(stream, &query.filter)),
                    None => self.lengths.push(Length {
                        tiers: stream_number.word(),
                        tokens: 0,
                        blocks: 0,
                        found_by: FoundBy::Search(0),
                    }),
                }
            }
        }
        words
    }
}

/// Calls `add` for each match length in `found`, with the mask of the (stream, tier) pairs that
/// have it. Covers all tiers of up to sixteen streams. Lengths are in blocks of
/// `found.hash_block_size` tokens.
fn lengths_of_word(found: &LayoutMatch, add: &mut impl FnMut(u64, usize)) {
    let mut without_hit = found.streams;
    for length in &found.hits.lengths {
        add(length.lanes, length.hash_blocks);
        without_hit &= !length.lanes;
    }
    if without_hit != 0 {
        add(without_hit, 0);
    }
}

/// Like [`lengths_of_word`], for a match of one stream. Tiers with unknown names count for the
/// slowest standard tier.
fn lengths_of_stream(found: &LayoutMatch, stream: &Stream, add: &mut impl FnMut(u64, usize)) {
    let mut bits = 0;
    let mut length = 0;
    for (tier_number, tier) in (0..).zip(&STANDARD_TIERS) {
        let is_last = tier_number == TIERS_PER_STREAM - 1;
        let slowest = Lanes::OneStream
            .tier_lanes(stream)
            .take_while(|(_, owners)| is_last || owners[0].tier <= *tier)
            .last();
        let up_to_tier = slowest.map_or(0, |(lane, _)| found.hits.length(lane));
        if bits != 0 && up_to_tier != length {
            add(bits, length);
            bits = 0;
        }
        bits |= stream.number.owner_on(tier_number).word().bits;
        length = up_to_tier;
    }
    add(bits, length);
}

/// Returns the streams in a word (the bit masks of up to sixteen streams) that the tree cannot
/// measure for this query.
#[inline]
fn unmeasurable(index: &Index, model: &Model, query: &Query<'_>, word: &ModelWord) -> u64 {
    let not_plain = word.by_layout | word.alone;
    if !matches!(query.prompt, Prompt::EngineHashes(_)) {
        return not_plain;
    }
    let off_path = all_tiers(
        index
            .blocks
            .engine_hashes()
            .off_path()
            .bits(word.streams.index),
    );
    let same_size = query
        .block_size
        .and_then(|size| model.with_block_size(size));
    word.streams.bits
        & (not_plain | off_path | !same_size.map_or(0, |streams| streams.bits(word.streams.index)))
}
