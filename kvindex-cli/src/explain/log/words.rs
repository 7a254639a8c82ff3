//! Splits a request into words, which stand in for its tokens if no engine can be asked.
//!
//! The order is that of most chat templates: system prompt, tools, messages. The result finds the
//! same edits as tokens do, but says nothing about a real prompt, so it never reaches a node.

use anyhow::bail;
use kvindex_client::{PromptTokens, v1};
use kvindex_engines::fields::{BILLING_LINE, CACHE_MARKER, has_message_text, names_media};
use kvindex_engines::{PartKind, RequestPart};
use std::ops::Range;

use super::history::hash;
use crate::explain::changes::{ComparedRequest, has_call_arguments};
use crate::explain::json::Json;
use crate::prompt::{PromptArgs, QueryPrompt};

/// The fields of a message that most chat templates do not print.
const UNPRINTED_FIELDS: [&str; 8] = [
    "type",
    "id",
    "call_id",
    "tool_call_id",
    "tool_use_id",
    "signature",
    "encrypted_content",
    CACHE_MARKER,
];
/// The fields whose value stands for a prompt that the request does not contain.
const INCOMPLETE_FIELDS: [&str; 3] = ["previous_response_id", "conversation", "prompt_embeds"];
/// The settings whose effect on the cache is known without a chat template.
pub(super) const COUNTED_SETTINGS: [&str; 5] =
    ["model", "cache_salt", "extra_key", "lora_path", "documents"];
/// An image or other media counts as this many words, whatever the size of its encoding.
const MEDIA_WORDS: u32 = 500;
/// Longer runs of letters, such as base64, count as several words.
const MAX_WORD_CHARS: usize = 16;

/// The kinds of characters, of which a word has only one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CharKind {
    Letter,
    Punctuation,
    /// A character that is a word by itself, as in Chinese, Japanese or Thai.
    Word,
}

/// The words of a request so far.
#[derive(Default)]
struct Words {
    /// A number for each word.
    ids: Vec<u32>,
    /// The positions of the words whose text is collected in `quoted`.
    wanted: Range<usize>,
    quoted: String,
}

impl Words {
    fn push(&mut self, word: &str) {
        if self.wanted.contains(&self.ids.len()) {
            self.quoted.push_str(word);
        }
        self.ids.push(hash(word) as u32);
    }

    /// Marks the start of another text of the request.
    fn separate(&mut self) {
        if !self.quoted.is_empty() && self.wanted.contains(&self.ids.len()) {
            self.quoted.push('\n');
        }
    }
}

/// Returns a prompt with a number for each word of the request. Token ids stay as they are.
pub(super) fn prompt(request: &ComparedRequest, flags: &PromptArgs) -> anyhow::Result<QueryPrompt> {
    let body = &request.body;
    if let Some(field) = INCOMPLETE_FIELDS.iter().find(|it| body.raw(it).is_some()) {
        bail!("has `{field}`, so the log lacks a part of its prompt");
    }
    let words = split(request, 0..0).ids;
    let model = flags.model.clone().or(body.model()).unwrap_or_default();
    let prompt = v1::Prompt {
        lora_name: body.get("lora_path"),
        cache_salt: body.get("cache_salt").or_else(|| body.get("extra_key")),
        ..PromptTokens::new(model, &words).message().clone()
    };
    Ok(QueryPrompt {
        prompt: flags.with_overrides(prompt),
        estimate: request
            .is_batch
            .then(|| "only the first of the request's prompts is counted".to_owned()),
    })
}

/// Returns the text of some words of a request; `None` if they are token ids or media.
pub(super) fn text(request: &ComparedRequest, words: Range<usize>) -> Option<String> {
    Some(split(request, words).quoted).filter(|text| !text.is_empty())
}

/// Returns a hash of a message's words, which ignores its ids.
pub(super) fn message_hash(request: &ComparedRequest, message: RequestPart) -> u64 {
    let mut words = Words::default();
    if let Some(value) = request.value(Some(message)) {
        add_content(&value, &mut words);
    }
    hash(words.ids)
}

fn split(request: &ComparedRequest, wanted: Range<usize>) -> Words {
    let mut parts: Vec<&RequestPart> = request.parts.iter().collect();
    parts.retain(|part| part.kind != PartKind::Setting || part.path.field() == "documents");
    parts.sort_by_key(|part| match part.kind {
        PartKind::System => 0,
        PartKind::Tool | PartKind::Setting => 1,
        _ => 2,
    });
    let mut words = Words {
        wanted,
        ..Words::default()
    };
    for part in parts {
        let Some(value) = request.value(Some(*part)) else {
            continue;
        };
        match part.kind {
            _ if request.has_token_ids => add_token_ids(&value, &mut words),
            PartKind::Tool | PartKind::Setting => add_definition(&value, &mut words),
            _ => add_content(&value, &mut words),
        }
    }
    words
}

fn add_token_ids(list: &Json, words: &mut Words) {
    for item in list.items() {
        if let Json::Scalar(id) = item {
            words.ids.extend(id.as_u64().map(|id| id as u32));
        }
    }
}

/// Adds a tool as templates print it: as JSON, with its keys in their order.
fn add_definition(tool: &Json, words: &mut Words) {
    let mut printed = tool.clone();
    if let Json::Object(fields) = &mut printed {
        fields.retain(|(name, _)| name != CACHE_MARKER);
    }
    add_text(&printed.to_string(), words);
}

/// Adds a message, or a value within one.
fn add_content(value: &Json, words: &mut Words) {
    match value {
        Json::Scalar(_) => {}
        // vLLM removes Claude Code's billing line.
        Json::Text(text) if text.starts_with(BILLING_LINE) => {
            add_text(text.split_once('\n').unwrap_or_default().1, words);
        }
        Json::Text(text) => add_text(text, words),
        Json::List(items) => items.iter().for_each(|item| add_content(item, words)),
        Json::Object(_) if is_media(value) => {
            let content = value.fields().filter(|(name, _)| *name != CACHE_MARKER);
            let content: Vec<_> = content.map(|(_, inner)| inner.to_string()).collect();
            let identity = hash(content);
            words
                .ids
                .extend((0..MEDIA_WORDS).map(|position| hash((identity, position)) as u32));
        }
        Json::Object(_) => add_fields(value, words),
    }
}

/// Adds the fields of a message or of one of its parts. Their order in the request does not matter.
fn add_fields(object: &Json, words: &mut Words) {
    let mut fields: Vec<_> = object.fields().collect();
    fields.retain(|(name, _)| !UNPRINTED_FIELDS.contains(name));
    // Templates print a function's name, but not that of a message's author.
    if object.field("role").is_some() {
        fields.retain(|(name, _)| *name != "name");
    }
    fields.sort_by_key(|(name, _)| match *name {
        "role" | "name" => (0, *name),
        "reasoning" | "reasoning_content" => (1, *name),
        _ if has_message_text(name) => (2, *name),
        _ => (3, *name),
    });
    for (name, value) in fields {
        match value {
            Json::Object(_) if has_call_arguments(name) => {
                add_text(&value.to_string(), words);
            }
            _ => add_content(value, words),
        }
    }
}

fn is_media(part: &Json) -> bool {
    let has_media_type = matches!(part.field("type"), Some(Json::Text(kind)) if names_media(kind));
    let has_media_field = |(name, value): (&str, &Json)| names_media(name) && !value.is_empty();
    has_media_type || (part.field("role").is_none() && part.fields().any(has_media_field))
}

/// Adds the words of a text. A word includes the white space before it, as a token does, because a
/// changed space breaks a prefix too.
fn add_text(text: &str, words: &mut Words) {
    words.separate();
    let mut start = 0;
    let mut kind = None;
    let mut length = 0;
    for (position, letter) in text.char_indices() {
        let next = char_kind(letter);
        let is_complete = kind == Some(CharKind::Word) || length == MAX_WORD_CHARS;
        if kind.is_some() && (next != kind || is_complete) {
            words.push(&text[start..position]);
            start = position;
            length = 0;
        }
        kind = next;
        length += usize::from(next.is_some());
    }
    if start < text.len() {
        words.push(&text[start..]);
    }
}

/// Returns `None` for white space.
fn char_kind(letter: char) -> Option<CharKind> {
    match letter {
        _ if letter.is_ascii_alphanumeric() => Some(CharKind::Letter),
        _ if letter.is_whitespace() => None,
        _ if letter.is_ascii() => Some(CharKind::Punctuation),
        // The scripts before Thai, and the extensions of Latin and Greek, have spaces.
        '\u{c0}'..'\u{e00}' | '\u{1e00}'..'\u{2000}' => Some(CharKind::Letter),
        _ => Some(CharKind::Word),
    }
}
