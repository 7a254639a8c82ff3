//! Remembers the block hashes of prompts that an engine has *rendered* (converted to token ids), so
//! that a request with a known prefix needs no tokenizer.
//!
//! A *key* is a hash of a request's text from its start to some point. A prompt's block hashes are
//! stored once, under the key of the whole request, and the keys of its prefixes point to that
//! entry. The engine does not report at which token a prefix ends, so that position is estimated
//! from the bytes of text, unless a rendered request ended there.
//!
//! A request with media is stored as two prompts: the text before the first media item, and the
//! whole request. Only keys after a media item point to the second prompt, and these keys hash the
//! item's bytes. So a request never matches the blocks of an image that it does not contain.
//!
//! A match by a known prefix is an estimate. A template may render an earlier turn differently once
//! another follows, which makes the match too long, and the estimated position moves its end by a
//! few blocks. Both errors are the same for all engines, so they rarely change the choice.
//! Rendering only the new messages would not work, because a template is no concatenation, and
//! tokens can span the cut.

mod media_map;
#[cfg(test)]
mod media_test;

use kvindex_core::hash::{HashScheme, ItemForm};
use kvindex_core::query::{PromptItem, Tokens};
use kvindex_core::{Prompt, Query};
use kvindex_engines::{
    BYTES_PER_TOKEN, MEDIA_BYTES, MediaRequest, Outline, PrefixKey, PromptRequest, RenderedMedia,
};
use kvindex_scheduler::internal::{LONG_PROMPT_TOKENS, PartRelation, RenderTime, RenderedPart};
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use media_map::{MapPoint, MediaMap};

/// Memory for block hashes: 250 million tokens in blocks of 16.
const MAX_HASH_BYTES: u64 = 128 << 20;
/// Bytes that a stored prompt takes besides its hashes.
const PROMPT_OVERHEAD: u64 = 256;
/// Maximum number of prefix keys, which take about 64 MiB in total. A prompt of 100,000 tokens has
/// about 100.
const MAX_PREFIXES: usize = 1 << 20;
/// The distance between stored keys is their byte offset divided by this value, and at least
/// [`MIN_DISTANCE`] bytes.
const KEY_SPACING: usize = 64;
const MIN_DISTANCE: usize = 1024;

/// How an index splits a model's prompts into blocks and hashes them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BlockHashing {
    /// Tokens per block.
    pub(crate) block_size: u32,
    /// What the hashes cover besides tokens.
    pub(crate) scheme: HashScheme,
}

/// The prefix of a request, as it was rendered for an earlier one. It is an estimate: a template
/// may render an earlier turn differently once another one follows.
#[derive(Debug, Clone)]
pub(crate) struct KnownPrefix {
    /// Sequence hashes of its blocks.
    pub(crate) hashes: Vec<u64>,
    /// Tokens per block.
    pub(crate) block_size: u32,
    /// Length of the prefix's text in bytes.
    pub(crate) text_bytes: usize,
    /// Estimate of the whole prompt's tokens.
    pub(crate) total_tokens: u64,
    /// Approximate upper bound on the whole prompt's tokens: each byte after the prefix counts as
    /// one token.
    pub(crate) most_tokens: u64,
    /// When the request should be rendered, if it is long.
    pub(crate) render_time: RenderTime,
    /// The remembered prompt that contains the prefix.
    pub(crate) source: PrefixSource,
}

/// The remembered prompt from which a [`KnownPrefix`] was taken.
#[derive(Debug, Clone)]
pub(crate) struct PrefixSource(Arc<RenderedPrompt>);

/// A guard that is held while a request is rendered to replace a [`PrefixSource`], so that
/// concurrent requests skip rendering.
#[derive(Debug)]
pub(crate) struct Renewal(Arc<RenderedPrompt>);

/// The key of a prompt or a prefix in the caches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct ScopedKey {
    scope: u64,
    /// The hash of a [`PrefixKey`].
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
    /// Maps byte offsets to token positions, if the prompt was rendered with its media.
    media: Option<MediaMap>,
    /// Whether a request with a prefix of this prompt missed its engine's cache.
    was_missed: AtomicBool,
    /// Whether a [`Renewal`] exists.
    is_being_renewed: AtomicBool,
}

/// A prefix of one or more rendered requests.
#[derive(Debug, Clone, Copy)]
struct RememberedPrefix {
    /// The key of the latest prompt with this prefix.
    prompt: u64,
    /// The token count of a request that ended exactly at this prefix. If `None`, the prefix may be
    /// an opening that many conversations share.
    request_tokens: Option<u32>,
}

#[derive(Clone)]
struct ByBytes;

impl Weighter<ScopedKey, Arc<RenderedPrompt>> for ByBytes {
    fn weight(&self, _: &ScopedKey, prompt: &Arc<RenderedPrompt>) -> u64 {
        let map_bytes = prompt.media.as_ref().map_or(0, MediaMap::memory_bytes);
        PROMPT_OVERHEAD + (size_of_val(&*prompt.hashes) + map_bytes) as u64
    }
}

/// A cache of rendered prompts that takes up to about 200 MiB. Prompts that are not used again are
/// evicted first.
///
/// Each call has a *scope*, such as a hash of the client's credential. Prompts of other scopes are
/// never found.
#[derive(Debug)]
pub(crate) struct PromptMemory {
    prompts: Cache<ScopedKey, Arc<RenderedPrompt>, ByBytes>,
    prefixes: Cache<ScopedKey, RememberedPrefix>,
}

impl Default for PromptMemory {
    fn default() -> Self {
        Self {
            prompts: Cache::with_weighter(16_384, MAX_HASH_BYTES, ByBytes),
            prefixes: Cache::new(MAX_PREFIXES),
        }
    }
}

impl PrefixSource {
    /// Records that the prefix missed an engine's cache. The next request with this prefix is then
    /// rendered.
    pub(crate) fn record_missed(&self) {
        self.0.was_missed.store(true, Relaxed);
    }

    /// Acquires the exclusive right to render a request with the prefix. Returns `None` while
    /// another request holds it.
    pub(crate) fn renew(&self) -> Option<Renewal> {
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
    /// Returns the sequence hashes of a prompt's whole blocks. `token_ids` are little-endian words.
    /// O(tokens).
    pub(crate) fn hashes(self, token_ids: &[u8], salt: Option<&str>) -> Vec<u64> {
        self.hash_prompt(Prompt::tokens(Tokens::LeBytes(token_ids), salt, &[]))
    }

    /// Like [`Self::hashes`], for a prompt with media.
    fn media_hashes(self, rendered: &RenderedMedia, salt: Option<&str>) -> Vec<u64> {
        let mut items = Vec::new();
        for item in &rendered.items {
            let offset = item.offset as u64;
            items.push(PromptItem::new(
                &item.identifier,
                offset,
                item.length as u64,
            ));
        }
        let tokens = Tokens::LeBytes(&rendered.token_ids);
        self.hash_prompt(Prompt::tokens(tokens, salt, &items))
    }

    /// Returns true if the hashes distinguish images.
    pub(crate) fn covers_media(self) -> bool {
        self.scheme.items != ItemForm::Hidden
    }

    /// Returns false if the index could not distinguish a prompt with this salt from prompts with
    /// other salts.
    fn covers_salt(self, salt: Option<&str>) -> bool {
        salt.is_none() || self.scheme.salt
    }

    fn hash_prompt(self, prompt: Prompt<'_>) -> Vec<u64> {
        Query::new("", prompt)
            .block_hashes(self.block_size, self.scheme)
            .iter()
            .map(|hash| hash.0)
            .collect()
    }
}

impl PromptMemory {
    /// Stores the block hashes of a rendered request, and removes the entries for earlier turns of
    /// the same conversation. O(tokens).
    pub(crate) fn remember(
        &self,
        scope: u64,
        request: &PromptRequest,
        token_ids: &[u8],
        hashing: BlockHashing,
    ) {
        let salt = request.cache_salt.as_deref();
        if !hashing.covers_salt(salt) {
            return;
        }
        let end = request.outline.rendered_end();
        let prompt = RenderedPrompt {
            hashing,
            hashes: hashing.hashes(token_ids, salt).into(),
            tokens: token_ids.len() / 4,
            text_bytes: end.bytes.max(1),
            media: None,
            was_missed: AtomicBool::new(false),
            is_being_renewed: AtomicBool::new(false),
        };
        self.store(scope, &request.outline, end, prompt);
    }

    /// Like [`Self::remember`], for a request with its media. Only [`Self::recall_media`] finds it.
    pub(crate) fn remember_media(
        &self,
        scope: u64,
        request: &MediaRequest,
        rendered: &RenderedMedia,
        hashing: BlockHashing,
    ) {
        let salt = request.cache_salt.as_deref();
        if !hashing.covers_salt(salt) || !hashing.covers_media() {
            return;
        }
        let outline = &request.outline;
        let end = outline.embedded_end();
        let length = MapPoint {
            bytes: end.bytes,
            tokens: rendered.token_ids.len() / 4,
        };
        let prompt = RenderedPrompt {
            hashing,
            hashes: hashing.media_hashes(rendered, salt).into(),
            tokens: length.tokens,
            text_bytes: length.bytes,
            media: Some(MediaMap::new(&outline.embedded, &rendered.items, length)),
            was_missed: AtomicBool::new(false),
            is_being_renewed: AtomicBool::new(false),
        };
        self.store(scope, outline, end, prompt);
    }

    /// Stores the prompt of a request up to its key `end`.
    fn store(&self, scope: u64, outline: &Outline, end: PrefixKey, prompt: RenderedPrompt) {
        let prompt = Arc::new(prompt);
        self.prompts
            .insert(ScopedKey::new(scope, end.hash), Arc::clone(&prompt));
        let has_position = |key: &&PrefixKey| match &prompt.media {
            Some(media) => media.has_position(key.bytes),
            None => key.bytes <= end.bytes,
        };
        let mut next_bytes = MIN_DISTANCE;
        for key in outline.keys.iter().filter(has_position) {
            let is_earlier_turn = *key != end
                && self
                    .prompts
                    .remove(&ScopedKey::new(scope, key.hash))
                    .is_some();
            let is_spaced = key.bytes >= next_bytes;
            if is_spaced {
                next_bytes = key.bytes + MIN_DISTANCE.max(key.bytes / KEY_SPACING);
            }
            let is_landmark = [outline.first_turn, end].contains(key) || outline.ends_media(*key);
            if is_spaced || is_earlier_turn || is_landmark {
                let known = self.prefixes.get(&ScopedKey::new(scope, key.hash));
                let request_tokens = if *key == end {
                    u32::try_from(prompt.tokens).ok()
                } else {
                    known.and_then(|known| known.request_tokens)
                };
                self.prefixes.insert(
                    ScopedKey::new(scope, key.hash),
                    RememberedPrefix {
                        prompt: end.hash,
                        request_tokens,
                    },
                );
            }
        }
    }

    /// Returns the longest known prefix of a request, considering only the text before the first
    /// media item. O(keys + blocks).
    pub(crate) fn recall(
        &self,
        scope: u64,
        outline: &Outline,
        hashing: BlockHashing,
    ) -> Option<KnownPrefix> {
        let lengths = 0..=outline.rendered_end().bytes;
        self.recall_within(scope, outline, hashing, &lengths)
    }

    /// Returns the longest known prefix of a request, provided that the prefix includes the first
    /// media item. Requests never wait for media to be rendered, so the render time is never
    /// [`RenderTime::Now`]. O(keys + blocks).
    pub(crate) fn recall_media(
        &self,
        scope: u64,
        outline: &Outline,
        hashing: BlockHashing,
    ) -> Option<KnownPrefix> {
        let end = outline.embedded_end();
        let lengths = outline.embedded.first()?.end.bytes..=end.bytes;
        let mut known = self.recall_within(scope, outline, hashing, &lengths)?;
        let has_new_media = outline.media_after(known.text_bytes) > 0;
        // Render a short conversation in every new turn, like a short conversation without media.
        let is_short = end.estimated_tokens() < u64::from(LONG_PROMPT_TOKENS);
        let has_new_turn = outline.has_history && known.text_bytes < end.bytes;
        if has_new_media || is_short && has_new_turn || known.render_time == RenderTime::Now {
            known.render_time = RenderTime::Later;
        }
        Some(known)
    }

    /// Returns the longest known prefix whose length in bytes is within `lengths`. The range ends
    /// where an engine would stop rendering.
    fn recall_within(
        &self,
        scope: u64,
        outline: &Outline,
        hashing: BlockHashing,
        lengths: &RangeInclusive<usize>,
    ) -> Option<KnownPrefix> {
        let rendered_bytes = *lengths.end();
        let longest_first = outline.keys.iter().rev();
        let mut keys = longest_first.filter(|key| lengths.contains(&key.bytes));
        let (known_bytes, prefix, prompt) = keys.find_map(|key| {
            let prefix = self.prefixes.get(&ScopedKey::new(scope, key.hash))?;
            let prompt = self.prompts.get(&ScopedKey::new(scope, prefix.prompt))?;
            (prompt.hashing == hashing).then_some((key.bytes, prefix, prompt))
        })?;
        let is_own =
            !outline.has_history || known_bytes >= outline.first_turn.bytes.min(rendered_bytes);
        let relation = if !is_own {
            PartRelation::Opening
        } else if outline.has_history && prefix.request_tokens.is_some() {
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
        let counted = prefix.request_tokens.map(|tokens| tokens as usize);
        let estimate = match &prompt.media {
            Some(media) => prompt.estimate_with_media(media, outline, known_bytes, counted),
            None => prompt.estimate(outline, known_bytes, counted),
        };
        (estimate.blocks > 0).then(|| KnownPrefix {
            most_tokens: estimate.most_tokens as u64,
            hashes: prompt.hashes[..estimate.blocks].to_vec(),
            block_size: hashing.block_size,
            text_bytes: known_bytes,
            total_tokens: estimate.total_tokens as u64,
            render_time,
            source: PrefixSource(Arc::clone(&prompt)),
        })
    }
}

/// Estimated lengths of a request that shares a prefix with a [`RenderedPrompt`]. See
/// [`KnownPrefix`].
struct LengthEstimate {
    /// Blocks of the shared prefix.
    blocks: usize,
    total_tokens: usize,
    most_tokens: usize,
}

impl RenderedPrompt {
    /// Estimates the lengths of a request that shares its first `known_bytes` with this prompt.
    /// `counted` is the token count of an earlier request that ended there.
    fn estimate(
        &self,
        outline: &Outline,
        known_bytes: usize,
        counted: Option<usize>,
    ) -> LengthEstimate {
        // Prefer the exact token count. An estimate may extend past the shared prefix, into blocks
        // that only the remembered prompt has, and the engine that caches those blocks would then
        // wrongly have the best match.
        let (part_size, whole_size) = match counted {
            Some(tokens) => (tokens, self.tokens.max(1)),
            None => (known_bytes, self.text_bytes),
        };
        let known_tokens = self.tokens * part_size / whole_size;
        let unknown_bytes = outline.end.bytes.saturating_sub(known_bytes);
        // A short prompt gives no reliable ratio of tokens to bytes, because the template's own
        // tokens outweigh its text.
        let rest = if self.text_bytes < MIN_DISTANCE {
            outline.end.estimated_tokens() as usize
        } else {
            self.tokens * unknown_bytes / self.text_bytes
        };
        // In the worst case, all tokens of the remembered prompt are in the shared prefix.
        let most_known = self.tokens.min(known_bytes).max(known_tokens);
        LengthEstimate {
            blocks: self.hashes.len() * part_size.min(whole_size) / whole_size,
            total_tokens: known_tokens + rest,
            most_tokens: most_known + unknown_bytes,
        }
    }

    /// Like [`Self::estimate`], for a prompt with media, which distort its ratio of tokens to
    /// bytes.
    fn estimate_with_media(
        &self,
        media: &MediaMap,
        outline: &Outline,
        known_bytes: usize,
        counted: Option<usize>,
    ) -> LengthEstimate {
        let known_tokens = media.tokens_before(known_bytes, counted);
        let whole_blocks = known_tokens / self.hashing.block_size.max(1) as usize;
        let unknown_bytes = outline.end.bytes.saturating_sub(known_bytes);
        let new_media = outline.media_after(known_bytes);
        let new_text_bytes = unknown_bytes.saturating_sub(new_media * MEDIA_BYTES);
        let rest = media.tokens_of_media(new_media) + new_text_bytes / BYTES_PER_TOKEN;
        LengthEstimate {
            blocks: whole_blocks.min(self.hashes.len()),
            total_tokens: known_tokens + rest,
            most_tokens: known_tokens + rest + unknown_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvindex_core::EngineKind;
    use kvindex_engines::{Api, RequestBody};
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
        let messages: Vec<_> = roles
            .zip(texts)
            .map(|(role, text)| json!({"role": role, "content": text}))
            .collect();
        let body = RequestBody::parse(&json!({"messages": messages}).to_string().into()).unwrap();
        let ids: Vec<_> = texts.concat().bytes().map(u32::from).collect();
        (
            PromptRequest::read(Api::Chat, &body, EngineKind::Vllm).unwrap(),
            ids.into_iter().flat_map(u32::to_le_bytes).collect(),
        )
    }

    fn remember(memory: &PromptMemory, texts: &[&str]) {
        let (request, ids) = chat(texts);
        memory.remember(1, &request, &ids, hashing());
    }

    /// Checks the recalled prefix against the true prompt, and returns its token count and render
    /// time.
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
        let texts: Vec<_> = (0..40).map(|n| format!("{n:8}").repeat(200)).collect();
        let texts: Vec<_> = texts.iter().map(String::as_str).collect();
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
        for texts in [
            &[&*system, &other][..],
            &[&*system, "Hi.", "Hello.", "Why?"],
        ] {
            let (_, render_time) = recall(&memory, texts).unwrap();
            assert_eq!(render_time, RenderTime::Now);
        }
    }

    #[test]
    fn conversation_never_waits_and_is_rendered_when_it_has_doubled() {
        // With a short question, the request ends only a few bytes after the previous prefix key.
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
        let texts: Vec<_> = (0..20).map(|n| format!("{n:8}").repeat(500)).collect();
        let mut texts: Vec<_> = texts.iter().map(String::as_str).collect();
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
