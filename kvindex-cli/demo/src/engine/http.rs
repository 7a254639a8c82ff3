//! The simulated engine's HTTP API: vLLM's `/tokenize`, and OpenAI's model list and completions,
//! streamed or not. Supports vLLM's `kv_transfer_params` for prefill/decode disaggregation.

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use futures_util::StreamExt;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::EngineOptions;
use super::answer::{Completion, Usage};
use super::events::Events;
use super::metrics::EngineCounts;
use super::rank::Rank;
use kvindex_emulator::model::Job;

/// Token id of byte 0. Many vocabularies start with special tokens.
const BYTE_TOKEN_OFFSET: u32 = 3;

/// Maximum length of an answer in tokens.
const MAX_TOKENS: u64 = 4096;

/// Length of an answer if the request does not limit it.
const DEFAULT_TOKENS: u64 = 16;

struct EngineState {
    options: EngineOptions,
    ranks: Vec<Rank>,
    address: SocketAddr,
    requests: AtomicU64,
    counts: Arc<EngineCounts>,
}

pub(super) fn routes(
    options: EngineOptions,
    events: &[Arc<Events>],
    address: SocketAddr,
) -> Router {
    let ranks = events
        .iter()
        .map(|events| Rank::start(&options, Arc::clone(events)))
        .collect();
    let engine = EngineState {
        options,
        ranks,
        address,
        requests: AtomicU64::new(0),
        counts: Arc::default(),
    };
    Router::new()
        .route("/tokenize", post(tokenize))
        .route("/detokenize", post(detokenize))
        .route("/v1/models", get(models))
        .route("/v1/{*call}", post(complete))
        .route("/metrics", get(metrics))
        .route("/health", get(async || ""))
        .with_state(Arc::new(engine))
}

fn bad_request(message: &str) -> Response {
    let error = json!({"error": {"message": message, "type": "BadRequestError", "code": 400}});
    (StatusCode::BAD_REQUEST, Json(error)).into_response()
}

/// Returns one token per byte. Chat messages are joined with role markers, like a chat template
/// does.
fn encode_prompt(request: &Value) -> Option<Vec<u32>> {
    let from_text = |text: &str| {
        text.bytes()
            .map(|byte| u32::from(byte) + BYTE_TOKEN_OFFSET)
            .collect::<Vec<u32>>()
    };
    match (request.get("prompt"), request.get("messages")) {
        (Some(Value::String(text)), _) => Some(from_text(text)),
        (Some(Value::Array(ids)), _) => ids
            .iter()
            .map(|id| u32::try_from(id.as_u64()?).ok())
            .collect(),
        (None, Some(Value::Array(messages))) => {
            let mut text = String::new();
            for message in messages {
                let part = |field| message.get(field).and_then(Value::as_str);
                text += &format!("<|{}|>{}\n", part("role")?, part("content")?);
            }
            Some(from_text(&(text + "<|assistant|>")))
        }
        _ => None,
    }
}

async fn models(State(engine): State<Arc<EngineState>>) -> Json<Value> {
    let card = json!({"id": engine.options.model, "object": "model", "owned_by": "kvindex", "parent": null});
    Json(json!({"object": "list", "data": [card]}))
}

async fn metrics(State(engine): State<Arc<EngineState>>) -> Response {
    let options = &engine.options;
    if !options.serves_metrics {
        return StatusCode::NOT_FOUND.into_response();
    }
    let waiting = engine.ranks.iter().map(Rank::waiting).sum();
    let cache_tokens = options.blocks * options.block_size * engine.ranks.len();
    engine
        .counts
        .render_metrics(waiting, cache_tokens)
        .into_response()
}

async fn tokenize(Json(request): Json<Value>) -> Response {
    let Some(tokens) = encode_prompt(&request) else {
        return bad_request("prompt or messages is required");
    };
    Json(json!({"count": tokens.len(), "max_model_len": 1_048_576, "tokens": tokens}))
        .into_response()
}

/// Reverses [`encode_prompt`]. A token that stands for no byte becomes a question mark.
async fn detokenize(Json(request): Json<Value>) -> Response {
    let Some(tokens) = request.get("tokens").and_then(Value::as_array) else {
        return bad_request("tokens is required");
    };
    let byte_of = |token: &Value| {
        let byte = token.as_u64()?.checked_sub(u64::from(BYTE_TOKEN_OFFSET))?;
        u8::try_from(byte).ok()
    };
    let bytes: Vec<_> = tokens
        .iter()
        .map(|token| byte_of(token).unwrap_or(b'?'))
        .collect();
    Json(json!({"prompt": String::from_utf8_lossy(&bytes)})).into_response()
}

async fn complete(
    State(engine): State<Arc<EngineState>>,
    Path(call): Path<String>,
    headers: HeaderMap,
    Json(request): Json<Value>,
) -> Response {
    let is_chat = match call.as_str() {
        "chat/completions" => true,
        "completions" => false,
        _ => return StatusCode::NOT_FOUND.into_response(),
    };
    let model = request
        .get("model")
        .and_then(Value::as_str)
        .unwrap_or_default();
    if model != engine.options.model {
        return (
            StatusCode::NOT_FOUND,
            Json(json!({"error": {"message": "no such model"}})),
        )
            .into_response();
    }
    let Some(tokens) = encode_prompt(&request) else {
        return bad_request("prompt or messages is required");
    };
    let transfer = |field: &str| {
        request
            .get("kv_transfer_params")
            .and_then(|params| params.get(field))
            .cloned()
    };
    let transfer_flag = |field: &str| {
        transfer(field)
            .and_then(|value| value.as_bool())
            .unwrap_or(false)
    };
    let number = engine.requests.fetch_add(1, Ordering::Relaxed);
    let Some(rank) = engine.select_rank(&headers, number) else {
        return bad_request("x-data-parallel-rank: must be one of this engine's ranks");
    };
    let prompt = tokens.len();
    let limit = engine
        .options
        .blocks
        .saturating_mul(engine.options.block_size);
    if prompt > limit {
        return bad_request(&format!(
            "the prompt has {prompt} tokens, and the cache holds {limit}"
        ));
    }
    let job = Job {
        number: number as usize,
        is_transferred: transfer_flag("do_remote_prefill"),
        ..Job::default()
    };
    let load = engine.counts.open(prompt);
    let Some(cached) = rank.compute(job, tokens).await else {
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    };
    let usage = Usage {
        prompt,
        cached: cached as usize,
    };
    engine.counts.add_prompt(&usage);
    let length = ["max_completion_tokens", "max_tokens"]
        .iter()
        .find_map(|field| request.get(*field)?.as_u64());
    let answer = Completion {
        id: format!("{}-{number}", engine.address),
        model: model.to_owned(),
        is_chat,
        tokens: length.unwrap_or(DEFAULT_TOKENS).min(MAX_TOKENS),
        step: engine.options.step,
        usage,
        include_usage: request.pointer("/stream_options/include_usage") == Some(&Value::Bool(true)),
        transfer: transfer_flag("do_remote_decode").then(|| engine.transfer_params(number)),
    };
    if request.get("stream") == Some(&Value::Bool(true)) {
        answer.into_stream().map(|body| {
            // The request counts as load until its body is dropped.
            Body::from_stream(body.into_data_stream().inspect(move |_| {
                let _kept = &load;
            }))
        })
    } else {
        answer.into_json().await
    }
}

impl EngineState {
    /// Returns the rank named by the request, or else the next one in turn, as vLLM does.
    fn select_rank(&self, headers: &HeaderMap, number: u64) -> Option<&Rank> {
        let named = match headers.get("x-data-parallel-rank") {
            Some(named) => named.to_str().ok()?.parse().ok()?,
            None => usize::try_from(number).unwrap_or_default() % self.ranks.len(),
        };
        self.ranks.get(named)
    }

    /// Returns the `kv_transfer_params` for the decode engine.
    fn transfer_params(&self, number: u64) -> Value {
        json!({
            "do_remote_prefill": true,
            "do_remote_decode": false,
            "remote_engine_id": self.address.to_string(),
            "remote_block_ids": [number],
            "remote_host": self.address.ip().to_string(),
            "remote_port": self.address.port(),
        })
    }
}
