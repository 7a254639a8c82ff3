//! Finds the prompt in a request of any API, and prepares the request for an engine to *render*: to
//! apply the chat template and return the token ids.

use bytes::Bytes;
use kvindex_core::EngineKind;
use serde::Deserialize;

use crate::requests::api::Api;
use crate::requests::body::RequestBody;
use crate::requests::json::{first_items, item_at};
use crate::requests::outline::{MediaPosition, Outline, PromptForm};
use crate::requests::parts::PartField;
use crate::requests::token_lists;
use crate::requests::truncation::Truncation;

/// Maximum size of a request that is rendered, without its media: two million tokens.
pub const MAX_RENDERED_BYTES: usize = 8 << 20;
/// SGLang's fields that partition an engine's cache, as `model` and `cache_salt` do. An index query
/// has no equivalent for them.
pub const HIDDEN_FIELDS: [&str; 2] = ["extra_key", "lora_path"];
/// The reason that a router reports when it does not look up a prompt in the index, because even a
/// cache hit would save too little.
pub const TOO_SHORT: &str = "too_short";
/// The reason that a router reports when it does not look up a prompt in the index, because the
/// request makes the engine compute all of it.
pub const SKIPS_CACHE: &str = "skips_cache";
/// The media fields of SGLang's native API. The prompt text contains placeholders for the media,
/// and a prefix match ends at the first placeholder.
const MEDIA_FIELDS: [&str; 3] = ["image_data", "audio_data", "video_data"];

/// Why a request has no token ids for a query.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
#[allow(missing_docs)] // the error texts are the documentation
pub enum PromptError {
    #[error("the request has no prompt, or one of the wrong type")]
    NoPrompt,
    #[error(
        "the prompt begins with an image or other media that has no hash; give token ids with items instead"
    )]
    Multimodal,
    #[error("the request's text exceeds the limit of {MAX_RENDERED_BYTES} bytes")]
    TooLarge,
    #[error(
        "a query cannot name extra_key, lora_path, or a model or cache_salt that is no short string"
    )]
    HiddenIdentity,
    #[error("the engine does not render this API; start vLLM with --enable-scale-out")]
    NoRenderRoute,
    #[error(
        "the engine truncates this prompt, and /tokenize does not; start vLLM with --enable-scale-out"
    )]
    Truncated,
    #[error("the engine refused to render the request with status {0}")]
    #[strum(serialize = "tokenizer_rejected")]
    Rejected(u16),
    #[error("the request exceeds the engine's context length of {0} tokens")]
    #[strum(serialize = "tokenizer_rejected")]
    TooLong(u32),
    #[error("rendering failed: {0}")]
    #[strum(serialize = "tokenizer_failed")]
    Failed(String),
}

impl PromptError {
    /// Returns one word for logs, headers and metrics.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.into()
    }
}

/// The part of a request that its token ids cover, if they do not cover all of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum PartialPrompt {
    /// The part before the first image or other media that has no hash.
    BeforeMedia,
    /// The first of several prompts.
    FirstOfBatch,
}

impl PartialPrompt {
    /// Returns one word for logs, headers and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Where a prompt's token ids come from.
#[derive(Debug, Clone)]
pub(crate) enum IdSource {
    /// Token ids from the request itself, packed as little-endian words.
    Given(Bytes),
    /// An engine renders this body.
    Render(RenderBody),
    Missing(PromptError),
}

/// The body of a call that renders a prompt. Many prompts are never rendered, so its text is built
/// only when needed.
#[derive(Debug, Clone)]
pub(crate) enum RenderBody {
    /// The fields share the memory of the client's request.
    Shared(RequestBody),
    Copied(Bytes),
}

impl RenderBody {
    /// Returns the JSON text. O(bytes), unless it is copied already.
    pub(crate) fn to_bytes(&self) -> Bytes {
        match self {
            Self::Shared(body) => body.to_bytes(),
            Self::Copied(text) => text.clone(),
        }
    }

    /// Returns the size of the JSON text. For a shared body, field names are not counted.
    fn size(&self) -> usize {
        match self {
            Self::Shared(body) => body.value_bytes(),
            Self::Copied(text) => text.len(),
        }
    }
}

/// The prompt of a request up to its first media, before it is rendered. It shares the request's
/// memory; see [`Self::detached`].
#[derive(Debug, Clone)]
pub struct PromptRequest {
    pub(crate) api: Api,
    /// The kind of the engines that render and serve the request.
    pub(crate) kind: EngineKind,
    pub(crate) source: IdSource,
    /// The length to which the engine truncates the prompt, in tokens.
    pub(crate) max_tokens: Option<usize>,
    /// The hashes of the request's leading parts.
    pub outline: Outline,
    /// The request's `cache_salt`.
    pub cache_salt: Option<String>,
    /// The part of the request that the token ids cover; `None` if they cover all of it.
    pub partial: Option<PartialPrompt>,
    /// If the request is a batch of prompts, the estimated tokens of all but the first;
    /// otherwise 0.
    pub other_tokens: u64,
}

impl PromptRequest {
    /// Reads a request for engines of one kind. O(bytes); see [`large_work`](crate::large_work).
    ///
    /// # Errors
    /// Returns only [`PromptError::NoPrompt`]. Other errors are deferred to
    /// [`Renderer::token_ids`](crate::Renderer::token_ids), because the request's outline is still
    /// usable.
    pub fn read(api: Api, body: &RequestBody, kind: EngineKind) -> Result<Self, PromptError> {
        let (field, json) = prompt_field(api, body).ok_or(PromptError::NoPrompt)?;
        let form = if matches!(api, Api::Chat | Api::Messages | Api::Responses) {
            PromptForm::Messages
        } else {
            PromptForm::Plain
        };
        let first = match form {
            PromptForm::Messages => json,
            PromptForm::Plain => first_of_batch(json),
        };
        let outline = Outline::new(body, PartField::new(field, json), first, form, kind);
        let rest = json.len().saturating_sub(first.len() + "[]".len());
        let is_batch = rest > 0 && item_at(json, 1).is_some();
        let source = if has_hidden_identity(body) {
            Err(PromptError::HiddenIdentity)
        } else if form == PromptForm::Messages {
            messages_body(api, body, outline.media, kind).and_then(render_source)
        } else {
            plain_source(body, field, first, kind)
        };
        let has_media =
            outline.media.is_some() || MEDIA_FIELDS.iter().any(|name| body.raw(name).is_some());
        let partial = has_media.then_some(PartialPrompt::BeforeMedia);
        let truncation = Truncation::read(Some(api), body).at(kind);
        Ok(Self {
            api,
            kind,
            source: source.unwrap_or_else(IdSource::Missing),
            max_tokens: truncation.tokens().map(|tokens| tokens as usize),
            cache_salt: short_field(body, "cache_salt"),
            partial: partial.or(is_batch.then_some(PartialPrompt::FirstOfBatch)),
            other_tokens: if is_batch { rest as u64 / 4 } else { 0 },
            outline,
        })
    }

    /// Returns the token ids as little-endian words, if the request has them.
    #[must_use]
    pub fn given_ids(&self) -> Option<&Bytes> {
        if let IdSource::Given(ids) = &self.source {
            Some(ids)
        } else {
            None
        }
    }

    /// Returns an estimate of the tokens of the whole request, of which `rendered` tokens have ids.
    #[must_use]
    pub fn estimated_tokens(&self, rendered: Option<u64>) -> u64 {
        let unknown = self.outline.rendered_end().estimated_tokens();
        self.outline.end.estimated_tokens() - unknown
            + rendered.unwrap_or(unknown)
            + self.other_tokens
    }

    /// Returns an approximate upper bound on the tokens of the first prompt, of which `rendered`
    /// tokens have ids. Each byte without ids counts as a token, which is true of digits and of
    /// rare characters.
    #[must_use]
    pub fn most_tokens(&self, rendered: Option<u64>) -> u64 {
        let renderable = self.outline.rendered_end().bytes as u64;
        self.outline.end.bytes as u64 - renderable + rendered.unwrap_or(renderable)
    }

    /// Returns the result of [`Renderer::token_ids`](crate::Renderer::token_ids) if it needs no
    /// engine.
    #[must_use]
    pub fn ids_without_engine(&self) -> Option<Result<Bytes, PromptError>> {
        match &self.source {
            IdSource::Given(ids) => Some(unless_truncated(ids.clone(), self)),
            IdSource::Missing(error) => Some(Err(error.clone())),
            IdSource::Render(_) => None,
        }
    }

    /// Returns a copy that does not keep the client's request in memory. With media, that request
    /// may be much larger than the prompt. O(bytes).
    #[must_use]
    pub fn detached(&self) -> Self {
        let mut copy = self.clone();
        if let IdSource::Render(body) = &mut copy.source {
            *body = RenderBody::Copied(body.to_bytes());
        }
        copy
    }

    /// Returns the approximate size of the body that an engine must render; `None` if no engine is
    /// called.
    #[must_use]
    pub fn bytes_to_render(&self) -> Option<usize> {
        if let IdSource::Render(body) = &self.source {
            Some(body.size())
        } else {
            None
        }
    }
}

/// Returns the name and the JSON text of the field with the prompt.
fn prompt_field(api: Api, body: &RequestBody) -> Option<(&'static str, &str)> {
    let names: &[&str] = match api {
        Api::Chat | Api::Messages => &["messages"],
        Api::Responses => &["input"],
        Api::Completions => &["prompt"],
        Api::VllmGenerate => &["token_ids"],
        Api::SglangGenerate => &["input_ids", "text"],
    };
    names.iter().find_map(|name| {
        Some((
            *name,
            body.text(name)
                .filter(|json| json.starts_with(['"', '[']))?,
        ))
    })
}

/// Returns the first prompt of a list of texts or of lists of token ids. Returns other prompts as
/// they are.
fn first_of_batch(json: &str) -> &str {
    let is_list = json
        .strip_prefix('[')
        .is_some_and(|items| items.trim_start().starts_with(['"', '[']));
    if is_list {
        item_at(json, 0).unwrap_or(json)
    } else {
        json
    }
}

/// Deserializes a field of at most 4 KiB. Without the limit, serde would copy a long value of the
/// wrong type into its error.
fn short_field<'a, T: Deserialize<'a>>(body: &'a RequestBody, name: &str) -> Option<T> {
    body.raw(name)
        .filter(|json| json.len() <= 4096)
        .and_then(|_| body.get(name))
}

/// Returns true if the request selects a partition of the cache that a query cannot express. The
/// query would then match the blocks of other clients.
fn has_hidden_identity(body: &RequestBody) -> bool {
    let has = |field| body.raw(field).is_some();
    HIDDEN_FIELDS.into_iter().any(has)
        || has("model") && body.model().is_none()
        || has("cache_salt") && short_field::<String>(body, "cache_salt").is_none()
}

fn plain_source(
    body: &RequestBody,
    field: &str,
    prompt: &str,
    kind: EngineKind,
) -> Result<IdSource, PromptError> {
    if prompt.len() > MAX_RENDERED_BYTES {
        return Err(PromptError::TooLarge);
    }
    if prompt.starts_with('[') {
        let ids = token_lists::parse_list(prompt.as_bytes()).ok_or(PromptError::NoPrompt)?;
        return Ok(IdSource::Given(pack(&ids)));
    }
    let text = body.raw(field).ok_or(PromptError::NoPrompt)?;
    let prompt = text.slice_ref(prompt.as_bytes());
    let mut body = body.clone();
    // Remove `messages` too, because the engine would render them instead of the text.
    for unused in [field, "messages"].into_iter().chain(MEDIA_FIELDS) {
        body.remove(unused);
    }
    body.set("prompt", prompt);
    render_source(without_refused_fields(body, kind))
}

/// Returns the body for rendering a request with messages. If `end` is set, the messages are cut
/// off before that media item.
pub(crate) fn messages_body(
    api: Api,
    request: &RequestBody,
    end: Option<MediaPosition>,
    kind: EngineKind,
) -> Result<RequestBody, PromptError> {
    let mut body = request.clone();
    if let Some(media) = end {
        let (field, messages) = prompt_field(api, request).ok_or(PromptError::NoPrompt)?;
        let kept = messages_before(messages, media).ok_or(PromptError::Multimodal)?;
        body.set(field, kept);
    }
    // `/tokenize` would render `prompt` instead of the messages.
    body.remove("prompt");
    Ok(without_refused_fields(body, kind))
}

/// Returns the messages before a media; `None` if there are none.
fn messages_before(messages: &str, media: MediaPosition) -> Option<String> {
    let cut_message = || {
        let mut message =
            RequestBody::parse(&item_at(messages, media.messages)?.to_owned().into()).ok()?;
        let content = first_items(message.text("content")?, media.parts, None);
        ["output", "text"]
            .into_iter()
            .for_each(|other| message.remove(other));
        message.set("content", content);
        String::from_utf8(message.to_bytes().into()).ok()
    };
    let last = if media.parts > 0 { cut_message() } else { None };
    (media.messages > 0 || last.is_some())
        .then(|| first_items(messages, media.messages, last.as_deref()))
}

/// Returns the whole request, without the fields that the engine's tokenizer would refuse.
fn without_refused_fields(mut body: RequestBody, kind: EngineKind) -> RequestBody {
    body.remove("stream");
    body.remove("stream_options");
    if kind == EngineKind::Sglang {
        // SGLang's chat route ignores this field, but its `/tokenize` does not.
        body.remove("add_generation_prompt");
    }
    body
}

fn render_source(body: RequestBody) -> Result<IdSource, PromptError> {
    let body = RenderBody::Shared(body);
    if body.size() > MAX_RENDERED_BYTES {
        return Err(PromptError::TooLarge);
    }
    Ok(IdSource::Render(body))
}

pub(crate) fn pack(ids: &[u32]) -> Bytes {
    ids.iter()
        .map(|id| id.to_le_bytes())
        .collect::<Vec<_>>()
        .into_flattened()
        .into()
}

/// Rejects token ids that the engine will truncate. The resulting prompt is unknown, because the
/// engine's tokenizer decides which end is kept.
pub(crate) fn unless_truncated(ids: Bytes, request: &PromptRequest) -> Result<Bytes, PromptError> {
    if request.max_tokens.is_some_and(|max| ids.len() / 4 > max) {
        Err(PromptError::Truncated)
    } else {
        Ok(ids)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the token ids, the body to render, or the error's name, followed by the name of the
    /// `PartialPrompt`, if any.
    fn read(api: Api, body: &str) -> String {
        let body = RequestBody::parse(&body.to_owned().into()).unwrap();
        let request = match PromptRequest::read(api, &body, EngineKind::Vllm) {
            Ok(request) => request,
            Err(error) => return error.name().into(),
        };
        let source = match request.source {
            IdSource::Given(ids) => {
                format!("{:?}", kvindex_core::query::Tokens::LeBytes(&ids).to_vec())
            }
            IdSource::Render(body) => String::from_utf8(body.to_bytes().into()).unwrap(),
            IdSource::Missing(error) => return error.name().into(),
        };
        request
            .partial
            .map_or(source.clone(), |part| format!("{source} {}", part.name()))
    }

    #[test]
    fn every_form_of_a_plain_prompt_is_read() {
        for (api, body, expected) in [
            (
                Api::Completions,
                r#"{"prompt": "a", "stream": true}"#,
                r#"{"prompt":"a"}"#,
            ),
            (
                Api::Completions,
                r#"{"prompt": [ "a" ]}"#,
                r#"{"prompt":"a"}"#,
            ),
            (
                Api::Completions,
                r#"{"prompt": ["a", "b"]}"#,
                r#"{"prompt":"a"} first_of_batch"#,
            ),
            (Api::Completions, r#"{"prompt": [1, 2]}"#, "[1, 2]"),
            (
                Api::Completions,
                r#"{"prompt": [[1, 2], [3]]}"#,
                "[1, 2] first_of_batch",
            ),
            (Api::Completions, r#"{"prompt": [1, "a"]}"#, "no_prompt"),
            (Api::Completions, r#"{"prompt": 1}"#, "no_prompt"),
            (
                Api::Completions,
                r#"{"prompt": "a", "cache_salt": ["a"]}"#,
                "hidden_identity",
            ),
            (Api::VllmGenerate, r#"{"token_ids": [1]}"#, "[1]"),
            (Api::SglangGenerate, r#"{"input_ids": [[1]]}"#, "[1]"),
            (
                Api::SglangGenerate,
                r#"{"text": "a", "image_data": "http://a"}"#,
                r#"{"prompt":"a"} before_media"#,
            ),
        ] {
            assert_eq!(read(api, body), expected, "{body}");
        }
    }

    #[test]
    fn prompt_is_copied_only_when_it_is_detached() {
        for (api, json) in [
            (Api::Completions, r#"{"prompt":"a"}"#),
            (Api::Chat, r#"{"messages":[{"content":"a"}]}"#),
        ] {
            let text = Bytes::copy_from_slice(json.as_bytes());
            let body = RequestBody::parse(&text).unwrap();
            let request = PromptRequest::read(api, &body, EngineKind::Vllm).unwrap();
            drop(body);
            assert!(!text.is_unique(), "{json}");
            let detached = request.detached();
            drop(request);
            assert!(text.is_unique(), "{json}");
            assert_eq!(detached.bytes_to_render(), Some(json.len()));
        }
    }

    #[test]
    fn engine_gets_unknown_fields_and_the_order_of_keys() {
        let body =
            r#"{"messages":[{"role":"user","content":"a"}],"new_field":1,"tools":[{"b":1,"a":2}]}"#;
        assert_eq!(read(Api::Chat, body), body);
    }

    #[test]
    fn engine_gets_only_the_text_before_the_first_media() {
        let text = r#"{"type":"text","text":"a"}"#;
        let image = r#"{"image_url":"http://a"}"#;
        let message = |parts: &str| format!(r#"{{"content":[{parts}],"role":"user"}}"#);
        let chat = |messages: &[String]| format!(r#"{{"messages":[{}]}}"#, messages.join(","));
        let mixed = message(&[text, image, text].join(","));
        let expected = |messages: &[String]| chat(messages) + " before_media";
        assert_eq!(
            read(Api::Chat, &chat(&[mixed.clone(), mixed])),
            expected(&[message(text)])
        );
        assert_eq!(
            read(Api::Chat, &chat(&[message(text), message(image)])),
            expected(&[message(text)])
        );
        assert_eq!(
            read(Api::Chat, &chat(&[message(image), message(text)])),
            "multimodal"
        );
        let in_system = format!(
            r#"{{"model":"m","system":[{text},{image}],"messages":[{}]}}"#,
            message(text)
        );
        assert_eq!(read(Api::Messages, &in_system), "multimodal");
    }
}
