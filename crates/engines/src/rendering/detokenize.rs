//! Calls an engine to convert token ids back to text, for `kvindex explain`.
//!
//! Both engines have `POST /detokenize`. vLLM answers in `prompt`, and SGLang in `text`. Sources:
//! vLLM's `entrypoints/serve/tokenize`, and SGLang's `serving_tokenize.py`.

use serde::Deserialize;
use serde_json::json;

use crate::client::EngineCall;
use crate::client::answers::is_missing_route;
use crate::large_work;
use crate::probing::reader::{AskedEngine, EngineReader, on_reader_thread};

/// Maximum size of a response: twice the largest request that kvindex has an engine tokenize, to
/// allow for the chat template's text and for JSON escapes.
const MAX_RESPONSE_BYTES: usize = 2 * crate::MAX_RENDERED_BYTES;

/// The error returned when detokenization fails. It never quotes the response, because the address
/// may belong to another service.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)] // the error texts are the documentation
pub enum DetokenizeError {
    #[error("the engine does not serve /detokenize")]
    NoRoute,
    #[error("the engine answered /detokenize with status {0}")]
    Rejected(u16),
    #[error("/detokenize failed: {0}")]
    Failed(String),
}

/// Returns the text of token ids, with their special tokens. `reader` calls the engine, and counts
/// the response against its CPU budget. This function has no time limit.
///
/// # Errors
/// If the engine lacks the route, refuses the ids, or fails.
pub async fn detokenize(
    token_ids: &[u32],
    reader: &EngineReader,
    engine: &AskedEngine,
) -> Result<String, DetokenizeError> {
    // Omit `model`, so that vLLM and SGLang use the model that they serve. Set
    // `skip_special_tokens` for SGLang, which unlike vLLM skips them by default.
    let encode = || json!({"tokens": token_ids, "skip_special_tokens": false}).to_string();
    let body = large_work::run(size_of_val(token_ids), encode).await;
    let call = EngineCall::post("/detokenize", body).with_headers(engine.headers.clone());
    let calls = reader.calls_to(engine.clone());
    on_reader_thread(async move {
        let response = calls.json_up_to(call, MAX_RESPONSE_BYTES).await;
        let (status, body) =
            response.map_err(|error| DetokenizeError::Failed(error.to_string()))?;
        if is_missing_route(status, &body) {
            return Err(DetokenizeError::NoRoute);
        }
        if !status.is_success() {
            return Err(DetokenizeError::Rejected(status.as_u16()));
        }
        let text = large_work::run(body.len(), || read_text(&body)).await;
        text.ok_or_else(|| DetokenizeError::Failed("the response has no text".into()))
    })
    .await
}

fn read_text(response: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct Detokenized {
        #[serde(alias = "prompt")]
        text: String,
    }
    let detokenized: Detokenized = serde_json::from_slice(response).ok()?;
    Some(detokenized.text)
}
