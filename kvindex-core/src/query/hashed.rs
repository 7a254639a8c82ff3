//! A query with the hashes of its prompt. The prompt is hashed once for all shards, and while no
//! lock is held.

use smallvec::SmallVec;
use std::borrow::Cow;

use super::prompt::{BlockHashing, Prompt, PromptItem, Query, QueryError};
use crate::hash::SequenceHash;
use crate::index::Index;
use crate::limits::MAX_HASHINGS_PER_QUERY;
use crate::tree::run::NamespaceId;

/// Minimum cost of hashing a block or a multimodal item's key, counted in hashed bytes. Shorter
/// inputs take just as long to hash.
const MIN_HASHED_BYTES: usize = 64;

/// Estimated cost of a query, known before its prompt is hashed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QueryCost {
    /// Bytes to hash. The prompt is hashed once for each block size and hash scheme of its model's
    /// workers.
    pub hashed_bytes: usize,
    /// Number of block hashes that the query computes and keeps in memory.
    pub blocks: usize,
    /// Upper bound on the number of streams that the query must match individually or describe in
    /// its result.
    pub streams: usize,
}

/// A query, and its prompt's hashes for each block size and hash scheme.
#[derive(Debug)]
pub(crate) struct HashedQuery<'q> {
    pub(crate) query: &'q Query<'q>,
    /// Length of the prompt in tokens. Stored separately, because a query built from hashes has no
    /// tokens to count.
    pub(super) prompt_tokens: usize,
    prompts: SmallVec<[HashedPrompt<'q>; 1]>,
}

#[derive(Debug)]
struct HashedPrompt<'q> {
    hashing: BlockHashing,
    /// Whether the prompt's own namespaces (those of the query's tenant, model and adapter) use
    /// this hashing, or used it before they were removed.
    is_own: bool,
    /// The prompt's sequence hashes; `None` until [`HashedQuery::hash`] is called.
    hashes: Option<Cow<'q, [SequenceHash]>>,
}

impl<'q> HashedQuery<'q> {
    pub(crate) fn new(query: &'q Query<'q>) -> Self {
        Self {
            query,
            prompt_tokens: query.prompt_tokens(),
            prompts: SmallVec::new(),
        }
    }

    /// Reuses these hashes, without copying, for another query with the same prompt.
    pub(super) fn for_query<'a>(&'a self, query: &'a Query<'a>) -> HashedQuery<'a> {
        let borrowed = |prompt: &'a HashedPrompt<'q>| HashedPrompt {
            hashing: prompt.hashing,
            is_own: prompt.is_own,
            hashes: prompt.hashes.as_deref().map(Cow::Borrowed),
        };
        HashedQuery {
            query,
            prompt_tokens: self.prompt_tokens,
            prompts: self.prompts.iter().map(borrowed).collect(),
        }
    }

    /// Selects the hashing (block size and hash scheme) of each namespace in the shard that may
    /// hold the prompt.
    pub(crate) fn select(&mut self, index: &Index) -> Result<(), QueryError> {
        for (_, hashing) in query_namespaces(index, self.query) {
            self.add_own(hashing);
            if self.prompts.len() > MAX_HASHINGS_PER_QUERY {
                return Err(QueryError::TooManyHashings);
            }
        }
        Ok(())
    }

    /// Estimates the cost of hashing the prompt. O(multimodal items).
    pub(crate) fn cost(&self) -> QueryCost {
        let mut cost = QueryCost::default();
        let Prompt::Tokens { tokens, items, .. } = self.query.prompt else {
            return cost;
        };
        // An item's key is hashed with each block that it overlaps.
        let key_bytes = |item: &PromptItem<'_>| MIN_HASHED_BYTES + item.identifier.len();
        let covered = |item: &PromptItem<'_>| item.length.min(tokens.len() as u64) as usize;
        let keys_once: usize = items.iter().map(key_bytes).sum();
        let keys_per_token: usize = items
            .iter()
            .map(|item| covered(item) * key_bytes(item))
            .sum();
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
    pub(crate) fn hash(&mut self) {
        for prompt in self
            .prompts
            .iter_mut()
            .filter(|prompt| prompt.hashes.is_none())
        {
            prompt.hashes = Some(self.query.sequence_hashes(prompt.hashing));
        }
    }

    /// Selects a hashing of the prompt's own namespaces.
    pub(super) fn add_own(&mut self, hashing: BlockHashing) {
        self.add(hashing).is_own = true;
    }

    /// Selects the hashing of another namespace that may hold the same tokens.
    pub(super) fn add_other(&mut self, hashing: BlockHashing) {
        self.add(hashing);
    }

    fn add(&mut self, hashing: BlockHashing) -> &mut HashedPrompt<'q> {
        let known = self
            .prompts
            .iter()
            .position(|prompt| prompt.hashing == hashing);
        let at = known.unwrap_or_else(|| {
            self.prompts.push(HashedPrompt {
                hashing,
                is_own: false,
                hashes: None,
            });
            self.prompts.len() - 1
        });
        &mut self.prompts[at]
    }

    /// Returns the prompt's hashes for `hashing`; empty if it was not selected.
    pub(crate) fn hashes(&self, hashing: BlockHashing) -> &[SequenceHash] {
        if let Prompt::SequenceHashes(hashes) = self.query.prompt {
            return hashes;
        }
        let known = self.prompts.iter().find(|prompt| prompt.hashing == hashing);
        known
            .and_then(|prompt| prompt.hashes.as_deref())
            .unwrap_or_default()
    }

    /// Returns true if at least one hashing is selected.
    pub(super) fn has_hashing(&self) -> bool {
        !self.prompts.is_empty()
    }

    /// Selects a hashing and supplies its precomputed hashes.
    pub(super) fn set_hashes(&mut self, hashing: BlockHashing, hashes: &'q [SequenceHash]) {
        self.add(hashing).hashes = Some(Cow::Borrowed(hashes));
    }

    /// Hashes the prompt, and returns the hashes of each selected hashing.
    pub(super) fn into_hashes(mut self) -> impl Iterator<Item = (BlockHashing, Vec<SequenceHash>)> {
        self.hash();
        self.prompts.into_iter().map(|prompt| {
            let hashes = prompt.hashes.unwrap_or_default();
            (prompt.hashing, hashes.into_owned())
        })
    }

    /// Returns the hashes of block `at` in the prompt's own namespaces, including removed ones.
    pub(super) fn own_blocks(&self, at: usize) -> impl Iterator<Item = SequenceHash> {
        let own = self.prompts.iter().filter(|prompt| prompt.is_own);
        own.filter_map(move |prompt| prompt.hashes.as_deref()?.get(at).copied())
    }
}

/// Returns the namespaces that may hold a query's prompt; none for engine hashes.
pub(super) fn query_namespaces<'a>(
    index: &'a Index,
    query: &Query<'_>,
) -> impl Iterator<Item = (NamespaceId, BlockHashing)> + use<'a> {
    let namespaces = index.blocks.namespaces();
    let wanted = query.block_size;
    let by_engine_hash = matches!(query.prompt, Prompt::EngineHashes(_));
    let ids = if by_engine_hash {
        &[]
    } else {
        namespaces.with_key(query.namespace_key())
    };
    ids.iter().filter_map(move |id| {
        let block_size = namespaces[*id].block_size;
        let scheme = namespaces[*id].scheme;
        let hashing = BlockHashing {
            block_size,
            scheme,
            without_extras: false,
        };
        wanted
            .is_none_or(|wanted| wanted == block_size)
            .then_some((*id, hashing))
    })
}
