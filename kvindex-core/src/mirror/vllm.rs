//! vLLM's block hashes since 0.10.2: `H_i = f((H_{i-1}, tokens, extra keys))`, where f is a digest
//! of the serialized Python tuple. The format of the extra keys changed three times, see
//! [`KeyForm`].

use sha2::{Digest as _, Sha256};
use xxhash_rust::xxh3::xxh3_128;

use super::value::{Object, Value};
use super::{Digest, MirrorError, MirrorHash, MirrorItem, MirrorPrompt, cbor, pickle};
use crate::engine::Release;
use crate::hash::EngineBlockHash;

/// Value of `--prefix-caching-hash-algo`.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Hash,
    strum::EnumString,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum VllmAlgorithm {
    /// SHA-256 of a pickle. The default.
    Sha256,
    /// SHA-256 of canonical CBOR.
    Sha256Cbor,
    /// XXH3-128 of a pickle (0.14 and later).
    Xxhash,
    /// XXH3-128 of canonical CBOR (0.14 and later).
    XxhashCbor,
}

impl VllmAlgorithm {
    /// Returns vLLM's name of the algorithm.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns true if the algorithm hashes a pickle, which depends on object identity; see
    /// [`RepeatedItems`].
    #[must_use]
    pub fn pickles(self) -> bool {
        matches!(self, Self::Sha256 | Self::Xxhash)
    }

    /// Returns true for the algorithms that use a random seed unless the operator sets one.
    pub(super) fn is_xxhash(self) -> bool {
        matches!(self, Self::Xxhash | Self::XxhashCbor)
    }

    /// Returns the value that replaces the parent's hash in a first block. `seed` is the engine's
    /// `PYTHONHASHSEED`, or [`FIXED_SEED`] since 0.29.
    #[must_use]
    pub fn none_hash(self, seed: &str) -> Digest {
        self.digest(&Value::own(seed), &mut Vec::new())
    }

    fn digest(self, value: &Value<'_>, bytes: &mut Vec<u8>) -> Digest {
        if self.pickles() {
            pickle::write(value, bytes);
        } else {
            cbor::write(value, bytes);
        }
        if self.is_xxhash() {
            xxh3_128(bytes).to_be_bytes().into()
        } else {
            <[u8; 32]>::from(Sha256::digest(bytes)).into()
        }
    }
}

/// Seed of `sha256` and `sha256_cbor` since vLLM 0.29 if `PYTHONHASHSEED` is not set.
pub const FIXED_SEED: &str = "vllm-none-hash";

/// Format of the extra keys in the hash input, by vLLM release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum KeyForm {
    /// 0.10.2 to 0.11: plain values: the adapter's number, an item's hash, the salt.
    LoraId,
    /// 0.12 to 0.18: the adapter's name instead of its number.
    LoraName,
    /// 0.19 to 0.30: an item's hash and its offset from the start of the block.
    ItemOffsets,
    /// 0.31 and later: each key with a tag, and the adapter with the path that it was loaded from.
    Tagged,
}

impl KeyForm {
    /// Returns the format that a release uses.
    #[must_use]
    pub fn for_release(release: Release) -> Self {
        match (release.major, release.minor) {
            (0, 0..=11) => Self::LoraId,
            (0, 12..=18) => Self::LoraName,
            (0, 19..=30) => Self::ItemOffsets,
            _ => Self::Tagged,
        }
    }
}

/// How pickle writes the identifier of a multimodal item that occurs twice in a block.
///
/// Pickle writes a string that is the *same object* as an earlier one as a back reference, but an
/// *equal* string as a copy. A block that contains the same image twice therefore has two possible
/// hashes, depending on how the request reached the engine, and events do not show which. CBOR does
/// not have this problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum RepeatedItems {
    /// Equal identifiers are separate objects, as in requests whose items were sent to another
    /// process one by one.
    #[default]
    EqualCopies,
    /// Equal identifiers are the same object, as in requests that use one string for several items.
    SameObject,
}

/// How a vLLM engine hashes its blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VllmProfile {
    /// Hash function and serialization.
    pub algorithm: VllmAlgorithm,
    /// Value that replaces the parent's hash in a first block, see [`VllmAlgorithm::none_hash`].
    pub none_hash: Digest,
    /// Format of the extra keys.
    pub keys: KeyForm,
    /// Tokens after a block that its hash also covers (0.33 with EAGLE or MTP drafting),
    /// otherwise 0.
    pub lookahead: usize,
    /// How an item that occurs twice in a block is written.
    pub repeated_items: RepeatedItems,
}

/// An extra key, before it is converted to the format of a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Key<'a> {
    LoraId(i64),
    LoraName(&'a str),
    Lora { name: &'a str, path: &'a str },
    Item { identifier: &'a str, offset: i64 },
    Salt(&'a str),
    Embeds(&'a [u8]),
}

impl VllmProfile {
    /// Extends `hashes` to at most `blocks` hashes. Only full blocks followed by enough lookahead
    /// tokens are hashed.
    pub(super) fn extend_hashes(
        &self,
        prompt: &MirrorPrompt<'_>,
        block_size: usize,
        hashes: &mut Vec<MirrorHash>,
        blocks: usize,
    ) -> Result<(), MirrorError> {
        let lora = self.lora_key(prompt)?;
        let hashable = prompt.tokens.len().saturating_sub(self.lookahead) / block_size;
        let missing = hashes.len()..hashable.min(blocks);
        hashes.reserve(missing.len());
        let mut parent = hashes.last().map_or(self.none_hash, |last| last.digest);
        let mut bytes = Vec::new();
        let mut keys = Vec::new();
        for block in missing {
            let start = block * block_size;
            let end = (block + 1) * block_size;
            let covered = end + self.lookahead;
            keys.clear();
            keys.extend(lora);
            keys.extend(items_between(prompt.items, start, covered));
            keys.extend(
                prompt
                    .cache_salt
                    .filter(|salt| block == 0 && !salt.is_empty())
                    .map(Key::Salt),
            );
            keys.extend(
                prompt
                    .prompt_embeds
                    .get(block)
                    .map(|digest| Key::Embeds(digest)),
            );
            parent = self.block(
                &parent,
                &prompt.tokens[start..end],
                &keys,
                &prompt.tokens[end..covered],
                &mut bytes,
            );
            hashes.push(mirror_hash(parent));
        }
        Ok(())
    }

    fn lora_key<'a>(&self, prompt: &MirrorPrompt<'a>) -> Result<Option<Key<'a>>, MirrorError> {
        let missing = |field, why: &str| {
            Err(MirrorError {
                field,
                message: format!("is missing: {why}"),
            })
        };
        let Some(lora) = prompt.lora else {
            return Ok(None);
        };
        Ok(Some(match (self.keys, lora.id, lora.path) {
            (KeyForm::LoraId, Some(id), _) => Key::LoraId(id),
            (KeyForm::LoraId, None, _) => {
                return missing("lora.id", "vLLM before 0.12 hashes the adapter's number");
            }
            (KeyForm::LoraName | KeyForm::ItemOffsets, _, _) => Key::LoraName(lora.name),
            (KeyForm::Tagged, _, Some(path)) => Key::Lora {
                name: lora.name,
                path,
            },
            (KeyForm::Tagged, _, None) => {
                return missing("lora.path", "vLLM from 0.31 on hashes the adapter's path");
            }
        }))
    }

    /// Returns the digest of one block. `bytes` is a reusable buffer.
    pub(super) fn block(
        &self,
        parent: &Digest,
        tokens: &[u64],
        keys: &[Key<'_>],
        lookahead: &[u64],
        bytes: &mut Vec<u8>,
    ) -> Digest {
        let keys = match keys {
            [] => Value::None,
            keys => Value::Tuple(keys.iter().map(|key| self.key_value(*key)).collect()),
        };
        let extra = match lookahead {
            [] => keys,
            tokens => {
                let ids = tokens.iter().map(|token| Value::Int(i128::from(*token)));
                Value::Tuple(std::iter::once(keys).chain(ids).collect())
            }
        };
        let block = Value::Tuple(vec![
            Value::Bytes(parent.as_bytes()),
            Value::Tokens(tokens),
            extra,
        ]);
        self.algorithm.digest(&block, bytes)
    }

    fn key_value<'a>(&self, key: Key<'a>) -> Value<'a> {
        let tagged = self.keys == KeyForm::Tagged;
        match key {
            Key::LoraId(id) => Value::Int(id.into()),
            Key::LoraName(name) => Value::own(name),
            Key::Lora { name, path } => Value::Tuple(vec![
                Value::literal("lora"),
                Value::own(name),
                Value::own(path),
            ]),
            Key::Item { identifier, offset } => {
                let object = match self.repeated_items {
                    RepeatedItems::EqualCopies => Object::Own,
                    RepeatedItems::SameObject => Object::Shared,
                };
                let identifier = Value::Text(identifier, object);
                let offset = Value::Int(offset.into());
                match self.keys {
                    KeyForm::LoraId | KeyForm::LoraName => identifier,
                    KeyForm::ItemOffsets => Value::Tuple(vec![identifier, offset]),
                    KeyForm::Tagged => Value::Tuple(vec![Value::literal("mm"), identifier, offset]),
                }
            }
            Key::Salt(salt) if tagged => {
                Value::Tuple(vec![Value::literal("cache_salt"), Value::own(salt)])
            }
            Key::Salt(salt) => Value::own(salt),
            Key::Embeds(digest) if tagged => {
                Value::Tuple(vec![Value::literal("prompt_embeds"), Value::Bytes(digest)])
            }
            Key::Embeds(digest) => Value::Bytes(digest),
        }
    }
}

/// Pairs a digest with vLLM's integer hash, which is the digest's last 8 bytes.
pub(super) fn mirror_hash(digest: Digest) -> MirrorHash {
    let wire = EngineBlockHash::from_bytes(digest.as_bytes()).unwrap_or(EngineBlockHash(0)); // the digest has 16 or 32 bytes
    MirrorHash { digest, wire }
}

/// Returns the items that overlap `start..end`, with their offsets from `start`.
fn items_between<'a>(
    items: &'a [MirrorItem<'a>],
    start: usize,
    end: usize,
) -> impl Iterator<Item = Key<'a>> {
    let first = items.partition_point(|item| item.offset.saturating_add(item.length) <= start);
    let overlapping = items[first..]
        .iter()
        .take_while(move |item| item.offset < end);
    overlapping.map(move |item| Key::Item {
        identifier: item.identifier,
        offset: item.offset as i64 - start as i64, // no overflow: both are indexes into a slice
    })
}
