//! A hashed prompt that one replica of an index can send to another.

use serde::{Deserialize, Serialize};

use super::hashed::HashedQuery;
use super::prompt::{BlockHashing, Prompt, Query, Tokens};
use crate::hash::{EngineBlockHash, HashScheme, SequenceHash};

/// A prompt reduced to the hashes that a lookup needs: eight bytes per block, and no tokens.
///
/// [`PreparedQuery::into_keys`](crate::internal::PreparedQuery::into_keys) hashes the prompt, and
/// [`IndexInternals::lengths`](crate::internal::IndexInternals::lengths) looks it up, in the same
/// index or in a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromptKeys {
    tokens: usize,
    /// The block size of the original query, if it had one.
    block_size: Option<u32>,
    form: KeyedPrompt,
    /// A dummy field with which the upgrade test checks that nodes ignore unknown fields. It
    /// appears in `Schedule` calls between nodes, and the ordinary build does not know it.
    #[cfg(kvindex_next_version)]
    #[serde(default)]
    added_field: u8,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum KeyedPrompt {
    /// Hashes of a token prompt, one entry per block size and hash scheme that the model's workers
    /// use.
    Tokens(Vec<HashedBlocks>),
    Sequence(Vec<SequenceHash>),
    Engine(Vec<EngineBlockHash>),
}

/// The hashes of a prompt for one block size and scheme.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct HashedBlocks {
    block_size: u32,
    scheme: HashScheme,
    hashes: Vec<SequenceHash>,
}

impl PromptKeys {
    pub(crate) fn new(mut hashed: HashedQuery<'_>, usual_block_size: impl FnOnce() -> u32) -> Self {
        let query = hashed.query;
        let form = match query.prompt {
            Prompt::SequenceHashes(hashes) => KeyedPrompt::Sequence(hashes.to_vec()),
            Prompt::EngineHashes(hashes) => KeyedPrompt::Engine(hashes.to_vec()),
            Prompt::Tokens { .. } => {
                if !hashed.has_hashing() {
                    hashed.add_own(BlockHashing {
                        block_size: query.block_size.unwrap_or_else(usual_block_size),
                        scheme: HashScheme {
                            salt: true,
                            ..HashScheme::default()
                        },
                        without_extras: false,
                    });
                }
                let blocks = hashed.into_hashes().map(|(hashing, hashes)| HashedBlocks {
                    block_size: hashing.block_size,
                    scheme: hashing.scheme,
                    hashes,
                });
                KeyedPrompt::Tokens(blocks.collect())
            }
        };
        Self {
            tokens: query.prompt_tokens(),
            block_size: query.block_size,
            form,
            #[cfg(kvindex_next_version)]
            added_field: 1,
        }
    }

    /// Returns the number of tokens in the prompt; with hashes, blocks times block size.
    #[must_use]
    pub fn prompt_tokens(&self) -> usize {
        self.tokens
    }

    /// Returns the number of hashes, which take 8 bytes each.
    #[must_use]
    pub fn hash_count(&self) -> usize {
        match &self.form {
            KeyedPrompt::Tokens(all) => all.iter().map(|blocks| blocks.hashes.len()).sum(),
            KeyedPrompt::Sequence(hashes) => hashes.len(),
            KeyedPrompt::Engine(hashes) => hashes.len(),
        }
    }

    /// Returns the tokens per block and the prompt's sequence hashes; none for engine hashes. If
    /// the model's workers hash in several ways, returns the hashes for one of them.
    #[must_use]
    pub fn into_hashes(self) -> (u32, Vec<SequenceHash>) {
        let block_size = self.block_size.unwrap_or(0);
        match self.form {
            KeyedPrompt::Sequence(hashes) => (block_size, hashes),
            KeyedPrompt::Engine(_) => (block_size, Vec::new()),
            KeyedPrompt::Tokens(all) => match all.into_iter().next() {
                Some(first) => (first.block_size, first.hashes),
                None => (block_size, Vec::new()),
            },
        }
    }

    /// Builds a lengths-only query (`top_k` is 0). A token prompt is empty in this query;
    /// [`hashed`](Self::hashed) supplies its hashes.
    pub(crate) fn query<'a>(&'a self, model: &'a str) -> Query<'a> {
        let prompt = match &self.form {
            KeyedPrompt::Sequence(hashes) => Prompt::SequenceHashes(hashes),
            KeyedPrompt::Engine(hashes) => Prompt::EngineHashes(hashes),
            KeyedPrompt::Tokens(_) => Prompt::Tokens {
                tokens: Tokens::Ids(&[]),
                salt: None,
                items: &[],
            },
        };
        Query::new(model, prompt)
            .with_block_size(self.block_size)
            .with_top_k(0)
    }

    /// Adds the hashes to the result of [`query`](Self::query).
    pub(crate) fn hashed<'q>(&'q self, query: &'q Query<'q>) -> HashedQuery<'q> {
        let mut hashed = HashedQuery::new(query);
        hashed.prompt_tokens = self.tokens;
        if let KeyedPrompt::Tokens(all) = &self.form {
            for blocks in all {
                let hashing = BlockHashing {
                    block_size: blocks.block_size,
                    scheme: blocks.scheme,
                    without_extras: false,
                };
                hashed.set_hashes(hashing, &blocks.hashes);
            }
        }
        hashed
    }
}
