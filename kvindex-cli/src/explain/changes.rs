//! Compares the fields of two requests, without a node or an engine. Requests are split into parts
//! (settings, tools, system prompt, messages) in the same way and order as for `kvindex hits`. A
//! changed part is then narrowed down to the first text that differs.

use anyhow::anyhow;
use kvindex_core::EngineKind;
use kvindex_engines::fields::{CACHE_MARKER, has_prompt};
use kvindex_engines::{
    Api, Edit, PartChange, PartKind, PartialPrompt, PromptRequest, RequestBody, RequestPart,
    Section,
};
use serde::Serialize;
use std::sync::Arc;

use super::json::{Json, field_path};
use super::quote::{self, CONTEXT_CHARS, common_prefix};
use crate::printable;

/// Note printed for a change in the billing line that Claude Code adds to the system prompt. The
/// cost of that change depends on the engine. This offline comparison does not know the engine, so
/// the note covers both vLLM and SGLang.
const BILLING_NOTE: &str =
    "vLLM removes this line. SGLang keeps it, and computes all after it again.";
/// Maximum number of characters printed for a tool name. The APIs allow 64.
const MAX_NAME_CHARS: usize = 64;

/// A request has more parts than [`RequestPart`] lists.
#[derive(Debug, thiserror::Error)]
#[error(
    "has too many tools and messages to compare; the limit is 4096, and fewer for very short ones"
)]
pub(super) struct TooManyParts;

/// A request with its parts. Their hashes ignore the order of a message's keys, as chat templates do.
pub(super) struct ComparedRequest {
    pub(super) body: RequestBody,
    api: Api,
    /// Whether the prompt is a list of token ids, and has no text.
    pub(super) has_token_ids: bool,
    /// Whether the request has several prompts. The parts cover only the first.
    pub(super) is_batch: bool,
    /// The request's parts as vLLM reads them.
    pub(super) parts: Arc<[RequestPart]>,
    /// The request's parts as SGLang reads them, including Claude Code's billing line.
    parts_with_billing: Arc<[RequestPart]>,
    /// Hash of the whole request.
    pub(super) hash: u64,
    /// The `hash` that the conversation's previous request had, if the client only appends. `None`
    /// in a first turn.
    pub(super) previous_turn: Option<u64>,
}

/// The first difference in the settings, the tools, the system prompt or the messages.
#[derive(Debug, Serialize)]
pub(super) struct FieldChange {
    /// Path of the field in the current request, or in the previous request if the field was
    /// removed.
    pub(super) field: String,
    /// `changed`, `added`, `removed` or `reordered`.
    pub(super) edit: &'static str,
    /// The change of the part that contains the field.
    #[serde(skip)]
    pub(super) part: PartChange,
    /// Name of the tool that contains the field.
    tool: Option<String>,
    /// The text that precedes the difference in both requests.
    before: String,
    /// The previous request's text, starting at the difference. `None` if that request lacks the
    /// field.
    previous: Option<String>,
    /// The current request's text, starting at the difference. `None` if that request lacks the
    /// field.
    now: Option<String>,
    /// An explanation, if the change affects only some engines.
    pub(super) note: Option<&'static str>,
}

/// The previous and current values of a field.
struct Difference<'a> {
    path: String,
    previous: Option<&'a Json>,
    now: Option<&'a Json>,
}

impl ComparedRequest {
    /// Parses a request. If `api` is `None`, the API is inferred from the request's fields.
    pub(super) fn read(json: &str, api: Option<Api>) -> anyhow::Result<Self> {
        let json = Json::parse(json).map_err(|error| anyhow!("is not valid JSON: {error}"))?;
        Self::from_json(&json, api)
    }

    /// Like [`Self::read`]. Printing the value again removes differences in whitespace and escapes.
    pub(super) fn from_json(json: &Json, api: Option<Api>) -> anyhow::Result<Self> {
        let parse = |json: &Json| RequestBody::parse(&bytes::Bytes::from(json.to_string()));
        // A part has the same position in both bodies, so only the original one is kept.
        let original = parse(json)?;
        let body = parse(&with_sorted_messages(json))?;
        let api = api
            .or_else(|| Api::from_body(&body))
            .ok_or_else(|| anyhow!("has no prompt; expected messages, prompt, input or text"))?;
        let request = PromptRequest::read(api, &body, EngineKind::Vllm)?;
        let parts = Arc::clone(&request.outline.parts);
        let Some(last) = parts.last() else {
            let lists = json.fields().filter(|(name, _)| has_prompt(name));
            if lists
                .map(|(_, list)| list.items().len())
                .any(|items| items > 0)
                && !matches!(api, Api::Completions)
            {
                return Err(TooManyParts.into());
            }
            return Err(anyhow!("has no tools and messages"));
        };
        let has_messages = matches!(api, Api::Chat | Api::Messages | Api::Responses);
        let has_token_ids = !has_messages && last.json(&body).starts_with('[');
        let is_batch = request.partial == Some(PartialPrompt::FirstOfBatch);
        let outline = PromptRequest::read(api, &body, EngineKind::Sglang)
            .unwrap_or(request)
            .outline;
        Ok(Self {
            body: original,
            api,
            has_token_ids,
            is_batch,
            parts,
            parts_with_billing: outline.parts,
            hash: outline.end.hash,
            previous_turn: outline.has_history.then_some(outline.previous_turn.hash),
        })
    }

    /// Returns the request's JSON text.
    pub(super) fn json(&self) -> String {
        String::from_utf8_lossy(&self.body.to_bytes()).into_owned()
    }

    /// Returns a copy of the request with the tools of another one.
    pub(super) fn with_tools_of(&self, other: &Self) -> anyhow::Result<Self> {
        let mut body = self.body.clone();
        match other.body.raw("tools") {
            Some(tools) => body.set("tools", tools.clone()),
            None => body.remove("tools"),
        }
        Self::read(&String::from_utf8_lossy(&body.to_bytes()), Some(self.api))
    }

    /// Returns the JSON value of a part. The keys of a message are sorted.
    pub(super) fn value(&self, part: Option<RequestPart>) -> Option<Json> {
        let part = part?;
        let mut value = Json::parse(part.json(&self.body)).ok()?;
        if matches!(part.kind.section(), Section::System | Section::Messages) {
            value.sort_keys(has_call_arguments);
        }
        Some(value)
    }
}

/// Returns true if a message's field has the arguments of a tool call, which are printed as JSON.
pub(super) fn has_call_arguments(name: &str) -> bool {
    name == "input" || name == "arguments"
}

fn with_sorted_messages(request: &Json) -> Json {
    let mut sorted = request.clone();
    if let Json::Object(fields) = &mut sorted {
        for (_, messages) in fields.iter_mut().filter(|(name, _)| has_prompt(name)) {
            messages.sort_keys(has_call_arguments);
        }
    }
    sorted
}

/// Returns the first change in each section: settings, tools, system prompt, messages. Appended
/// messages do not count as a change.
pub(super) fn between(previous: &ComparedRequest, now: &ComparedRequest) -> Vec<FieldChange> {
    let changes = kvindex_engines::changes(&previous.parts, &now.parts);
    let describe = |change: &PartChange| {
        let old = previous.value(change.previous);
        let new = now.value(change.next);
        FieldChange::new(change, old.as_ref(), new.as_ref())
    };
    let mut described: Vec<_> = changes.iter().map(describe).collect();
    for change in kvindex_engines::changes(&previous.parts_with_billing, &now.parts_with_billing) {
        if changes.iter().all(|known| known.path != change.path) {
            described.push(FieldChange {
                note: Some(BILLING_NOTE),
                ..describe(&change)
            });
        }
    }
    described
}

impl FieldChange {
    /// Describes a change, given the `old` and `new` values of the part at its position.
    fn new(change: &PartChange, old: Option<&Json>, new: Option<&Json>) -> Self {
        let mut edit = change.edit;
        let field_of = |part: Option<RequestPart>| part.map(|part| part.path.field());
        // The two requests have different settings at this position in their lists of parts, so
        // report the current one as added, not changed.
        if edit == Edit::Changed && field_of(change.previous) != field_of(change.next) {
            edit = Edit::Added;
        }
        let mut difference = Difference {
            path: change.path.to_string(),
            previous: if edit == Edit::Added { None } else { old },
            now: if edit == Edit::Removed { None } else { new },
        };
        let kind = change.next.or(change.previous).map(|part| part.kind);
        let tool = match kind {
            Some(PartKind::Tool) => difference.now.or(difference.previous).and_then(tool_name),
            _ => None,
        };
        if edit == Edit::Changed {
            difference = difference.narrowed();
            edit = match (difference.previous, difference.now) {
                (None, _) => Edit::Added,
                (_, None) => Edit::Removed,
                (Some(old), Some(new)) if is_equal_in_any_order(old, new) => Edit::Reordered,
                _ => Edit::Changed,
            };
        }
        let previous = difference.previous.map(value_text);
        let now = difference.now.map(value_text);
        let equal = match (&previous, &now) {
            (Some(previous), Some(now)) => common_prefix(previous, now),
            _ => 0,
        };
        let rest = |text: &str| quote::beginning(&text[equal..], CONTEXT_CHARS);
        let before = now.as_deref().map_or("", |now| &now[..equal]);
        Self {
            field: difference.path,
            edit: edit.name(),
            part: *change,
            tool,
            before: quote::ending(before, CONTEXT_CHARS),
            previous: previous.as_deref().map(rest),
            now: now.as_deref().map(rest),
            note: None,
        }
    }

    /// Returns the lines to print.
    pub(super) fn lines(&self) -> Vec<String> {
        let mut headline = format!("{} was {}", quote::path(&self.field), self.edit);
        if let Some(tool) = &self.tool {
            headline += &format!(" (tool {})", printable::shortened(tool, MAX_NAME_CHARS));
        }
        let mut lines = vec![headline + ":"];
        if !self.before.is_empty() {
            lines.push(quote::labelled("  context", &self.before));
        }
        if let Some(previous) = &self.previous {
            lines.push(quote::labelled("- previous", previous));
        }
        if let Some(now) = &self.now {
            lines.push(quote::labelled("+ now", now));
        }
        lines.extend(self.note.map(str::to_owned));
        lines
    }
}

impl Difference<'_> {
    /// Returns the innermost value that contains the first difference.
    fn narrowed(self) -> Self {
        let inner = match (self.previous, self.now) {
            (Some(Json::List(old)), Some(Json::List(new))) => in_items(&self.path, old, new),
            (Some(Json::Object(old)), Some(Json::Object(new))) => in_fields(&self.path, old, new),
            _ => None,
        };
        inner.map_or(self, Difference::narrowed)
    }
}

fn in_items<'a>(path: &str, old: &'a [Json], new: &'a [Json]) -> Option<Difference<'a>> {
    let pairs = old.iter().zip(new);
    let equal = pairs.take_while(|(old, new)| is_equal(old, new)).count();
    if equal == old.len().max(new.len()) {
        return None;
    }
    Some(Difference {
        path: format!("{path}[{equal}]"),
        previous: old.get(equal),
        now: new.get(equal),
    })
}

/// Returns the first field that differs between two objects. Returns `None` if there is none, or if
/// the first difference is the field order, which is visible only in the whole object.
fn in_fields<'a>(
    path: &str,
    old: &'a [(String, Json)],
    new: &'a [(String, Json)],
) -> Option<Difference<'a>> {
    let old = without_marker(old);
    let new = without_marker(new);
    let pairs = old.iter().zip(&new);
    let equal = pairs
        .take_while(|(old, new)| old.0 == new.0 && is_equal(&old.1, &new.1))
        .count();
    let old_name = old.get(equal).map(|(name, _)| name);
    let new_name = new.get(equal).map(|(name, _)| name);
    let value = |fields: &[&'a (String, Json)], name: &str| {
        let found = fields.iter().copied().find(|(key, _)| key == name);
        found.map(|(_, value)| value)
    };
    let name = [new_name, old_name].into_iter().flatten().find(|name| {
        old_name == new_name || value(&old, name).is_none() || value(&new, name).is_none()
    })?;
    Some(Difference {
        path: field_path(path, name),
        previous: value(&old, name),
        now: value(&new, name),
    })
}

fn without_marker(fields: &[(String, Json)]) -> Vec<&(String, Json)> {
    fields
        .iter()
        .filter(|(name, _)| name != CACHE_MARKER)
        .collect::<Vec<_>>()
}

/// Compares two values, ignoring their prompt caching markers (`cache_control` fields).
fn is_equal(old: &Json, new: &Json) -> bool {
    match (old, new) {
        (Json::List(old), Json::List(new)) => {
            old.len() == new.len() && old.iter().zip(new).all(|(old, new)| is_equal(old, new))
        }
        (Json::Object(old), Json::Object(new)) => {
            let old = without_marker(old);
            let new = without_marker(new);
            let mut pairs = old.iter().zip(&new);
            old.len() == new.len()
                && pairs.all(|(old, new)| old.0 == new.0 && is_equal(&old.1, &new.1))
        }
        _ => old == new,
    }
}

fn is_equal_in_any_order(old: &Json, new: &Json) -> bool {
    let [old, new] = [old, new].map(|value| {
        let mut sorted = value.clone();
        sorted.sort_keys(|_| false);
        sorted
    });
    is_equal(&old, &new)
}

/// Returns the text of a string, and the JSON of other values.
fn value_text(value: &Json) -> String {
    match value {
        Json::Text(text) => text.clone(),
        _ => value.to_string(),
    }
}

/// Returns a tool's name. The chat API nests it under `function`; the other APIs put it at the
/// tool's top level.
fn tool_name(tool: &Json) -> Option<String> {
    let definition = tool.field("function").unwrap_or(tool);
    definition.field("name").map(value_text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn described(previous: &str, now: &str) -> String {
        let [previous, now] =
            [previous, now].map(|json| ComparedRequest::read(json, None).unwrap());
        let lines = between(&previous, &now)
            .into_iter()
            .flat_map(|change| change.lines());
        lines.into_iter().collect::<Vec<_>>().join("\n")
    }

    /// Returns a chat request with one tool for each character of `tools`.
    fn chat(tools: &str) -> String {
        let tool = |name: char| format!(r#"{{"function": {{"name": "{name}"}}}}"#);
        let tools = tools.chars().map(tool).collect::<Vec<_>>().join(",");
        format!(r#"{{"tools": [{tools}], "messages": [{{"role": "user", "content": "u"}}]}}"#)
    }

    #[test]
    fn edits_of_the_tools_are_named() {
        for (tools, expected) in [
            ("abxc", "`tools[2]` was added (tool x):"),
            ("ac", "`tools[1]` was removed (tool b):"),
            ("acb", "`tools[1]` was reordered (tool c):"),
            ("axc", "`tools[1].function.name` was changed (tool x):"),
        ] {
            let text = described(&chat("abc"), &chat(tools));
            assert_eq!(text.lines().next(), Some(expected));
        }
    }

    #[test]
    fn both_texts_are_shown_at_the_difference() {
        let previous =
            r#"{"system": "Today is\nMonday.", "messages": [{"role": "user", "content": "u"}]}"#;
        let now = previous.replace("Monday", r"\u001b[2J");
        let expected = r#"`system` was changed:
  context  "Today is\n"
- previous "Monday."
+ now      "\u{1b}[2J.""#;
        assert_eq!(described(previous, &now), expected);
    }

    #[test]
    fn billing_line_is_named_and_hides_no_other_change() {
        let request = |billing: u32, text: &str| {
            let system = format!(
                r#"[{{"text": "x-anthropic-billing-header: {billing}"}}, {{"text": "{text}"}}]"#
            );
            format!(r#"{{"system": {system}, "messages": [{{"role": "user", "content": "u"}}]}}"#)
        };
        let alone = described(&request(1, "a"), &request(2, "a"));
        assert!(alone.starts_with("`system[0].text` was changed"), "{alone}");
        assert!(alone.ends_with(BILLING_NOTE), "{alone}");
        let both = described(&request(1, "a"), &request(2, "b"));
        assert!(both.starts_with("`system[1].text` was changed"), "{both}");
        assert!(both.ends_with(BILLING_NOTE), "{both}");
    }

    #[test]
    fn innermost_field_is_named() {
        let request = |tool: &str| format!(r#"{{"tools": [{tool}], "input": "u"}}"#);
        let previous = request(r#"{"cache_control": {}, "a": {"x": 1, "y": [1, 2]}}"#);
        for (tool, expected) in [
            (
                r#"{"a": {"x": 1, "y": [1, 3]}}"#,
                "`tools[0].a.y[1]` was changed:",
            ),
            (
                r#"{"a": {"x": 1, "y": [1]}}"#,
                "`tools[0].a.y[1]` was removed:",
            ),
            (
                r#"{"a": {"w": 0, "x": 1, "y": [1, 2]}}"#,
                "`tools[0].a.w` was added:",
            ),
            (r#"{"a": {"y": [1, 2]}}"#, "`tools[0].a.x` was removed:"),
            (
                r#"{"a": {"y": [1, 2], "x": 1}}"#,
                "`tools[0].a` was reordered:",
            ),
            (
                r#"{"a": {"y": [1, 3], "x": 1}}"#,
                "`tools[0].a` was changed:",
            ),
        ] {
            let text = described(&previous, &request(tool));
            assert_eq!(text.lines().next(), Some(expected));
        }
    }

    #[test]
    fn order_of_keys_counts_only_in_the_arguments_of_a_call() {
        let request = |message: &str| format!(r#"{{"system": "s", "messages": [{message}]}}"#);
        let previous = request(
            r#"{"role": "assistant", "name": "a", "content": [{"id": "1", "name": "read", "input": {"x": 1, "y": 2}}]}"#,
        );
        let shuffled = request(
            r#"{"content": [{"input": {"x": 1, "y": 2}, "name": "read", "id": "1"}], "name": "a", "role": "assistant"}"#,
        );
        assert_eq!(described(&previous, &shuffled), "");
        let text = described(
            &previous,
            &shuffled.replace(r#""x": 1, "y": 2"#, r#""y": 2, "x": 1"#),
        );
        assert!(
            text.starts_with("`messages[0].content[0].input` was reordered"),
            "{text}"
        );
    }

    #[test]
    fn formatting_and_appended_messages_are_no_change() {
        let previous = r#"{"tools": [{"a": [1, "é"]}], "messages": [{"content": "é"}]}"#;
        let now =
            r#"{"messages":[{"content":"\u00e9"},{"content":"b"}],"tools":[{"a":[1,"\u00e9"]}]}"#;
        assert_eq!(described(previous, now), "");
    }
}
