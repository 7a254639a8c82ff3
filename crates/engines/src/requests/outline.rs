//! Hashes the leading parts of a request, without a tokenizer. Two requests with an equal hash
//! probably have prompts that begin alike.
//!
//! The order is that of chat templates: settings, tools, system prompt, messages. Long texts are
//! hashed in pieces. The hashes have no secret key, so that all replicas of a gateway get the same
//! ones.
//!
//! The same pass lists the request's parts, each with a hash of its own (`parts.rs`). Each text is
//! hashed only once, and the result feeds both the prefix hashes and the part's hash.

use kvindex_core::EngineKind;
use std::sync::Arc;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::requests::body::RequestBody;
use crate::requests::embedded_media::is_embedded;
use crate::requests::fields::{
    BILLING_LINE, CACHE_MARKER, CONTENT_FIELDS, SETTINGS, SYSTEM_PROMPTS, THOUGHT_FIELDS,
    names_media,
};
use crate::requests::json::{for_each_field, for_each_item};
use crate::requests::needle::Needle;
use crate::requests::parts::{PartField, PartKind, PartList, PartText, RequestPart};

/// The role of a tool's result, as a JSON string.
const TOOL_ROLE: &str = r#""tool""#;
/// Matches the tag that ends the reasoning in an answer's text, however the tag's brackets are
/// escaped.
static THOUGHT_END: Needle = Needle::new("/think");

/// Long texts are hashed in pieces of this size.
const PIECE_BYTES: usize = 4096;
/// Minimum distance between two prefix keys, in bytes. The distance is also at least the byte
/// offset divided by `MAX_KEY_DENSITY`. So a request has fewer than 60,000 such keys.
/// `push_request_key` adds at most as many again, after short messages.
const MIN_KEY_DISTANCE: usize = 64;
const MAX_KEY_DENSITY: usize = 4096;
/// An image counts as this much text: about 500 tokens.
pub const MEDIA_BYTES: usize = 2048;
/// Maximum number of media items per request that are sent to an engine for rendering. Each adds a
/// prefix key, and real requests have a few hundred at most.
const MAX_EMBEDDED_MEDIA: usize = 1024;
/// Parts that are nested deeper count as media. A tool's result with text parts has depth 2.
const MAX_DEPTH: usize = 4;
/// Typical bytes of text per token.
pub const BYTES_PER_TOKEN: usize = 4;

/// Identifies a request from its start to some point.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PrefixKey {
    /// Hash of everything before the point.
    pub hash: u64,
    /// Bytes of text before the point.
    pub bytes: usize,
}

impl PrefixKey {
    /// Returns an estimate of the tokens before the point.
    #[must_use]
    pub fn estimated_tokens(self) -> u64 {
        (self.bytes / BYTES_PER_TOKEN) as u64
    }
}

/// Where an image or other media is in a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MediaPosition {
    /// Number of messages before the one with the media, and of that message's parts before the
    /// media.
    pub(crate) messages: usize,
    pub(crate) parts: usize,
    /// The key at the end of the text before the media.
    pub(crate) text_end: PrefixKey,
}

/// An image or other media whose bytes are in the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EmbeddedMedia {
    /// Number of messages before the one with the media.
    pub message: usize,
    /// The key after the media.
    pub end: PrefixKey,
    /// The size of the media's JSON part in the request.
    pub(crate) json_bytes: usize,
}

/// What the prompt field of an API contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PromptForm {
    /// A list of messages, or a text that stands for one.
    Messages,
    /// A text or token ids.
    Plain,
}

/// What a request shows about its prompt without a tokenizer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outline {
    /// The prefix keys after each message and after each piece of a long text, shortest prefix
    /// first.
    pub keys: Vec<PrefixKey>,
    /// The key of the whole request.
    pub end: PrefixKey,
    /// The key after the first piece of the first user message. All turns of a conversation share
    /// it, and so do questions that follow the same document.
    pub conversation: PrefixKey,
    /// Whether the request has an answer of the model: it is a later turn.
    pub has_history: bool,
    /// The key before the first answer of the model.
    pub first_turn: PrefixKey,
    /// The key before the last answer of the model, where the previous request ended. In a first
    /// turn, it is `end`.
    pub previous_turn: PrefixKey,
    /// The request's settings, tools, system prompts and messages; empty if there are more than
    /// 4,096.
    pub parts: Arc<[RequestPart]>,
    /// The position of the first media item.
    pub(crate) media: Option<MediaPosition>,
    /// The position of the first media item whose bytes are not in the request, such as an image
    /// given by URL.
    pub(crate) linked_media: Option<MediaPosition>,
    /// The embedded media before `linked_media`.
    pub embedded: Vec<EmbeddedMedia>,
}

impl Outline {
    /// Outlines a request for engines of one kind. `prompt` is the JSON text of its messages, or of
    /// a text or token ids: all of `field`, or its first item. O(bytes × depth).
    pub(crate) fn new(
        body: &RequestBody,
        field: PartField<'_>,
        prompt: &str,
        form: PromptForm,
        kind: EngineKind,
    ) -> Self {
        let mut builder = OutlineBuilder {
            listed: PartList::new(body.value_bytes()),
            removes_billing_line: kind == EngineKind::Vllm,
            ..OutlineBuilder::default()
        };
        for name in SETTINGS {
            if let Some(json) = body.text(name) {
                builder.add_setting(name, json);
            }
        }
        for name in SYSTEM_PROMPTS {
            if let Some(json) = body.text(name) {
                builder.add_system_prompt(PartField::new(name, json));
            }
        }
        builder.push_key();
        if form == PromptForm::Messages && prompt.starts_with('[') {
            for_each_item(prompt, |message| builder.add_message(field, message));
        } else {
            builder.user_start = Some(builder.outline.end.bytes);
            builder.add_text(prompt.as_bytes());
            builder.list_part(field, prompt, PartKind::User);
        }
        builder.finish()
    }

    /// Returns the key at the end of the part that every engine renders: all before the first
    /// media.
    #[must_use]
    pub fn rendered_end(&self) -> PrefixKey {
        self.media.map_or(self.end, |media| media.text_end)
    }

    /// Returns true if the request contains the bytes of its first media item, so that an engine
    /// can render that item too.
    #[must_use]
    pub fn has_embedded_media(&self) -> bool {
        !self.embedded.is_empty()
    }

    /// Returns true if the request has media without their bytes, which an engine may have to
    /// download.
    #[must_use]
    pub fn has_linked_media(&self) -> bool {
        self.linked_media.is_some()
    }

    /// Returns true if `key` is the key after an embedded media.
    pub fn ends_media(&self, key: PrefixKey) -> bool {
        let end_bytes = |media: &EmbeddedMedia| media.end.bytes;
        self.embedded
            .binary_search_by_key(&key.bytes, end_bytes)
            .is_ok()
    }

    /// Returns the number of embedded media that end after a position.
    pub fn media_after(&self, bytes: usize) -> usize {
        let is_later = |media: &&EmbeddedMedia| media.end.bytes > bytes;
        self.embedded.iter().filter(is_later).count()
    }

    /// Returns the key where rendering with media stops: before the first media item that is not
    /// embedded, or else at the request's end.
    pub fn embedded_end(&self) -> PrefixKey {
        self.linked_media.map_or(self.end, |media| media.text_end)
    }
}

/// A checkpoint of an [`OutlineBuilder`] before a part. Allows a rollback, because even the last
/// field may reveal that the part is media.
#[derive(Clone, Copy)]
struct PartStart {
    end: PrefixKey,
    keys: usize,
    has_close_key: bool,
    unlisted: PartText,
}

#[derive(Default)]
struct OutlineBuilder {
    outline: Outline,
    /// Number of complete messages, and of complete parts in the current message.
    messages: usize,
    parts: usize,
    /// The end of the last complete message, or of the last complete part of the current one.
    text_end: PrefixKey,
    /// Bytes before the first user message.
    user_start: Option<usize>,
    /// The end of the first user message.
    user_end: Option<PrefixKey>,
    /// Whether the last key was added without regard to the minimum key distance.
    has_close_key: bool,
    /// Whether the last message is from the model. One answer may span several messages, such as
    /// reasoning and two tool calls.
    is_in_answer: bool,
    listed: PartList,
    /// The text since the last listed part.
    unlisted: PartText,
    /// Whether the current message contains the model's reasoning.
    has_thoughts: bool,
    /// Number of tool results among the current message's parts.
    tool_results: usize,
    removes_billing_line: bool,
    /// Whether the current text belongs to a system prompt.
    is_in_system: bool,
}

impl OutlineBuilder {
    /// Mixes `bytes` into the hashes without counting them as prompt text.
    fn mix(&mut self, bytes: &[u8]) {
        let hash = xxh3_64(bytes).to_le_bytes();
        self.outline.end.hash = xxh3_64_with_seed(&hash, self.outline.end.hash);
        self.unlisted.hash = xxh3_64_with_seed(&hash, self.unlisted.hash);
    }

    fn count_bytes(&mut self, bytes: usize) {
        self.outline.end.bytes += bytes;
        self.unlisted.bytes += bytes;
    }

    /// Records the text since the last listed part as a new part.
    fn list_part(&mut self, field: PartField<'_>, json: &str, kind: PartKind) {
        let text = std::mem::take(&mut self.unlisted);
        self.listed.push(field, json, kind, text);
    }

    fn add_setting(&mut self, name: &str, json: &str) {
        let field = PartField::new(name, json);
        if name == "tools" && json.starts_with('[') {
            for_each_item(json, |tool| self.add_tool(field, tool));
            return;
        }
        self.mix(name.as_bytes());
        self.add_text(json.as_bytes());
        self.list_part(field, json, PartKind::Setting);
    }

    fn add_tool(&mut self, tools: PartField<'_>, tool: &str) {
        let is_object = for_each_field(tool, |name, value| {
            if name != CACHE_MARKER {
                // Chat templates render the field names too.
                self.add_text(name.as_bytes());
                self.add_text(value.as_bytes());
            }
        });
        if !is_object {
            self.add_text(tool.as_bytes());
        }
        self.list_part(tools, tool, PartKind::Tool);
        let keyed_bytes = self.outline.keys.last().map_or(0, |key| key.bytes);
        if self.outline.end.bytes >= keyed_bytes + PIECE_BYTES {
            self.push_key();
        }
    }

    fn add_system_prompt(&mut self, field: PartField<'_>) {
        self.is_in_system = true;
        let mut add = |part: &str| {
            // Use depth 2, because parts at depth 1 would be counted as parts of the current
            // message.
            self.add_part(part, 2);
            self.list_part(field, part, PartKind::System);
        };
        if field.json.starts_with('[') {
            for_each_item(field.json, add);
        } else {
            add(field.json);
        }
    }

    /// Returns the part of a JSON string that may reach the prompt.
    fn rendered_text<'a>(&self, text: &'a str) -> &'a str {
        let is_billing = |inner: &str| inner.starts_with(BILLING_LINE);
        let is_removed = self.removes_billing_line && self.is_in_system;
        if !is_removed || !text.strip_prefix('"').is_some_and(is_billing) {
            return text;
        }
        text.find(r"\n").map_or("", |line_end| &text[line_end..])
    }

    fn add_text(&mut self, text: &[u8]) {
        for piece in text.chunks(PIECE_BYTES) {
            self.mix(piece);
            self.count_bytes(piece.len());
            if piece.len() == PIECE_BYTES {
                self.push_key();
            }
        }
    }

    fn push_key(&mut self) {
        let Outline { keys, end, .. } = &mut self.outline;
        if keys.last().is_none_or(|last| {
            end.bytes >= last.bytes + MIN_KEY_DISTANCE.max(last.bytes / MAX_KEY_DENSITY)
        }) {
            keys.push(*end);
            self.has_close_key = false;
        }
    }

    /// Adds a key where an earlier request may have ended, even after a short message. Later turns
    /// use the key to find that request.
    fn push_request_key(&mut self) {
        let Outline { keys, end, .. } = &mut self.outline;
        if !self.has_close_key && keys.last() != Some(&*end) {
            keys.push(*end);
            self.has_close_key = true;
        }
    }

    fn kind_of_message(&self, message: &str, role: Option<&str>) -> PartKind {
        match role {
            // In the Messages API, tool results have the role `user`.
            Some(r#""user""#) if self.tool_results >= self.parts.max(1) => PartKind::Input,
            Some(r#""user""#) => PartKind::User,
            Some(r#""system""# | r#""developer""#) if !self.listed.has_dialogue() => {
                PartKind::System
            }
            Some(r#""system""# | r#""developer""#) => PartKind::LaterSystem,
            Some(TOOL_ROLE) => PartKind::Input,
            _ if self.has_thoughts || THOUGHT_END.is_in(message.as_bytes()) => PartKind::Reasoning,
            _ => PartKind::Answer,
        }
    }

    fn add_message(&mut self, field: PartField<'_>, message: &str) {
        let start = self.outline.end;
        self.parts = 0;
        self.text_end = start;
        self.has_thoughts = false;
        self.tool_results = 0;
        let role = self.add_part(message, 0);
        let kind = self.kind_of_message(message, role);
        self.list_part(field, message, kind);
        match role {
            Some(r#""user""#) if self.user_start.is_none() => {
                self.user_start = Some(start.bytes);
                self.user_end = Some(self.outline.end);
            }
            Some(r#""system""# | r#""developer""# | r#""user""#) => {}
            _ if !self.outline.has_history => {
                self.outline.has_history = true;
                self.outline.first_turn = start;
            }
            _ => {}
        }
        let is_answer = kind.is_answer();
        if is_answer && !self.is_in_answer {
            self.outline.previous_turn = start;
        }
        self.is_in_answer = is_answer;
        self.messages += 1;
        self.push_key();
        if matches!(role, Some(r#""user""# | TOOL_ROLE)) {
            self.push_request_key();
        }
    }

    /// Adds a message or a part of one, and returns the JSON text of its role.
    fn add_part<'a>(&mut self, part: &'a str, depth: usize) -> Option<&'a str> {
        let start = PartStart {
            end: self.outline.end,
            keys: self.outline.keys.len(),
            has_close_key: self.has_close_key,
            unlisted: self.unlisted,
        };
        let mut role = None;
        let mut contents = [None; CONTENT_FIELDS.len()];
        let mut is_media = depth > MAX_DEPTH;
        let is_object = for_each_field(part, |name, value| match name {
            _ if value == "null" || name == CACHE_MARKER => {}
            // The type is not hashed, so that a string equals a list with one text part. A type
            // with an escape counts as media, because the escape could hide a media word.
            "type" => {
                is_media |= names_media(value) || value.contains('\\');
                self.has_thoughts |= value == r#""reasoning""#;
                self.tool_results += usize::from(value == r#""tool_result""#);
            }
            _ if names_media(name) || name == "source" => is_media = true,
            _ => match CONTENT_FIELDS.iter().position(|field| *field == name) {
                Some(position) => {
                    // In the Responses API, a tool result has no role.
                    role = role.or((name == "output").then_some(TOOL_ROLE));
                    contents[position] = Some(value);
                }
                None => {
                    role = role.or((name == "role").then_some(value));
                    self.has_thoughts |= THOUGHT_FIELDS.contains(&name);
                    self.add_text(value.as_bytes());
                }
            },
        });
        if depth == 0 {
            self.is_in_system = role == Some(r#""system""#);
        }
        if is_media || !is_object && part.starts_with(['{', '[']) {
            // Roll back the fields hashed so far: they are not prompt text, and may contain base64.
            self.return_to(start);
            self.add_media(part);
        } else if is_object {
            contents
                .into_iter()
                .flatten()
                .for_each(|content| self.add_content(content, depth + 1));
        } else {
            self.add_text(self.rendered_text(part).as_bytes());
        }
        role
    }

    /// Adds a text, a part, or a list of parts.
    fn add_content(&mut self, content: &str, depth: usize) {
        if !content.starts_with('[') {
            self.add_part(content, depth);
        }
        for_each_item(content, |part| {
            self.add_part(part, depth);
            if depth == 1 {
                self.parts += 1;
                self.text_end = self.outline.end;
            }
        });
    }

    fn return_to(&mut self, start: PartStart) {
        self.outline.end = start.end;
        self.outline.keys.truncate(start.keys);
        self.has_close_key = start.has_close_key;
        self.unlisted = start.unlisted;
    }

    fn add_media(&mut self, part: &str) {
        let position = MediaPosition {
            messages: self.messages,
            parts: self.parts,
            text_end: self.text_end,
        };
        self.outline.media.get_or_insert(position);
        // Every field counts, because `uuid` and `detail` may change the engine's hash of the same
        // bytes.
        let is_object = for_each_field(part, |name, value| {
            if name != CACHE_MARKER {
                self.mix(name.as_bytes());
                self.mix(value.as_bytes());
            }
        });
        if !is_object {
            self.mix(part.as_bytes());
        }
        self.count_bytes(MEDIA_BYTES);
        self.list_media(part, position);
    }

    /// Records the media item that was just hashed, either as embedded or as the first linked item.
    fn list_media(&mut self, part: &str, position: MediaPosition) {
        let outline = &mut self.outline;
        if outline.linked_media.is_some() {
            return;
        }
        if outline.embedded.len() < MAX_EMBEDDED_MEDIA && is_embedded(part) {
            outline.embedded.push(EmbeddedMedia {
                message: position.messages,
                end: outline.end,
                json_bytes: part.len(),
            });
            return;
        }
        outline.linked_media = Some(position);
        // Rendering stops before the whole tool result that contains a linked item, so drop any
        // embedded media earlier in the same result.
        let is_kept = |media: &EmbeddedMedia| media.end.bytes <= position.text_end.bytes;
        outline.embedded.retain(is_kept);
    }

    fn finish(self) -> Outline {
        let mut outline = self.outline;
        outline.parts = self.listed.finish().into();
        if !outline.has_history {
            outline.first_turn = outline.end;
            outline.previous_turn = outline.end;
        }
        let user_end = self.user_end.unwrap_or(outline.first_turn);
        let user_start = self.user_start.unwrap_or(user_end.bytes);
        let first_piece = outline
            .keys
            .iter()
            .find(|key| (user_start + 1..user_end.bytes).contains(&key.bytes));
        outline.conversation = first_piece.copied().unwrap_or(user_end);
        outline.keys.extend([
            outline.conversation,
            outline.first_turn,
            outline.previous_turn,
            outline.rendered_end(),
            outline.embedded_end(),
            outline.end,
        ]);
        // Add a key after each media item, which another question about the same image will share.
        let media_ends = outline.embedded.iter().map(|media| media.end);
        outline.keys.extend(media_ends);
        outline.keys.sort_by_key(|key| key.bytes);
        outline.keys.dedup();
        outline
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn outline(request: &Value) -> Outline {
        outline_at(request, EngineKind::Vllm)
    }

    fn outline_at(request: &Value, kind: EngineKind) -> Outline {
        let body = RequestBody::parse(&request.to_string().into()).unwrap();
        let messages = body.text("messages").unwrap();
        let field = PartField::new("messages", messages);
        Outline::new(&body, field, messages, PromptForm::Messages, kind)
    }

    #[test]
    fn only_text_that_the_engine_removes_is_left_out() {
        for (kind, role, rests, is_equal) in [
            (EngineKind::Vllm, "system", ["1\nHelp.", "2\nHelp."], true),
            (EngineKind::Vllm, "system", ["1\nHelp.", "1\nHarm."], false),
            (EngineKind::Vllm, "user", ["1", "2"], false),
            (EngineKind::Sglang, "system", ["1", "2"], false),
        ] {
            let [first, second] = rests.map(|rest| {
                let content = format!("x-anthropic-billing-header: {rest}");
                let request = json!({"messages": [{"role": role, "content": content}]});
                outline_at(&request, kind).end
            });
            assert_eq!(first == second, is_equal, "{kind:?} {role} {rests:?}");
        }
    }

    #[test]
    fn results_of_tools_are_no_words_of_the_user() {
        let text = json!({"type": "text", "text": "Go on."});
        let result = json!({"type": "tool_result", "content": [text]});
        for (content, kind) in [
            (json!([result, result]), PartKind::Input),
            (json!([result, text]), PartKind::User),
            (json!("tool_result"), PartKind::User),
        ] {
            let parts = outline(&chat(&[content])).parts;
            assert_eq!(parts.last().unwrap().kind, kind);
        }
    }

    fn chat(contents: &[Value]) -> Value {
        let roles = ["user", "assistant"].iter().cycle();
        let messages: Vec<_> = roles
            .zip(contents)
            .map(|(role, it)| json!({"role": role, "content": it}))
            .collect();
        json!({"model": "m", "messages": messages})
    }

    #[test]
    fn next_turn_has_the_keys_of_the_turn_before() {
        let turn = |billing: &str, contents: &[Value]| {
            let mut request = chat(contents);
            let billing = format!("x-anthropic-billing-header: {billing}");
            request["system"] =
                json!([{"type": "text", "text": billing}, {"type": "text", "text": "Help."}]);
            request["temperature"] = contents.len().into();
            outline(&request)
        };
        let first = turn(
            "1",
            &[json!([{"type": "text", "text": "Why?", "cache_control": {"type": "ephemeral"}}])],
        );
        let second = turn("22", &["Why?".into(), "So.".into(), "And?".into()]);
        assert!(second.keys.contains(&first.end));
        assert_eq!(
            (second.conversation, second.first_turn),
            (first.conversation, first.end)
        );
        assert_eq!((first.has_history, second.has_history), (false, true));
        assert_ne!(turn("1", &["How?".into()]).conversation, first.conversation);
    }

    #[test]
    fn previous_turn_ends_before_the_last_answer() {
        let user = json!({"role": "user", "content": "Why?"});
        let answer = json!({"role": "assistant", "content": "So."});
        let result = json!({"role": "tool", "content": "1"});
        let call = json!({"type": "function_call", "arguments": "{}"});
        let output = json!({"type": "function_call_output", "output": "1"});
        for step in [
            vec![&answer, &user],
            vec![&answer, &result, &result],
            vec![&answer, &call, &call, &output, &output],
        ] {
            let mut messages = vec![&user];
            for _ in 0..3 {
                let before = outline(&json!({"messages": messages}));
                messages.extend_from_slice(&step);
                let after = outline(&json!({"messages": messages}));
                assert_eq!(after.previous_turn, before.end, "{step:?}");
                assert!(after.keys.contains(&before.end), "{step:?}");
            }
        }
    }

    #[test]
    fn questions_after_one_document_share_its_pieces_unless_a_setting_differs() {
        let request = |question: &str| chat(&[("d".repeat(5 * PIECE_BYTES) + question).into()]);
        let one = outline(&request("Why?"));
        let other = outline(&request("Who wrote it?"));
        let shared = |other: &Outline| {
            one.keys
                .iter()
                .rfind(|key| other.keys.contains(key))
                .map(|key| key.bytes)
        };
        assert!(shared(&other) >= Some(5 * PIECE_BYTES) && one.conversation == other.conversation);
        for setting in SETTINGS {
            let mut changed = request("Why?");
            changed[setting] = "other".into();
            assert_eq!(shared(&outline(&changed)), None, "{setting}");
        }
    }

    #[test]
    fn every_form_of_media_is_found() {
        let text = json!({"type": "text", "text": "an image file"});
        for media in [
            json!({"type": "image_url", "image_url": {"url": "http://a"}}),
            json!({"image_url": "http://a"}),
            json!({"type": "text", "text": "", "video_url": "http://a"}),
            json!({"type": "input_audio"}),
            json!({"type": "tool_result", "content": [text, {"type": "image", "source": {}}]}),
            json!({"content": {"content": {"content": {"content": {"content": "deep"}}}}}),
        ] {
            let found = outline(&chat(&[
                "a".into(),
                "b".into(),
                json!([text, media, media]),
            ]))
            .media
            .unwrap();
            assert_eq!((found.messages, found.parts), (2, 1), "{media}");
            assert!(outline(&chat(&[media])).media.is_some());
        }
        let thought = json!([text, {"type": "thinking", "thinking": "Hm.", "audio": null}]);
        assert_eq!(outline(&chat(&[thought])).media, None);
    }

    #[test]
    fn tiny_messages_have_few_keys() {
        let many = outline(&json!({"messages": vec![1; 100_000]}));
        assert!(many.keys.len() < 2000, "{}", many.keys.len());
        let media = outline(&json!({"messages": vec![[0; 0]; 100_000]}));
        assert!(media.keys.len() < 20_000, "{}", media.keys.len());
    }
}
