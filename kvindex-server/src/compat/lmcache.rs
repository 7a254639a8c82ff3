//! API of LMCache's lookup, which returns how many of the given tokens each instance has cached, and on which medium.
//! Errors have the format of FastAPI, as in LMCache.

use axum::body::Bytes;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Extension, Json, Router};
use kvindex_proto::v1;
use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use std::sync::Arc;

use super::fields::{ElementError, FieldSchema, FieldType, List, RequestFields};
use super::fold::instance;
use super::ordered::{OrderedMap, dedup_by_name};
use super::{CallSpec, Route, named};
use crate::access::{Caller, Right};
use crate::api::{Api, ApiError, ApiErrorKind, Arrived, check_json, read_query_body};
use crate::config::ApiLimits;

/// Routes.
pub(super) const ROUTES: [Route; 1] = [("POST", "/lookup", CallSpec::query("lmcache_lookup"))];

/// The only known field. Others are ignored, as in LMCache.
const FIELDS: FieldSchema = &[("tokens", FieldType::Tokens)];

/// Maximum size of a body of which the invalid part is repeated in the error.
const MAX_ECHOED: usize = 64 << 10;

pub(super) fn router(api: &Arc<Api>) -> Router {
    Router::new().route("/lookup", post(lookup).fallback(not_allowed)).with_state(Arc::clone(api))
}

/// Location of an instance's cached prefix, and its length in tokens.
#[derive(Debug, PartialEq, Serialize)]
struct Layout(&'static str, u64);

#[derive(Debug, Serialize)]
struct LookupAnswer {
    event_id: String,
    layout_info: OrderedMap<Layout>,
}

/// An error response.
#[derive(Debug)]
enum LookupError {
    /// The body is invalid. Contains the error in FastAPI's format.
    Body(Value),
    /// Any other error.
    Call(ApiError),
}

impl From<ApiError> for LookupError {
    fn from(error: ApiError) -> Self {
        Self::Call(error)
    }
}

impl IntoResponse for LookupError {
    fn into_response(self) -> Response {
        match self {
            Self::Body(flaw) => {
                (StatusCode::UNPROCESSABLE_ENTITY, Json(json!({"detail": [flaw]}))).into_response()
            }
            Self::Call(error) => {
                let detail = Json(json!({"detail": error.to_message().message}));
                // Status and headers, such as `retry-after`, are those of the native answer.
                let (mut native, own) = (error.into_response().into_parts().0, detail.into_response());
                native.headers.extend(own.headers().clone());
                native.headers.remove(header::CONTENT_LENGTH);
                Response::from_parts(native, own.into_body())
            }
        }
    }
}

async fn not_allowed() -> Response {
    let detail = Json(json!({"detail": "Method Not Allowed"}));
    (StatusCode::METHOD_NOT_ALLOWED, [(header::ALLOW, "POST")], detail).into_response()
}

async fn lookup(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    Extension(arrived): Extension<Arrived>,
    request: Request,
) -> Result<Json<LookupAnswer>, LookupError> {
    let model = named::model(request.headers(), api.dialects())?;
    let tokens = read_query_body(&api, request, usize::MAX, |bytes| read(bytes, api.limits())).await?;
    let tenant = api.dialects().tenant.clone();
    caller.tenant(Right::Read, &tenant).map_err(ApiError::from)?;
    let event_id = event_id()?;
    if tokens.is_empty() {
        return Ok(Json(LookupAnswer { event_id, layout_info: OrderedMap(Vec::new()) }));
    }
    let prompt = v1::Prompt { model, tenant, token_ids: tokens, ..v1::Prompt::default() };
    let query =
        v1::MatchRequest { prompt: Some(prompt), min_matched_blocks: 1, ..v1::MatchRequest::default() };
    let found = api.find(&caller, &query, arrived).await?;
    Ok(Json(LookupAnswer { event_id, layout_info: layout(&found.workers) }))
}

/// Returns the best match of each instance, best first.
fn layout(workers: &[v1::WorkerMatch]) -> OrderedMap<Layout> {
    let matched = workers.iter().filter(|worker| worker.matched_tokens > 0);
    let matched =
        matched.map(|worker| (instance(worker).to_owned(), Layout(location(worker), worker.matched_tokens)));
    OrderedMap(dedup_by_name(matched))
}

/// Returns LMCache's name for the slowest tier that the match needs. LMCache does not index device memory, so
/// `LocalGPUBackend` is kvindex's own addition.
fn location(worker: &v1::WorkerMatch) -> &'static str {
    let whole = worker.tiers.iter().find(|tier| tier.prefix_blocks == worker.matched_blocks);
    match whole.map(|tier| tier.tier.as_str()) {
        Some("device") => "LocalGPUBackend",
        Some("host") => "LocalCPUBackend",
        Some("disk") => "LocalDiskBackend",
        _ => "RemoteBackend",
    }
}

/// Returns an event id as LMCache does: a prefix and a random UUID (version 4).
fn event_id() -> Result<String, ApiError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| {
        ApiError::new(
            ApiErrorKind::Internal,
            format!("the operating system returned no random bytes: {error}"),
        )
    })?;
    let random = u128::from_be_bytes(bytes);
    let versioned = random & !(0xf << 76) & !(0x3 << 62) | (0x4 << 76) | (0x2 << 62);
    let hex = format!("{versioned:032x}");
    let part = |from: usize, to: usize| hex.get(from..to).unwrap_or_default();
    let parts = [part(0, 8), part(8, 12), part(12, 16), part(16, 20), part(20, 32)];
    Ok(format!("Lookup{}", parts.join("-")))
}

fn read(body: &Bytes, limits: &ApiLimits) -> Result<Vec<u32>, LookupError> {
    check_json(body, limits)?;
    if body.trim_ascii().is_empty() {
        return Err(validation_error("missing", json!(["body"]), "Field required", Value::Null));
    }
    let mut fields = RequestFields::from_json(body, FIELDS, limits.prompt_tokens)
        .map_err(|error| malformed_body(body, &error))?;
    let loc = json!(["body", "tokens"]);
    match fields.take_list("tokens") {
        None => Err(validation_error("missing", loc, "Field required", input_at(body, &[]))),
        Some(List::Tokens { values, total_len, invalid: None }) => {
            let limit = limits.prompt_tokens;
            if total_len > limit {
                Err(ApiError::over_limit("tokens", "tokens", total_len, limit).into())
            } else {
                Ok(values)
            }
        }
        Some(List::Tokens { invalid: Some((index, why)), .. }) => Err(invalid_token(body, index, why)),
        Some(_) => Err(validation_error(
            "list_type",
            loc,
            "Input should be a valid list",
            input_at(body, &["/tokens"]),
        )),
    }
}

fn invalid_token(body: &[u8], index: usize, why: ElementError) -> LookupError {
    let input = input_at(body, &["/tokens", &format!("/{index}")]);
    let (kind, message) = match (&input, why) {
        // LMCache accepts any integer, but token ids have 32 bits.
        (_, ElementError::OutOfRange) => {
            ("int_parsing_size", "Input should be an integer from 0 to 4294967295")
        }
        (Value::String(_), _) => {
            ("int_parsing", "Input should be a valid integer, unable to parse string as an integer")
        }
        (Value::Number(_), _) => {
            ("int_from_float", "Input should be a valid integer, got a number with a fractional part")
        }
        _ => ("int_type", "Input should be a valid integer"),
    };
    validation_error(kind, json!(["body", "tokens", index]), message, input)
}

/// Returns the error for a body that is not a valid JSON object.
fn malformed_body(body: &[u8], error: &str) -> LookupError {
    let parsed = serde_json::from_slice::<IgnoredAny>(body);
    if parsed.is_ok() && body.trim_ascii_start().first() != Some(&b'{') {
        let message = "Input should be a valid dictionary or object to extract fields from";
        return validation_error("model_attributes_type", json!(["body"]), message, input_at(body, &[]));
    }
    let (line, column) = parsed.err().map_or((1, 1), |error| (error.line(), error.column()));
    let before: usize =
        body.split_inclusive(|byte| *byte == b'\n').take(line.saturating_sub(1)).map(<[u8]>::len).sum();
    let LookupError::Body(mut flaw) = validation_error(
        "json_invalid",
        json!(["body", before + column.saturating_sub(1)]),
        "JSON decode error",
        json!({}),
    ) else {
        return ApiError::new(ApiErrorKind::Invalid, error).into();
    };
    if let Some(flaw) = flaw.as_object_mut() {
        flaw.insert("ctx".into(), json!({"error": error}));
    }
    LookupError::Body(flaw)
}

fn validation_error(kind: &str, loc: Value, message: &str, input: Value) -> LookupError {
    let parts = [("type", kind.into()), ("loc", loc), ("msg", message.into()), ("input", input)];
    LookupError::Body(parts.into_iter().map(|(name, part)| (name.to_owned(), part)).collect())
}

/// Returns the invalid part of a body, or null if the body is too large to be parsed again.
fn input_at(body: &[u8], path: &[&str]) -> Value {
    let whole = if body.len() <= MAX_ECHOED { serde_json::from_slice(body).ok() } else { None };
    whole.and_then(|whole: Value| whole.pointer(&path.concat()).cloned()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn held(worker_id: &str, instance: &str, blocks: u64, tiers: &[(&str, u64)]) -> v1::WorkerMatch {
        let tier = |(tier, prefix_blocks): &(&str, u64)| v1::TierMatch {
            tier: (*tier).into(),
            prefix_blocks: *prefix_blocks,
            ..v1::TierMatch::default()
        };
        let mut worker = v1::WorkerMatch {
            worker_id: worker_id.into(),
            matched_blocks: blocks,
            matched_tokens: blocks * 16,
            tiers: tiers.iter().map(tier).collect(),
            ..v1::WorkerMatch::default()
        };
        if !instance.is_empty() {
            worker.labels.insert(super::super::fold::INSTANCE_LABEL.into(), instance.into());
        }
        worker
    }

    #[test]
    fn layout_names_the_slowest_tier_of_a_match() {
        let workers = [
            held("z", "", 4, &[("device", 1), ("host", 4), ("disk", 4)]),
            held("b", "i", 3, &[("device", 3), ("host", 3)]),
            held("a", "i", 2, &[("device", 1), ("disk", 2)]),
            held("c", "", 1, &[("external", 1)]),
            held("d", "", 0, &[]),
        ];
        let json = serde_json::to_string(&layout(&workers)).unwrap();
        assert_eq!(
            json,
            r#"{"z":["LocalCPUBackend",64],"i":["LocalGPUBackend",48],"c":["RemoteBackend",16]}"#
        );
    }

    #[test]
    fn event_ids_are_random_uuids_with_a_prefix() {
        let (one, other) = (event_id().unwrap(), event_id().unwrap());
        assert_ne!(one, other);
        let uuid = one.strip_prefix("Lookup").unwrap();
        let lengths: Vec<usize> = uuid.split('-').map(str::len).collect();
        assert_eq!(lengths, [8, 4, 4, 4, 12], "{one}");
        assert_eq!(uuid.as_bytes()[14], b'4', "{one}");
        assert!(b"89ab".contains(&uuid.as_bytes()[19]), "{one}");
    }
}
