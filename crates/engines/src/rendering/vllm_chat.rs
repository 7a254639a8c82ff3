//! Rewrites a chat for vLLM's `/tokenize`, so that it renders the same prompt as the chat route.
//!
//! | the chat route reads | `/tokenize` reads |
//! |---|---|
//! | a message's `reasoning`, or else its `reasoning_content` | only `reasoning`, in vLLM 0.36 |
//! | `documents` and `reasoning_effort`, as template variables | only `chat_template_kwargs` |
//!
//! Source: `entrypoints/openai/chat_completion/protocol.py` and `entrypoints/serve/tokenize/protocol.py`
//! of vLLM, commit 020638a6.

use bytes::Bytes;

use crate::requests::body::RequestBody;
use crate::requests::json::{for_each_field, for_each_item};
use crate::requests::needle::Needle;

const TEMPLATE_VARIABLES: &str = "chat_template_kwargs";
const ENABLE_THINKING: &str = "enable_thinking";
/// Every chat that needs a change contains one of these strings.
static MARKERS: [Needle; 2] = [Needle::new(r#""reasoning_"#), Needle::new(r#""documents""#)];

/// Returns the body for `/tokenize`, given the JSON text of a chat. O(bytes).
pub(super) fn tokenize_body(chat: &Bytes) -> Bytes {
    if !MARKERS.iter().any(|marker| marker.is_in(chat)) {
        return chat.clone();
    }
    let Ok(mut body) = RequestBody::parse(chat) else {
        return chat.clone();
    };
    if let Some(messages) = messages_with_reasoning(&body) {
        body.set("messages", messages);
    }
    set_template_variables(&mut body);
    body.to_bytes()
}

/// Returns the chat's messages, with each `reasoning_content` renamed to `reasoning`.
fn messages_with_reasoning(body: &RequestBody) -> Option<Vec<u8>> {
    let messages = body.raw("messages")?;
    let mut renamed = Vec::with_capacity(messages.len());
    renamed.push(b'[');
    for_each_item(body.text("messages")?, |message| {
        if renamed.len() > 1 {
            renamed.push(b',');
        }
        let message = messages.slice_ref(message.as_bytes());
        let message = with_reasoning(&message).unwrap_or(message);
        renamed.extend_from_slice(&message);
    });
    renamed.push(b']');
    Some(renamed)
}

/// Returns a message with its `reasoning_content` renamed; `None` if it has none.
fn with_reasoning(message: &Bytes) -> Option<Bytes> {
    let mut message = RequestBody::parse(message).ok()?;
    let content = message.raw("reasoning_content")?.clone();
    message.remove("reasoning_content");
    if message.raw("reasoning").is_none() {
        message.set("reasoning", content);
    }
    Some(message.to_bytes())
}

/// Adds the template variables that the chat route derives from the request's fields.
fn set_template_variables(body: &mut RequestBody) {
    for name in ["documents", "reasoning_effort"] {
        if let Some(value) = body.raw(name).cloned() {
            body.set_within(TEMPLATE_VARIABLES, name, value);
        }
    }
    let Some(effort) = body.text("reasoning_effort") else {
        return;
    };
    let thinks = effort != r#""none""#;
    let mut is_set_by_client = false;
    let variables = body.text(TEMPLATE_VARIABLES).unwrap_or_default();
    for_each_field(variables, |name, _| {
        is_set_by_client |= name == ENABLE_THINKING;
    });
    if !is_set_by_client {
        let value = Bytes::from(thinks.to_string());
        body.set_within(TEMPLATE_VARIABLES, ENABLE_THINKING, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn rewritten(chat: &Value) -> Value {
        serde_json::from_slice(&tokenize_body(&Bytes::from(chat.to_string()))).unwrap()
    }

    #[test]
    fn reasoning_content_is_renamed_unless_the_message_has_reasoning() {
        let quoted = json!({"content": r#"{"reasoning_content": "a"}"#});
        let chat = json!({"messages": [
            {"reasoning_content": "a", "content": "b"},
            {"reasoning_content": "a", "reasoning": null},
            {"reasoning_content": "a", "reasoning": "b"},
            {"reasoning_content": null},
            quoted,
            7,
        ]});
        let expected = json!({"messages": [
            {"reasoning": "a", "content": "b"},
            {"reasoning": "a"},
            {"reasoning": "b"},
            {"reasoning_content": null},
            quoted,
            7,
        ]});
        assert_eq!(rewritten(&chat), expected);
    }

    #[test]
    fn values_that_a_template_prints_keep_their_text() {
        let odd = r#"[{"z":1e3,"reasoning_content":1.50,"a":"\u00e9"}]"#;
        let chat = |field: &str| {
            format!(r#"{{"messages":[{{"{field}":"a","tool_calls":{odd}}}],"tools":{odd}}}"#)
        };
        let body = tokenize_body(&Bytes::from(chat("reasoning_content")));
        assert_eq!(body, Bytes::from(chat("reasoning")));
    }

    #[test]
    fn documents_and_effort_become_template_variables() {
        for (chat, expected) in [
            (
                json!({"documents": [{"text": "a"}]}),
                json!({"documents": [{"text": "a"}]}),
            ),
            (
                json!({"reasoning_effort": "none"}),
                json!({"reasoning_effort": "none", "enable_thinking": false}),
            ),
            (
                json!({"reasoning_effort": "low", "chat_template_kwargs": {"a": 1}}),
                json!({"reasoning_effort": "low", "enable_thinking": true, "a": 1}),
            ),
            (
                json!({"reasoning_effort": "low", "chat_template_kwargs": {"enable_thinking": false}}),
                json!({"reasoning_effort": "low", "enable_thinking": false}),
            ),
            (json!({"reasoning_effort": null}), Value::Null),
        ] {
            assert_eq!(rewritten(&chat)[TEMPLATE_VARIABLES], expected, "{chat}");
        }
    }
}
