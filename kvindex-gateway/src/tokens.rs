//! Converts a request's prompt to token ids. Completion requests may already contain ids; for all others an engine is
//! called (`POST /tokenize`, vLLM's), which applies the model's own chat template. A router with its own tokenizer
//! saves that round trip.

use axum::http::HeaderMap;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};
use std::time::Duration;

use crate::fleet::Backend;
use crate::forward::Forwarder;

/// Timeout for one engine, and number of engines tried. After that, the request is routed without token ids.
const TOKENIZE_TIMEOUT: Duration = Duration::from_millis(150);
const MAX_ATTEMPTS: usize = 2;

/// Maximum size of a response: a million token ids.
const MAX_BYTES: usize = 16 << 20;

/// Request fields that affect the prompt's tokens.
const FORWARDED_FIELDS: [&str; 9] = [
    "prompt",
    "messages",
    "tools",
    "chat_template",
    "chat_template_kwargs",
    "add_generation_prompt",
    "continue_final_message",
    "add_special_tokens",
    "mm_processor_kwargs",
];

#[derive(Debug, Deserialize)]
struct Tokenized {
    tokens: Vec<u32>,
}

/// Returns the token ids of a request's prompt, or `None` if they cannot be determined in time.
pub(crate) async fn tokens_of(forward: &Forwarder, engines: &[Backend], request: &Value) -> Option<Vec<u32>> {
    // Images are part of the engine's block hashes, but `/tokenize` does not return them.
    if request.get("messages").and_then(Value::as_array).is_some_and(|messages| !messages.iter().all(is_text))
    {
        return None;
    }
    if let Some(ids) = request.get("prompt").and_then(Value::as_array) {
        return ids.iter().map(|id| u32::try_from(id.as_u64()?).ok()).collect();
    }
    let mut payload = json!({ "model": request.get("model")? });
    for field in FORWARDED_FIELDS {
        if let (Some(value), Some(fields)) = (request.get(field), payload.as_object_mut()) {
            fields.insert(field.to_owned(), value.clone());
        }
    }
    let body = Bytes::from(payload.to_string());
    for engine in engines.iter().take(MAX_ATTEMPTS) {
        let call = async {
            let answer =
                forward.send(engine, "/tokenize", &HeaderMap::new(), body.clone(), None).await.ok()?;
            // No retry after an error status: another engine would return the same.
            let is_success = answer.status().is_success();
            let bytes = axum::body::to_bytes(answer.into_body(), MAX_BYTES).await.ok()?;
            Some(if is_success { serde_json::from_slice::<Tokenized>(&bytes).ok() } else { None })
        };
        match tokio::time::timeout(TOKENIZE_TIMEOUT, call).await {
            Ok(Some(tokenized)) => return Some(tokenized?.tokens),
            // Exclude the engine, or every request would try it first.
            Ok(None) | Err(_) => engine.exclude(),
        }
    }
    None
}

fn is_text(message: &Value) -> bool {
    let is_text_part = |part: &Value| part.get("type").and_then(Value::as_str) == Some("text");
    message.get("content").and_then(Value::as_array).is_none_or(|parts| parts.iter().all(is_text_part))
}
