//! Finds the fields of a request in its rendered prompt, without knowing the chat template.
//!
//! Searching for a field's text fails if the text is repeated, or if the template escapes it. So
//! the engine renders a copy of the request in which each text is wrapped in two numbered marks:
//!
//! ```text
//! request   {"messages": [{"role": "user", "content": "user"}]}
//! prompt    <|im_start|>user\nuser<|im_end|>
//! copy      <|im_start|>user\n kvx0x0b user kvx0x0e <|im_end|>      (without the spaces)
//! ```
//!
//! With the marks removed, the rendered copy must equal the prompt. The marks then give each
//! field's position in the prompt.
//!
//! Changing one field at a time would need a rendering for each field, because templates differ in
//! the order of the fields. The search runs in the command, so the node only renders and decodes,
//! and needs no limits for it.
//!
//! The command does not guess. If a block spans several fields, it names them all. Roles, types,
//! keys and ids get no marks, because an engine would refuse them. They count as the chat
//! template's text, for which the command names the fields before and after it.
//!
//! The copy is a few tokens longer for each text, so an engine may refuse it if the prompt nearly
//! fills the context. The command then says that the field is not available, and why.

use kvindex_engines::fields::{BILLING_LINE, has_message_text, has_prompt};
use serde::Serialize;
use std::ops::Range;

use super::json::{Json, field_path};
use super::quote::{common_prefix, common_suffix};

/// Request settings that chat templates render as text, in addition to the prompt fields.
const PRINTED_SETTINGS: [&str; 2] = ["tools", "documents"];
/// Names of free-text fields that `has_prompt` and `has_message_text` do not cover.
const FURTHER_TEXT_FIELDS: [&str; 2] = ["description", "refusal"];
/// Suffixes of the opening and closing marks.
const BEGIN: char = 'b';
const END: char = 'e';

/// A copy of a request with marks around its texts.
#[derive(Debug)]
pub(super) struct MarkedRequest {
    /// The copy, as JSON.
    pub(super) json: String,
    marker: Marker,
}

/// The location in the request that a range of the prompt comes from.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Place {
    /// Paths of the fields whose text overlaps the range, in prompt order.
    pub(super) fields: Vec<String>,
    /// Whether the range also contains template text, including the keys, types and roles that the
    /// template prints.
    pub(super) has_template_text: bool,
    /// The last field that ends before the range.
    pub(super) previous_field: Option<String>,
    /// The first field that begins after the range.
    pub(super) next_field: Option<String>,
}

/// Which strings inside a JSON value are marked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// Mark free text and the arguments of tool calls.
    Messages,
    /// Mark free text and the `name` fields of tool definitions.
    Tools,
    /// Mark only free text. Names stay unmarked, because the request's `tool_choice` refers to a
    /// tool by name.
    ToolsWithChoice,
    /// Mark all strings.
    Arguments,
}

/// Adds marks, and remembers the fields. A mark is the tag, the field's number, and [`BEGIN`] or
/// [`END`].
#[derive(Debug)]
struct Marker {
    /// Prefix of every mark, chosen so that it does not occur in the request. It is alphanumeric,
    /// so no template escapes it.
    tag: String,
    fields: Vec<MarkedField>,
}

#[derive(Debug)]
struct MarkedField {
    path: String,
    /// The text between the marks.
    text: String,
}

/// A mark in the rendered copy, with its field's number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mark {
    Begin(usize),
    End(usize),
}

/// The text between two marks of the rendered copy.
#[derive(Debug)]
struct Piece<'a> {
    text: &'a str,
    opening: Option<Mark>,
    closing: Option<Mark>,
}

/// A field's text in the prompt.
#[derive(Debug)]
struct Span<'a> {
    path: &'a str,
    /// Byte range in the prompt. A bound is [`usize::MAX`] if it lies beyond the part of the prompt
    /// that matches the copy.
    bytes: Range<usize>,
}

/// Returns false for a field in which a mark could make the request invalid, such as a role or a
/// type.
fn has_free_text(name: &str) -> bool {
    has_prompt(name) || has_message_text(name) || FURTHER_TEXT_FIELDS.contains(&name)
}

impl MarkedRequest {
    /// Creates the copy. Returns `None` if the request has no text.
    pub(super) fn new(request: &str) -> Option<Self> {
        let mut json = Json::parse(request).ok()?;
        let unescaped = json.to_string();
        let mut tags = (0_u64..).map(|number| format!("kvx{number}x"));
        let mut marker = Marker {
            tag: tags.find(|tag| !unescaped.contains(tag))?,
            fields: Vec::new(),
        };
        let tools = match json.field("tool_choice") {
            Some(Json::Object(_)) => Scope::ToolsWithChoice,
            _ => Scope::Tools,
        };
        let Json::Object(fields) = &mut json else {
            return None;
        };
        for (name, value) in fields {
            if has_prompt(name) || PRINTED_SETTINGS.contains(&name.as_str()) {
                let scope = if name == "tools" {
                    tools
                } else {
                    Scope::Messages
                };
                marker.mark(value, name, name, scope);
            }
        }
        if marker.fields.is_empty() {
            return None;
        }
        let json = json.to_string();
        Some(Self { json, marker })
    }

    /// Returns the location in the request that produced the range `bytes` of `prompt`. `prompt`
    /// may be truncated anywhere after that range, and `copy` is the rendered text of the marked
    /// request. Returns `None` if the marks have changed the prompt before the end of `bytes`.
    pub(super) fn locate(&self, prompt: &str, copy: &str, bytes: &Range<usize>) -> Option<Place> {
        let spans = self.spans(prompt, copy, bytes.end)?;
        let is_text = |gap: Range<usize>| prompt.get(gap).is_some_and(|gap| !gap.trim().is_empty());
        let mut place = Place::default();
        let mut covered = bytes.start;
        for span in spans {
            if span.bytes.end <= bytes.start {
                place.previous_field = Some(span.path.to_owned());
            } else if span.bytes.start >= bytes.end {
                place.next_field = Some(span.path.to_owned());
                break;
            } else {
                place.has_template_text |= is_text(covered..span.bytes.start);
                place.fields.push(span.path.to_owned());
                covered = span.bytes.end;
            }
        }
        place.has_template_text |= place.fields.is_empty() || is_text(covered..bytes.end);
        Some(place)
    }

    /// Splits the rendered copy at its marks. Returns `None` if the template has damaged one.
    fn pieces<'a>(&self, copy: &'a str) -> Option<Vec<Piece<'a>>> {
        let mut parts = copy.split(&self.marker.tag);
        let mut pieces = vec![Piece {
            text: parts.next()?,
            opening: None,
            closing: None,
        }];
        for part in parts {
            let digits = part.find([BEGIN, END])?;
            let field = part[..digits].parse().ok()?;
            let mark = if part[digits..].starts_with(BEGIN) {
                Mark::Begin(field)
            } else {
                Mark::End(field)
            };
            pieces.last_mut()?.closing = Some(mark);
            pieces.push(Piece {
                text: &part[digits + 1..],
                opening: Some(mark),
                closing: None,
            });
        }
        Some(pieces)
    }

    /// Returns the span of each field, in prompt order. Returns `None` unless `copy` without its
    /// marks matches the first `needed` bytes of `prompt`.
    ///
    /// A template may print only part of a text, such as an answer without its reasoning. One mark
    /// is then missing, and the span extends as far as the copy matches the field's text.
    fn spans(&self, prompt: &str, copy: &str, needed: usize) -> Option<Vec<Span<'_>>> {
        let mut alignment = Alignment::new(prompt);
        let mut spans = Vec::new();
        for piece in self.pieces(copy)? {
            let mut rest = piece.text;
            if let Some(Mark::Begin(number)) = piece.opening {
                let field = self.marker.fields.get(number)?;
                let is_whole = piece.closing == Some(Mark::End(number));
                let length = if is_whole {
                    rest.len()
                } else {
                    common_prefix(rest, &field.text)
                };
                spans.push(alignment.span(field, &rest[..length]));
                if is_whole {
                    continue;
                }
                rest = &rest[length..];
            }
            if let Some(Mark::End(number)) = piece.closing {
                let field = self.marker.fields.get(number)?;
                let start = rest.len() - common_suffix(rest, &field.text);
                alignment.advance(&rest[..start]);
                spans.push(alignment.span(field, &rest[start..]));
            } else {
                alignment.advance(rest);
            }
        }
        let unmatched = prompt
            .get(alignment.equal_bytes..needed)
            .unwrap_or_default();
        unmatched.trim().is_empty().then_some(spans)
    }
}

impl Marker {
    /// Marks the texts in `value`, which is the field `name` or an item of it.
    fn mark(&mut self, value: &mut Json, name: &str, path: &str, scope: Scope) {
        match value {
            Json::Scalar(_) => {}
            Json::Text(text) if scope == Scope::Messages && name == "arguments" => {
                // The engine parses the arguments as JSON, so the marks must go inside their string
                // values.
                if let Ok(mut arguments) = Json::parse(text) {
                    self.mark(&mut arguments, name, path, Scope::Arguments);
                    *text = arguments.to_string();
                }
            }
            Json::Text(text) => {
                let is_name = scope == Scope::Tools && name == "name";
                if scope == Scope::Arguments || is_name || has_free_text(name) {
                    self.enclose(text, path);
                }
            }
            Json::List(items) => {
                for (position, item) in items.iter_mut().enumerate() {
                    self.mark(item, name, &format!("{path}[{position}]"), scope);
                }
            }
            Json::Object(fields) => {
                for (name, value) in fields {
                    let is_arguments = scope == Scope::Messages
                        && ["arguments", "input"].contains(&name.as_str())
                        && matches!(value, Json::Object(_));
                    let scope = if is_arguments {
                        Scope::Arguments
                    } else {
                        scope
                    };
                    self.mark(value, name, &field_path(path, name), scope);
                }
            }
        }
    }

    /// Wraps `text` in marks. Leading and trailing whitespace stays outside the marks, because many
    /// templates trim it.
    fn enclose(&mut self, text: &mut String, path: &str) {
        let mut kept = text.as_str();
        // Start the mark after Claude Code's billing line. vLLM removes that line from the prompt,
        // but would keep it if a mark preceded it.
        if kept.starts_with(BILLING_LINE) {
            kept = kept.split_once('\n').map_or("", |(_, rest)| rest);
        }
        let start = text.len() - kept.trim_start().len();
        let inner = kept.trim().to_owned();
        if inner.is_empty() {
            return;
        }
        let mark = format!("{}{}", self.tag, self.fields.len());
        let marked = format!("{mark}{BEGIN}{inner}{mark}{END}");
        text.replace_range(start..start + inner.len(), &marked);
        self.fields.push(MarkedField {
            path: path.to_owned(),
            text: inner,
        });
    }
}

/// Aligns the rendered copy with the prompt, up to their first difference. Whitespace may differ,
/// because tokenizers add some after special tokens.
#[derive(Debug)]
struct Alignment<'a> {
    prompt: &'a str,
    /// Number of prompt bytes matched so far.
    equal_bytes: usize,
    has_ended: bool,
}

impl<'a> Alignment<'a> {
    fn new(prompt: &'a str) -> Self {
        Self {
            prompt,
            equal_bytes: 0,
            has_ended: false,
        }
    }

    /// Returns the position in the prompt; [`usize::MAX`] after a difference or after the prompt's
    /// end.
    fn offset(&self) -> usize {
        if self.has_ended {
            usize::MAX
        } else {
            self.equal_bytes
        }
    }

    /// Consumes the next piece of the copy, which is the text of `field`, and returns its span in
    /// the prompt.
    fn span<'f>(&mut self, field: &'f MarkedField, piece: &str) -> Span<'f> {
        let start = self.offset();
        self.advance(piece);
        Span {
            path: &field.path,
            bytes: start..self.offset(),
        }
    }

    /// Matches the next piece of the copy against the prompt.
    fn advance(&mut self, mut piece: &str) {
        while !self.has_ended && !piece.is_empty() {
            let rest = &self.prompt[self.equal_bytes..];
            let equal = common_prefix(rest, piece);
            if equal > 0 {
                self.equal_bytes += equal;
                piece = &piece[equal..];
            } else if piece.starts_with(char::is_whitespace) {
                piece = piece.trim_start();
            } else if rest.starts_with(char::is_whitespace) {
                self.equal_bytes += rest.len() - rest.trim_start().len();
            } else {
                self.has_ended = true;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Locates the `nth` occurrence of `needle` in the prompt that `template` renders.
    fn place(
        request: &Value,
        template: fn(&Value) -> String,
        needle: &str,
        nth: usize,
    ) -> Option<Place> {
        let marked = MarkedRequest::new(&request.to_string()).unwrap();
        let prompt = template(request);
        let copy = template(&serde_json::from_str(&marked.json).unwrap());
        let (start, _) = prompt.match_indices(needle).nth(nth).unwrap();
        let bytes = start..start + needle.len();
        let whole = marked.locate(&prompt, &copy, &bytes);
        let prefix_location = marked.locate(&prompt[..bytes.end], &copy, &bytes);
        assert_eq!(whole, prefix_location);
        whole
    }

    /// A template that prints the messages and then the tools, trims texts, and drops reasoning.
    fn tools_last(request: &Value) -> String {
        let mut prompt = String::new();
        for message in request["messages"].as_array().unwrap() {
            let content = message["content"].as_str().unwrap();
            let answer = content.rsplit("</think>").next().unwrap().trim();
            prompt += &format!("<{}>{answer}</>", message["role"].as_str().unwrap());
        }
        prompt + &request["tools"].to_string()
    }

    #[test]
    fn repeated_text_is_found_in_its_own_field() {
        let text = " say \"é\"\nuser kvx0x ";
        let tool = json!({"name": "user", "description": text, "type": "function"});
        let message = json!({"role": "user", "content": text});
        let thought = json!({"role": "assistant", "content": "<think>say</think> say"});
        let request = json!({"tools": [tool, tool], "messages": [message, thought, message]});
        let paths = [
            "messages[0].content",
            "messages[1].content",
            "messages[2].content",
            "tools[0].description",
            "tools[1].description",
        ];
        for (nth, path) in paths.into_iter().enumerate() {
            let found = place(&request, tools_last, "say", nth).unwrap();
            assert_eq!(found.fields, [path]);
            assert!(!found.has_template_text, "{path}");
        }

        let role = place(&request, tools_last, "user", 2).unwrap();
        let expected = Place {
            fields: Vec::new(),
            has_template_text: true,
            previous_field: Some("messages[1].content".into()),
            next_field: Some("messages[2].content".into()),
        };
        assert_eq!(role, expected);

        let across = place(&request, tools_last, "say</><user>say", 0).unwrap();
        assert_eq!(across.fields, paths[1..3]);
        assert!(across.has_template_text);
    }

    #[test]
    fn texts_of_every_api_are_found() {
        let call = json!({"function": {"name": "f", "arguments": r#"{"a b": ["needle"]}"#}});
        for (request, path) in [
            (json!({"prompt": "a needle"}), "prompt"),
            (
                json!({"instructions": "needle", "input": "a"}),
                "instructions",
            ),
            (
                json!({"input": [{"type": "function_call_output", "output": "needle"}]}),
                "input[0].output",
            ),
            (
                json!({"system": [{"type": "text", "text": "x-anthropic-billing-header: 1\nneedle"}]}),
                "system[0].text",
            ),
            (
                json!({"messages": [{"content": [{"type": "tool_use", "input": {"type": "needle"}}]}]}),
                "messages[0].content[0].input.type",
            ),
            (
                json!({"messages": [{"tool_calls": [call]}]}),
                r#"messages[0].tool_calls[0].function.arguments["a b"][0]"#,
            ),
        ] {
            let found = place(&request, Value::to_string, "needle", 0).unwrap();
            assert_eq!(found.fields, [path]);
        }
    }

    #[test]
    fn marks_leave_the_request_valid_and_in_order() {
        let request = r#"{"tool_choice":{"name":"f"},"tools":[{"type":"function","name":"f"}],"prompt":"a","model":"m"}"#;
        let marked = MarkedRequest::new(request).unwrap();
        assert_eq!(
            marked.json,
            request.replace(r#""a""#, r#""kvx0x0bakvx0x0e""#)
        );
        assert!(MarkedRequest::new(r#"{"prompt": [1, 2]}"#).is_none());
    }

    #[test]
    fn no_field_is_named_if_the_marks_change_the_prompt() {
        let with_length = |request: &Value| {
            let text = request["prompt"].as_str().unwrap();
            format!("{} {text}", text.len())
        };
        assert_eq!(
            place(&json!({"prompt": "needle"}), with_length, "needle", 0),
            None
        );
    }
}
