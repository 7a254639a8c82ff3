//! Computes the block hashes that an engine itself assigns to a prompt. Clients can query by these
//! hashes, and a node can check whether an engine hashes as configured.
//!
//! [`KvIndex::find`](crate::KvIndex::find) does not depend on this module: the index computes its
//! own hashes from the tokens in events, for which the engine's seed, algorithm and release are
//! irrelevant (see [`SequenceHash`](crate::SequenceHash)).
//!
//! Answering queries by these hashes would be exact even where tokens are ambiguous. But they cost
//! many times as much as the index's own, and every match would be 0 if a release hashed
//! differently from its profile. kvindex uses them only for the keys of pools, for prefix recovery,
//! and for the check of a hash profile, whose comparison is in `compare.rs`.
//!
//! # Limits
//!
//! - **Pickle depends on object identity.** vLLM's `sha256` and `xxhash` hash Python's pickle, so a
//!   block that contains the same image twice has two possible hashes. `RepeatedItems` selects one.
//!   The CBOR algorithms do not have this problem.
//! - **Seeds can be random.** Without `PYTHONHASHSEED`, each vLLM process has a random first hash:
//!   before 0.29 with any algorithm, and from then on with `xxhash` and `xxhash_cbor`. A profile
//!   without a seed is rejected there.
//! - **The LoRA path** is part of the hash from vLLM 0.31 on, but not of the events.
//! - **No test vector** covers SGLang's token ids above 32 bits, or prompt embeddings before vLLM
//!   0.31. These follow the engines' source code.
//!
//! # Example
//!
//! ```
//! use kvindex_core::engine::Release;
//! use kvindex_core::internal::mirror::{HashProfile, MirrorPrompt};
//! let vllm = HashProfile::parse("sha256", None, None, Some(Release::new(0, 33, 0)))?;
//! let tokens: Vec<u64> = (1000..1020).collect();
//! let hashes = vllm.block_hashes(&MirrorPrompt::tokens(&tokens), 16)?;
//! assert_eq!(hashes.len(), 1); // the last four tokens fill no block
//! assert_eq!(
//!     hashes[0].digest.to_string(),
//!     "9d9c413731095d0ee811a14814414907cafccd751ce2052f659e8e1f547aeb68"
//! );
//! assert_eq!(hashes[0].wire.0, 7322446309363477352);
//! # Ok::<(), kvindex_core::internal::mirror::MirrorError>(())
//! ```

mod cbor;
mod compare;
mod digest;
mod pickle;
mod profile;
mod sglang;
mod value;
mod vllm;

pub use compare::{Comparison, Difference, ProfileRelease};
pub use digest::Digest;
pub use sglang::{SglangFormat, SglangProfile};
pub use vllm::{FIXED_SEED, KeyForm, RepeatedItems, VllmAlgorithm, VllmProfile};

use crate::hash::EngineBlockHash;

/// Error for an invalid profile or prompt.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {message}")]
pub struct MirrorError {
    /// Name of the invalid field.
    pub field: &'static str,
    /// Cause, with the limit or the accepted values.
    pub message: String,
}

/// How an engine hashes its blocks. Created by [`HashProfile::parse`], or field by field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HashProfile {
    /// vLLM, 0.10.2 and later.
    Vllm(VllmProfile),
    /// SGLang, 0.5.6 and later.
    Sglang(SglangProfile),
}

/// A prompt with everything that an engine's block hashes may cover.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MirrorPrompt<'a> {
    /// Token ids. 64 bits wide, because SGLang's placeholders for images can exceed 32 bits.
    pub tokens: &'a [u64],
    /// LoRA adapter. For SGLang its fields are ignored: setting it only states that `extra_key` is
    /// the id of an adapter that the engine knows.
    pub lora: Option<MirrorLora<'a>>,
    /// Cache salt of the request. An empty one counts as none, as in the engines.
    pub cache_salt: Option<&'a str>,
    /// Multimodal items, sorted by offset, without overlaps (vLLM).
    pub items: &'a [MirrorItem<'a>],
    /// For a prompt given as embeddings (vLLM 0.12 and later), one value per block: the SHA-256 of
    /// the block's slice of the tensor, or before vLLM 0.17 the slice itself.
    pub prompt_embeds: &'a [&'a [u8]],
    /// SGLang's extra key: the adapter's id, or a namespace chosen by the client.
    pub extra_key: Option<&'a str>,
}

/// A LoRA adapter. Which of the fields are hashed depends on the vLLM release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MirrorLora<'a> {
    /// Name of the adapter (hashed since 0.12).
    pub name: &'a str,
    /// Engine-local number of the adapter (hashed before 0.12).
    pub id: Option<i64>,
    /// Path that the engine loaded the adapter from (hashed since 0.31).
    pub path: Option<&'a str>,
}

/// A multimodal item in a prompt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MirrorItem<'a> {
    /// Content hash of the item, as computed by the engine.
    pub identifier: &'a str,
    /// Position of the first placeholder token.
    pub offset: usize,
    /// Number of placeholder tokens.
    pub length: usize,
}

/// Hash of one block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MirrorHash {
    /// Full digest. The next block's hash covers it, and vLLM can announce it as bytes.
    pub digest: Digest,
    /// The 64-bit hash in events.
    pub wire: EngineBlockHash,
}

impl<'a> MirrorPrompt<'a> {
    /// Creates a prompt that has only tokens.
    #[must_use]
    pub fn tokens(tokens: &'a [u64]) -> Self {
        Self {
            tokens,
            ..Self::default()
        }
    }

    fn check(&self) -> Result<(), MirrorError> {
        let bad = |message| {
            Err(MirrorError {
                field: "items",
                message,
            })
        };
        let mut end = 0;
        for (i, item) in self.items.iter().enumerate() {
            if item.offset < end {
                return bad(format!(
                    "item {i} starts at {}, before the previous item ends at {end}",
                    item.offset
                ));
            }
            end = item.offset.saturating_add(item.length);
        }
        if end > self.tokens.len() {
            return bad(format!(
                "the last item ends at {end}, but the prompt has {} tokens",
                self.tokens.len()
            ));
        }
        Ok(())
    }
}

impl HashProfile {
    /// Returns the engine's hashes of the prompt's blocks, first to last. Blocks that the engine
    /// does not hash are left out: a partial last block, or one without all its lookahead tokens.
    ///
    /// # Errors
    /// Returns an error if the block size is 0, if items are out of order or exceed the prompt, or
    /// if the LoRA adapter lacks a field that the release hashes.
    pub fn block_hashes(
        &self,
        prompt: &MirrorPrompt<'_>,
        block_size: usize,
    ) -> Result<Vec<MirrorHash>, MirrorError> {
        let mut hashes = Vec::new();
        self.extend_block_hashes(prompt, block_size, &mut hashes, usize::MAX)?;
        Ok(hashes)
    }

    /// Extends `hashes`, the leading hashes of the same prompt, until it has `blocks` hashes or the
    /// prompt ends. O(new tokens + items).
    ///
    /// # Errors
    /// See [`Self::block_hashes`]. The errors do not depend on `blocks`.
    pub fn extend_block_hashes(
        &self,
        prompt: &MirrorPrompt<'_>,
        block_size: usize,
        hashes: &mut Vec<MirrorHash>,
        blocks: usize,
    ) -> Result<(), MirrorError> {
        if block_size == 0 {
            return Err(MirrorError {
                field: "block_size",
                message: "is 0, must be at least 1".into(),
            });
        }
        prompt.check()?;
        match self {
            Self::Vllm(profile) => profile.extend_hashes(prompt, block_size, hashes, blocks)?,
            Self::Sglang(profile) => profile.extend_hashes(prompt, block_size, hashes, blocks),
        }
        Ok(())
    }
}
