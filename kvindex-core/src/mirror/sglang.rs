//! SGLang's page hashes since 0.5.6: SHA-256 of the previous page's digest and the page's token
//! ids. Also converts them to the two event formats.

use sha2::{Digest as _, Sha256};

use super::{MirrorHash, MirrorPrompt};
use crate::hash::EngineBlockHash;

/// Value of `format` in SGLang's `--kv-events-config`.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Hash,
    Default,
    strum::EnumString,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
pub enum SglangFormat {
    /// Events carry the page hash. Since 0.5.23, it is combined with the request's `extra_key` if a
    /// LoRA name is registered for that key.
    #[default]
    #[strum(serialize = "sglang")]
    Default,
    /// The page hash, combined with the extra key and the cache salt if there are any.
    #[strum(serialize = "sglang_dynamo")]
    Dynamo,
}

/// How an SGLang engine hashes its pages and announces the hashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SglangProfile {
    /// Event format.
    pub format: SglangFormat,
    /// Whether the engine uses EAGLE drafting. Pages then consist of pairs of consecutive tokens.
    pub eagle: bool,
}

impl SglangProfile {
    /// Extends `hashes` to at most `blocks` hashes of full pages. With EAGLE, a page also needs the
    /// token that follows it.
    pub(super) fn extend_hashes(
        &self,
        prompt: &MirrorPrompt<'_>,
        page_size: usize,
        hashes: &mut Vec<MirrorHash>,
        blocks: usize,
    ) {
        let salt = non_empty(prompt.cache_salt);
        let namespace = self.namespace(prompt);
        let pages = prompt.tokens.len().saturating_sub(usize::from(self.eagle)) / page_size;
        let mut parent = match hashes.last() {
            Some(last) => last.digest.as_bytes().first_chunk::<32>().copied(),
            None => salt.map(salt_seed),
        };
        let missing = hashes.len()..pages.min(blocks);
        hashes.reserve(missing.len());
        for page in missing {
            let start = page * page_size;
            let end = (page + 1) * page_size;
            let digest = match self.eagle {
                false => page_digest(parent.as_ref(), prompt.tokens[start..end].iter().copied()),
                true => page_digest(
                    parent.as_ref(),
                    prompt.tokens[start..=end].windows(2).flatten().copied(),
                ),
            };
            parent = Some(digest);
            hashes.push(MirrorHash {
                digest: digest.into(),
                wire: published_hash(&digest, namespace.as_ref()),
            });
        }
    }

    fn namespace(&self, prompt: &MirrorPrompt<'_>) -> Option<[u8; 32]> {
        let extra_key = non_empty(prompt.extra_key);
        match self.format {
            SglangFormat::Dynamo => namespace_seed(extra_key, non_empty(prompt.cache_salt)),
            // Omit the salt, because the page hashes already cover it.
            SglangFormat::Default if prompt.lora.is_some() => namespace_seed(extra_key, None),
            SglangFormat::Default => namespace_seed(None, None),
        }
    }
}

/// Returns `None` for an empty string, which SGLang treats as absent.
fn non_empty(text: Option<&str>) -> Option<&str> {
    text.filter(|text| !text.is_empty())
}

/// Returns the digest that serves as the parent of a salted chain's first page (0.5.18 and later).
fn salt_seed(salt: &str) -> [u8; 32] {
    Sha256::new()
        .chain_update(b"sglang-cache-salt-v1\0")
        .chain_update(salt)
        .finalize()
        .into()
}

/// Returns the digest of one page after `parent`. Ids are hashed as 32-bit integers. If one of the
/// page's ids is larger, all are hashed as 64-bit integers after a marker byte (0.5.23; taken from
/// its source, not covered by a test vector).
fn page_digest(parent: Option<&[u8; 32]>, words: impl Iterator<Item = u64> + Clone) -> [u8; 32] {
    let mut hasher = Sha256::new();
    if let Some(parent) = parent {
        hasher.update(parent);
    }
    if words.clone().all(|word| u32::try_from(word).is_ok()) {
        words.for_each(|word| hasher.update((word as u32).to_le_bytes())); // fits, as checked above
    } else {
        hasher.update([0xff]);
        words.for_each(|word| hasher.update(word.to_le_bytes()));
    }
    hasher.finalize().into()
}

/// Returns the seed that is mixed into the published hashes of requests with this extra key and
/// salt (SGLang's *namespace*). Returns `None` if there is neither an extra key nor a salt; page
/// hashes are then published unchanged.
fn namespace_seed(extra_key: Option<&str>, salt: Option<&str>) -> Option<[u8; 32]> {
    if extra_key.is_none() && salt.is_none() {
        return None;
    }
    let mut hasher = Sha256::new().chain_update(b"sglang-kv-event-namespace-v1");
    for part in [extra_key, salt] {
        match part {
            None => hasher.update([0]),
            Some(text) => {
                hasher.update([1]);
                hasher.update((text.len() as u64).to_le_bytes());
                hasher.update(text);
            }
        }
    }
    Some(hasher.finalize().into())
}

/// Returns the hash in events: the first 8 bytes of the page's digest, or of its hash in the
/// namespace. SGLang sends them as a signed integer; [`EngineBlockHash`] has the same bits.
fn published_hash(digest: &[u8; 32], namespace: Option<&[u8; 32]>) -> EngineBlockHash {
    let first = digest.first_chunk::<8>().copied().unwrap_or_default(); // the digest has 32 bytes
    let Some(seed) = namespace else {
        return EngineBlockHash(u64::from_be_bytes(first));
    };
    let wrapped: [u8; 32] = Sha256::new()
        .chain_update(seed)
        .chain_update(first)
        .finalize()
        .into();
    published_hash(&wrapped, None)
}
