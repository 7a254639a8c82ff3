//! Judges the statuses and names in an engine's answers.

use http::StatusCode;
use kvindex_core::limits::MAX_NAME_BYTES;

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
