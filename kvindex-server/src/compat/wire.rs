//! Message formats of Mooncake's and Dynamo's APIs. The format of a call follows from its content type, the name of its
//! model field and, if these are ambiguous, the configuration.

use axum::Json;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::refusal::Refusal;
use crate::api::{Api, CallName};
use crate::config::{Dialects, MooncakeJson};

const MSGPACK: &str = "application/msgpack";

/// How a query gives its prompt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueryBy {
    /// As token ids, at `/query`.
    Tokens,
    /// As hashes of its blocks, at `/query_by_hash`.
    Hashes,
}

/// Message format of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WireFormat {
    /// JSON as in Mooncake's documents.
    Rfc,
    /// JSON of Mooncake's conductor.
    Conductor,
    /// MessagePack of Mooncake's conductor.
    MsgPack,
    /// JSON of Dynamo's indexer.
    Dynamo,
}

/// An error in the conductor's format. Mooncake's documents and Dynamo only have the first field.
#[derive(Debug, Serialize)]
struct DialectErrorBody {
    error: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    field: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    index: Option<usize>,
}

fn is_msgpack(headers: &HeaderMap) -> bool {
    // Requests without a body have no content type, but may state the wanted one.
    let media_type = headers
        .get(header::CONTENT_TYPE)
        .or_else(|| headers.get(header::ACCEPT));
    media_type.is_some_and(|value| value.as_bytes().starts_with(MSGPACK.as_bytes()))
}

impl WireFormat {
    /// Returns the format that follows from the request's headers.
    pub(super) fn of(api: &Api, headers: &HeaderMap) -> Self {
        match api.dialects().served.mooncake {
            None => Self::Dynamo,
            Some(_) if is_msgpack(headers) => Self::MsgPack,
            Some(MooncakeJson::Rfc) => Self::Rfc,
            Some(MooncakeJson::Conductor) => Self::Conductor,
        }
    }

    /// Returns the format after reading the body, which shows whether it is Dynamo's.
    pub(super) fn refined_by_body(self, body: &[u8], served: Dialects) -> Self {
        #[derive(Deserialize)]
        struct DynamoMarker {
            model_name: Option<IgnoredAny>,
        }
        let is_ambiguous = served.dynamo && matches!(self, Self::Rfc | Self::Conductor);
        let has_marker =
            || serde_json::from_slice(body).is_ok_and(|it: DynamoMarker| it.model_name.is_some());
        // serde would copy a body that is one string into its error.
        let is_object = body.trim_ascii_start().starts_with(b"{");
        if is_ambiguous && is_object && has_marker() {
            Self::Dynamo
        } else {
            self
        }
    }

    pub(super) fn is_conductor(self) -> bool {
        matches!(self, Self::Conductor | Self::MsgPack)
    }

    /// Returns Mooncake's JSON format for lists.
    pub(super) fn mooncake_json(self) -> MooncakeJson {
        if self == Self::Rfc {
            MooncakeJson::Rfc
        } else {
            MooncakeJson::Conductor
        }
    }

    /// Checks the content type. Only the conductor's format restricts it, and accepts that of forms as well, which
    /// `curl -d` sends.
    pub(super) fn check_content_type(self, headers: &HeaderMap) -> Result<(), Refusal> {
        let value = headers
            .get(header::CONTENT_TYPE)
            .map(HeaderValue::as_bytes)
            .unwrap_or_default();
        let known: [&[u8]; 3] = [
            b"application/json",
            MSGPACK.as_bytes(),
            b"application/x-www-form-urlencoded",
        ];
        if self != Self::Conductor
            || value.is_empty()
            || known.iter().any(|known| value.starts_with(known))
        {
            return Ok(());
        }
        let message = "the content type must be application/msgpack or application/json";
        Err(Refusal::new(
            StatusCode::BAD_REQUEST,
            "unsupported_content_type",
            message,
        ))
    }

    /// Creates a response in this format.
    pub(super) fn answer(
        self,
        status: StatusCode,
        headers: HeaderMap,
        body: &impl Serialize,
    ) -> Response {
        if self != Self::MsgPack {
            return (status, headers, Json(body)).into_response();
        }
        match rmp_serde::to_vec_named(body) {
            Ok(bytes) => {
                (status, headers, [(header::CONTENT_TYPE, MSGPACK)], bytes).into_response()
            }
            // Plain structs cannot fail.
            Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
        }
    }

    /// Creates an error response in this format.
    pub(super) fn error_response(self, refusal: Refusal) -> Response {
        let Refusal {
            status,
            message,
            reason,
            field,
            index,
            headers,
        } = refusal;
        let is_conductor = self.is_conductor();
        // Dynamo's web framework returns 422 for invalid fields and 400 for malformed bodies.
        let is_field = matches!(
            reason,
            "missing" | "invalid_type" | "not_array" | "out_of_range"
        );
        let status = match status {
            StatusCode::BAD_REQUEST if self == Self::Dynamo && is_field => {
                StatusCode::UNPROCESSABLE_ENTITY
            }
            status => status,
        };
        let body = DialectErrorBody {
            error: message,
            reason: Some(reason).filter(|_| is_conductor),
            field: field.filter(|_| is_conductor),
            index: index.filter(|_| is_conductor),
        };
        self.answer(
            status,
            headers.map_or_else(HeaderMap::new, |headers| *headers),
            &body,
        )
    }

    /// Marks the response of a Dynamo call with the call's name for metrics, because its path is ambiguous.
    pub(super) fn with_call_name(self, mut response: Response, name: &'static str) -> Response {
        if self == Self::Dynamo {
            response.extensions_mut().insert(CallName(name));
        }
        response
    }
}
