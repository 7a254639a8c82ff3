//! The parts of a request (each setting, tool, system prompt and message), and the changes between
//! two requests.
//!
//! A part has a hash and a path such as `tools[6]`, but no text. A path consists of a fixed field
//! name and a number, so it can be logged and shown: no client chooses any of its words.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use strum::VariantArray;

use crate::requests::body::RequestBody;
use crate::requests::fields::{PROMPT_FIELDS, SETTINGS, SYSTEM_PROMPTS};

/// Maximum number of parts; a request with more lists none. The longest agent conversations have
/// about 1,000 messages.
const MAX_PARTS: usize = 4096;
/// A request may list [`FREE_PARTS`] parts, plus one for every this many bytes of its JSON. Even
/// the shortest real message is this long. Limits the list's memory to about the size of the
/// request.
const MIN_PART_BYTES: usize = 24;
const FREE_PARTS: usize = 64;

/// The location of a part in a request, such as `tools[6]` or `system`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PartPath {
    /// A position in [`field_names`].
    field: u8,
    index: Option<u16>,
}

/// The kind of a request part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PartKind {
    /// A field that may change the rendered prompt, such as `reasoning_effort`.
    Setting,
    /// The definition of a tool.
    Tool,
    /// A system prompt, a part of one, or a system or developer message before all other messages.
    System,
    /// A user's message, or a plain prompt.
    User,
    /// A message that the model has written.
    Answer,
    /// An answer with the model's reasoning, which many chat templates drop later.
    Reasoning,
    /// A tool's result.
    Input,
    /// A system or developer message after another message. Many chat templates move it to the top.
    LaterSystem,
}

/// The parts that are compared as one list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::VariantArray)]
#[allow(missing_docs)] // see `PartKind`
pub enum Section {
    Settings,
    Tools,
    System,
    Messages,
}

/// One setting, tool, system prompt or message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestPart {
    /// The part's location in the request.
    pub path: PartPath,
    /// The part's kind.
    pub kind: PartKind,
    /// A hash of its content, without `cache_control` markers. It does not depend on other parts.
    pub hash: u64,
    /// Length of the part's text in bytes.
    pub bytes: u32,
    /// Start of the part's byte range in the JSON text of its field.
    json_start: u32,
    json_end: u32,
}

/// How a list of parts has changed at one position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Edit {
    /// The part's content differs.
    Changed,
    /// A new part was inserted here.
    Added,
    /// The part is gone.
    Removed,
    /// A later part moved here, and this one moved to a later position.
    Reordered,
}

/// The first difference between two requests in one section.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartChange {
    /// The section.
    pub section: Section,
    /// The kind of change.
    pub edit: Edit,
    /// The part's path in the next request, or in the previous request if the part was removed.
    pub path: PartPath,
    /// The previous request's part at this position; `None` if its section ends before.
    pub previous: Option<RequestPart>,
    /// The next request's part at this position; `None` if its section ends before.
    pub next: Option<RequestPart>,
    /// Bytes of the previous request's text before this position.
    pub bytes_before: u64,
}

/// Collects the parts of one request.
#[derive(Debug, Default)]
pub(crate) struct PartList {
    parts: Vec<RequestPart>,
    max_parts: usize,
    is_overfull: bool,
}

/// A field of a request whose parts are being listed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PartField<'a> {
    number: u8,
    pub(crate) json: &'a str,
}

/// The hash and the size of a part's text.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PartText {
    pub(crate) hash: u64,
    pub(crate) bytes: usize,
}

fn field_names() -> impl Iterator<Item = &'static str> {
    SETTINGS
        .into_iter()
        .chain(SYSTEM_PROMPTS)
        .chain(PROMPT_FIELDS)
}

fn field_number(name: &str) -> Option<u8> {
    let position = field_names().position(|known| known == name)?;
    u8::try_from(position).ok()
}

impl PartPath {
    /// Returns the name of the request's field.
    #[must_use]
    pub fn field(self) -> &'static str {
        field_names().nth(self.field.into()).unwrap_or_default()
    }

    /// Returns the position in the field's list, from 0; `None` if the part is the whole field.
    #[must_use]
    pub fn index(self) -> Option<usize> {
        self.index.map(usize::from)
    }
}

impl fmt::Display for PartPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.index {
            Some(index) => write!(f, "{}[{index}]", self.field()),
            None => f.write_str(self.field()),
        }
    }
}

impl FromStr for PartPath {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const RULE: &str =
            "must be a field of a prompt with an optional position, such as system or tools[6]";
        let item = text.strip_suffix(']').and_then(|text| text.split_once('['));
        let (name, index) = match item {
            Some((name, index)) => (name, Some(index.parse::<u16>().map_err(|_| RULE)?)),
            None => (text, None),
        };
        let field = field_number(name).ok_or(RULE)?;
        Ok(Self { field, index })
    }
}

/// Why an engine of a hybrid model may reuse less than the prefix that two prompts share.
pub const HYBRID_LIMIT: &str = "This is a hybrid model, with Mamba or sliding-window layers. An engine reuses a prefix \
    only if it has kept their state at the prefix's end, which it often has not.";

/// The words for a cause of lost cache hits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CauseText {
    /// Description of the event, to which a count such as "in 2 requests" is appended.
    pub event: &'static str,
    /// Recommended action, in sentences.
    pub remedy: &'static str,
}

impl Section {
    /// Returns the words for a change in this section.
    #[must_use]
    pub fn change_text(self) -> CauseText {
        match self {
            Self::Tools => CauseText {
                event: "The tools changed",
                remedy: "Send the same tools in the same order in every turn. To restrict them, say so in a new user message.",
            },
            Self::System => CauseText {
                event: "The system prompt changed",
                remedy: "Keep it the same in every turn. Put a date, a mode or other changing text into a new user message.",
            },
            Self::Messages => CauseText {
                event: "An earlier message changed",
                remedy: "Only append messages. If the history must shrink, shrink it rarely, and by much.",
            },
            Self::Settings => CauseText {
                event: "A setting changed",
                remedy: "The chat template prints this setting. Keep it the same in every turn.",
            },
        }
    }
}

impl PartKind {
    /// Returns the list in which such a part is compared.
    #[must_use]
    pub fn section(self) -> Section {
        match self {
            Self::Setting => Section::Settings,
            Self::Tool => Section::Tools,
            Self::System => Section::System,
            Self::User | Self::Answer | Self::Reasoning | Self::Input | Self::LaterSystem => {
                Section::Messages
            }
        }
    }

    /// Returns true if the model has written the part.
    #[must_use]
    pub fn is_answer(self) -> bool {
        matches!(self, Self::Answer | Self::Reasoning)
    }
}

impl Edit {
    /// Returns the past participle, such as `changed`.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

impl RequestPart {
    /// Returns the range of the part's JSON text within that of its field.
    #[must_use]
    pub fn range(&self) -> Range<usize> {
        self.json_start as usize..self.json_end as usize
    }

    /// Returns the part's JSON text. `body` is the request that it was read from. O(bytes of the
    /// part).
    #[must_use]
    pub fn json<'a>(&self, body: &'a RequestBody) -> &'a str {
        let field = body.raw(self.path.field());
        let part = field.and_then(|field| field.get(self.range()));
        str::from_utf8(part.unwrap_or_default()).unwrap_or_default()
    }
}

impl<'a> PartField<'a> {
    /// Returns the field `name`, whose JSON text is `json`.
    pub(crate) fn new(name: &str, json: &'a str) -> Self {
        let number = field_number(name);
        debug_assert!(number.is_some(), "{name} is missing in the table of fields");
        Self {
            number: number.unwrap_or_default(),
            json,
        }
    }
}

impl PartList {
    /// Creates the list for a request with this many bytes of JSON.
    pub(crate) fn new(json_bytes: usize) -> Self {
        Self {
            max_parts: MAX_PARTS.min(FREE_PARTS + json_bytes / MIN_PART_BYTES),
            ..Self::default()
        }
    }

    /// Returns true if the last part is a message of the conversation.
    pub(crate) fn has_dialogue(&self) -> bool {
        let last = self.parts.last();
        last.is_some_and(|part| part.kind.section() == Section::Messages)
    }

    /// Adds a part. `json` is a slice of the field's text: all of it, or its next item.
    pub(crate) fn push(
        &mut self,
        field: PartField<'_>,
        json: &str,
        kind: PartKind,
        text: PartText,
    ) {
        if self.parts.len() >= self.max_parts {
            self.is_overfull = true;
            return;
        }
        let json_start = json.as_ptr().addr() - field.json.as_ptr().addr();
        let sibling = self
            .parts
            .last()
            .filter(|last| last.path.field == field.number);
        let position = sibling
            .and_then(|last| last.path.index)
            .map_or(0, |index| index + 1);
        let is_item = json.len() < field.json.len();
        let narrowed = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        self.parts.push(RequestPart {
            path: PartPath {
                field: field.number,
                index: is_item.then_some(position),
            },
            kind,
            hash: text.hash,
            bytes: narrowed(text.bytes),
            json_start: narrowed(json_start),
            json_end: narrowed(json_start + json.len()),
        });
    }

    /// Returns the parts; none if there are too many.
    pub(crate) fn finish(self) -> Vec<RequestPart> {
        if self.is_overfull {
            Vec::new()
        } else {
            self.parts
        }
    }
}

/// Returns the first change in each section, in the order of [`Section`]. Messages that `next` only
/// appends are no change. O(parts).
#[must_use]
pub fn changes(previous: &[RequestPart], next: &[RequestPart]) -> Vec<PartChange> {
    let sections = Section::VARIANTS.iter();
    sections
        .filter_map(|section| first_change(*section, previous, next))
        .collect()
}

fn first_change(
    section: Section,
    previous: &[RequestPart],
    next: &[RequestPart],
) -> Option<PartChange> {
    let is_in_section = |part: &&RequestPart| part.kind.section() == section;
    let old: Vec<_> = previous.iter().filter(is_in_section).copied().collect();
    let new: Vec<_> = next.iter().filter(is_in_section).copied().collect();
    let equal = count_equal(&old, &new);
    let old_part = old.get(equal).copied();
    let new_part = new.get(equal).copied();
    if section == Section::Messages && old_part.is_none() {
        return None;
    }
    let edit = first_edit(&old[equal..], &new[equal..]);
    let named = if edit == Edit::Removed {
        old_part
    } else {
        new_part
    };
    let is_earlier = |part: &&RequestPart| (part.kind.section() as u8) < section as u8;
    let before = previous.iter().filter(is_earlier).chain(&old[..equal]);
    Some(PartChange {
        section,
        edit,
        path: named?.path,
        previous: old_part,
        next: new_part,
        bytes_before: before.map(|part| u64::from(part.bytes)).sum(),
    })
}

/// Returns the length of the two lists' common prefix.
fn count_equal(old: &[RequestPart], new: &[RequestPart]) -> usize {
    let pairs = old.iter().zip(new);
    pairs.take_while(|(old, new)| old.hash == new.hash).count()
}

/// Classifies the edit at the start of two lists whose first parts differ.
fn first_edit(old: &[RequestPart], new: &[RequestPart]) -> Edit {
    let Some((old_first, old_rest)) = old.split_first() else {
        return Edit::Added;
    };
    let Some((new_first, new_rest)) = new.split_first() else {
        return Edit::Removed;
    };
    // Check for an in-place change first, because a conversation may repeat a short message, which
    // would look like a move.
    if !old_rest.is_empty() && count_equal(old_rest, new_rest) == old_rest.len() {
        return Edit::Changed;
    }
    let is_old_kept = new_rest.iter().any(|part| part.hash == old_first.hash);
    let is_new_known = old_rest.iter().any(|part| part.hash == new_first.hash);
    match (is_old_kept, is_new_known) {
        (true, true) => Edit::Reordered,
        (true, false) => Edit::Added,
        (false, true) => Edit::Removed,
        (false, false) => Edit::Changed,
    }
}

#[cfg(test)]
mod tests {
    use kvindex_core::EngineKind;
    use serde_json::{Value, json};

    use super::*;
    use crate::{Api, PromptRequest};

    fn body(request: &Value) -> RequestBody {
        RequestBody::parse(&format!("{request:#}").into()).unwrap()
    }

    fn parts_for(kind: EngineKind, request: &Value) -> Vec<RequestPart> {
        let body = body(request);
        let api = Api::from_body(&body).unwrap();
        PromptRequest::read(api, &body, kind)
            .unwrap()
            .outline
            .parts
            .to_vec()
    }

    fn parts(request: &Value) -> Vec<RequestPart> {
        parts_for(EngineKind::Vllm, request)
    }

    fn described(previous: &Value, next: &Value) -> String {
        let found = changes(&parts(previous), &parts(next));
        let describe = |change: &PartChange| format!("{} {}", change.path, change.edit.name());
        found.iter().map(describe).collect::<Vec<_>>().join(", ")
    }

    /// Returns a chat with a tool and a message for each character.
    fn chat(tools: &str, messages: &str) -> Value {
        let tool = |name: char| json!({"type": "function", "function": {"name": name}});
        let message = |text: char| json!({"role": "user", "content": text});
        json!({
            "tools": tools.chars().map(tool).collect::<Vec<_>>(),
            "messages": messages.chars().map(message).collect::<Vec<_>>(),
        })
    }

    #[test]
    fn each_part_of_each_api_has_its_path_kind_and_text() {
        let system = json!({"role": "system", "content": "s"});
        let user = json!({"role": "user", "content": "u"});
        let thought =
            json!({"role": "assistant", "content": [{"type": "thinking", "thinking": "t"}]});
        for (request, expected) in [
            (
                json!({"model": "m", "tools": [{"name": "a"}, {"name": "b"}], "messages": [system, user, system]}),
                "model Setting, tools[0] Tool, tools[1] Tool, messages[0] System, messages[1] User, messages[2] LaterSystem",
            ),
            (
                json!({"system": [{"text": "a"}, {"text": "b"}], "messages": [user, thought]}),
                "system[0] System, system[1] System, messages[0] User, messages[1] Reasoning",
            ),
            (
                json!({"instructions": "a", "input": [{"arguments": "{}"}, {"output": "1"}, {"type": "reasoning"}]}),
                "instructions System, input[0] Answer, input[1] Input, input[2] Reasoning",
            ),
            (json!({"input": "a"}), "input User"),
            (json!({"prompt": ["a", "b"]}), "prompt[0] User"),
        ] {
            let found = parts(&request);
            let names = found
                .iter()
                .map(|part| format!("{} {:?}", part.path, part.kind));
            assert_eq!(names.into_iter().collect::<Vec<_>>().join(", "), expected);
            for part in found {
                let field = &request[part.path.field()];
                let value = part.path.index().map_or(field, |index| &field[index]);
                let text: Value = serde_json::from_str(part.json(&body(&request))).unwrap();
                assert_eq!(text, *value);
                assert_eq!(part.path.to_string().parse::<PartPath>(), Ok(part.path));
            }
        }
    }

    #[test]
    fn first_change_of_each_section_is_named() {
        for (tools, messages, expected) in [
            ("abc", "uvuwx", ""),
            ("axc", "uvu", "tools[1] changed"),
            ("abxyc", "uvu", "tools[2] added"),
            ("abcx", "uvu", "tools[3] added"),
            ("ac", "uvu", "tools[1] removed"),
            ("", "uvu", "tools[0] removed"),
            ("acb", "uvu", "tools[1] reordered"),
            ("abc", "xvuw", "messages[0] changed"),
            ("xbc", "uuw", "tools[0] changed, messages[1] removed"),
        ] {
            assert_eq!(
                described(&chat("abc", "uvu"), &chat(tools, messages)),
                expected
            );
        }
        let mut with_setting = chat("abc", "u");
        with_setting["reasoning_effort"] = "low".into();
        assert_eq!(
            described(&chat("abc", "u"), &with_setting),
            "reasoning_effort added"
        );
    }

    #[test]
    fn markers_and_sampling_options_are_no_change() {
        let mut marked = chat("ab", "uv");
        marked["tools"][1]["cache_control"] = json!({"type": "ephemeral"});
        marked["messages"][0]["content"] =
            json!([{"type": "text", "text": "u", "cache_control": {}}]);
        marked["temperature"] = 1.into();
        assert_eq!(described(&marked, &chat("ab", "uv")), "");
    }

    #[test]
    fn billing_line_is_a_change_only_if_the_engine_keeps_it() {
        let differ = |kind, ends: [&str; 2]| {
            let [previous, next] = ends.map(|end| {
                let text = format!("x-anthropic-billing-header: {end}");
                parts_for(kind, &json!({"system": [{"text": text}], "messages": []}))
            });
            !changes(&previous, &next).is_empty()
        };
        assert!(differ(EngineKind::Sglang, ["1", "2"]));
        assert!(!differ(EngineKind::Vllm, ["1\nHelp.", "2\nHelp."]));
        assert!(differ(EngineKind::Vllm, ["1\nHelp.", "1\nPlan."]));
    }

    #[test]
    fn path_has_only_known_words() {
        for text in [
            "",
            "secret",
            "tools[a]",
            "tools[1].name",
            "tools[99999]",
            "[1]",
        ] {
            assert!(text.parse::<PartPath>().is_err(), "{text}");
        }
    }

    #[test]
    fn too_many_parts_are_not_listed() {
        assert_eq!(parts(&chat("", &"u".repeat(MAX_PARTS))).len(), MAX_PARTS);
        assert!(parts(&chat("a", &"u".repeat(MAX_PARTS))).is_empty());
        assert!(parts(&json!({"messages": vec![1; 1000]})).is_empty());
    }
}
