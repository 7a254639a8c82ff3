//! Judges the statuses and names in an engine's answers.

use http::StatusCode;
use kvindex_core::limits::MAX_NAME_BYTES;
use serde_json::Value;

/// A longer error is not about the context length, and is not parsed.
const MAX_LENGTH_ERROR_BYTES: usize = 4096;

/// Returns true if a worker's definition and a query may contain this text.
pub(crate) fn is_name(text: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&text.len()) && !text.contains(char::is_control)
}

pub(crate) fn is_passing_failure(status: StatusCode) -> bool {
    status == StatusCode::TOO_MANY_REQUESTS
        || status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED
}

/// An unknown model has status 404 too, but with an error in the format of the API. vLLM answers 403 on a route that
/// needs a flag, and names the flag.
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
/// Only the start of the message counts, because other errors quote the client's request.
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
