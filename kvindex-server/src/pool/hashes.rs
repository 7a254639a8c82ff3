//! Lazily computes the engine's block hashes of a prompt, for a lookup in a pool (a shared Mooncake
//! store). Most prompts miss in their first blocks, and hashing a long prompt costs more than its
//! lookup.

use kvindex_core::internal::mirror::{
    Digest, HashProfile, MirrorHash, MirrorItem, MirrorLora, MirrorPrompt,
};
use kvindex_core::{Prompt, Query};
use std::ops::Range;

/// Number of tokens to hash before yielding, so that other tasks run and the lookup's timeout is
/// checked. Hashing them takes under 1 ms.
const TOKENS_PER_TURN: usize = 16_384;

/// The pool's keys cannot be computed for a prompt.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(super) struct KeyError(String);

/// A prompt, and the hashes of its first blocks.
#[derive(Debug)]
pub(super) struct PromptHashes {
    profile: HashProfile,
    block_size: usize,
    tokens: Vec<u64>,
    lora: Option<String>,
    salt: Option<String>,
    /// The prompt's multimodal items, sorted by offset.
    items: Vec<OwnedItem>,
    hashes: Vec<MirrorHash>,
}

#[derive(Debug)]
struct OwnedItem {
    identifier: String,
    offset: usize,
    length: usize,
}

impl PromptHashes {
    /// Copies the prompt, and hashes nothing yet.
    ///
    /// # Errors
    /// Returns the reason if the engine's hashes of this prompt cannot be computed.
    pub(super) fn new(
        profile: &HashProfile,
        block_size: usize,
        query: &Query<'_>,
    ) -> Result<Self, KeyError> {
        let Prompt::Tokens {
            tokens,
            salt,
            items,
            ..
        } = query.prompt
        else {
            return Err(KeyError(
                "keys cannot be computed from block hashes; query by token ids".into(),
            ));
        };
        if matches!(profile, HashProfile::Sglang(_))
            && (salt.is_some() || query.lora.is_some() || !items.is_empty())
        {
            return Err(KeyError(
                "SGLang's keys cannot be computed for prompts with a salt, an adapter or images"
                    .into(),
            ));
        }
        let position = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
        let items = items.iter().map(|item| OwnedItem {
            identifier: item.identifier.to_owned(),
            offset: position(item.offset),
            length: position(item.length),
        });
        let mut items: Vec<_> = items.collect();
        items.sort_by_key(|item| item.offset);
        let mut prompt = Self {
            profile: *profile,
            block_size,
            tokens: tokens.to_vec().into_iter().map(u64::from).collect(),
            lora: query.lora.map(str::to_owned),
            salt: salt.map(str::to_owned),
            items,
            hashes: Vec::new(),
        };
        prompt.hash_first(0)?;
        Ok(prompt)
    }

    /// Returns the hashes of the first `blocks` blocks, or of all if the prompt has fewer.
    pub(super) fn hash_first(&mut self, blocks: usize) -> Result<&[MirrorHash], KeyError> {
        let items = self.items.iter().map(|item| MirrorItem {
            identifier: &item.identifier,
            offset: item.offset,
            length: item.length,
        });
        let items: Vec<_> = items.collect();
        let lora = self.lora.as_deref().map(|name| MirrorLora {
            name,
            id: None,
            path: None,
        });
        let prompt = MirrorPrompt {
            lora,
            cache_salt: self.salt.as_deref(),
            items: &items,
            ..MirrorPrompt::tokens(&self.tokens)
        };
        self.profile
            .extend_block_hashes(&prompt, self.block_size, &mut self.hashes, blocks)
            .map_err(|error| KeyError(format!("keys cannot be computed: {error}")))?;
        Ok(&self.hashes[..blocks.min(self.hashes.len())])
    }

    /// Returns the digests that the engine uses in the keys of `blocks`; fewer if the prompt ends
    /// earlier.
    pub(super) async fn digests(&mut self, blocks: Range<usize>) -> Result<Vec<Digest>, KeyError> {
        let blocks_per_turn = TOKENS_PER_TURN.div_ceil(self.block_size);
        loop {
            let end_of_turn = self.hashes.len() + blocks_per_turn;
            if end_of_turn >= blocks.end || self.hash_first(end_of_turn)?.len() < end_of_turn {
                break;
            }
            tokio::task::yield_now().await;
        }
        let hashes = self.hash_first(blocks.end)?.iter().skip(blocks.start);
        Ok(hashes.map(|hash| hash.digest).collect())
    }

    /// Returns the number of blocks that have been hashed.
    #[cfg(test)]
    pub(super) fn hashed_blocks(&self) -> usize {
        self.hashes.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn hashes_in_steps_equal_those_of_the_whole_prompt() {
        let tokens: Vec<_> = (0..40_007).collect();
        let wide: Vec<_> = tokens.iter().copied().map(u64::from).collect();
        for algorithm in ["sha256", "sglang"] {
            let profile = HashProfile::parse(algorithm, None, None, None).unwrap();
            let whole = profile
                .block_hashes(&MirrorPrompt::tokens(&wide), 16)
                .unwrap();
            let whole: Vec<_> = whole.iter().map(|hash| hash.digest).collect();
            let mut prompt = PromptHashes::new(&profile, 16, &Query::tokens("m", &tokens)).unwrap();
            for blocks in [0..3, 2_200..2_210, 1..2, 2_490..9_000] {
                let expected = &whole[blocks.start..blocks.end.min(whole.len())];
                assert_eq!(
                    prompt.digests(blocks).await.unwrap(),
                    expected,
                    "{algorithm}"
                );
            }
        }
    }
}
