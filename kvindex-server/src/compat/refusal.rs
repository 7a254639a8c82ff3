//! Errors of calls to dialects (the APIs of other indexers). Each dialect converts them to its own
//! error body.

use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;

use crate::api::{ApiError, shortened};

/// A rejected call.
#[derive(Debug)]
pub(super) struct Refusal {
    pub(super) status: StatusCode,
    pub(super) message: String,
    /// Reason code of Mooncake's conductor.
    pub(super) reason: &'static str,
    pub(super) field: Option<String>,
    /// Index of the invalid value, if the field is a list.
    pub(super) index: Option<usize>,
    /// Further response headers, such as `retry-after`. Boxed to keep `Result`s small.
    pub(super) headers: Option<Box<HeaderMap>>,
}

impl Refusal {
    pub(super) fn new(
        status: StatusCode,
        reason: &'static str,
        message: impl Into<String>,
    ) -> Self {
        let message = shortened(message.into());
        Self {
            status,
            message,
            reason,
            field: None,
            index: None,
            headers: None,
        }
    }

    /// Creates an error about a field. The message starts with the field's name.
    pub(super) fn for_field(field: &str, reason: &'static str, message: impl AsRef<str>) -> Self {
        let message = format!("{field}: {}", message.as_ref());
        Self {
            field: Some(shortened(field.into())),
            ..Self::new(StatusCode::BAD_REQUEST, reason, message)
        }
    }

    pub(super) fn missing(field: &str) -> Self {
        Self::for_field(field, "missing", "is required")
    }

    pub(super) fn unknown_field(field: &str) -> Self {
        Self::for_field(field, "unknown_field", "is no field of this call")
    }

    pub(super) fn at(mut self, index: usize) -> Self {
        self.index = Some(index);
        self
    }
}

impl From<ApiError> for Refusal {
    fn from(error: ApiError) -> Self {
        let body = error.to_message();
        // Status and headers are those of the native answer.
        let native = error.into_response();
        // Strip `prompt.` from field names, because dialects have the prompt's fields at the top
        // level.
        let unnest = |text: &str| text.strip_prefix("prompt.").unwrap_or(text).to_owned();
        let mut headers = native.headers().clone();
        headers.remove(axum::http::header::CONTENT_TYPE);
        headers.remove(axum::http::header::CONTENT_LENGTH);
        Self {
            status: native.status(),
            message: unnest(&body.message),
            reason: reason(native.status()),
            field: Some(unnest(&body.field)).filter(|field| !field.is_empty()),
            index: None,
            headers: Some(Box::new(headers)),
        }
    }
}

fn reason(status: StatusCode) -> &'static str {
    match status {
        StatusCode::BAD_REQUEST => "invalid_value",
        StatusCode::CONFLICT => "invalid_registration",
        StatusCode::PAYLOAD_TOO_LARGE => "out_of_range",
        StatusCode::NOT_FOUND => "not_found",
        StatusCode::FORBIDDEN => "permission_denied",
        StatusCode::TOO_MANY_REQUESTS => "resource_exhausted",
        StatusCode::REQUEST_TIMEOUT => "deadline_exceeded",
        StatusCode::SERVICE_UNAVAILABLE => "unavailable",
        _ => "internal",
    }
}
