//! `score`: the number of blocks that each stream holds of a chain, without details and without allocations. For
//! routers that embed the index. Streams that hold nothing cost nothing.

use std::cmp::Reverse;

use super::matches::Scratch;
use super::prefix::RemainingOwners;
use super::prepared::PreparedQuery;
use super::prompt::{Filter, Prompt, Query, QueryError};
use super::score_buffer::ScoreBuffer;
use crate::hash::SequenceHash;
use crate::ids::StreamId;
use crate::index::{IndexReader, NamespaceId, NamespaceKey, OwnerSet, View};
use crate::limits::{MAX_BLOCK_SIZE, MAX_PROMPT_TOKENS};
use crate::worker::DEFAULT_TENANT;

/// A query for [`score`]: a chain of sequence hashes for one block size.
#[derive(Debug, Clone, Copy)]
pub struct ScoreQuery<'a> {
    /// Tenant to search.
    pub tenant: &'a str,
    /// Model name, as registered for the workers.
    pub model: &'a str,
    /// LoRA adapter name; `None` for the base model.
    pub lora: Option<&'a str>,
    /// Tokens per block.
    pub block_size: u32,
    /// Sequence hashes of the prompt's blocks, first to last; see [`SequenceHash::chain`].
    pub hashes: &'a [SequenceHash],
    /// Streams to search; `None` for all.
    pub candidates: Option<&'a Candidates>,
    /// Maximum number of results, best first. A small number makes the search faster.
    pub top_k: usize,
}

impl<'a> ScoreQuery<'a> {
    /// Creates a query for all streams of a model, without adapter, in the default tenant.
    #[must_use]
    pub fn new(model: &'a str, block_size: u32, hashes: &'a [SequenceHash]) -> Self {
        Self {
            tenant: DEFAULT_TENANT,
            model,
            lora: None,
            block_size,
            hashes,
            candidates: None,
            top_k: usize::MAX,
        }
    }
}

/// The prefix that one stream holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Score {
    /// Number of the stream; [`IndexReader::stream_of`] returns its id.
    pub stream: StreamSlot,
    /// Length of the longest prefix that the stream can serve, in blocks.
    pub blocks: u32,
}

/// Number of a stream in one index. Valid for as long as the stream's worker is registered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamSlot(pub(crate) u32);

impl StreamSlot {
    /// Returns the number. Numbers are small, so they can be used as indexes into a table. They are reused after a
    /// worker is unregistered.
    #[must_use]
    pub fn number(self) -> u32 {
        self.0
    }
}

/// A set of streams to search, see [`IndexReader::candidates`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Candidates {
    streams: Vec<u64>,
}

impl Candidates {
    pub(crate) fn insert(&mut self, stream: u32) {
        let word = stream as usize / 64;
        if self.streams.len() <= word {
            self.streams.resize(word + 1, 0);
        }
        self.streams[word] |= 1 << (stream % 64);
    }

    fn contains(&self, stream: u32) -> bool {
        self.streams.get(stream as usize / 64).is_some_and(|word| word >> (stream % 64) & 1 == 1)
    }
}

/// Returns the length of the prefix that each stream holds, longest first; streams that hold nothing are left out. The
/// lengths are those of [`find_matches`](super::find_matches), without tiers, stream state and doubts. Equal scores are
/// in no particular order. O(segments along the chain + results) if all streams are plain.
///
/// # Errors
/// Returns an error if the block size is 0 or too large, or if the chain is longer than the maximum prompt.
///
/// ```
/// use kvindex_core::{Index, ScoreQuery, Scratch, score};
/// let index = Index::default();
/// let query = ScoreQuery::new("llama", 16, &[]);
/// assert!(score(&index.reader(), &query, &mut Scratch::default())?.is_empty());
/// # Ok::<(), kvindex_core::QueryError>(())
/// ```
pub fn score<'s>(
    reader: &IndexReader<'_>,
    query: &ScoreQuery<'_>,
    scratch: &'s mut Scratch,
) -> Result<&'s [Score], QueryError> {
    let (first, others) = score_plain_owners(reader.view(), query, scratch)?;
    if !others {
        return Ok(best(scratch, first, query));
    }
    scratch.scores.drain(..first);
    score_non_plain(reader, query, scratch)?;
    keep_best(&mut scratch.scores);
    Ok(best(scratch, 0, query))
}

/// Scores the plain owners of all matching namespaces (plain: the only owner of its stream, in device memory). Returns
/// the index in `scratch.scores` at which the results start, best first, and whether other streams may match too.
pub(super) fn score_plain_owners(
    view: &View,
    query: &ScoreQuery<'_>,
    scratch: &mut Scratch,
) -> Result<(usize, bool), QueryError> {
    if !(1..=MAX_BLOCK_SIZE).contains(&query.block_size) {
        return Err(QueryError::BlockSize(query.block_size));
    }
    let tokens = query.hashes.len().saturating_mul(query.block_size as usize);
    if tokens > MAX_PROMPT_TOKENS {
        return Err(QueryError::TooLong(tokens));
    }
    let key = NamespaceKey { tenant: query.tenant, model: query.model, lora: query.lora };
    let (mut others, mut scans) = (false, 0);
    let mut first = scratch.scores.len();
    for namespace_id in view.namespaces.with_key_hinted(key, &mut scratch.namespace_hint) {
        if view
            .namespaces
            .get(*namespace_id)
            .is_some_and(|namespace| namespace.block_size == query.block_size)
        {
            let Scratch { remaining, scores, .. } = &mut *scratch;
            let buffer = ScoreBuffer { scores, first, streams: view.slots.plain_owners().1 };
            let mut scan = NamespaceScan { view, query, remaining, buffer, last: first };
            others |= scan.run(*namespace_id);
            first = scan.buffer.first;
            // In these namespaces, a stream may match without holding the first block.
            others |= view.namespaces.has_holes(*namespace_id);
            scans += 1;
        }
    }
    if scans > 1 && !others {
        scratch.scores.drain(..first);
        first = 0;
        keep_best(&mut scratch.scores);
    }
    Ok((first, others))
}

/// Returns the first `top_k` scores from `first` on.
pub(super) fn best<'s>(scratch: &'s Scratch, first: usize, query: &ScoreQuery<'_>) -> &'s [Score] {
    let scores = scratch.scores.get(first..).unwrap_or_default();
    &scores[..scores.len().min(query.top_k)]
}

/// Keeps the best score of each stream. A stream may have blocks in several namespaces.
#[cold]
fn keep_best(scores: &mut Vec<Score>) {
    scores.sort_unstable_by_key(|score| (score.stream, Reverse(score.blocks)));
    scores.dedup_by_key(|score| score.stream);
    scores.sort_unstable_by_key(|score| Reverse(score.blocks));
}

/// Scores streams with several owners (tiers, groups) or chunks, which need a full match.
#[cold]
fn score_non_plain(
    reader: &IndexReader<'_>,
    query: &ScoreQuery<'_>,
    scratch: &mut Scratch,
) -> Result<(), QueryError> {
    let full = Query {
        tenant: query.tenant,
        model: query.model,
        lora: query.lora,
        prompt: Prompt::SequenceHashes(query.hashes),
        block_size: Some(query.block_size),
        filter: Filter::default(),
        top_k: None,
        min_blocks: 1,
    };
    let mut prepared = PreparedQuery::new(reader, &full)?;
    prepared.hash();
    scratch.walk_all(reader, &prepared);
    let registry = reader.registry();
    let Some((first, workers)) = registry.workers_of(query.tenant, query.model) else { return Ok(()) };
    for (position, worker) in workers {
        for number in worker.streams.values().copied() {
            let Some(stream) = registry.stream(number) else { continue };
            let wanted = query.candidates.is_none_or(|candidates| candidates.contains(number));
            if !wanted || stream.slots.iter().all(|slot| reader.view().slots.is_plain(*slot)) {
                continue;
            }
            // The match of a hybrid model may be counted in smaller blocks than the query.
            let tokens = scratch.match_stream(reader, &prepared, stream, first.at(position)).matched_tokens;
            let blocks = tokens / query.block_size as usize;
            if let Some(blocks) = u32::try_from(blocks).ok().filter(|blocks| *blocks > 0) {
                scratch.scores.push(Score { stream: StreamSlot(number), blocks });
            }
        }
    }
    Ok(())
}

/// Search in one namespace: follows the chain and drops owners that lack a block.
struct NamespaceScan<'a> {
    view: &'a View,
    query: &'a ScoreQuery<'a>,
    remaining: &'a mut RemainingOwners,
    buffer: ScoreBuffer<'a>,
    /// Scores from this index on belong to a previous namespace.
    last: usize,
}

impl NamespaceScan<'_> {
    /// Scores the plain owners. Returns true if other owners hold the first block too.
    fn run(&mut self, namespace_id: NamespaceId) -> bool {
        let (tree, hashes) = (&self.view.tree, self.query.hashes);
        let (mut at, mut others, mut reached) = (0, false, 0);
        'chain: while let Some((run, shared)) = tree.follow(namespace_id, &hashes[at..]) {
            let end = at + shared;
            for segment in run.holders.segments() {
                if reached == 0 {
                    others = self.start(&segment.owners);
                } else if !self.keep(&segment.owners, reached) {
                    break 'chain;
                }
                reached = (at + segment.end as usize).min(end);
                if reached == end {
                    break;
                }
            }
            if reached < end {
                // The remaining blocks of the run have no owners yet.
                break;
            }
            at = end;
        }
        self.keep(&OwnerSet::Empty, reached);
        others
    }

    /// Starts with the plain owners of the first block. Returns true if it has other owners too.
    fn start(&mut self, owners: &OwnerSet) -> bool {
        let slots = &self.view.slots;
        let (base, words) = owners.words();
        let plain = slots.plain_owners().0.get(base..).unwrap_or_default();
        self.remaining.start(base, words.iter().zip(plain).map(|(all, plain)| all & plain));
        let others = self.remaining.words() != words && slots.any_non_plain(base, words);
        if let Some(candidates) = self.query.candidates {
            self.remaining.retain(|slot| candidates.contains(slots.stream_number(slot)));
        }
        self.buffer.reserve(words.len() * 64);
        self.last = self.buffer.first;
        others
    }

    /// Drops the owners that are not in `owners`, with a score of `depth`. Returns true if any owner remains.
    fn keep(&mut self, owners: &OwnerSet, depth: usize) -> bool {
        let left = self.remaining.keep(owners, depth, &mut self.buffer);
        if self.query.top_k < self.last - self.buffer.first && self.remaining.count() >= self.query.top_k {
            // At least `top_k` owners hold more than all those recorded so far, so the recorded scores are discarded.
            self.buffer.first = self.last;
        }
        left
    }
}

impl<'a> IndexReader<'a> {
    /// Returns the id of a stream; `None` if its worker is no longer registered.
    #[must_use]
    pub fn stream_of(&self, slot: StreamSlot) -> Option<&'a StreamId> {
        self.registry().stream(slot.0).map(|stream| &stream.id)
    }

    /// Creates a set of candidates for [`ScoreQuery`]. Streams that have not received a command yet are ignored. Create
    /// the set again when a stream starts or a worker is unregistered. O(streams).
    pub fn candidates<'b>(&self, streams: impl IntoIterator<Item = &'b StreamId>) -> Candidates {
        let mut candidates = Candidates::default();
        for id in streams {
            if let Some(number) = self.registry().stream_number_of(id) {
                candidates.insert(number);
            }
        }
        candidates
    }
}
