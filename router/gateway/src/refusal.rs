//! The error responses that the gateway sends by itself.

use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use kvindex_engines::{Api, UnknownModel};
use kvindex_resilience::{Failure, Overloaded};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;

/// Maximum size of a request's body: a million tokens of text and some images.
pub(crate) const MAX_BODY: usize = 64 << 20;
/// Maximum number of models that a refusal names.
const MAX_NAMED_MODELS: usize = 32;

/// An error response for the client. Its text names no engine.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Refusal {
    pub(crate) reason: RefusalReason,
    message: String,
    /// Delay after which a retry may succeed; zero if unknown.
    retry_after: Duration,
    /// The API whose error format to use; `None` for OpenAI's.
    api: Option<Api>,
}

/// The reason why the gateway refuses a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[cfg_attr(test, derive(strum::VariantNames))]
#[strum(serialize_all = "snake_case")]
pub(crate) enum RefusalReason {
    InvalidBody,
    UnknownModel,
    OtherRoute,
    /// The request comes from a web page whose origin is not allowed.
    OtherOrigin,
    /// The engines require API keys but do not check them on this route, and no engine has accepted
    /// the request's key.
    UnverifiedKey,
    SlowClient,
    BodyTooLarge,
    CompressedBody,
    /// The request has a negative priority (is *sheddable*), and would have to wait long.
    Saturated,
    /// No engine had enough free cache capacity for the conversation within the queue timeout.
    NotAdmitted,
    MemoryFull,
    HeadersTooLarge,
    GatewayMessage,
    GatewayMode,
    Upgrade,
    NoEndpoints,
    EmptySubset,
    EngineFailed,
    Idle,
}

impl RefusalReason {
    /// Returns one word for logs, headers and metrics.
    pub(crate) fn name(self) -> &'static str {
        self.into()
    }

    /// Returns true if the request would be refused whatever the state of the gateway and its
    /// engines.
    pub(crate) fn is_fault_of_request(self) -> bool {
        let status = self.status();
        status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS
    }

    fn status(self) -> StatusCode {
        match self {
            Self::InvalidBody => StatusCode::BAD_REQUEST,
            Self::UnknownModel | Self::OtherRoute => StatusCode::NOT_FOUND,
            Self::OtherOrigin => StatusCode::FORBIDDEN,
            Self::UnverifiedKey => StatusCode::UNAUTHORIZED,
            Self::SlowClient => StatusCode::REQUEST_TIMEOUT,
            Self::BodyTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::CompressedBody => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Self::Saturated | Self::NotAdmitted | Self::MemoryFull => StatusCode::TOO_MANY_REQUESTS,
            Self::HeadersTooLarge => StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            Self::GatewayMessage | Self::GatewayMode => StatusCode::INTERNAL_SERVER_ERROR,
            Self::Upgrade => StatusCode::NOT_IMPLEMENTED,
            Self::NoEndpoints | Self::EmptySubset | Self::EngineFailed => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::Idle => StatusCode::GATEWAY_TIMEOUT,
        }
    }
}

impl Refusal {
    pub(crate) fn new(reason: RefusalReason, message: impl Into<String>) -> Self {
        Self {
            reason,
            message: message.into(),
            retry_after: Duration::ZERO,
            api: None,
        }
    }

    pub(crate) fn with_retry_after(self, retry_after: Duration) -> Self {
        Self {
            retry_after,
            ..self
        }
    }

    pub(crate) fn body_too_large() -> Self {
        let message = format!("the body exceeds the limit of {MAX_BODY} bytes");
        Self::new(RefusalReason::BodyTooLarge, message)
    }

    pub(crate) fn no_endpoints(message: impl Into<String>) -> Self {
        Self::new(RefusalReason::NoEndpoints, message)
    }

    /// Returns the refusal of a request that names none of several `models`.
    pub(crate) fn model_required(models: &BTreeSet<&String>) -> Self {
        let names = models.iter().take(MAX_NAMED_MODELS);
        let names: Vec<_> = names.map(|name| name.as_str()).collect();
        let message = format!(
            "model: is required, because several models are served: {}; GET /v1/models lists all names",
            names.join(", ")
        );
        Self::new(RefusalReason::InvalidBody, message)
    }

    /// Returns the error for a response that has begun, and cannot be completed.
    pub(crate) fn incomplete_answer(cause: Failure) -> Self {
        let what = match cause {
            Failure::Left => "the engine stopped generating",
            _ => "the connection to the engine broke",
        };
        let message = format!("{what} before the answer was complete; send the request again");
        Self::new(RefusalReason::EngineFailed, message)
    }

    pub(crate) fn nothing_decodes() -> Self {
        Self::no_endpoints("none of the engines for this request can decode")
    }

    /// Returns the refusal of a sheddable request.
    pub(crate) fn saturated(retry_after: Duration, api: Option<Api>) -> Self {
        let message = "all engines are busy, and this request has a low priority; retry later";
        Self {
            retry_after,
            api,
            ..Self::new(RefusalReason::Saturated, message)
        }
    }

    pub(crate) fn not_admitted(retry_after: Duration, api: Option<Api>) -> Self {
        let message = "the engines had no free capacity for this request, and it could not wait longer (see --queue-timeout); send it again, and a held conversation keeps its queue position";
        Self {
            retry_after,
            api,
            ..Self::new(RefusalReason::NotAdmitted, message)
        }
    }

    pub(crate) fn status(&self) -> u16 {
        self.reason.status().as_u16()
    }

    /// Returns the value of `retry-after` in seconds, if a later attempt may succeed.
    pub(crate) fn retry_after_seconds(&self) -> Option<u64> {
        let seconds = self.retry_after.as_secs_f64().ceil() as u64;
        matches!(self.status(), 429 | 503).then_some(seconds.max(1))
    }

    /// Returns the body, in the format of OpenAI or of Anthropic.
    pub(crate) fn body(&self) -> Value {
        let kind = match self.status() {
            429 => "rate_limit_error",
            ..500 => "invalid_request_error",
            _ => "server_error",
        };
        if self.api == Some(Api::Messages) {
            return json!({"type": "error", "error": {"type": kind, "message": self.message}});
        }
        json!({"error": {"message": self.message, "type": kind, "code": self.status()}})
    }
}

impl From<Overloaded> for Refusal {
    fn from(_: Overloaded) -> Self {
        let message = "the gateway's memory for requests (--memory-budget) is too full for this request; retry later";
        Self::new(RefusalReason::MemoryFull, message)
    }
}

impl From<UnknownModel> for Refusal {
    fn from(error: UnknownModel) -> Self {
        Self::new(RefusalReason::UnknownModel, error.to_string())
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let mut response = (self.reason.status(), Json(self.body())).into_response();
        if let Some(seconds) = self.retry_after_seconds() {
            response
                .headers_mut()
                .insert(header::RETRY_AFTER, seconds.into());
        }
        if self.reason == RefusalReason::MemoryFull {
            // Close the connection to free its memory for the next client. hyper removes this
            // header in HTTP/2.
            let close = HeaderValue::from_static("close");
            response.headers_mut().insert(header::CONNECTION, close);
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use strum::VariantNames;

    /// Dashboards and clients match these names, so renaming a variant is a visible change.
    #[test]
    fn reason_names_are_stable() {
        let expected = "invalid_body unknown_model other_route other_origin unverified_key \
            slow_client body_too_large compressed_body saturated not_admitted memory_full \
            headers_too_large gateway_message gateway_mode upgrade no_endpoints empty_subset \
            engine_failed idle";
        assert_eq!(RefusalReason::VARIANTS.join(" "), expected);
    }
}
