//! Block hashes. The index computes them itself, so you need this module only to [query by
//! hashes](crate::Prompt).
//!
//! | hash | identifies | computed by |
//! |---|---|---|
//! | [`LocalBlockHash`] | the content of one block | kvindex |
//! | [`SequenceHash`] | a block and all blocks before it | kvindex |
//! | [`EngineBlockHash`] | a block, in the events of one engine | the engine |
//!
//! ```
//! use kvindex_core::hash::BlockHasher;
//! use kvindex_core::{Prompt, Query, SequenceHash};
//!
#![doc = include_str!("query/two_workers.txt")]
//! // `vllm-0` has cached the tokens 1 to 8, in blocks of four.
//! let mut hasher = BlockHasher::new();
//! let first = SequenceHash::chain(None, hasher.local(&[1, 2, 3, 4], &[]));
//! let second = SequenceHash::chain(Some(first), hasher.local(&[5, 6, 7, 8], &[]));
//!
//! let hashes = [first, second];
//! let query = Query::new("llama", Prompt::SequenceHashes(&hashes)).with_block_size(Some(4));
//! assert_eq!(index.find(&query)?.workers[0].matched_tokens, 8);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Algorithm
//!
//! The algorithm is that of the Mooncake indexer standard and of NVIDIA Dynamo, so hashes that
//! their clients compute for plain tokens can be used as they are.
//!
//! - The local hash is XXH3-64 with seed 1337 of the token ids as little-endian `u32`.
//! - The sequence hash of the first block is its local hash. That of a later block is XXH3-64 with
//!   seed 1337 of the previous sequence hash and the block's local hash, 8 little-endian bytes
//!   each.
//!
//! A block's extra keys, such as a cache salt or an image, follow its token ids in the input of the
//! local hash. Each is encoded as a tag and length-prefixed content. They change single blocks, and
//! the chain carries them into all later blocks.
//!
//! Among n blocks, two different prefixes have the same hash with a probability of about n²/2^65.
//! XXH3 is not a cryptographic hash. A client that chooses its tokens can cause a collision, and
//! with it a wrong match. That costs a cache miss, and never gives a wrong completion, because the
//! engine checks its own cache. A keyed or wider hash would be incompatible with the standard.

use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::fmt;
use xxhash_rust::const_xxh3::const_custom_default_secret;
use xxhash_rust::xxh3::{xxh3_64_with_secret, xxh3_64_with_seed};

use crate::builders::builder_methods;

/// Seed of local and sequence hashes, defined by the standard.
pub const HASH_SEED: u64 = 1337;

/// Longest input that XXH3 hashes directly with the seed. Longer inputs need a secret, which XXH3
/// would derive from the seed on every call.
const MAX_SEEDED_BYTES: usize = 240;
/// The secret for [`HASH_SEED`], derived once.
const HASH_SECRET: [u8; 192] = const_custom_default_secret(HASH_SEED);

macro_rules! hash_newtype {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:016x}", self.0)
            }
        }
    };
}

hash_newtype! {
    /// Identifies one block's content: its tokens and extra keys, but not the blocks before it.
    LocalBlockHash
}
hash_newtype! {
    /// Identifies a block and its whole prefix. Equal sequence hashes in one namespace mean equal
    /// prompts up to the end of the block, unless they collide.
    SequenceHash
}
hash_newtype! {
    /// The engine's own hash of a block. Used to find the parent of a stored block, the target of a
    /// removal, and for queries by engine hashes. Integer hashes are used unchanged (negative ones
    /// by their bits), byte strings are converted by [`EngineBlockHash::from_bytes`].
    EngineBlockHash
}

impl EngineBlockHash {
    /// Converts a byte hash to the big-endian integer in its last 8 bytes. vLLM derives its integer
    /// hashes in the same way, so both forms of a hash give the same value. Returns `None` for
    /// lengths that no engine emits (less than 8 or more than 64 bytes).
    ///
    /// ```
    /// use kvindex_core::EngineBlockHash;
    /// let digest = [0u8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 2];
    /// assert_eq!(EngineBlockHash::from_bytes(&digest), Some(EngineBlockHash(258)));
    /// assert_eq!(EngineBlockHash::from_bytes(&[1, 2]), None);
    /// ```
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        if bytes.len() > 64 {
            return None;
        }
        bytes
            .last_chunk::<8>()
            .map(|tail| Self(u64::from_be_bytes(*tail)))
    }
}

/// An additional input of a block's hash, besides its tokens.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ExtraKey {
    /// A plain string: a cache salt, or an image in versions that send no offset.
    Text(String),
    /// An image or other multimodal item.
    Item {
        /// Content hash of the item, as computed by the engine.
        identifier: String,
        /// Start of the item minus start of the block, in tokens. Negative if the item starts in an
        /// earlier block.
        offset: i64,
    },
    /// Raw bytes: the digest of prompt embeddings.
    Bytes(Vec<u8>),
    /// Tokens after the block that its engine hash also covers (speculative decoding).
    Lookahead(Vec<u32>),
}

impl ExtraKey {
    /// Appends an unambiguous encoding: a tag, then length-prefixed content.
    fn encode(&self, out: &mut Vec<u8>) {
        let mut sized = |tag: u8, bytes: &[u8]| {
            out.push(tag);
            out.extend_from_slice(&(bytes.len() as u64).to_le_bytes());
            out.extend_from_slice(bytes);
        };
        match self {
            Self::Text(text) => sized(1, text.as_bytes()),
            Self::Item { identifier, offset } => {
                sized(2, identifier.as_bytes());
                out.extend_from_slice(&offset.to_le_bytes());
            }
            Self::Bytes(bytes) => sized(3, bytes),
            Self::Lookahead(tokens) => {
                out.push(4);
                out.extend_from_slice(&(tokens.len() as u64).to_le_bytes());
                tokens
                    .iter()
                    .for_each(|t| out.extend_from_slice(&t.to_le_bytes()));
            }
        }
    }
}

/// Computes local block hashes. Reuses one buffer, so that hashing does not allocate per block.
#[derive(Debug, Default)]
pub struct BlockHasher {
    bytes: Vec<u8>,
}

impl BlockHasher {
    /// Creates a hasher with an empty buffer.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the hash of one block's tokens and extra keys. Without extra keys, it equals the
    /// standard's hash.
    ///
    /// ```
    /// use kvindex_core::hash::{BlockHasher, LocalBlockHash};
    /// let hash = BlockHasher::new().local(&[1, 2, 3, 4], &[]);
    /// assert_eq!(hash, LocalBlockHash(14643705804678351452)); // Dynamo's published test vector
    /// ```
    pub fn local(&mut self, tokens: &[u32], extra: &[ExtraKey]) -> LocalBlockHash {
        let tokens = to_le_bytes(tokens);
        if extra.is_empty() {
            return local_hash_of_le_bytes(&tokens);
        }
        self.bytes.clear();
        self.bytes.extend_from_slice(&tokens);
        for key in extra {
            key.encode(&mut self.bytes);
        }
        local_hash_of_le_bytes(&self.bytes)
    }
}

/// Returns the hash of one block whose tokens are little-endian bytes. Does not copy them.
#[inline(always)]
#[must_use]
pub fn local_hash_of_le_bytes(tokens: &[u8]) -> LocalBlockHash {
    LocalBlockHash(if tokens.len() > MAX_SEEDED_BYTES {
        xxh3_64_with_secret(tokens, &HASH_SECRET)
    } else {
        xxh3_64_with_seed(tokens, HASH_SEED)
    })
}

/// Returns token ids as little-endian bytes. Copies them only on a big-endian machine.
pub(crate) fn to_le_bytes(tokens: &[u32]) -> Cow<'_, [u8]> {
    if cfg!(target_endian = "little") {
        Cow::Borrowed(bytemuck::cast_slice(tokens))
    } else {
        tokens.iter().flat_map(|id| id.to_le_bytes()).collect()
    }
}

/// Hashes each whole block of little-endian `tokens`, without extra keys, and collects the results
/// of `map`.
///
/// Common engine block sizes have specialized loops, because XXH3 is branch-free for a constant
/// input size.
pub(crate) fn hash_blocks<T, C: FromIterator<T>>(
    tokens: &[u8],
    block_size: usize,
    map: impl FnMut(LocalBlockHash) -> T,
) -> C {
    fn fixed_size<const BYTES: usize>(tokens: &[u8]) -> impl Iterator<Item = LocalBlockHash> {
        let (blocks, _) = tokens.as_chunks::<BYTES>();
        blocks.iter().map(|block| local_hash_of_le_bytes(block))
    }
    match block_size {
        16 => fixed_size::<{ 16 * 4 }>(tokens).map(map).collect(),
        32 => fixed_size::<{ 32 * 4 }>(tokens).map(map).collect(),
        64 => fixed_size::<{ 64 * 4 }>(tokens).map(map).collect(),
        128 => fixed_size::<{ 128 * 4 }>(tokens).map(map).collect(),
        size => {
            let blocks = tokens.chunks_exact(size * 4);
            blocks.map(local_hash_of_le_bytes).map(map).collect()
        }
    }
}

impl SequenceHash {
    /// Returns the sequence hash of a block after `parent`, or of a first block.
    #[inline]
    #[must_use]
    pub fn chain(parent: Option<Self>, local: LocalBlockHash) -> Self {
        let Some(parent) = parent else {
            return Self::from_raw(local.0);
        };
        let mut bytes = [0u8; 16];
        bytes[..8].copy_from_slice(&parent.0.to_le_bytes());
        bytes[8..].copy_from_slice(&local.0.to_le_bytes());
        Self::from_raw(xxh3_64_with_seed(&bytes, HASH_SEED))
    }

    #[inline]
    fn from_raw(hash: u64) -> Self {
        #[cfg(test)]
        let hash = hash & SEQUENCE_HASH_MASK.get();
        Self(hash)
    }
}

#[cfg(test)]
thread_local! {
    /// Mask applied to every sequence hash on this thread. Unit tests clear most bits to force
    /// collisions.
    pub(crate) static SEQUENCE_HASH_MASK: std::cell::Cell<u64> = const { std::cell::Cell::new(u64::MAX) };
}

/// What an engine's block hashes cover besides tokens, as far as its events show it. Each scheme
/// has its own namespace in the index, so that blocks which are identified differently never match
/// by accident.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[non_exhaustive]
pub struct HashScheme {
    /// Whether events show cache salts.
    pub salt: bool,
    /// How events show multimodal items.
    pub items: ItemForm,
    /// Tokens after a block that its hash also covers (speculative decoding), usually 0.
    pub lookahead: u8,
}

impl HashScheme {
    builder_methods! {
        with_salt(salt: bool),
        with_items(items: ItemForm),
        with_lookahead(lookahead: u8),
    }
}

/// How an engine's events identify the multimodal items in a block.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[non_exhaustive]
pub enum ItemForm {
    /// Events do not identify items. Different images have equal placeholder tokens and cannot be
    /// distinguished.
    #[default]
    Hidden,
    /// By the item's hash alone (vLLM 0.17 and 0.18).
    Bare,
    /// By the item's hash and its offset from the block's start (vLLM 0.19 and later).
    WithOffset,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_block_size_has_the_hashes_of_the_standard() {
        let tokens: Vec<u32> = (0..700).map(|id| id * 6_135_667).collect();
        let standard_hash = |block: &[u32]| {
            let bytes: Vec<u8> = block.iter().flat_map(|id| id.to_le_bytes()).collect();
            LocalBlockHash(xxh3_64_with_seed(&bytes, HASH_SEED))
        };
        for size in 1..=300 {
            let expected: Vec<_> = tokens.chunks_exact(size).map(standard_hash).collect();
            let hashes: Vec<_> = hash_blocks(&to_le_bytes(&tokens), size, |hash| hash);
            assert_eq!(hashes, expected, "blocks of {size} tokens");
            let first = BlockHasher::new().local(&tokens[..size], &[]);
            assert_eq!(first, expected[0], "a block of {size} tokens");
        }
    }
}
