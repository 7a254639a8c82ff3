//! Matches the streams of one shard whose match lengths cannot be read directly from the prefix
//! tree, such as those of hybrid models. This file decides which paths through the tree count for
//! which streams, and [`hybrid`](super::hybrid) computes their hits.

use smallvec::SmallVec;
use std::borrow::Cow;
use std::cmp::Reverse;

use super::answer::TierMatch;
use super::group_reader::{ChunkGuess, Chunking, HeldSource, PathSegment, ScaledPath};
use super::hashed::HashedQuery;
use super::hybrid::{Hits, Matcher, PromptScale};
use super::prompt::{BlockHashing, Filter, Prompt};
use super::search::Search;
use crate::engine::gcd;
use crate::hash::{EngineBlockHash, HashScheme};
use crate::index::Index;
use crate::index::workers::groups::{GroupShape, Required};
use crate::index::workers::layout::{Lanes, LayoutWord};
use crate::index::workers::stream::{Owner, Stream};

/// The streams that a query selects among up to sixteen with the same layout (KV-cache groups and
/// block sizes). They share one 64-bit *word*, in which each bit is a *lane*: one tier of one
/// stream.
#[derive(Debug)]
pub(super) struct SelectedWord<'a> {
    pub(super) word: Cow<'a, LayoutWord>,
    /// All lanes of the selected streams.
    pub(super) streams: u64,
    /// The lanes of the tiers whose blocks count.
    pub(super) tiers: u64,
}

/// The hits of streams with the same layout, in the namespaces of one hash scheme.
#[derive(Debug)]
pub(super) struct LayoutMatch {
    pub(super) hits: Hits,
    pub(super) lanes: Lanes,
    /// All lanes of the streams.
    pub(super) streams: u64,
    /// Tokens per hash block: the unit in which the hits are measured. A group's block spans one or
    /// more hash blocks.
    pub(super) hash_block_size: u32,
    /// Block size to report for a stream without a hit, in tokens.
    pub(super) miss_block_size: u32,
    /// Hash scheme of the matched namespaces; `None` for a query by engine hashes.
    pub(super) scheme: Option<HashScheme>,
}

impl SelectedWord<'_> {
    /// Selects one stream, which may have any tiers.
    pub(super) fn alone(stream: &Stream, filter: &Filter<'_>) -> Self {
        let counted = counted_lanes(stream, Lanes::OneStream, filter.tier);
        Self {
            word: Cow::Owned(LayoutWord::from_stream(stream, Lanes::OneStream)),
            streams: u64::MAX,
            tiers: counted.fold(0, |lanes, (lane, _)| lanes | lane),
        }
    }

    /// Returns an empty match for streams that hold no block of the prompt.
    fn miss(&self, streams: u64) -> LayoutMatch {
        LayoutMatch {
            hits: Hits::default(),
            lanes: self.word.lanes,
            streams,
            hash_block_size: self.word.block_size,
            miss_block_size: self.word.block_size,
            scheme: None,
        }
    }

    /// Returns the selected streams that hold a block on a path.
    fn streams_on(&self, path: &SearchedPath<'_>) -> u64 {
        let mut found = 0;
        for owners in path.segments.iter().filter_map(|(_, owners)| *owners) {
            let lanes = self.word.lanes_in(owners) & self.streams & self.tiers;
            found |= self.word.lanes.whole_streams(lanes);
            if found == self.streams {
                break;
            }
        }
        found
    }

    /// Returns the longest hole (stretch of blocks missing from the tree) that a search must skip
    /// because later blocks can still affect the match. Measured in blocks of `block_size` tokens.
    fn longest_hole(&self, block_size: u32, guess: ChunkGuess) -> usize {
        if !self.word.has_full_attention() {
            return usize::MAX;
        }
        let hash_block_size = gcd(self.word.attention_block_size, block_size);
        // Holes occur even in a group that needs every block: the tree lists only the last hash
        // block of each block, and possibly only the end of a whole chunk.
        let mut longest_block: u32 = 1;
        let mut longest_chunk: usize = 0;
        for group in &self.word.groups {
            let needs_every_block = group.shape.required == Required::All;
            if needs_every_block {
                longest_block = longest_block.max(group.shape.block_size.div_ceil(block_size));
            }
            for owners in &group.owners {
                match Chunking::for_group(owners.chunk, group, hash_block_size, guess) {
                    None => {}
                    // A hole makes the chunk unusable for this group, so the rest of the chunk does
                    // not matter.
                    Some(Chunking::AllListed(_)) if needs_every_block => {}
                    Some(chunking) => {
                        let scale = (block_size / hash_block_size) as usize;
                        longest_chunk = longest_chunk.max(chunking.size().div_ceil(scale));
                    }
                }
            }
        }
        longest_chunk.saturating_add(longest_block as usize - 1)
    }
}

impl LayoutMatch {
    /// Returns the stream's slowest lane, whose hit includes all of its tiers.
    pub(super) fn last_lane(&self, stream: &Stream) -> u64 {
        let lanes = match self.lanes {
            Lanes::SixteenStreams => stream.number.word().bits,
            Lanes::OneStream => u64::MAX,
        };
        1 << lanes.ilog2()
    }

    /// Returns the length of a stream's hit, in tokens.
    pub(super) fn tokens(&self, stream: &Stream) -> usize {
        self.hits.length(self.last_lane(stream)) * self.hash_block_size as usize
    }

    /// Returns the part of a stream's hit on each tier, fastest first. The stream must have a hit.
    pub(super) fn tiers(&self, stream: &Stream, filter: &Filter<'_>) -> Vec<TierMatch> {
        let length = self.hits.length(self.last_lane(stream));
        let part = |(lane, owners): (u64, &[Owner])| TierMatch {
            tier: owners[0].tier.clone(),
            blocks: self.hits.held_on(lane, length),
            prefix_blocks: self.hits.length(lane),
        };
        counted_lanes(stream, self.lanes, filter.tier)
            .map(part)
            .collect()
    }
}

/// Returns the lane and the owners of each tier of a stream, or only of the tier with the name
/// `only`.
fn counted_lanes<'a>(
    stream: &'a Stream,
    lanes: Lanes,
    only: Option<&'a str>,
) -> impl Iterator<Item = (u64, &'a [Owner])> {
    lanes
        .tier_lanes(stream)
        .filter(move |(_, owners)| only.is_none_or(|name| owners[0].tier.name() == name))
}

/// The path of one search (the prompt's lookup in one namespace), split into segments of blocks
/// with the same holders. Collected once, because every group of every word reads them.
struct SearchedPath<'a> {
    hashing: BlockHashing,
    segments: Vec<PathSegment<'a>>,
}

impl<'a> SearchedPath<'a> {
    fn from_search(index: &'a Index, search: &'a Search) -> Self {
        Self {
            hashing: search.hashing,
            segments: index.blocks.tree().segments(&search.path).collect(),
        }
    }

    fn scaled(&self, hash_block_size: u32) -> ScaledPath<'_> {
        ScaledPath {
            scale: (self.hashing.block_size / hash_block_size) as usize,
            segments: &self.segments,
        }
    }
}

/// A prompt's paths through one shard, extended far enough to match the selected words.
pub(super) struct PromptPaths<'a> {
    index: &'a Index,
    prompt: Prompt<'a>,
    prompt_tokens: usize,
    guess: ChunkGuess,
    /// One path per search, sorted by hash scheme. Never empty.
    paths: SmallVec<[SearchedPath<'a>; 1]>,
}

impl<'a> PromptPaths<'a> {
    /// Extends the searches past holes in the tree as far as `words` require, and collects their
    /// paths.
    pub(super) fn new(
        index: &'a Index,
        hashed: &'a HashedQuery<'_>,
        searches: &'a mut [Search],
        words: &[SelectedWord<'_>],
        guess: ChunkGuess,
    ) -> Self {
        // A stream whose events were hashed with several block sizes has blocks in several
        // namespaces. Blocks in one may fill a hole of any length in another, so the searches must
        // then skip all holes.
        let fills_holes =
            searches.len() > 1 && words.iter().any(|selected| selected.word.mixes_namespaces);
        for search in searches.iter_mut() {
            let block_size = search.hashing.block_size;
            let longest_hole = if fills_holes {
                usize::MAX
            } else {
                let holes = words
                    .iter()
                    .map(|word| word.longest_hole(block_size, guess));
                holes.max().unwrap_or(0)
            };
            search.skip_holes(index, hashed, longest_hole);
        }
        let searches: &'a [Search] = searches;
        let mut paths: SmallVec<[SearchedPath<'a>; 1]> = searches
            .iter()
            .map(|search| SearchedPath::from_search(index, search))
            .collect();
        paths.sort_by_key(|path| path.hashing.scheme);
        Self {
            index,
            prompt: hashed.query.prompt,
            prompt_tokens: hashed.prompt_tokens,
            guess,
            paths,
        }
    }

    /// Appends the matches of the selected streams to `found`: one for each hash scheme in which a
    /// stream holds blocks of the prompt, and at least one per stream.
    pub(super) fn match_word(&self, selected: &SelectedWord<'_>, found: &mut Vec<LayoutMatch>) {
        if let Prompt::EngineHashes(hashes) = self.prompt {
            self.match_engine_hashes(selected, hashes, found);
        } else if self.paths.len() == 1 && selected.word.has_full_attention() {
            found.push(self.match_on(selected, selected.streams, &[&self.paths[0]]));
        } else {
            self.match_in_own_namespaces(selected, found);
        }
    }

    /// Matches each stream only on the paths on which it holds blocks, so that other engines'
    /// namespaces affect neither the stream's reported block size nor the cost of matching it.
    fn match_in_own_namespaces(&self, selected: &SelectedWord<'_>, found: &mut Vec<LayoutMatch>) {
        let mut without_blocks = selected.streams;
        // Blocks with the same hash scheme are combined, even if their sizes differ.
        for paths in self
            .paths
            .chunk_by(|one, next| one.hashing.scheme == next.hashing.scheme)
        {
            let holders: SmallVec<[u64; 4]> =
                paths.iter().map(|path| selected.streams_on(path)).collect();
            let mut left = holders.iter().fold(0_u64, |all, streams| all | streams);
            without_blocks &= !left;
            while left != 0 {
                // Pick one stream, and group it with all streams that hold blocks on the same
                // paths.
                let first: u64 = 1 << left.trailing_zeros();
                let mut alike = left;
                let mut own_paths = SmallVec::<[&SearchedPath<'_>; 4]>::new();
                for (path, streams) in paths.iter().zip(holders.iter().copied()) {
                    if streams & first == 0 {
                        alike &= !streams;
                    } else {
                        alike &= streams;
                        own_paths.push(path);
                    }
                }
                found.push(self.match_on(selected, alike, &own_paths));
                left &= !alike;
            }
        }
        if without_blocks != 0 {
            found.push(selected.miss(without_blocks));
        }
    }

    /// Matches some of the selected streams on one or more paths of the same hash scheme.
    fn match_on(
        &self,
        selected: &SelectedWord<'_>,
        streams: u64,
        paths: &[&SearchedPath<'_>],
    ) -> LayoutMatch {
        // Measure lengths in a divisor of every group's block size, because a window that covers
        // two blocks needs both.
        let sizes = paths.iter().map(|path| path.hashing.block_size);
        let hash_block_size = sizes.fold(selected.word.attention_block_size, gcd);
        let scaled: SmallVec<[ScaledPath<'_>; 2]> = paths
            .iter()
            .map(|path| path.scaled(hash_block_size))
            .collect();
        let source = HeldSource::Paths(scaled.as_slice());
        LayoutMatch {
            hits: self.hits(selected, streams, source, hash_block_size),
            hash_block_size,
            scheme: Some(paths[0].hashing.scheme),
            ..selected.miss(streams)
        }
    }

    fn match_engine_hashes(
        &self,
        selected: &SelectedWord<'_>,
        hashes: &[EngineBlockHash],
        found: &mut Vec<LayoutMatch>,
    ) {
        let word = &*selected.word;
        let block_size = self.paths[0].hashing.block_size;
        if word.block_size == 0 || !word.attention_block_size.is_multiple_of(block_size) {
            found.push(selected.miss(selected.streams));
            return;
        }
        // The path covers only the engine hashes that the index stores once for all streams.
        // Streams that keep their own (private) hashes are looked up block by block.
        let blocks = &self.index.blocks;
        let off_path_lanes = word.lanes_in(blocks.engine_hashes().off_path());
        let off_path = word.lanes.whole_streams(off_path_lanes) & selected.streams;
        let path = [self.paths[0].scaled(block_size)];
        let sources = [
            (selected.streams & !off_path, HeldSource::Paths(&path)),
            (off_path, HeldSource::EngineHashes(blocks, hashes)),
        ];
        for (streams, source) in sources {
            if streams != 0 {
                found.push(LayoutMatch {
                    hits: self.hits(selected, streams, source, block_size),
                    hash_block_size: block_size,
                    miss_block_size: block_size,
                    ..selected.miss(streams)
                });
            }
        }
    }

    fn hits(
        &self,
        selected: &SelectedWord<'_>,
        streams: u64,
        source: HeldSource<'_>,
        hash_block_size: u32,
    ) -> Hits {
        let scale = PromptScale {
            hash_block_size,
            prompt_tokens: self.prompt_tokens,
            is_whole_request: matches!(self.prompt, Prompt::Tokens { .. }),
        };
        let matcher = Matcher {
            word: &selected.word,
            selected: streams & selected.tiers,
            source,
            scale,
            guess: self.guess,
        };
        matcher.hits()
    }
}

/// Matches a single stream, and returns its longest match. On a tie, the first one wins.
pub(super) fn match_alone(
    index: &Index,
    hashed: &HashedQuery<'_>,
    searches: &mut [Search],
    stream: &Stream,
    guess: ChunkGuess,
) -> LayoutMatch {
    let words = [SelectedWord::alone(stream, &hashed.query.filter)];
    let paths = PromptPaths::new(index, hashed, searches, &words, guess);
    let mut matches = Vec::new();
    paths.match_word(&words[0], &mut matches);
    matches
        .into_iter()
        .min_by_key(|found| Reverse(found.tokens(stream)))
        .expect("a stream has at least one match")
}

/// Returns a group of a stream that cannot serve the next length after `matched` blocks of a
/// search; preferably one that needs every block.
pub(super) fn first_lacking(
    index: &Index,
    hashed: &HashedQuery<'_>,
    search: &Search,
    stream: &Stream,
    matched: usize,
) -> Option<GroupShape> {
    let hash_block_size = search.hashing.block_size;
    let word = LayoutWord::from_stream(stream, Lanes::OneStream);
    let path = SearchedPath::from_search(index, search);
    let paths = [path.scaled(hash_block_size)];
    let scale = PromptScale {
        hash_block_size,
        prompt_tokens: hashed.prompt_tokens,
        is_whole_request: matches!(hashed.query.prompt, Prompt::Tokens { .. }),
    };
    let matcher = Matcher {
        word: &word,
        selected: u64::MAX,
        source: HeldSource::Paths(&paths),
        scale,
        guess: ChunkGuess::Best,
    };
    matcher.first_lacking(matched)
}
