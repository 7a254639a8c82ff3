//! Checks whether an engine hashes as its hash profile (algorithm, seed and release) predicts, by
//! recomputing the hashes of a `BlockStored` event.
//!
//! Only the first blocks of a prompt can be compared. An event below a parent has 64 bits of the
//! parent's digest, and the chain needs all of it. A block with two possible pickles never proves a
//! difference. `HashProfile::compare` lists the other events that are skipped.

use super::vllm::{Key, mirror_hash};
use super::{Digest, HashProfile, KeyForm, MirrorPrompt, SglangFormat, SglangProfile, VllmProfile};
use crate::engine::GroupKind;
use crate::event::BlockStored;
use crate::hash::{EngineBlockHash, ExtraKey};
use crate::ids::Tier;

/// Result of comparing an event's block hashes with a profile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Comparison {
    /// Number of blocks with the expected hash, up to the first difference.
    pub equal: usize,
    /// First block with an unexpected hash.
    pub difference: Option<Difference>,
    /// Whether the hashes cover more than tokens (salt, images, lookahead). The encoding of these
    /// inputs varies, so equal hashes then also confirm the profile's engine release and event
    /// format.
    pub keyed: bool,
}

/// A block whose hash differs from the expected one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Difference {
    /// Hash computed from the profile.
    pub expected: EngineBlockHash,
    /// Hash announced by the engine.
    pub announced: EngineBlockHash,
    /// Whether the event shows everything that the hash covers. If not (salts before vLLM 0.17,
    /// SGLang's extra keys), a single difference does not prove that the profile is wrong.
    pub conclusive: bool,
}

/// Whether a profile was made for the engine's release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProfileRelease {
    /// The engine's release is known, and the profile was made for that release.
    Known,
    /// The engine's release is unknown, so the profile assumes one.
    Assumed,
}

impl HashProfile {
    /// Compares the first `limit` blocks of an event.
    ///
    /// Returns `None` if the event does not show everything that the hashes cover. This is the case
    /// if it has a parent, lacks tokens, is not for device memory, belongs to a group that keeps
    /// only some blocks, or uses a LoRA adapter whose hash input includes data that the event
    /// omits. Events of SGLang with EAGLE are not compared either.
    #[must_use]
    pub fn compare(
        &self,
        event: &BlockStored,
        release: ProfileRelease,
        limit: usize,
    ) -> Option<Comparison> {
        let size = event.block_size as usize;
        let dense = size > 0 && event.token_ids.len() == size * event.block_hashes.len();
        let whole = matches!(event.kind, None | Some(GroupKind::Full));
        if event.parent.is_some()
            || !dense
            || !whole
            || event.block_hashes.is_empty()
            || event.tier != Tier::Device
        {
            return None;
        }
        match self {
            Self::Vllm(profile) => profile.compare(event, release, limit),
            Self::Sglang(profile) => profile.compare(event, limit),
        }
    }
}

impl VllmProfile {
    fn compare(
        &self,
        event: &BlockStored,
        release: ProfileRelease,
        limit: usize,
    ) -> Option<Comparison> {
        let size = event.block_size as usize;
        let keyed = !event.extra_keys.is_empty() || !event.lookahead.is_empty();
        let announced = event.block_hashes.iter().copied().take(limit);
        let blocks = event
            .token_ids
            .chunks_exact(size)
            .zip(announced)
            .enumerate();
        let mut parent = self.none_hash;
        let mut bytes = Vec::new();
        let mut equal = 0;
        let mut difference = None;
        let mut ambiguous = false;
        for (i, (tokens, announced)) in blocks {
            let keys = self.block_keys(event, i)?;
            ambiguous |= self.algorithm.pickles() && has_repeated_item(&keys);
            let lookahead = event
                .lookahead
                .get(i)
                .map(|tokens| widen(tokens))
                .unwrap_or_default();
            let before = parent;
            parent = self.block(&before, &widen(tokens), &keys, &lookahead, &mut bytes);
            if mirror_hash(parent).wire != announced {
                let smaller = if keyed {
                    None
                } else {
                    self.in_smaller_hash_blocks(before, tokens, announced)
                };
                match smaller {
                    Some(digest) => parent = digest,
                    None => {
                        let conclusive = event.carries_extra_keys
                            && !ambiguous
                            && (release == ProfileRelease::Known || !keyed);
                        difference = Some(Difference {
                            expected: mirror_hash(parent).wire,
                            announced,
                            conclusive,
                        });
                        break;
                    }
                }
            }
            equal += 1;
        }
        Some(Comparison {
            equal,
            difference,
            keyed,
        })
    }

    /// Recomputes a block's hash in smaller units (*hash blocks*), as hybrid models do, and returns
    /// the digest that matches `announced`. Such a block has the hash of its last unit. The unit
    /// can be any divisor of the block size, so each is tried; a matching 64-bit hash is sufficient
    /// evidence for the right one.
    fn in_smaller_hash_blocks(
        &self,
        parent: Digest,
        tokens: &[u32],
        announced: EngineBlockHash,
    ) -> Option<Digest> {
        let tokens = widen(tokens);
        let mut bytes = Vec::new();
        let hash_blocks = (1..tokens.len())
            .rev()
            .filter(|hash_block_size| tokens.len().is_multiple_of(*hash_block_size));
        hash_blocks
            .map(|hash_block_size| {
                let mut chunks = tokens.chunks_exact(hash_block_size);
                chunks.by_ref().fold(parent, |parent, chunk| {
                    self.block(&parent, chunk, &[], &[], &mut bytes)
                })
            })
            .find(|digest| mirror_hash(*digest).wire == announced)
    }

    /// Returns the extra keys in the hash of block `i`; `None` if the event does not show them.
    fn block_keys<'a>(&self, event: &'a BlockStored, i: usize) -> Option<Vec<Key<'a>>> {
        let lora = event.lora_name.is_some() || event.lora_id.is_some();
        let shown = event
            .extra_keys
            .get(i)
            .map(Vec::as_slice)
            .unwrap_or_default();
        if lora && self.keys == KeyForm::Tagged {
            return None; // the path is hashed, but not announced
        }
        let mut keys = Vec::new();
        if lora && !event.carries_extra_keys {
            keys.push(match self.keys {
                KeyForm::LoraId => Key::LoraId(i64::try_from(event.lora_id?).ok()?),
                _ => Key::LoraName(event.lora_name.as_deref()?),
            });
        }
        for key in shown {
            keys.push(match key {
                // Before vLLM 0.31, keys have no type tag, so an adapter's name, an item and a salt
                // are encoded alike. Any text can therefore be hashed as a salt.
                ExtraKey::Text(text) => Key::Salt(text),
                ExtraKey::Item { identifier, offset } => Key::Item {
                    identifier,
                    offset: *offset,
                },
                ExtraKey::Bytes(bytes) => Key::Embeds(bytes),
                ExtraKey::Lookahead(_) => return None, // sent in a separate field
            });
        }
        Some(keys)
    }
}

impl SglangProfile {
    fn compare(&self, event: &BlockStored, limit: usize) -> Option<Comparison> {
        if event.lora_name.is_some() {
            return None; // its extra key is hashed, but not announced
        }
        if !event.lookahead.is_empty() {
            return None; // EAGLE hashes pairs of tokens, and a registered profile cannot state that
        }
        let limit = limit.min(event.block_hashes.len());
        let tokens = widen(event.token_ids.get(..limit * event.block_size as usize)?);
        let prompt = MirrorPrompt {
            tokens: &tokens,
            cache_salt: event.cache_salt.as_deref(),
            ..MirrorPrompt::default()
        };
        let hashes = |profile: &Self| {
            let mut hashes = Vec::new();
            profile.extend_hashes(&prompt, event.block_size as usize, &mut hashes, usize::MAX);
            hashes
        };
        let expected = hashes(self);
        let pairs = || {
            expected
                .iter()
                .map(|hash| hash.wire)
                .zip(event.block_hashes.iter().copied())
        };
        let equal = pairs()
            .take_while(|(expected, announced)| expected == announced)
            .count();
        let difference = pairs().nth(equal).map(|(expected, announced)| {
            // In SGLang's Dynamo event format, the hash may cover an extra key that is not
            // announced, so a difference usually proves nothing. It does prove the profile wrong if
            // the announced hash is that of the default format.
            let plain = hashes(&Self {
                format: SglangFormat::Default,
                ..*self
            });
            let conclusive = self.format == SglangFormat::Default
                || plain.get(equal).is_some_and(|hash| hash.wire == announced);
            Difference {
                expected,
                announced,
                conclusive,
            }
        });
        Some(Comparison {
            equal,
            difference,
            keyed: event.cache_salt.is_some(),
        })
    }
}

fn widen(tokens: &[u32]) -> Vec<u64> {
    tokens.iter().copied().map(u64::from).collect()
}

fn has_repeated_item(keys: &[Key<'_>]) -> bool {
    let items = || {
        keys.iter().filter_map(|key| match key {
            Key::Item { identifier, .. } => Some(*identifier),
            _ => None,
        })
    };
    items()
        .enumerate()
        .any(|(i, identifier)| items().skip(i + 1).any(|other| other == identifier))
}
