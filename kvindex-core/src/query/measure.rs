//! Step 1 of a query: the lengths of all selected streams of one shard. The tree measures them word by word
//! ([`PrefixTree::lengths`](crate::tree::PrefixTree::lengths)); this file decides for which streams that is the answer.

use std::cmp::Reverse;

use super::answer::Length;
use super::hashed::HashedQuery;
use super::prompt::{Prompt, Query};
use super::search::Searches;
use super::select::selected;
use super::slow_match::{SlowMatch, match_stream};
use crate::index::Index;
use crate::index::workers::models::{Model, ModelWord};
use crate::index::workers::stream::STANDARD_TIERS;
use crate::tree::lengths::Candidates;
use crate::tree::owner_set::{
    LAST_TIER, OwnerSet, StreamNumber, TIERS_PER_STREAM, Word, all_tiers,
};

/// The result of step 1 in one shard. Its memory is reused.
#[derive(Debug, Default)]
pub(super) struct Measured {
    pub(super) searches: Searches,
    /// Ascending by tokens, then by word.
    pub(super) lengths: Vec<Length>,
    /// The streams that were matched by themselves, ascending.
    pub(super) slow: Vec<(StreamNumber, SlowMatch)>,
    candidates: Vec<Candidates>,
}

impl Measured {
    /// Measures the match of every stream of `model` that the query's filter accepts.
    pub(super) fn measure(&mut self, index: &Index, model: &Model, hashed: &mut HashedQuery<'_>) {
        self.searches.start(index, hashed);
        self.lengths.clear();
        self.slow.clear();
        let mut slow = OwnerSet::default();
        let mut has_chunks = false;
        for (number, search) in (0..).zip(&self.searches.all) {
            for word in selected(model, &hashed.query.filter) {
                let unmeasurable = unmeasurable(index, model, hashed.query, &word);
                if unmeasurable != 0 {
                    slow.insert(Word {
                        bits: unmeasurable,
                        ..word.streams
                    });
                }
                has_chunks |= word.whole_chunks != 0;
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
                    let search = Some(number);
                    self.lengths.push(Length {
                        tiers,
                        tokens: blocks * size,
                        blocks,
                        search,
                    });
                });
        }
        if self.searches.all.len() > 1 {
            self.keep_best_search();
        }
        if has_chunks {
            slow.extend(self.lengthened_by_chunks(model));
        }
        if !slow.is_empty() {
            self.match_slowly(index, hashed, &slow);
        }
        if self.searches.all.len() > 1 || !slow.is_empty() {
            self.lengths.retain(|length| length.tiers.bits != 0);
            self.lengths
                .sort_by_key(|length| (length.tokens, length.tiers.index));
        }
    }

    /// Keeps the lengths of each stream from the first search in which its match is longest.
    fn keep_best_search(&mut self) {
        self.lengths
            .sort_by_key(|length| (Reverse(length.tokens), length.search));
        let mut seen = OwnerSet::default();
        let mut best_in = vec![OwnerSet::default(); self.searches.all.len()];
        let search = |length: &Length| length.search.unwrap_or(0) as usize;
        for length in &self.lengths {
            let index = length.tiers.index;
            let unseen = Word {
                index,
                bits: all_tiers(length.tiers.bits & LAST_TIER) & !seen.bits(index),
            };
            seen.insert(unseen);
            best_in[search(length)].insert(unseen);
        }
        for length in &mut self.lengths {
            length.tiers.bits &= best_in[search(length)].bits(length.tiers.index);
        }
    }

    /// Returns the streams whose match needs blocks that count only in whole chunks.
    fn lengthened_by_chunks(&self, model: &Model) -> impl Iterator<Item = Word> {
        self.lengths.iter().filter_map(|Length { tiers, .. }| {
            let beyond_device = tiers.bits & LAST_TIER & !(tiers.bits << (TIERS_PER_STREAM - 1));
            let first = tiers.stream_numbers(beyond_device).next()?;
            Some(Word {
                bits: all_tiers(beyond_device) & model.word_of(first).whole_chunks,
                ..*tiers
            })
        })
    }

    /// Replaces the lengths of these streams by those of [`match_stream`].
    fn match_slowly(&mut self, index: &Index, hashed: &HashedQuery<'_>, streams: &OwnerSet) {
        for Length { tiers, .. } in &mut self.lengths {
            tiers.bits &= !streams.bits(tiers.index);
        }
        for stream_number in streams
            .words()
            .iter()
            .flat_map(|word| word.stream_numbers(LAST_TIER))
        {
            let stream = index.workers.stream(stream_number);
            let found = stream
                .map(|it| match_stream(index, hashed, &mut self.searches.all, it))
                .unwrap_or_default();
            for (tier_number, tier) in (0..).zip(&STANDARD_TIERS) {
                let slowest = found
                    .hit
                    .tiers
                    .iter()
                    .rfind(|held| held.tier <= *tier || tier_number == TIERS_PER_STREAM - 1);
                let blocks = slowest.map_or(0, |held| held.prefix_blocks as u32);
                let tiers = stream_number.owner_on(tier_number).word();
                match self.lengths.last_mut() {
                    Some(faster) if tier_number > 0 && faster.blocks == blocks => {
                        faster.tiers.bits |= tiers.bits;
                    }
                    _ => self.lengths.push(Length {
                        tiers,
                        tokens: blocks * found.block_size,
                        blocks,
                        search: None,
                    }),
                }
            }
            self.slow.push((stream_number, found));
        }
    }
}

/// Returns the streams of a word that the tree cannot measure for this query.
#[inline]
fn unmeasurable(index: &Index, model: &Model, query: &Query<'_>, word: &ModelWord) -> u64 {
    if !matches!(query.prompt, Prompt::EngineHashes(_)) {
        return word.hybrid;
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
        & (word.hybrid
            | off_path
            | !same_size.map_or(0, |streams| streams.bits(word.streams.index)))
}
