//! A query with the hashes of its prompt. Hashing a long prompt takes longer than looking it up, so it is a separate
//! step that needs no access to the index.

use std::borrow::Cow;

use super::elsewhere::{OtherNamespace, other_namespaces};
use super::explain::Explanation;
use super::matches::{Matches, Scratch, find_hashed};
use super::prompt::{Prompt, PromptItem, Query, QueryError};
use crate::hash::SequenceHash;
use crate::index::{IndexReader, NamespaceId, NamespaceKey};
use crate::worker::HashScheme;

/// How a prompt is split into blocks and hashed in a namespace. Does not include the adapter's name, so most namespaces
/// use the same one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BlockHashing {
    /// Tokens per block.
    pub(super) block_size: u32,
    pub(super) scheme: HashScheme,
    /// Whether salt and items are left out.
    pub(super) without_extras: bool,
}

/// Minimum cost of hashing a block or an item's key, in bytes. Shorter inputs take as long.
const MIN_HASHED_BYTES: usize = 64;

/// Bytes from which hashing takes longer than acquiring the index lock a second time.
const LONG_HASHED_BYTES: usize = 32 << 10;

/// Estimated cost of a query, known before its prompt is hashed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QueryCost {
    /// Bytes to hash. The prompt is hashed once for each block size and hash scheme of its model's workers.
    pub hashed_bytes: usize,
    /// Number of block hashes that the query computes and keeps in memory.
    pub blocks: usize,
    /// Number of streams to match, at most.
    pub streams: usize,
}

/// A query whose prompt is hashed separately from the lookup.
///
/// A program that keeps the index behind a lock can release the lock while it hashes:
///
/// ```
/// use kvindex_core::{Index, PreparedQuery, Query, Scratch};
/// let (index, query) = (Index::default(), Query::tokens("llama", &[1, 2, 3]));
/// let mut prepared = PreparedQuery::new(&index.reader(), &query)?;
/// prepared.hash();
/// let found = prepared.find(&index.reader(), &mut Scratch::default());
/// assert!(found.workers.is_empty());
/// # Ok::<(), kvindex_core::QueryError>(())
/// ```
///
/// If namespaces were added in the meantime, [`find`](Self::find) computes the missing hashes.
#[derive(Debug)]
pub struct PreparedQuery<'q> {
    pub(super) query: &'q Query<'q>,
    prompts: Vec<HashedPrompt<'q>>,
}

#[derive(Debug)]
struct HashedPrompt<'q> {
    hashing: BlockHashing,
    /// Whether the prompt's own namespaces use this hashing, or used it before they were removed.
    is_own: bool,
    /// `None` until [`PreparedQuery::hash`] is called.
    hashes: Option<Cow<'q, [SequenceHash]>>,
}

impl<'q> PreparedQuery<'q> {
    /// Checks a query and selects how its prompt is hashed. O(namespaces of its model and adapter).
    ///
    /// # Errors
    /// Returns an error if the query is invalid, see [`QueryError`].
    pub fn new(reader: &IndexReader<'_>, query: &'q Query<'q>) -> Result<Self, QueryError> {
        query.check()?;
        let mut prepared = Self { query, prompts: Vec::new() };
        prepared.select(reader);
        Ok(prepared)
    }

    /// Like [`new`](Self::new), for a query that is passed to [`explain`](Self::explain), which also searches other
    /// namespaces. O(namespaces).
    ///
    /// # Errors
    /// Returns an error if the query is invalid, see [`QueryError`].
    pub fn for_explain(reader: &IndexReader<'_>, query: &'q Query<'q>) -> Result<Self, QueryError> {
        let mut prepared = Self::new(reader, query)?;
        prepared.select_others(reader);
        Ok(prepared)
    }

    /// Returns the cost of hashing and matching. O(items + workers of the model).
    #[must_use]
    pub fn cost(&self, reader: &IndexReader<'_>) -> QueryCost {
        let workers = reader.registry().workers_of(self.query.tenant, self.query.model);
        let streams =
            workers.map_or(0, |(_, workers)| workers.map(|(_, worker)| worker.streams.len().max(1)).sum());
        QueryCost { streams, ..self.hashing_cost() }
    }

    /// Returns true if hashing the prompt takes so long that the caller should not hold a lock meanwhile.
    #[must_use]
    pub fn is_long(&self) -> bool {
        self.hashing_cost().hashed_bytes >= LONG_HASHED_BYTES
    }

    fn hashing_cost(&self) -> QueryCost {
        let mut cost = QueryCost::default();
        let Prompt::Tokens { tokens, items, .. } = self.query.prompt else { return cost };
        // An item's key is hashed with each block that it overlaps.
        let key_bytes = |item: &PromptItem<'_>| MIN_HASHED_BYTES + item.identifier.len();
        let covered = |item: &PromptItem<'_>| item.length.min(tokens.len() as u64) as usize;
        let keys_once: usize = items.iter().map(key_bytes).sum();
        let keys_per_token: usize = items.iter().map(|item| covered(item) * key_bytes(item)).sum();
        for prompt in &self.prompts {
            let size = prompt.hashing.block_size.max(1) as usize;
            let blocks = tokens.len() / size;
            cost.blocks += blocks;
            cost.hashed_bytes +=
                blocks * (4 * size).max(MIN_HASHED_BYTES) + keys_once + keys_per_token / size;
        }
        cost
    }

    /// Hashes the prompt. O(tokens) per block size and hash scheme.
    pub fn hash(&mut self) {
        for prompt in self.prompts.iter_mut().filter(|prompt| prompt.hashes.is_none()) {
            prompt.hashes = Some(self.query.sequence_hashes(prompt.hashing));
        }
    }

    /// Returns the matches, like [`find_matches`](super::find_matches).
    #[must_use]
    pub fn find(&mut self, reader: &IndexReader<'_>, scratch: &mut Scratch) -> Matches {
        self.select(reader);
        self.hash();
        find_hashed(reader, self, scratch)
    }

    /// Explains the matches, like [`explain`](super::explain()).
    #[must_use]
    pub fn explain(&mut self, reader: &IndexReader<'_>, scratch: &mut Scratch) -> Explanation {
        self.select(reader);
        let others = self.select_others(reader);
        self.hash();
        super::explain::explain_hashed(reader, self, &others, scratch)
    }

    /// Selects the hashing of the namespaces that may hold the prompt.
    fn select(&mut self, reader: &IndexReader<'_>) {
        for (_, hashing) in namespaces_of(reader, self.query) {
            self.add(hashing, true);
        }
    }

    /// Selects the hashing of removed namespaces, to search the journal, and of the other namespaces that may hold the
    /// same tokens. Returns the latter.
    fn select_others<'r>(&mut self, reader: &IndexReader<'r>) -> Vec<OtherNamespace<'r>> {
        if !matches!(self.query.prompt, Prompt::EngineHashes(_)) {
            for (block_size, scheme) in reader.journal().freed_schemes() {
                if self.query.block_size.is_none_or(|size| size == block_size) {
                    self.add(BlockHashing { block_size, scheme, without_extras: false }, true);
                }
            }
        }
        let others = other_namespaces(reader, self.query);
        others.iter().for_each(|other| self.add(other.hashing, false));
        others
    }

    fn add(&mut self, hashing: BlockHashing, is_own: bool) {
        match self.prompts.iter_mut().find(|prompt| prompt.hashing == hashing) {
            Some(known) => known.is_own |= is_own,
            None => self.prompts.push(HashedPrompt { hashing, is_own, hashes: None }),
        }
    }

    /// Returns the prompt's hashes for `hashing`; empty if it was not selected.
    pub(super) fn hashes(&self, hashing: BlockHashing) -> &[SequenceHash] {
        let known = self.prompts.iter().find(|prompt| prompt.hashing == hashing);
        known.and_then(|prompt| prompt.hashes.as_deref()).unwrap_or_default()
    }

    /// Returns the hashes of block `at` in the prompt's own namespaces, including removed ones.
    pub(super) fn own_blocks(&self, at: usize) -> impl Iterator<Item = SequenceHash> {
        let own = self.prompts.iter().filter(|prompt| prompt.is_own);
        own.filter_map(move |prompt| prompt.hashes.as_deref()?.get(at).copied())
    }
}

/// Returns the namespaces that may hold a query's prompt; none for engine hashes.
pub(super) fn namespaces_of(
    reader: &IndexReader<'_>,
    query: &Query<'_>,
) -> impl Iterator<Item = (NamespaceId, BlockHashing)> {
    let key = NamespaceKey { tenant: query.tenant, model: query.model, lora: query.lora };
    let by_engine_hash = matches!(query.prompt, Prompt::EngineHashes(_));
    let namespaces = if by_engine_hash { &[] } else { reader.namespaces().with_key(key) };
    let hashing = |namespace_id: &NamespaceId| {
        let namespace = reader.namespaces().get(*namespace_id)?;
        Some((
            *namespace_id,
            BlockHashing {
                block_size: namespace.block_size,
                scheme: namespace.scheme,
                without_extras: false,
            },
        ))
    };
    let size_matches = |(_, hashing): &(NamespaceId, BlockHashing)| {
        query.block_size.is_none_or(|size| size == hashing.block_size)
    };
    namespaces.iter().filter_map(hashing).filter(size_matches)
}
