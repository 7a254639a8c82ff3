//! Prepares a request with images or other media for vLLM's render route, and reads their hashes
//! from its response.
//!
//! All images of one size have the same placeholder tokens. So an engine adds an image's hash to
//! each block that the image overlaps, and a query needs these hashes as its *items*. A
//! [`PromptRequest`] ends before the first media item, and any engine can render it. A
//! [`MediaRequest`] continues up to the first media item that is not embedded.
//!
//! kvindex does not compute the hashes itself, because they depend on vLLM's version, its image
//! library and its flags.
//!
//! Source: `MultiModalFeatures` in vLLM's `entrypoints/scale_out`.

use bytes::Bytes;
use kvindex_core::EngineKind;
use kvindex_core::limits::MAX_NAME_BYTES;
use serde::Deserialize;
use std::collections::BTreeMap;

use crate::requests::api::Api;
use crate::requests::body::RequestBody;
use crate::requests::outline::Outline;
use crate::requests::prompt::{
    IdSource, MAX_RENDERED_BYTES, PartialPrompt, PromptError, PromptRequest, messages_body, pack,
};
use crate::requests::token_lists;

/// Maximum size of a request that is rendered with its media: about 50 screenshots.
pub const MAX_MEDIA_REQUEST_BYTES: usize = 32 << 20;
/// Maximum size of a render response, not counting the token ids of the prompt's text: enough for
/// 600,000 placeholder tokens, each with a flag. An engine that does not support `mm_payload` also
/// returns tensors, which can take 64 MB for one image.
const MEDIA_RESPONSE_BYTES: usize = 8 << 20;
/// Maximum response bytes per byte of text: one token id and a comma.
const RESPONSE_BYTES_PER_BYTE: usize = 8;
/// Maximum number of media items in a render response. A kvindex node has the same limit for a
/// query.
const MAX_ITEMS: usize = 4096;
/// Maximum average number of media items that cover one token. Only a video and its audio overlap.
const MAX_OVERLAP: usize = 2;

/// The reason why a request's media hashes are unavailable. The prompt is then matched against the
/// index only up to its first media item.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)] // the error texts are the documentation
pub enum MediaError {
    #[error(
        "kvindex matches only media that the request contains, and lets no engine download a URL; send them as base64"
    )]
    NotEmbedded,
    #[error("the engine does not report the hashes of these media")]
    NoHashes,
    #[error("the request exceeds {} MiB with its media", MAX_MEDIA_REQUEST_BYTES >> 20)]
    TooLarge,
    #[error("the engine ignores mm_payload, so its response is too large; upgrade vLLM")]
    SendsTensors,
    #[error(transparent)]
    Render(#[from] PromptError),
}

/// A request with its media, as an engine renders it. It does not share the memory of the client's
/// request.
#[derive(Debug)]
pub struct MediaRequest {
    pub(crate) api: Api,
    /// The body for the engine's render route.
    pub body: Bytes,
    pub(crate) max_response_bytes: usize,
    /// The outline of the client's request.
    pub outline: Outline,
    /// The request's `cache_salt`.
    pub cache_salt: Option<String>,
}

/// An image, audio clip or video in a rendered prompt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MediaItem {
    /// The engine's hash of the item's content and settings, or of the client's `uuid`.
    pub identifier: String,
    /// Position of the item's first placeholder token.
    pub offset: usize,
    /// Number of placeholder tokens.
    pub length: usize,
}

/// The prompt of a [`MediaRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RenderedMedia {
    /// Token ids as little-endian words.
    pub token_ids: Bytes,
    /// The media items: at least one, sorted by offset, and all within `token_ids`.
    pub items: Vec<MediaItem>,
}

impl MediaRequest {
    /// Creates the render request for `prompt`, which was read from `body`. O(bytes); see
    /// [`large_work`](crate::large_work).
    ///
    /// # Errors
    /// If engines of this kind cannot report the hash of the request's first media item.
    pub fn read(
        prompt: &PromptRequest,
        body: &RequestBody,
        kind: EngineKind,
    ) -> Result<Self, MediaError> {
        if let IdSource::Missing(error) = &prompt.source
            && *error != PromptError::Multimodal
        {
            return Err(error.clone().into());
        }
        // SGLang replaces placeholder tokens with values from the image's hash, which no route
        // returns.
        if kind != EngineKind::Vllm {
            return Err(MediaError::NoHashes);
        }
        let outline = &prompt.outline;
        if !outline.has_embedded_media() {
            return Err(MediaError::NotEmbedded);
        }
        let mut body = messages_body(prompt.api, body, outline.linked_media, kind)?;
        body.set("mm_payload", r#""none""#);
        // Also set the older field that `mm_payload` replaced.
        body.set("return_mm_kwargs", "false");
        let bytes = body.value_bytes();
        let media_bytes: usize = outline.embedded.iter().map(|media| media.json_bytes).sum();
        let text_bytes = bytes.saturating_sub(media_bytes);
        if text_bytes > MAX_RENDERED_BYTES {
            return Err(PromptError::TooLarge.into());
        }
        if bytes > MAX_MEDIA_REQUEST_BYTES {
            return Err(MediaError::TooLarge);
        }
        Ok(Self {
            api: prompt.api,
            body: body.to_bytes(),
            max_response_bytes: MEDIA_RESPONSE_BYTES + RESPONSE_BYTES_PER_BYTE * text_bytes,
            outline: outline.clone(),
            cache_salt: prompt.cache_salt.clone(),
        })
    }

    /// Returns the size of the body that an engine must render.
    #[must_use]
    pub fn bytes_to_render(&self) -> usize {
        self.body.len()
    }

    /// Returns the number of media that an engine must process.
    #[must_use]
    pub fn media_count(&self) -> usize {
        self.outline.embedded.len()
    }

    /// Returns the part of the request that is rendered, if rendering stops at media that are not
    /// embedded.
    #[must_use]
    pub fn partial(&self) -> Option<PartialPrompt> {
        let linked = self.outline.linked_media;
        linked.map(|_| PartialPrompt::BeforeMedia)
    }
}

/// The fields of a render response that a query needs.
#[derive(Deserialize)]
struct MediaResponse {
    token_ids: Vec<u32>,
    features: Option<MediaFeatures>,
}

/// Parallel lists of hashes and placeholders, keyed by modality, such as `image`.
#[derive(Deserialize)]
struct MediaFeatures {
    mm_hashes: BTreeMap<String, Vec<String>>,
    mm_placeholders: BTreeMap<String, Vec<Placeholder>>,
}

#[derive(Deserialize)]
struct Placeholder {
    offset: u32,
    length: u32,
}

impl RenderedMedia {
    /// Parses a render response. Returns `None` unless it has items and all are valid in a query:
    /// if one were omitted, the prompt would match the blocks of other images.
    pub(crate) fn parse(response: &[u8]) -> Option<Self> {
        let parse = |json: &[u8]| serde_json::from_slice::<MediaResponse>(json);
        let response =
            token_lists::parse_message(response, parse, |parsed| vec![&mut parsed.token_ids])
                .ok()?;
        let mut items = response.features?.into_items()?;
        items.sort_by_key(|item| item.offset);
        let tokens = response.token_ids.len();
        let is_valid = |item: &MediaItem| {
            (1..=MAX_NAME_BYTES).contains(&item.identifier.len())
                && item.length > 0
                && item.end() <= tokens
        };
        let covered: usize = items.iter().map(|item| item.length).sum();
        if items.is_empty() || !items.iter().all(is_valid) || covered > MAX_OVERLAP * tokens {
            return None;
        }
        let token_ids = pack(&response.token_ids);
        Some(Self { token_ids, items })
    }
}

impl MediaFeatures {
    fn into_items(mut self) -> Option<Vec<MediaItem>> {
        let mut items = Vec::new();
        for (modality, placeholders) in self.mm_placeholders {
            let hashes = self.mm_hashes.remove(&modality)?;
            if hashes.len() != placeholders.len() || items.len() + hashes.len() > MAX_ITEMS {
                return None;
            }
            for (identifier, placeholder) in hashes.into_iter().zip(placeholders) {
                items.push(MediaItem {
                    identifier,
                    offset: placeholder.offset as usize,
                    length: placeholder.length as usize,
                });
            }
        }
        self.mm_hashes.is_empty().then_some(items)
    }
}

impl MediaItem {
    /// Returns the position after the item's last placeholder token.
    pub fn end(&self) -> usize {
        self.offset + self.length
    }
}
