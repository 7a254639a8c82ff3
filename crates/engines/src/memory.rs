//! Remembers the block hashes of rendered prompts, so that a request with a known beginning needs no tokenizer.
//!
//! A prompt's hashes are stored once, under the key of its whole request. Keys of its leading parts refer to it. The
//! engine does not say at which token a part ends, so that position is estimated from the bytes of text, unless a rendered
//! request ended there.

use kvindex_core::hash::HashScheme;
use kvindex_core::query::Tokens;
use kvindex_core::{Prompt, Query};
use kvindex_scheduler::internal::{PartRelation, RenderTime, RenderedPart};
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use crate::outline::Outline;
use crate::prompt::PromptRequest;

/// Memory for block hashes: 250 million tokens in blocks of 16.
const MAX_HASH_BYTES: u64 = 128 << 20;
/// Memory of a prompt besides its hashes.
const PROMPT_OVERHEAD: u64 = 256;
/// Number of keys of leading parts. They take about 64 MiB. A prompt of 100,000 tokens has about 100.
const MAX_BEGINNINGS: usize = 1 << 20;
/// Stored keys are this fraction of their position apart, and at least [`MIN_DISTANCE`] bytes.
const KEY_SPACING: usize = 64;
const MIN_DISTANCE: usize = 1024;

/// How an index splits a model's prompts into blocks and hashes them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockHashing {
    /// Tokens per block.
    pub block_size: u32,
    /// What the hashes cover besides tokens.
    pub scheme: HashScheme,
}

/// The beginning of a request, as it was rendered for an earlier one. It is an estimate: a template may render an
/// earlier turn differently once another one follows.
#[derive(Debug, Clone)]
pub struct KnownBeginning {
    /// Sequence hashes of its blocks.
    pub hashes: Vec<u64>,
    /// Tokens per block.
    pub block_size: u32,
    /// Bytes of its text.
    pub text_bytes: usize,
    /// Estimate of the whole prompt's tokens.
    pub total_tokens: u64,
    /// A number of tokens that the whole prompt hardly exceeds: each byte after the beginning counts as one.
    pub most_tokens: u64,
    /// When the request should be rendered, if it is long.
    pub render_time: RenderTime,
    /// The prompt that has it.
    pub source: BeginningSource,
}

/// The remembered prompt from which a [`KnownBeginning`] was taken.
#[derive(Debug, Clone)]
pub struct BeginningSource(Arc<RenderedPrompt>);

/// Exists while a request is being rendered to replace a [`BeginningSource`], so that concurrent requests are not.
#[derive(Debug)]
pub struct Renewal(Arc<RenderedPrompt>);

/// The key of a prompt or a beginning in the caches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct ScopedKey {
    scope: u64,
    /// The hash of a [`PrefixKey`](crate::PrefixKey).
    hash: u64,
}

impl ScopedKey {
    fn new(scope: u64, hash: u64) -> Self {
        Self { scope, hash }
    }
}

#[derive(Debug)]
struct RenderedPrompt {
    hashing: BlockHashing,
    hashes: Box<[u64]>,
    tokens: usize,
    text_bytes: usize,
    /// Whether an engine that has served a request with its beginning has lacked that.
    was_missed: AtomicBool,
    /// Whether a [`Renewal`] exists.
    is_being_renewed: AtomicBool,
}

/// A leading part of rendered requests.
#[derive(Debug, Clone, Copy)]
struct Beginning {
    /// The key of the last prompt that had it.
    prompt: u64,
    /// The tokens of a request that ended there. Other parts may be an opening that many conversations share.
    request_tokens: Option<u32>,
}

#[derive(Clone)]
struct ByBytes;

impl Weighter<ScopedKey, Arc<RenderedPrompt>> for ByBytes {
    fn weight(&self, _: &ScopedKey, prompt: &Arc<RenderedPrompt>) -> u64 {
        PROMPT_OVERHEAD + size_of_val(&*prompt.hashes) as u64
    }
}

/// Rendered prompts in about 200 MiB. Prompts that are not used again are evicted first.
///
/// Each call has a *scope*, such as a hash of the client's credential. Prompts of other scopes are never found.
#[derive(Debug)]
pub struct PromptMemory {
    prompts: Cache<ScopedKey, Arc<RenderedPrompt>, ByBytes>,
    beginnings: Cache<ScopedKey, Beginning>,
}

impl Default for PromptMemory {
    fn default() -> Self {
        Self {
            prompts: Cache::with_weighter(16_384, MAX_HASH_BYTES, ByBytes),
            beginnings: Cache::new(MAX_BEGINNINGS),
        }
    }
}

impl BeginningSource {
    /// Records that the engine of a request has lacked the beginning. The next request that has it is then rendered.
    pub fn record_missed(&self) {
        self.0.was_missed.store(true, Relaxed);
    }

    /// Returns the right to render a request with the beginning; `None` while another request has it.
    #[must_use]
    pub fn renew(&self) -> Option<Renewal> {
        if self.0.is_being_renewed.swap(true, Relaxed) {
            return None;
        }
        Some(Renewal(Arc::clone(&self.0)))
    }
}

impl Drop for Renewal {
    fn drop(&mut self) {
        self.0.is_being_renewed.store(false, Relaxed);
    }
}

impl BlockHashing {
    /// Returns the sequence hashes of a prompt's whole blocks. `token_ids` are little-endian words. O(tokens).
    #[must_use]
    pub fn hashes(self, token_ids: &[u8], salt: Option<&str>) -> Vec<u64> {
        let prompt = Prompt::tokens(Tokens::LeBytes(token_ids), salt, &[]);
        let query = Query::new("", prompt);
        query
            .block_hashes(self.block_size, self.scheme)
            .iter()
            .map(|hash| hash.0)
            .collect()
    }
}

impl PromptMemory {
    /// Stores the hashes of a rendered request, in place of those of its earlier turns. O(tokens).
    pub fn remember(
        &self,
        scope: u64,
        request: &PromptRequest,
        token_ids: &[u8],
        hashing: BlockHashing,
    ) {
        let outline = &request.outline;
        let salt = request.cache_salt.as_deref();
        // The index could not tell such a prompt from those of other salts.
        if salt.is_some() && !hashing.scheme.salt {
            return;
        }
        let end = outline.rendered_end();
        let hashes = hashing.hashes(token_ids, salt).into();
        let prompt = RenderedPrompt {
            hashing,
            hashes,
            tokens: token_ids.len() / 4,
            text_bytes: end.bytes.max(1),
            was_missed: AtomicBool::new(false),
            is_being_renewed: AtomicBool::new(false),
        };
        self.prompts
            .insert(ScopedKey::new(scope, end.hash), Arc::new(prompt));
        let mut next_bytes = MIN_DISTANCE;
        for key in outline.keys.iter().filter(|key| key.bytes <= end.bytes) {
            let is_earlier_turn = *key != end
                && self
                    .prompts
                    .remove(&ScopedKey::new(scope, key.hash))
                    .is_some();
            let is_spaced = key.bytes >= next_bytes;
            if is_spaced {
                next_bytes = key.bytes + MIN_DISTANCE.max(key.bytes / KEY_SPACING);
            }
            if is_spaced || is_earlier_turn || [outline.first_turn, end].contains(key) {
                let known = self.beginnings.get(&ScopedKey::new(scope, key.hash));
                let request_tokens = if *key == end {
                    u32::try_from(token_ids.len() / 4).ok()
                } else {
                    known.and_then(|known| known.request_tokens)
                };
                self.beginnings.insert(
                    ScopedKey::new(scope, key.hash),
                    Beginning {
                        prompt: end.hash,
                        request_tokens,
                    },
                );
            }
        }
    }

    /// Returns the longest known beginning of a request. O(keys + blocks).
    #[must_use]
    pub fn recall(
        &self,
        scope: u64,
        outline: &Outline,
        hashing: BlockHashing,
    ) -> Option<KnownBeginning> {
        let rendered_bytes = outline.rendered_end().bytes;
        let mut keys = outline
            .keys
            .iter()
            .rev()
            .skip_while(|key| key.bytes > rendered_bytes);
        let (known_bytes, beginning, prompt) = keys.find_map(|key| {
            let beginning = self.beginnings.get(&ScopedKey::new(scope, key.hash))?;
            let prompt = self.prompts.get(&ScopedKey::new(scope, beginning.prompt))?;
            (prompt.hashing == hashing).then_some((key.bytes, beginning, prompt))
        })?;
        // An estimate may include blocks of another branch, whose engine would then have the best match.
        let (part_size, whole_size) = match beginning.request_tokens {
            Some(tokens) => (tokens as usize, prompt.tokens.max(1)),
            None => (known_bytes, prompt.text_bytes),
        };
        let blocks = prompt.hashes.len() * part_size.min(whole_size) / whole_size;
        let known_tokens = (prompt.tokens * part_size / whole_size) as u64;
        // A short prompt says little about the tokens for a byte: the template's own tokens outweigh its text.
        let rest = if prompt.text_bytes < MIN_DISTANCE {
            outline.end.estimated_tokens()
        } else {
            (prompt.tokens * outline.end.bytes.saturating_sub(known_bytes) / prompt.text_bytes)
                as u64
        };
        let is_own =
            !outline.has_history || known_bytes >= outline.first_turn.bytes.min(rendered_bytes);
        let relation = if !is_own {
            PartRelation::Opening
        } else if outline.has_history && beginning.request_tokens.is_some() {
            PartRelation::EarlierTurn
        } else {
            PartRelation::Other
        };
        let part = RenderedPart {
            length: known_bytes as u64,
            whole_length: rendered_bytes as u64,
            relation,
            was_missed: prompt.was_missed.load(Relaxed),
        };
        let is_complete = known_bytes >= rendered_bytes && known_bytes == prompt.text_bytes;
        let render_time = if is_complete {
            RenderTime::Never
        } else {
            part.render_time()
        };
        // The tokens of the remembered prompt may all lie in the part that this one shares.
        let most_known = (prompt.tokens.min(known_bytes) as u64).max(known_tokens);
        let unknown_bytes = outline.end.bytes.saturating_sub(known_bytes) as u64;
        (blocks > 0).then(|| KnownBeginning {
            most_tokens: most_known + unknown_bytes,
            hashes: prompt.hashes[..blocks].to_vec(),
            block_size: hashing.block_size,
            text_bytes: known_bytes,
            total_tokens: known_tokens + rest,
            render_time,
            source: BeginningSource(Arc::clone(&prompt)),
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::prompt::pack;
    use crate::{Api, RequestBody};
    use kvindex_core::EngineKind;
    use serde_json::json;

    fn hashing() -> BlockHashing {
        BlockHashing {
            block_size: 16,
            scheme: HashScheme::default(),
        }
    }

    /// Returns a chat that starts with a system prompt, and its token ids: one for each byte.
    fn chat(texts: &[&str]) -> (PromptRequest, Vec<u8>) {
        let roles = ["system"]
            .iter()
            .chain(["user", "assistant"].iter().cycle());
        let messages = Vec::from_iter(
            roles
                .zip(texts)
                .map(|(role, text)| json!({"role": role, "content": text})),
        );
        let body = RequestBody::parse(&json!({"messages": messages}).to_string().into()).unwrap();
        let ids = Vec::from_iter(texts.concat().bytes().map(u32::from));
        (
            PromptRequest::read(Api::Chat, &body, EngineKind::Vllm).unwrap(),
            pack(&ids).into(),
        )
    }

    fn remember(memory: &PromptMemory, texts: &[&str]) {
        let (request, ids) = chat(texts);
        memory.remember(1, &request, &ids, hashing());
    }

    /// Returns the known tokens and when the request is rendered, after a comparison with the true prompt.
    fn recall(memory: &PromptMemory, texts: &[&str]) -> Option<(usize, RenderTime)> {
        let (request, ids) = chat(texts);
        let known = memory.recall(1, &request.outline, hashing())?;
        assert!(
            hashing()
                .hashes(&ids, None)
                .starts_with(&known.hashes[..known.hashes.len() - 1])
        );
        assert!(known.total_tokens.abs_diff(ids.len() as u64 / 4) < ids.len() as u64 / 400 + 16);
        Some((16 * known.hashes.len(), known.render_time))
    }

    #[test]
    fn each_turn_replaces_the_one_before() {
        let memory = PromptMemory::default();
        let texts = Vec::from_iter((0..40).map(|n| format!("{n:8}").repeat(200)));
        let texts = Vec::from_iter(texts.iter().map(String::as_str));
        for count in (2..40).step_by(2) {
            remember(&memory, &texts[..count]);
            let (tokens, render_time) = recall(&memory, &texts[..count + 2]).unwrap();
            assert_eq!(tokens, 1600 * count);
            assert_ne!(render_time, RenderTime::Now);
            assert_eq!(memory.prompts.len(), 1);
        }
        let (request, _) = chat(&texts);
        let other_scope = memory.recall(2, &request.outline, hashing());
        assert!(other_scope.is_none());
        let other_hashing = BlockHashing {
            block_size: 32,
            ..hashing()
        };
        assert!(memory.recall(1, &request.outline, other_hashing).is_none());
    }

    #[test]
    fn earlier_turn_is_conclusive_and_a_shared_opening_is_not() {
        let memory = PromptMemory::default();
        let opening = "o".repeat(4000);
        let long = "l".repeat(40_000);
        remember(
            &memory,
            &[&opening, "Example?", "Example.", &"1".repeat(2000)],
        );
        for (own, expected) in [("1", RenderTime::Later), ("2", RenderTime::Now)] {
            let turn = [
                &opening,
                "Example?",
                "Example.",
                &own.repeat(2000),
                "So.",
                &long,
            ];
            assert_eq!(
                recall(&memory, &turn).map(|(_, render_time)| render_time),
                Some(expected)
            );
        }
    }

    #[test]
    fn document_is_conclusive_and_a_shared_system_prompt_is_not() {
        let memory = PromptMemory::default();
        let system = "s".repeat(8000);
        let document = "d".repeat(400_000);
        remember(&memory, &[&system, &format!("{document} Why?")]);
        let (tokens, render_time) =
            recall(&memory, &[&system, &format!("{document} Who?")]).unwrap();
        assert!(tokens > 395_000, "{tokens}");
        assert_eq!(render_time, RenderTime::Never);
        let other = "o".repeat(20_000);
        for (texts, expected) in [
            (&[&*system, &other][..], RenderTime::Now),
            (&[&*system, "Hi.", "Hello.", "Why?"][..], RenderTime::Later),
        ] {
            assert_eq!(
                recall(&memory, texts).map(|(_, render_time)| render_time),
                Some(expected)
            );
        }
    }

    #[test]
    fn conversation_never_waits_and_is_rendered_when_it_has_doubled() {
        // A short question ends close to the key before it.
        for question in ["Go on.".to_owned(), "q".repeat(500)] {
            let memory = PromptMemory::default();
            let answer = "a".repeat(4000);
            let mut texts = vec![&*answer, &question];
            remember(&memory, &texts);
            let mut rendered = Vec::new();
            for turn in 2..=40 {
                texts.extend([&*answer, &question]);
                let (request, _) = chat(&texts);
                let known = memory.recall(1, &request.outline, hashing()).unwrap();
                assert_ne!(known.render_time, RenderTime::Now, "turn {turn}");
                if known.render_time == RenderTime::Later {
                    remember(&memory, &texts);
                    rendered.push(turn);
                }
            }
            assert_eq!(rendered, [2, 4, 8, 16, 32]);
        }
    }

    #[test]
    fn rendered_trunk_has_no_block_of_a_branch_with_denser_text() {
        let memory = PromptMemory::default();
        let trunk = "t".repeat(16_000);
        remember(&memory, &["", &trunk]);
        let (dense, mut ids) = chat(&["", &trunk, "So.", &"1".repeat(16_000)]);
        ids.resize(2 * ids.len(), 1);
        memory.remember(1, &dense, &ids, hashing());
        let (other, _) = chat(&["", &trunk, "Thus.", "Why?"]);
        let known = memory.recall(1, &other.outline, hashing()).unwrap();
        assert!((999..=1000).contains(&known.hashes.len()));
    }

    #[test]
    fn branch_is_matched_by_its_trunk_until_an_engine_lacks_that() {
        let memory = PromptMemory::default();
        let texts = Vec::from_iter((0..20).map(|n| format!("{n:8}").repeat(500)));
        let mut texts = Vec::from_iter(texts.iter().map(String::as_str));
        remember(&memory, &texts);
        texts.truncate(14);
        texts.extend(["Another answer.", "Why?"]);
        let (tokens, render_time) = recall(&memory, &texts).unwrap();
        assert!(tokens > 55_000, "{tokens}");
        assert_eq!(render_time, RenderTime::Never);

        let (request, _) = chat(&texts);
        let known = memory.recall(1, &request.outline, hashing()).unwrap();
        known.source.record_missed();
        assert_eq!(recall(&memory, &texts).unwrap().1, RenderTime::Later);
        let renewal = known.source.renew();
        assert!(renewal.is_some() && known.source.renew().is_none());
        drop(renewal);
        assert!(known.source.renew().is_some(), "the rendering has failed");

        remember(&memory, &texts);
        texts.extend(["So.", "And?"]);
        assert_eq!(recall(&memory, &texts).unwrap().1, RenderTime::Never);
    }
}
