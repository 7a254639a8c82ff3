//! JSON request bodies, limited in size. Errors name the invalid field.

use axum::RequestExt;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{Path, Query, Request};
use axum::http::Uri;
use bytes::BytesMut;
use kvindex_engines::{RequestBody, token_lists};
use kvindex_proto::v1;
use serde::de::DeserializeOwned;
use tokio_stream::StreamExt;

use super::Api;
use super::arrived::Arrived;
use super::call::CallSpec;
use super::cost::SLOW_BYTE_WORK;
use super::error::{ApiError, ApiErrorKind};
use super::long_strings::{MAX_STRING_BYTES, ShortStrings};
use super::message_limits::{check_json, limit_name, small_body_limit};
use crate::access::{Caller, LONG_WORK};
use crate::config::ApiLimits;

/// Name of the general size limit, for error messages.
const MAX_BODY_KEY: &str = "limits.max_body";

/// A body's buffer grows to its announced length at once, but to at most this multiple of the
/// received bytes, so that a header alone reserves no memory.
const MAX_GROWTH: usize = 16;

/// The part of an HTTP request that carries the message. Sources are types rather than values, so
/// that each message is compiled with only the decoder that it needs.
pub(super) trait MessageSource<T> {
    fn read(
        api: &Api,
        spec: CallSpec,
        request: Request,
    ) -> impl Future<Output = Result<T, ApiError>> + Send;
}

/// The JSON body of a POST without prompts or events. The content type is ignored, because
/// `curl -d` labels its body as form data.
pub(super) struct JsonBody;

impl<T: DeserializeOwned + Send + 'static> MessageSource<T> for JsonBody {
    async fn read(api: &Api, _: CallSpec, request: Request) -> Result<T, ApiError> {
        let bytes = read_small_body(api, request.into_body()).await?;
        parse_bounded(&bytes, &api.limits)
    }
}

/// The JSON body of a POST with prompts or events.
pub(super) struct LargeJsonBody;

impl<T: TokenLists + DeserializeOwned + Send + 'static> MessageSource<T> for LargeJsonBody {
    async fn read(api: &Api, spec: CallSpec, request: Request) -> Result<T, ApiError> {
        let parse_large = |bytes: &Bytes| {
            check_json(bytes, &api.limits)?;
            token_lists::parse_message(bytes, parse, T::token_lists)
        };
        if spec.kind.is_query() {
            read_query_body(api, request, usize::MAX, parse_large).await
        } else {
            parse_large(&read_events(api, request).await?)
        }
    }
}

/// A message with lists of token ids, which [`token_lists::parse_message`] fills.
pub(super) trait TokenLists {
    fn token_lists(&mut self) -> Vec<&mut Vec<u32>>;
}

macro_rules! with_prompt {
    ($($message:ty),*) => {
        $(impl TokenLists for $message {
            fn token_lists(&mut self) -> Vec<&mut Vec<u32>> {
                self.prompt.iter_mut().map(|prompt| &mut prompt.token_ids).collect()
            }
        })*
    };
}
with_prompt!(v1::MatchRequest, v1::ExplainRequest, v1::ScheduleRequest);

impl TokenLists for v1::MatchBatchRequest {
    fn token_lists(&mut self) -> Vec<&mut Vec<u32>> {
        self.requests
            .iter_mut()
            .flat_map(TokenLists::token_lists)
            .collect()
    }
}

impl TokenLists for v1::PublishRequest {
    fn token_lists(&mut self) -> Vec<&mut Vec<u32>> {
        self.events
            .iter_mut()
            .map(|event| &mut event.token_ids)
            .collect()
    }
}

/// The query string of a GET.
pub(super) struct QueryString;

impl<T: DeserializeOwned + Send + 'static> MessageSource<T> for QueryString {
    async fn read(_: &Api, _: CallSpec, request: Request) -> Result<T, ApiError> {
        parse_parameters(request.uri())
    }
}

/// The parameters in the path of a DELETE.
pub(super) struct PathParameters;

impl<T: DeserializeOwned + Send + 'static> MessageSource<T> for PathParameters {
    async fn read(_: &Api, _: CallSpec, mut request: Request) -> Result<T, ApiError> {
        match request.extract_parts().await {
            Ok(Path(message)) => Ok(message),
            Err(error) => Err(ApiError::new(ApiErrorKind::Invalid, error.body_text())),
        }
    }
}

/// Parses the query string of a GET.
pub(super) fn parse_parameters<T: DeserializeOwned>(uri: &Uri) -> Result<T, ApiError> {
    let parsed = Query::try_from_uri(uri).map(|Query(message)| message);
    parsed.map_err(|error| ApiError::new(ApiErrorKind::Invalid, error.body_text()))
}

async fn read_events(api: &Api, request: Request) -> Result<Bytes, ApiError> {
    let caller = request_caller(&request)?;
    let bytes = read(request.into_body(), api.limits.body_bytes, MAX_BODY_KEY).await?;
    caller
        .budget()
        .expect_work(bytes.len() * SLOW_BYTE_WORK)
        .await;
    Ok(bytes)
}

/// Reads and parses the body of a query. Its size is limited to `call_limit` or `limits.max_body`,
/// whichever is smaller. Parsing a long body needs the query's turn, which it keeps for matching.
pub(crate) async fn read_query_body<T, E: From<ApiError>>(
    api: &Api,
    request: Request,
    call_limit: usize,
    parse: impl FnOnce(&Bytes) -> Result<T, E>,
) -> Result<T, E> {
    let max_body = api.limits.body_bytes;
    let reason = if call_limit < max_body {
        "for this call"
    } else {
        MAX_BODY_KEY
    };
    let caller = request_caller(&request)?;
    let arrived = Arrived::for_request(&request);
    let bytes = read(request.into_body(), call_limit.min(max_body), reason).await?;
    let work = bytes.len() * SLOW_BYTE_WORK;
    if work <= LONG_WORK {
        return parse(&bytes);
    }
    let turn = api.query_turn(&caller, work, arrived).await?;
    let message = parse(&bytes)?;
    caller.budget().keep_turn(turn);
    Ok(message)
}

/// Returns the caller, which the authentication middleware adds to every request.
fn request_caller(request: &Request) -> Result<Caller, ApiError> {
    let caller = request.extensions().get().cloned();
    caller.ok_or_else(|| {
        ApiError::new(
            ApiErrorKind::Unauthenticated,
            "request was not authenticated",
        )
    })
}

/// Reads the body of a call without prompts or events.
pub(crate) async fn read_small_body(api: &Api, body: Body) -> Result<Bytes, ApiError> {
    let limit = small_body_limit(&api.limits);
    read(body, limit, limit_name(limit)).await
}

/// Reads a body of up to `limit` bytes; `reason` names the limit in the error. Up to twice as many
/// bytes are read and dropped, so that a client slightly above the limit receives the error instead
/// of a broken connection.
async fn read(body: Body, limit: usize, reason: &str) -> Result<Bytes, ApiError> {
    let announced = body
        .size_hint()
        .exact()
        .map(|length| limit.min(length as usize));
    let mut chunks = body.into_data_stream();
    let mut bytes = BytesMut::new();
    let mut received = 0usize;
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk?;
        received = received.saturating_add(chunk.len());
        if received <= limit {
            if let Some(announced) = announced
                && received > bytes.capacity()
            {
                // Doubling the buffer would take up to twice the memory that the caller is charged.
                bytes = with_capacity(&bytes, announced.min(received * MAX_GROWTH));
            }
            bytes.extend_from_slice(&chunk);
        } else if received > limit.saturating_mul(2) {
            break;
        }
    }
    if received > limit {
        let message = format!("the body exceeds the limit of {limit} bytes ({reason})");
        return Err(ApiError::new(ApiErrorKind::TooLarge, message));
    }
    Ok(bytes.freeze())
}

fn with_capacity(bytes: &[u8], capacity: usize) -> BytesMut {
    let mut larger = BytesMut::with_capacity(capacity);
    larger.extend_from_slice(bytes);
    larger
}

/// Checks a JSON message against the limits, then parses it.
fn parse_bounded<T: DeserializeOwned>(bytes: &[u8], limits: &ApiLimits) -> Result<T, ApiError> {
    check_json(bytes, limits)?;
    parse(bytes)
}

/// Parses the message of `Tokenize`, whose `request` may be an object as well as a string.
///
/// The object is kept as text, because parsing it could reorder its keys or round its numbers, and
/// so change the prompt.
pub(super) fn parse_tokenize(
    bytes: &Bytes,
    limits: &ApiLimits,
) -> Result<v1::TokenizeRequest, ApiError> {
    let mut fields = RequestBody::parse(bytes)
        .map_err(|error| ApiError::new(ApiErrorKind::Invalid, error.to_string()))?;
    let request = match fields.raw("request") {
        Some(json) if json.starts_with(b"{") => String::from_utf8_lossy(json).into_owned(),
        _ => return parse_bounded(bytes, limits),
    };
    fields.set("request", r#""""#.to_owned());
    let mut message: v1::TokenizeRequest = parse_bounded(&fields.to_bytes(), limits)?;
    message.request = request;
    Ok(message)
}

/// Parses a JSON message.
pub(crate) fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ApiError> {
    // Require an object, because serde would also deserialize a struct from an array of its field
    // values.
    if bytes.trim_ascii_start().first() != Some(&b'{') {
        return Err(ApiError::new(
            ApiErrorKind::Invalid,
            "the body must be a JSON object",
        ));
    }
    if bytes.len() > MAX_STRING_BYTES {
        decode::<ShortStrings>(bytes)?;
    }
    decode(bytes)
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ApiError> {
    // Tracking the field's path makes parsing about 50% slower, so it is done only after an error.
    serde_json::from_slice(bytes).or_else(|_| parse_with_path(bytes))
}

/// Parses a JSON message while tracking the field path, so that errors name the field. Slower than
/// plain parsing.
fn parse_with_path<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ApiError> {
    let mut json = serde_json::Deserializer::from_slice(bytes);
    let value = serde_path_to_error::deserialize(&mut json).map_err(|error| {
        let path = error.path().to_string();
        match path.as_str() {
            "." => ApiError::new(ApiErrorKind::Invalid, error.inner().to_string()),
            _ => ApiError::invalid(path, error.inner().to_string()),
        }
    })?;
    json.end()
        .map_err(|error| ApiError::new(ApiErrorKind::Invalid, error.to_string()))?;
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvindex_proto::v1::MatchRequest;

    fn invalid_field(json: &str) -> String {
        parse::<MatchRequest>(json.as_bytes())
            .unwrap_err()
            .to_message()
            .field
    }

    #[test]
    fn errors_name_the_field() {
        assert_eq!(
            invalid_field(r#"{"prompt":{"model":"m","token_ids":[1,-1]}}"#),
            "prompt.token_ids[1]"
        );
        assert_eq!(
            invalid_field(r#"{"prompt":{"model":"m","token_ids":[4294967296]}}"#),
            "prompt.token_ids[0]"
        );
        assert_eq!(
            invalid_field(r#"{"prompt":{"model":"m","tokens":[1]}}"#),
            "prompt.tokens"
        );
        assert_eq!(
            invalid_field(r#"{"prompt":{"token_ids_le":"%%"}}"#),
            "prompt.token_ids_le"
        );
        assert_eq!(invalid_field(r#"{"promt":{}}"#), "promt");
    }

    #[test]
    fn only_prompts_may_be_long_strings() {
        let long = "A".repeat(MAX_STRING_BYTES + 4);
        let with = |field| {
            parse::<MatchRequest>(format!(r#"{{"prompt":{{"{field}":"{long}"}}}}"#).as_bytes())
        };
        with("token_ids_le").unwrap();
        for field in ["token_ids", "block_size", "items"] {
            let error = with(field).unwrap_err().to_message();
            assert!(
                error.field == format!("prompt.{field}") && error.message.contains("the limit"),
                "{error:?}"
            );
        }
    }

    #[test]
    fn broken_json_is_refused() {
        for json in ["", "{", "[]", "{} x"] {
            assert!(parse::<MatchRequest>(json.as_bytes()).is_err(), "{json}");
        }
    }
}
