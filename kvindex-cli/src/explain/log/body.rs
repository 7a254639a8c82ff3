//! Finds the request in a record of a log, and refuses records that would be misread.
//!
//! Gateways and tracing tools log a request in their own shapes. Some of these pass for a request,
//! although an engine would ignore half of the prompt. The analysis would then miss that half's
//! changes, and call the log healthy.

use anyhow::{anyhow, bail};
use kvindex_engines::Api;
use kvindex_engines::fields::{has_prompt, is_setting};

use crate::explain::changes::ComparedRequest;
use crate::explain::json::{Json, field_path};
use crate::explain::quote;

/// The fields under which a record may have its request. OpenAI's batch files use `body`.
const WRAPPERS: [&str; 2] = ["body", "request"];
/// The fields besides `tools` that change a prompt or its cache, and that loggers move.
const MOVED_FIELDS: [&str; 4] = [
    "system",
    "instructions",
    "cache_salt",
    "chat_template_kwargs",
];
/// The names under which other programs keep a system prompt.
const FOREIGN_SYSTEM_FIELDS: [&str; 4] = [
    "system_prompt",
    "system_message",
    "system_instruction",
    "system_instructions",
];
/// Depth to which a record is searched for misplaced fields.
const MAX_DEPTH: usize = 4;

/// Returns the request of a record. A string or a list of token ids is a completions request.
pub(super) fn request(record: Json, api: Option<Api>) -> anyhow::Result<ComparedRequest> {
    let body = match record {
        Json::Object(_) => unwrapped(&record, 2).unwrap_or(record),
        prompt => {
            let body = Json::Object(vec![("prompt".into(), prompt)]);
            check_json_texts(&body)?;
            return ComparedRequest::from_json(&body, Some(Api::Completions));
        }
    };
    check_json_texts(&body)?;
    let request = ComparedRequest::from_json(&body, api).map_err(|error| {
        match find_nested(&body, "", 0, &|name, _| has_prompt(name)) {
            Some(path) => anyhow!("has its prompt in {}", quote::path(&path)),
            None => error,
        }
    })?;
    check_places(&body)?;
    Ok(request)
}

/// Returns the request under at most `depth` wrappers. Some logs have it as a JSON string.
fn unwrapped(record: &Json, depth: usize) -> Option<Json> {
    let inner_depth = depth.checked_sub(1)?;
    let mut wrapped = WRAPPERS.iter().filter_map(|name| record.field(name));
    wrapped.find_map(|value| {
        let inner = json_in_text(value).unwrap_or_else(|| value.clone());
        if inner.fields().any(|(name, _)| has_prompt(name)) {
            Some(inner)
        } else {
            unwrapped(&inner, inner_depth)
        }
    })
}

/// Returns the object or list that a string contains.
fn json_in_text(value: &Json) -> Option<Json> {
    match value {
        Json::Text(text) if text.trim_start().starts_with(['{', '[']) => Json::parse(text).ok(),
        _ => None,
    }
}

/// Refuses messages or tools that a logger has turned into a string. They would pass for a text.
fn check_json_texts(body: &Json) -> anyhow::Result<()> {
    let prompt_fields = body
        .fields()
        .filter(|(name, _)| has_prompt(name) || *name == "tools");
    for (name, value) in prompt_fields {
        let parsed = json_in_text(value);
        let has_parts = parsed.is_some_and(|inner| {
            name == "tools" || has_inputs(inner.field("messages").unwrap_or(&inner))
        });
        if has_parts || begins_like_messages(value) {
            bail!("{} is a string that contains JSON", quote::path(name));
        }
    }
    Ok(())
}

/// Returns true for a list of messages, unless they are only the model's reply.
fn has_inputs(list: &Json) -> bool {
    let mut roles = list.items().iter().filter_map(|item| item.field("role"));
    roles.any(|role| !matches!(role, Json::Text(role) if role == "assistant"))
}

/// Returns true for a string with messages that a logger has cut, or printed in Python's syntax.
fn begins_like_messages(value: &Json) -> bool {
    let Json::Text(text) = value else {
        return false;
    };
    let key = text.trim_start_matches(['[', '{', '"', '\'', ' ', '\n']);
    let is_first_key = |name| {
        key.strip_prefix(name)
            .is_some_and(|rest: &str| rest.starts_with(['"', '\'']))
    };
    match text.chars().next() {
        Some('[') => is_first_key("role") || is_first_key("content"),
        Some('{') => is_first_key("messages"),
        _ => false,
    }
}

/// Refuses a request that has a part of its prompt where an engine would not look for it.
fn check_places(body: &Json) -> anyhow::Result<()> {
    let mut unread = body
        .fields()
        .filter(|(name, value)| !has_prompt(name) && !is_setting(name) && !value.is_empty());
    match unread.find_map(|(name, value)| misplaced_part(body, name, value)) {
        Some(path) => bail!(
            "has {}, which an engine would not read there",
            quote::path(&path)
        ),
        None => Ok(()),
    }
}

/// Returns the path of a part of the prompt that `body` has only in its field `name`.
fn misplaced_part(body: &Json, name: &str, value: &Json) -> Option<String> {
    let lacks = |object: &Json, name: &str| object.field(name).is_none_or(Json::is_empty);
    let path = field_path("", name);
    if FOREIGN_SYSTEM_FIELDS.contains(&name) {
        return Some(path);
    }
    let is_own_prompt = |list: &Json| {
        body.fields()
            .any(|(name, own)| has_prompt(name) && own == list)
    };
    let are_other_messages = |_: &str, list: &Json| has_inputs(list) && !is_own_prompt(list);
    if are_other_messages(name, value) {
        return Some(path);
    }
    if let Some(messages) = find_nested(value, &path, 1, &are_other_messages) {
        return Some(messages);
    }
    if lacks(body, "tools") {
        if are_tools(name, value) {
            return Some(path);
        }
        if let Some(tools) = find_nested(value, &path, 1, &are_tools) {
            return Some(tools);
        }
    }
    // Clients choose the keys of `metadata` freely.
    if name == "metadata" {
        return None;
    }
    let is_moved = |field: &&str| lacks(body, field) && !lacks(value, field);
    let moved = MOVED_FIELDS.into_iter().find(is_moved)?;
    Some(field_path(&path, moved))
}

/// Returns true if a field has a list of tools, judging by its name or by its first item.
fn are_tools(name: &str, value: &Json) -> bool {
    let parsed = json_in_text(value);
    let first = parsed.as_ref().unwrap_or(value).items().first();
    first.is_some_and(|tool| is_tool(tool) || (name == "tools" && tool.fields().count() > 0))
}

/// Returns true for the definition of a tool, in any API.
fn is_tool(value: &Json) -> bool {
    let definition = value.field("function").unwrap_or(value);
    let has = |name| definition.field(name).is_some();
    has("name") && (has("parameters") || has("input_schema"))
}

/// Returns the path of the first nonempty field below the record's top level that is `wanted`.
/// `value` lies at `path`, under `depth` objects.
fn find_nested(
    value: &Json,
    path: &str,
    depth: usize,
    wanted: &dyn Fn(&str, &Json) -> bool,
) -> Option<String> {
    if depth > MAX_DEPTH {
        return None;
    }
    let parsed = json_in_text(value);
    let mut fields = parsed.as_ref().unwrap_or(value).fields();
    fields.find_map(|(name, inner)| {
        let path = field_path(path, name);
        if depth > 0 && !inner.is_empty() && wanted(name, inner) {
            Some(path)
        } else {
            find_nested(inner, &path, depth + 1, wanted)
        }
    })
}
