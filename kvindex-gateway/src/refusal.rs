//! The error responses that the gateway sends by itself.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use crate::budget::LeaseEnd;

/// Maximum size of a request's body: a million tokens of text and some images.
pub(crate) const MAX_BODY: usize = 64 << 20;

/// An error response for the client. Its text names no engine.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Refusal {
    pub(crate) status: u16,
    /// One word, for a header and a metric.
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

impl Refusal {
    pub(crate) fn new(status: u16, reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            status,
            reason,
            message: message.into(),
        }
    }

    pub(crate) fn body_too_large() -> Self {
        Self::new(
            413,
            "body_too_large",
            format!("the body exceeds the limit of {MAX_BODY} bytes"),
        )
    }

    pub(crate) fn no_endpoints(message: impl Into<String>) -> Self {
        Self::new(503, "no_endpoints", message)
    }

    /// Returns the body, in OpenAI's format.
    pub(crate) fn body(&self) -> Value {
        let kind = if self.status < 500 {
            "invalid_request_error"
        } else {
            "server_error"
        };
        json!({"error": {"message": self.message, "type": kind, "code": self.status}})
    }
}

impl From<LeaseEnd> for Refusal {
    fn from(end: LeaseEnd) -> Self {
        Self::new(end.status(), end.reason(), end.message())
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        (status, Json(self.body())).into_response()
    }
}
