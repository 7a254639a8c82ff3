//! Runs a query in separate stages: cost estimation, prompt hashing and lookup.

use super::KvIndex;
use super::shard::IndexShard;
use crate::index::Index;
use crate::query::explain::select_hashings;
use crate::query::hashed::HashedQuery;
use crate::query::no_match::Preconditions;
use crate::query::{
    Explanation, HeldPrefix, Matches, NoMatch, Prompt, PromptKeys, Query, QueryCost, QueryError,
    steps,
};
use crate::tree::owner_set::TIERS_PER_STREAM;

/// Cost ratio of the two ways in which an answer describes a stream: one full row costs as much as
/// this many short reports, which have only the match length and the `StreamStamp`.
const STAMPS_PER_ROW: usize = 4;

/// A validated query, for callers that need its cost in advance, or that time hashing and lookup
/// separately. [`KvIndex::find`] runs all stages in one call.
///
/// ```
/// use kvindex_core::internal::PreparedQuery;
/// use kvindex_core::{KvIndex, Query};
/// let index = KvIndex::default();
/// let query = Query::tokens("llama", &[1, 2, 3]);
/// let mut prepared = PreparedQuery::new(&index, &query)?;
/// assert_eq!(prepared.cost(&index).streams, 0);
/// prepared.hash();
/// assert!(prepared.find(&index).workers.is_empty());
/// # Ok::<(), kvindex_core::QueryError>(())
/// ```
#[derive(Debug)]
pub struct PreparedQuery<'q>(HashedQuery<'q>);

impl<'q> PreparedQuery<'q> {
    /// Checks a query and selects how its prompt is hashed. O(shards × namespaces of its model and
    /// adapter).
    ///
    /// # Errors
    /// Returns an error if the query is invalid, see [`QueryError`].
    pub fn new(index: &KvIndex, query: &'q Query<'q>) -> Result<Self, QueryError> {
        query.check()?;
        let mut hashed = HashedQuery::new(query);
        if matches!(query.prompt, Prompt::Tokens { .. }) {
            index
                .shards
                .iter()
                .try_for_each(|shard| hashed.select(&shard.read()))?;
        }
        Ok(Self(hashed))
    }

    /// Like [`new`](Self::new), for [`explain`](Self::explain), which also searches other
    /// namespaces. O(namespaces).
    ///
    /// # Errors
    /// Returns an error if the query is invalid, see [`QueryError`].
    pub fn for_explain(index: &KvIndex, query: &'q Query<'q>) -> Result<Self, QueryError> {
        let Self(mut hashed) = Self::new(index, query)?;
        index
            .shards
            .iter()
            .for_each(|shard| drop(select_hashings(&shard.read(), &mut hashed)));
        Ok(Self(hashed))
    }

    /// Returns the estimated cost of hashing and matching the prompt. This call takes O(multimodal
    /// items of the prompt + streams of the model ÷ 16).
    #[must_use]
    pub fn cost(&self, index: &KvIndex) -> QueryCost {
        let streams = index
            .shards
            .iter()
            .map(|shard| costly_streams(&shard.read(), self.0.query))
            .sum();
        QueryCost {
            streams,
            ..self.0.cost()
        }
    }

    /// Hashes the prompt, without a lock. O(tokens) per block size and hash scheme.
    pub fn hash(&mut self) {
        self.0.hash();
    }

    /// Returns the matches, like [`KvIndex::find`].
    #[must_use]
    pub fn find(&mut self, index: &KvIndex) -> Matches {
        self.hash();
        steps::find(index.shards.iter().map(IndexShard::read), &mut self.0)
    }

    /// Explains the matches, like [`KvIndex::explain`].
    #[must_use]
    pub fn explain(&mut self, index: &KvIndex) -> Explanation {
        self.hash();
        steps::explain(index.shards.iter().map(IndexShard::read), &mut self.0)
    }

    /// Returns the longest prefix of the prompt that any stream holds; `None` if there is none, or
    /// if the prompt is given as the engine's own block hashes.
    #[must_use]
    pub fn held_prefix(&mut self, index: &KvIndex) -> Option<HeldPrefix<'_>> {
        self.hash();
        steps::held_prefix(index.shards.iter().map(IndexShard::read), &mut self.0)
    }

    /// Hashes the prompt for [`lengths`](super::IndexInternals::lengths). If the model's workers
    /// have no block yet, and the query has no block size, `usual_block_size` gives the tokens per
    /// block, which must not be 0.
    #[must_use]
    pub fn into_keys(self, usual_block_size: impl FnOnce() -> u32) -> PromptKeys {
        PromptKeys::new(self.0, usual_block_size)
    }

    /// Returns why the query cannot match, regardless of its prompt, or `None` if it can match.
    #[must_use]
    pub fn no_match(&self, index: &KvIndex) -> Option<NoMatch> {
        let mut found = Preconditions::default();
        index
            .shards
            .iter()
            .for_each(|shard| found.add(&shard.read(), self.0.query));
        found.no_match(self.0.query)
    }
}

/// Returns how many of a shard's streams a query may have to match or describe individually.
fn costly_streams(index: &Index, query: &Query<'_>) -> usize {
    let Some(model) = index.workers.models().get(query.tenant, query.model) else {
        return 0;
    };
    let all = model.ordered().len();
    let Some(top_k) = query
        .top_k
        .filter(|_| !matches!(query.prompt, Prompt::EngineHashes(_)))
    else {
        return all;
    };
    let alone: u32 = model
        .words()
        .iter()
        .map(|word| word.alone.count_ones() / TIERS_PER_STREAM)
        .sum();
    // Streams with the same layout of KV-cache groups are matched together, so each layout costs
    // about as much as one individually matched stream.
    let matched = alone as usize + model.layouts().count();
    let stamped = if query.stamp_lengths {
        all / STAMPS_PER_ROW
    } else {
        0
    };
    all.min(top_k.saturating_add(matched + stamped))
}
