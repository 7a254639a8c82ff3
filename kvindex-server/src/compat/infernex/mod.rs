//! API of InferNex's cache-indexer: the fraction of a prompt that each pod caches on its device
//! (L1) and in the shared KV-cache pool (L3). See docs/use/dialects.md for the contract.
//! `match_sort.rs` implements the first version of the API.

mod match_sort;

use axum::body::Bytes;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Json, Router};
use futures_util::future::try_join_all;
use kvindex_core::Tier;
use kvindex_proto::v1;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::{BTreeMap, HashMap};
use std::num::NonZeroU64;
use std::sync::Arc;

use super::named;
use super::refusal::Refusal;
use crate::access::Right;
use crate::api::{
    Api, ApiError, CallKind, CallSpec, DialectCall, RequestContext, check_json, parse_json,
    read_query_body,
};
use crate::config::{ApiLimits, L3Source};
use kvindex_engines::token_lists;
use kvindex_engines::workers::WorkerDefinition;
use kvindex_net::{Endpoint, Host};

const PATH: &str = "/kv-cache/hit-rate";

pub(super) const ROUTES: [DialectCall; 2] = [
    DialectCall::new(
        "POST",
        PATH,
        CallSpec::new("infernex_hit_rate", CallKind::Query),
    ),
    DialectCall::new(
        "POST",
        match_sort::PATH,
        CallSpec::new("infernex_match_sort", CallKind::Query),
    ),
];

/// Maximum size of a request, as in InferNex.
const MAX_BYTES: usize = 4 << 20;
/// Maximum number of models that are queried concurrently. Each query has its own copy of the
/// prompt.
const CONCURRENT_MODELS: usize = 4;

pub(super) fn router(api: &Arc<Api>) -> Router {
    let not_allowed = async || error(StatusCode::METHOD_NOT_ALLOWED, "method not allowed");
    Router::new()
        .route(PATH, post(handle).fallback(not_allowed))
        .route(
            match_sort::PATH,
            post(match_sort::handle).fallback(not_allowed),
        )
        .with_state(Arc::clone(api))
}

/// Body of a hit-rate request. All fields are optional, because Go writes empty lists as `null` and
/// reads `null` as a missing field.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct HitRateRequest {
    server_ip: Option<Vec<String>>,
    body: Option<HitRatePrompt>,
}

impl HitRateRequest {
    fn token_lists(&mut self) -> Vec<&mut Vec<u32>> {
        self.body
            .iter_mut()
            .flat_map(|prompt| &mut prompt.token_ids)
            .collect()
    }
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct HitRatePrompt {
    token_ids: Option<Vec<u32>>,
    cache_salt: Option<String>,
    block_size: Option<i64>,
}

#[derive(Serialize)]
struct ScoresResponse<Score> {
    server_score_list: Vec<Score>,
    message: &'static str,
    status: u16,
}

#[derive(Serialize)]
struct ServerScore {
    server_ip: String,
    l1_hit_ratio: f64,
    l3_hit_ratio: f64,
}

/// The longest matches among the workers of one pod, in tokens.
#[derive(Clone, Copy, Default)]
struct PodMatch {
    device: u64,
    /// Block size in tokens of the worker with the longest device match.
    block_size: u32,
    pool: u64,
}

/// The cache levels that a query covers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Levels {
    Device,
    DeviceAndPool,
}

async fn handle(context: RequestContext, request: Request) -> Response {
    respond(scores(&context, request).await)
}

fn respond<Score: Serialize>(scores: Result<Vec<Score>, Refusal>) -> Response {
    match scores {
        Ok(server_score_list) => Json(ScoresResponse {
            server_score_list,
            message: "",
            status: 0,
        })
        .into_response(),
        Err(refusal) => {
            let is_large_body =
                refusal.status == StatusCode::PAYLOAD_TOO_LARGE && refusal.field.is_none();
            let message = if is_large_body {
                "request body too large"
            } else {
                &refusal.message
            };
            (
                refusal.headers.map(|headers| *headers),
                error(refusal.status, message),
            )
                .into_response()
        }
    }
}

fn error(status: StatusCode, message: &str) -> Response {
    (
        status,
        Json(json!({"message": message, "status": status.as_u16()})),
    )
        .into_response()
}

async fn scores(context: &RequestContext, request: Request) -> Result<Vec<ServerScore>, Refusal> {
    let api = &context.api;
    let model = named::model(request.headers(), api.dialects())?;
    let tenant = context.tenant(Right::Read, &api.dialects().tenant)?;
    let HitRateQuery {
        addresses,
        prompt,
        block_size,
    } = read_query_body(api, request, MAX_BYTES, |body| parse(body, api.limits())).await?;
    let blocks = prompt.token_ids.len() as u64 / block_size;
    let matches = if blocks > 0 && !api.is_outdated() {
        let prompt = v1::Prompt {
            model,
            tenant,
            ..prompt
        };
        match_pods(context, prompt, &addresses, Levels::DeviceAndPool).await?
    } else {
        vec![PodMatch::default(); addresses.len()]
    };
    #[allow(clippy::cast_precision_loss)] // no prompt has as many blocks
    let ratio = |tokens: u64| (tokens / block_size) as f64 / blocks.max(1) as f64;
    let score = |(server_ip, found): (String, PodMatch)| ServerScore {
        server_ip,
        l1_hit_ratio: ratio(found.device),
        l3_hit_ratio: ratio(found.pool),
    };
    Ok(addresses.into_iter().zip(matches).map(score).collect())
}

/// A validated hit-rate request.
struct HitRateQuery {
    /// Addresses of the pods.
    addresses: Vec<String>,
    prompt: v1::Prompt,
    /// The router's block size in tokens.
    block_size: NonZeroU64,
}

fn parse(body: &Bytes, limits: &ApiLimits) -> Result<HitRateQuery, Refusal> {
    if body.trim_ascii().is_empty() {
        return Err(invalid("empty request body"));
    }
    check_json(body, limits)?;
    let request = token_lists::parse_message(body, parse_json, HitRateRequest::token_lists)
        .map_err(|error| invalid(&format!("invalid JSON: {}", error.to_message().message)))?;
    let addresses = check_addresses(request.server_ip, limits)?;
    let HitRatePrompt {
        token_ids,
        cache_salt,
        block_size,
    } = request.body.unwrap_or_default();
    let block_size = block_size.and_then(|size| NonZeroU64::new(size.try_into().ok()?));
    let block_size = block_size.ok_or_else(|| invalid("body.block_size must be > 0"))?;
    Ok(HitRateQuery {
        addresses,
        prompt: v1::Prompt {
            token_ids: token_ids.unwrap_or_default(),
            cache_salt,
            ..v1::Prompt::default()
        },
        block_size,
    })
}

fn invalid(message: &str) -> Refusal {
    Refusal::new(StatusCode::BAD_REQUEST, "invalid_value", message)
}

fn check_addresses(
    server_ip: Option<Vec<String>>,
    limits: &ApiLimits,
) -> Result<Vec<String>, Refusal> {
    let addresses = server_ip.unwrap_or_default();
    if addresses.is_empty() {
        return Err(invalid("server_ip is required"));
    }
    if addresses.len() > limits.candidates {
        return Err(ApiError::over_limit(
            "server_ip",
            "candidates",
            addresses.len(),
            limits.candidates,
        )
        .into());
    }
    Ok(addresses)
}

/// Returns the match of each address. If the prompt has no model, each pod is matched with the
/// model that it serves.
async fn match_pods(
    context: &RequestContext,
    prompt: v1::Prompt,
    addresses: &[String],
    levels: Levels,
) -> Result<Vec<PodMatch>, ApiError> {
    let asked_hosts: Vec<Option<Host>> = addresses
        .iter()
        .map(|address| Host::parse(address).ok())
        .collect();
    let valid_hosts = asked_hosts.iter().flatten();
    let mut pods: HashMap<Host, PodMatch> = valid_hosts
        .map(|host| (host.clone(), PodMatch::default()))
        .collect();
    let RequestContext {
        api,
        caller,
        arrived,
    } = context;
    let mut models: BTreeMap<String, HashMap<String, Host>> = BTreeMap::new();
    api.for_each_worker(caller, |worker| {
        let spec = &worker.spec;
        if spec.tenant == prompt.tenant
            && (prompt.model.is_empty() || spec.model == prompt.model)
            && let Some(host) = worker_host(worker).filter(|host| pods.contains_key(host))
        {
            models
                .entry(spec.model.clone())
                .or_default()
                .insert(spec.id.to_string(), host);
        }
    });
    if models.is_empty() && !addresses.is_empty() {
        let named = (!prompt.model.is_empty()).then(|| prompt.model.clone());
        let model = named
            .or_else(|| api.only_model(&prompt.tenant))
            .unwrap_or_default();
        let tokens = prompt.token_ids.len() + prompt.token_ids_le.len() / size_of::<u32>();
        api.record_skipped_query(&prompt.tenant, &model, tokens);
    }
    let query = |model: &String| {
        let prompt = v1::Prompt {
            model: model.clone(),
            ..prompt.clone()
        };
        let tier = Tier::Device.name().into();
        let request = v1::MatchRequest {
            tier: Some(tier),
            pool: levels == Levels::DeviceAndPool,
            ..v1::MatchRequest::from(prompt).with_all_details()
        };
        async move { api.answer(caller, &request, *arrived).await }
    };
    let mut answers = Vec::new();
    for some in models.keys().collect::<Vec<_>>().chunks(CONCURRENT_MODELS) {
        answers.extend(try_join_all(some.iter().copied().map(query)).await?);
    }
    for (answer, hosts) in answers.into_iter().zip(models.into_values()) {
        for found in &answer.found.workers {
            let worker = &found.matched;
            let Some(host) = hosts.get(worker.worker.id.as_str()) else {
                continue;
            };
            let pool = answer.pool.as_ref();
            let pool = pool.filter(|pool| pool.reachable_tokens(worker).is_some());
            let content = pool.and_then(|pool| pool.content.as_ref());
            let in_pool = content.and_then(|content| match api.dialects().infernex_l3 {
                L3Source::Pool => Some(content.end_from(0)),
                L3Source::Segment => content.hosts.get(host.lookup_name().as_str()).copied(),
            });
            let best = pods.entry(host.clone()).or_default();
            if worker.matched_tokens as u64 > best.device {
                best.device = worker.matched_tokens as u64;
                best.block_size = worker.block_size;
            }
            best.pool = best.pool.max(in_pool.unwrap_or(0) as u64);
        }
    }
    let pod_match = |host: Option<Host>| host.map_or_else(PodMatch::default, |host| pods[&host]);
    Ok(asked_hosts.into_iter().map(pod_match).collect())
}

/// Returns the host that serves a worker's requests or, if that is unknown, publishes its events.
fn worker_host(worker: &WorkerDefinition) -> Option<Host> {
    match worker.address() {
        Some(address) => Some(address.host),
        None => Endpoint::remote_host(&worker.streams.first()?.endpoint),
    }
}
