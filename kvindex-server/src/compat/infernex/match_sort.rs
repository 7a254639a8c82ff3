//! `POST /match_sort`, the call of InferNex's first cache-indexer. It takes chat messages, which
//! the node sends to an engine for tokenization.
//!
//! Source: `KVCacheAware` in the version of InferNex's hermes-router that used this call, and
//! openFuyao's proposal oFEP-0053.

use axum::body::Bytes;
use axum::extract::Request;
use axum::response::Response;
use kvindex_engines::RequestBody;
use kvindex_proto::v1;
use std::collections::BTreeMap;

use super::{Levels, MAX_BYTES, PodMatch, check_addresses, invalid, match_pods, respond};
use crate::access::Right;
use crate::api::{RequestContext, check_json, read_query_body};
use crate::compat::named;
use crate::compat::refusal::Refusal;
use crate::config::ApiLimits;

pub(super) const PATH: &str = "/match_sort";

/// One pod's address with its hit rate.
type PodScore = BTreeMap<String, f64>;

struct MatchSortQuery {
    addresses: Vec<String>,
    model: Option<String>,
    /// A chat or completion request with the prompt, as JSON.
    engine_request: String,
}

pub(super) async fn handle(context: RequestContext, request: Request) -> Response {
    respond(scores(&context, request).await)
}

/// Returns the hit rate of each pod, highest first.
async fn scores(context: &RequestContext, request: Request) -> Result<Vec<PodScore>, Refusal> {
    let api = &context.api;
    let default_model = named::model(request.headers(), api.dialects())?;
    let query = read_query_body(api, request, MAX_BYTES, |body| parse(body, api.limits())).await?;
    let tokenize = v1::TokenizeRequest {
        tenant: context.tenant(Right::Read, &api.dialects().tenant)?,
        model: query.model.unwrap_or(default_model),
        request: query.engine_request,
        ..v1::TokenizeRequest::default()
    };
    if api.is_outdated() {
        let no_hit = |address| PodScore::from([(address, 0.0)]);
        return Ok(query.addresses.into_iter().map(no_hit).collect());
    }
    let tokenized = api
        .tokenize(&context.caller, &tokenize, context.arrived)
        .await;
    let tokenized = tokenized.map_err(|error| {
        let mut refusal = Refusal::from(error);
        refusal.message = format!("cannot tokenize body.messages: {}", refusal.message);
        refusal
    })?;
    let prompt = tokenized.prompt.unwrap_or_default();
    let prompt_tokens = prompt.token_ids.len() as u64;
    let matches = match_pods(context, prompt, &query.addresses, Levels::Device).await?;
    let rates = matches
        .into_iter()
        .map(|found| hit_rate(found, prompt_tokens));
    let mut scores: Vec<_> = query.addresses.into_iter().zip(rates).collect();
    scores.sort_by(|(_, one), (_, other)| other.total_cmp(one));
    Ok(scores.into_iter().map(|score| [score].into()).collect())
}

/// Returns the fraction of the prompt's full blocks that a pod caches on its device.
#[allow(clippy::cast_precision_loss)] // no prompt has as many tokens
fn hit_rate(found: PodMatch, prompt_tokens: u64) -> f64 {
    if found.device == 0 {
        return 0.0;
    }
    let in_whole_blocks = prompt_tokens - prompt_tokens % u64::from(found.block_size);
    found.device as f64 / in_whole_blocks as f64
}

/// Parses a `/match_sort` request. The messages are kept as text, because parsing them could
/// reorder their keys, and so change the prompt.
fn parse(bytes: &Bytes, limits: &ApiLimits) -> Result<MatchSortQuery, Refusal> {
    let outer =
        RequestBody::parse(bytes).map_err(|error| invalid(&format!("invalid JSON: {error}")))?;
    let server_ip = match outer.raw("server_ip") {
        Some(json) => {
            check_json(json, limits)?;
            serde_json::from_slice(json)
                .map_err(|_| invalid("server_ip must be a list of addresses"))?
        }
        None => None,
    };
    let addresses = check_addresses(server_ip, limits)?;
    let body = outer
        .raw("body")
        .ok_or_else(|| invalid("body is required"))?;
    let body = RequestBody::parse(body).map_err(|_| invalid("body must be an object"))?;
    let messages = body
        .raw("messages")
        .ok_or_else(|| invalid("body.messages is required"))?;
    let field = if messages.starts_with(b"\"") {
        "prompt"
    } else {
        "messages"
    };
    Ok(MatchSortQuery {
        addresses,
        model: body.model().filter(|model| !model.is_empty()),
        engine_request: format!(r#"{{"{field}":{}}}"#, String::from_utf8_lossy(messages)),
    })
}
