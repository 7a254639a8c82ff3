//! Converts text to token ids with an engine's `POST /tokenize`, for the command line and the status page. The format is
//! vLLM's: <https://docs.vllm.ai/en/latest/serving/openai_compatible_server.html#tokenizer-api>.

use axum::body::{Body, Bytes};
use axum::http::{Request, header};
use kvindex_proto::v1;
use serde::Deserialize;
use serde_json::{Value, json};
use std::time::Duration;

use super::Api;
use super::error::{ApiError, ApiErrorKind};
use crate::access::{Caller, Resource, Right};
use crate::net::HttpClient;

/// Maximum bytes of a text or chat.
const MAX_INPUT_BYTES: usize = 1 << 20;
/// Maximum bytes of an engine's response: a million token ids.
const MAX_RESPONSE_BYTES: usize = 8 << 20;
/// Time limit for one engine, and number of engines tried. Both attempts fit into a client's default timeout.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_ATTEMPTS: usize = 2;

impl Api {
    pub(super) async fn tokenize(
        &self,
        caller: &Caller,
        request: &v1::TokenizeRequest,
    ) -> Result<v1::TokenizeResponse, ApiError> {
        let tenant = caller.tenant(Right::Read, &request.tenant)?;
        self.take(caller, Resource::TokenizeCalls, 1)?;
        caller.budget().continue_long().await;
        self.charge_tenant(caller, tenant, 1)?;
        let body = Bytes::from(engine_request(request)?.to_string());
        let mut failure = None;
        for address in self.engine_addresses(tenant, &request.model)?.iter().take(MAX_ATTEMPTS) {
            let reason = match tokio::time::timeout(ENGINE_TIMEOUT, call_engine(address, body.clone())).await
            {
                Ok(Ok(token_ids)) => return Ok(v1::TokenizeResponse { token_ids }),
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("no response within {} s", ENGINE_TIMEOUT.as_secs()),
            };
            failure = Some(format!("POST http://{address}/tokenize failed: {reason}"));
        }
        let cause =
            failure.as_deref().unwrap_or("no worker of this model has an HTTP address to tokenize the text");
        // Not `Unavailable`, which would make clients avoid this node.
        Err(ApiError::new(ApiErrorKind::Precondition, format!("{cause}; use token ids instead")))
    }

    /// Returns the addresses of a model's workers, in random order.
    fn engine_addresses(&self, tenant: &str, model: &str) -> Result<Vec<String>, ApiError> {
        if let Some(unknown) = self.node.unknown_model(tenant, model) {
            return Err(ApiError::for_field(ApiErrorKind::NotFound, "model", unknown.to_string()));
        }
        let mut addresses = Vec::new();
        self.node.for_each_worker(|worker| {
            if worker.spec.tenant == tenant && worker.spec.model == model {
                addresses.extend(worker.address());
            }
        });
        fastrand::shuffle(&mut addresses);
        Ok(addresses.iter().map(ToString::to_string).collect())
    }
}

/// Returns the body for the engine. It contains only text: an engine would download images and run templates.
fn engine_request(request: &v1::TokenizeRequest) -> Result<Value, ApiError> {
    let (field, input) = match (request.text.as_str(), request.chat.as_str()) {
        (text, "") if !text.is_empty() => ("text", text),
        ("", chat) if !chat.is_empty() => ("chat", chat),
        _ => return Err(ApiError::new(ApiErrorKind::Invalid, "give either text or chat")),
    };
    if input.len() > MAX_INPUT_BYTES {
        return Err(ApiError::over_limit(field, "bytes", input.len(), MAX_INPUT_BYTES));
    }
    if request.chat.is_empty() {
        return Ok(json!({"model": request.model, "prompt": input}));
    }
    #[derive(Deserialize)]
    struct Chat {
        messages: Vec<Value>,
        tools: Option<Value>,
    }
    let Chat { messages, tools } =
        serde_json::from_str(input).map_err(|error| ApiError::invalid(field, error.to_string()))?;
    let is_text_part = |part: &Value| *part == json!({"type": "text", "text": part["text"].as_str()});
    let is_text = |message: &Value| match &message["content"] {
        Value::Array(parts) => parts.iter().all(is_text_part),
        content => content.is_string() || content.is_null(),
    };
    if !messages.iter().all(is_text) {
        return Err(ApiError::invalid(field, "must contain only text; for images, use token ids with items"));
    }
    Ok(json!({"model": request.model, "messages": messages, "tools": tools}))
}

/// Calls one engine. Errors never contain its response, because the address may belong to another service.
async fn call_engine(address: &str, body: Bytes) -> Result<Vec<u32>, axum::BoxError> {
    #[derive(Deserialize)]
    struct Tokenized {
        tokens: Vec<u32>,
    }
    let request = Request::post(format!("http://{address}/tokenize"))
        .header(header::CONTENT_TYPE, "application/json")
        .body(Body::from(body))?;
    let (status, bytes) = HttpClient::new().send(request, MAX_RESPONSE_BYTES).await?;
    if !status.is_success() {
        return Err(format!("status {status}").into());
    }
    Ok(serde_json::from_slice::<Tokenized>(&bytes).map_err(|_| "the response has no token ids")?.tokens)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_text_reaches_the_engine() {
        let sent = |chat: Value| {
            engine_request(&v1::TokenizeRequest {
                model: "m".into(),
                chat: chat.to_string(),
                ..Default::default()
            })
            .ok()
        };
        let messages = json!([{"content": "a"}, {"content": [{"type": "text", "text": "b"}]}]);
        let chat = json!({"model": "other", "messages": messages, "chat_template": "{{ 1 }}"});
        assert_eq!(sent(chat), Some(json!({"model": "m", "messages": messages, "tools": null})));
        for part in
            [json!({"image_url": "http://a"}), json!({"type": "text", "text": "", "image_url": "http://a"})]
        {
            assert_eq!(sent(json!({"messages": [{"content": [part]}]})), None);
            assert_eq!(sent(json!({"messages": [{"content": part}]})), None);
        }
    }
}
