//! Message formats of the three APIs that share their paths: Mooncake's, Dynamo's and
//! kv-conductor's. The format of a call follows from the configuration, its content type, and the
//! name of its model field.

use axum::Json;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize, Serializer};

use super::refusal::Refusal;
use crate::api::{Api, CallName};
use crate::config::Dialects;

const MSGPACK: &str = "application/msgpack";

/// How a query specifies its prompt.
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
    /// JSON of Mooncake's conductor.
    Mooncake,
    /// MessagePack of Mooncake's conductor.
    MooncakeMsgPack,
    /// JSON of kv-conductor.
    KvConductor,
    /// MessagePack of kv-conductor.
    KvConductorMsgPack,
    /// JSON of Dynamo's indexer.
    Dynamo,
}

/// An error body in Mooncake's format. The other dialects use only `error`.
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
    // Requests without a body have no content type, so fall back to the `Accept` header.
    let media_type = headers
        .get(header::CONTENT_TYPE)
        .or_else(|| headers.get(header::ACCEPT));
    let text = media_type.map(HeaderValue::as_bytes).unwrap_or_default();
    text.starts_with(MSGPACK.as_bytes()) || text.starts_with(b"application/x-msgpack")
}

impl WireFormat {
    /// Returns the format that follows from the request's headers.
    pub(super) fn from_headers(api: &Api, headers: &HeaderMap) -> Self {
        let served = api.dialects().served;
        match is_msgpack(headers) {
            true if served.mooncake => Self::MooncakeMsgPack,
            false if served.mooncake => Self::Mooncake,
            true if served.kv_conductor => Self::KvConductorMsgPack,
            false if served.kv_conductor => Self::KvConductor,
            _ => Self::Dynamo,
        }
    }

    /// Refines the format from the body: a `model_name` field identifies a Dynamo request.
    pub(super) fn refined_by_body(self, body: &[u8], served: Dialects) -> Self {
        #[derive(Deserialize)]
        struct DynamoMarker {
            model_name: Option<IgnoredAny>,
        }
        let is_ambiguous = served.dynamo && self == Self::Mooncake;
        let has_marker =
            || serde_json::from_slice(body).is_ok_and(|it: DynamoMarker| it.model_name.is_some());
        // Parse only objects: serde would copy a body that is a single string into its error.
        let is_object = body.trim_ascii_start().starts_with(b"{");
        if is_ambiguous && is_object && has_marker() {
            Self::Dynamo
        } else {
            self
        }
    }

    pub(super) fn is_mooncake(self) -> bool {
        matches!(self, Self::Mooncake | Self::MooncakeMsgPack)
    }

    pub(super) fn is_msgpack(self) -> bool {
        matches!(self, Self::MooncakeMsgPack | Self::KvConductorMsgPack)
    }

    /// Checks the content type. Only Mooncake's format restricts it, and also accepts the form
    /// content type that `curl -d` sends.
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
        if self != Self::Mooncake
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
        if !self.is_msgpack() {
            return (status, headers, Json(body)).into_response();
        }
        match rmp_serde::to_vec_named(body) {
            Ok(bytes) => {
                (status, headers, [(header::CONTENT_TYPE, MSGPACK)], bytes).into_response()
            }
            // Serializing plain structs cannot fail.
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
        let is_mooncake = self.is_mooncake();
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
            reason: Some(reason).filter(|_| is_mooncake),
            field: field.filter(|_| is_mooncake),
            index: index.filter(|_| is_mooncake),
        };
        self.answer(
            status,
            headers.map_or_else(HeaderMap::new, |headers| *headers),
            &body,
        )
    }

    /// Marks the response of a Dynamo call with the call's name for metrics, because Mooncake's API
    /// has the same paths.
    pub(super) fn with_call_name(self, mut response: Response, name: &'static str) -> Response {
        if self == Self::Dynamo {
            response.extensions_mut().insert(CallName(name));
        }
        response
    }
}

/// Serializes pairs as a map, without building one.
#[derive(Debug, Clone)]
pub(super) struct MapOf<Pairs>(pub(super) Pairs);

impl<K: Serialize, V: Serialize, Pairs> Serialize for MapOf<Pairs>
where
    Pairs: Iterator<Item = (K, V)> + Clone,
{
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.clone())
    }
}

/// A rank's number as the key of a map. It is a string also in MessagePack, which allows numbers.
#[derive(Debug)]
pub(super) struct RankKey(pub(super) u32);

impl Serialize for RankKey {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}
