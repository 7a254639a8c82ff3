//! Classifies the HTTP statuses of an engine's responses, and validates the names that the
//! responses contain.

use http::StatusCode;
use kvindex_core::limits::MAX_NAME_BYTES;
use serde_json::Value;

/// Maximum size of an error body to parse. A longer error is not about the context length.
const MAX_LENGTH_ERROR_BYTES: usize = 4096;

/// Returns true if `text` is a valid name in a worker's definition and in a query.
pub(crate) fn is_name(text: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&text.len()) && !text.contains(char::is_control)
}

pub(crate) fn is_transient_failure(status: StatusCode) -> bool {
    status == StatusCode::TOO_MANY_REQUESTS
        || status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED
}

/// Returns true if a response shows that the engine does not serve the route. An unknown model also
/// returns 404, but with an error in the API's format. On a route that needs a flag, vLLM returns
/// 403 and names the flag.
pub(crate) fn is_missing_route(status: StatusCode, body: &[u8]) -> bool {
    let contains = |text| String::from_utf8_lossy(body).contains(text);
    matches!(
        status,
        StatusCode::METHOD_NOT_ALLOWED | StatusCode::NOT_IMPLEMENTED
    ) || status == StatusCode::NOT_FOUND && !contains(r#""error""#)
        || status == StatusCode::FORBIDDEN && contains("--enable-scale-out")
}

/// Returns the limit in an error such as "This model's maximum context length is 4096 tokens."
/// Source: vLLM 0.36, `renderers/params.py`.
///
/// Only the start of the message is matched, because other errors quote the client's request.
pub(crate) fn exceeded_context_length(status: StatusCode, body: &[u8]) -> Option<u32> {
    if status != StatusCode::BAD_REQUEST || body.len() > MAX_LENGTH_ERROR_BYTES {
        return None;
    }
    let body: Value = serde_json::from_slice(body).ok()?;
    let message = body.get("error").unwrap_or(&body)["message"].as_str()?;
    let (subject, rest) = message.split_once(" maximum context length is ")?;
    if subject.len() > "This model's".len() {
        return None;
    }
    rest.split(' ').next()?.parse().ok()
}
