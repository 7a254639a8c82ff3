//! Hit-rate API: returns the share of a prompt that each pod has cached. InferNex's router sends such a request to its
//! cache indexer, but the format is not public. Path, fields and format are therefore configurable; docs/dialects.md
//! lists the assumptions.

use axum::body::Bytes;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Extension, Json, Router};
use kvindex_proto::v1;
use serde::Deserializer;
use serde::de::{DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Value, json};
use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

use super::ordered::{OrderedMap, dedup_by_name};
use super::{CallSpec, named};
use crate::access::Caller;
use crate::api::{Api, ApiError, ApiErrorKind, Arrived, check_json, read_query_body};
use crate::config::{ApiLimits, HitRateConfig, HitRateValue};

/// The call. Its path is configured.
pub(super) const CALL: CallSpec = CallSpec::query("hitrate");

/// Maximum size of a request, as in InferNex.
const MAX_BYTES: usize = 4 << 20;

pub(super) fn router(api: &Arc<Api>) -> Router {
    Router::new().route(&api.dialects().hitrate.path, post(handle)).with_state(Arc::clone(api))
}

async fn handle(
    State(api): State<Arc<Api>>,
    Extension(caller): Extension<Caller>,
    Extension(arrived): Extension<Arrived>,
    request: Request,
) -> Result<Response, ApiError> {
    let config = &api.dialects().hitrate;
    let default_model = named::model(request.headers(), api.dialects())?;
    let read = |bytes: &Bytes| read(bytes, config, api.limits());
    let parsed = read_query_body(&api, request, MAX_BYTES, read).await?;
    let is_empty = parsed.tokens.is_empty();
    let prompt = v1::Prompt {
        model: parsed.model.filter(|model| !model.is_empty()).unwrap_or(default_model),
        tenant: api.dialects().tenant.clone(),
        // The native API rejects empty prompts. Any prompt lists the same pods.
        token_ids: if is_empty { vec![0] } else { parsed.tokens },
        ..v1::Prompt::default()
    };
    if prompt.model.is_empty() {
        let message = format!(
            "is required: neither the request nor compat.model names a model ({})",
            named::MODEL_HEADER
        );
        return Err(ApiError::invalid(&config.model_field, message));
    }
    let role = Some(config.role.clone()).filter(|role| !role.is_empty());
    let request = v1::MatchRequest { prompt: Some(prompt), role, ..v1::MatchRequest::default() };
    let found = api.find(&caller, &request, arrived).await?;
    let tokens = if is_empty { 0 } else { found.prompt_tokens };
    Ok(answer(&found.workers, tokens, parsed.pods.as_deref(), config))
}

/// Creates the answer, best pods first. Pods without the configured identifier, or not requested, are omitted.
fn answer(
    workers: &[v1::WorkerMatch],
    tokens: u64,
    pods: Option<&[String]>,
    config: &HitRateConfig,
) -> Response {
    let requested: Option<HashSet<&str>> = pods.map(|pods| pods.iter().map(String::as_str).collect());
    let named = workers.iter().filter_map(|worker| {
        let pod = worker.pod.as_ref().map(|pod| pod.name.as_str());
        let name = config.key.of(worker.address.as_deref(), pod)?;
        let is_requested = requested.as_ref().is_none_or(|requested| requested.contains(name.as_str()));
        is_requested.then(|| (name, value(worker.matched_tokens, tokens, config.value)))
    });
    let entries = dedup_by_name(named);
    if !config.is_list {
        return Json(OrderedMap(entries)).into_response();
    }
    let field = match config.value {
        HitRateValue::Rate => "hit_rate",
        HitRateValue::NotRate => "not_hit_rate",
        HitRateValue::Tokens => "matched_tokens",
    };
    let list = entries.into_iter().map(|(pod, value)| {
        OrderedMap(vec![("pod".to_owned(), Value::from(pod)), (field.to_owned(), value)])
    });
    Json(list.collect::<Vec<_>>()).into_response()
}

/// Returns the value for one pod. An empty prompt has a hit rate of 0.
#[allow(clippy::cast_precision_loss)] // no prompt has as many tokens
fn value(matched: u64, tokens: u64, what: HitRateValue) -> Value {
    let matched = matched.min(tokens);
    let rate = if tokens == 0 { 0.0 } else { matched as f64 / tokens as f64 };
    match what {
        HitRateValue::Rate => json!(rate),
        HitRateValue::NotRate => json!(1.0 - rate),
        HitRateValue::Tokens => json!(matched),
    }
}

/// The fields of a request.
#[derive(Debug, Default)]
struct HitRateRequest {
    model: Option<String>,
    tokens: Vec<u32>,
    has_tokens: bool,
    /// Length of the received token list, which may exceed the limit on `tokens`.
    total_tokens: usize,
    pods: Option<Vec<String>>,
}

fn read(body: &Bytes, config: &HitRateConfig, limits: &ApiLimits) -> Result<HitRateRequest, ApiError> {
    check_json(body, limits)?;
    let mut json = serde_json::Deserializer::from_slice(body);
    let mut track = serde_path_to_error::Track::new();
    let seed = HitRateSeed { config, limit: limits.prompt_tokens };
    let parsed = seed.deserialize(serde_path_to_error::Deserializer::new(&mut json, &mut track));
    let parsed = parsed.map_err(|error| match track.path().to_string() {
        path if path == "." => ApiError::new(ApiErrorKind::Invalid, error.to_string()),
        path => ApiError::invalid(path, error.to_string()),
    })?;
    json.end().map_err(|error| ApiError::new(ApiErrorKind::Invalid, error.to_string()))?;
    if !parsed.has_tokens {
        return Err(ApiError::invalid(&config.tokens_field, "is required, a list of token ids"));
    }
    if parsed.total_tokens > limits.prompt_tokens {
        let field = config.tokens_field.as_str();
        return Err(ApiError::over_limit(field, "tokens", parsed.total_tokens, limits.prompt_tokens));
    }
    if let Some(pods) = parsed.pods.as_ref().filter(|pods| pods.len() > limits.candidates) {
        return Err(ApiError::over_limit(config.pods_field.as_str(), "pods", pods.len(), limits.candidates));
    }
    Ok(parsed)
}

/// Reads the body with the configured field names.
struct HitRateSeed<'c> {
    config: &'c HitRateConfig,
    limit: usize,
}

impl<'de> DeserializeSeed<'de> for HitRateSeed<'_> {
    type Value = HitRateRequest;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<HitRateRequest, D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for HitRateSeed<'_> {
    type Value = HitRateRequest;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<HitRateRequest, A::Error> {
        let mut parsed = HitRateRequest::default();
        while let Some(name) = map.next_key::<String>()? {
            if name == self.config.model_field {
                parsed.model = map.next_value()?;
            } else if name == self.config.tokens_field {
                (parsed.tokens, parsed.total_tokens) =
                    map.next_value_seed(TokensSeed { limit: self.limit })?;
                parsed.has_tokens = true;
            } else if name == self.config.pods_field {
                parsed.pods = map.next_value()?;
            } else {
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(parsed)
    }
}

/// Reads token ids up to a limit, and the length of the whole list.
struct TokensSeed {
    limit: usize,
}

impl<'de> DeserializeSeed<'de> for TokensSeed {
    type Value = (Vec<u32>, usize);

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for TokensSeed {
    type Value = (Vec<u32>, usize);

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of token ids")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
        let (mut tokens, mut found) = (Vec::new(), 0);
        while let Some(token) = list.next_element()? {
            found += 1;
            if found <= self.limit {
                tokens.push(token);
            }
        }
        Ok((tokens, found))
    }
}
