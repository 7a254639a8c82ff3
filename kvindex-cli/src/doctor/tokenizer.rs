//! Measures how much of the time to first token the engines spend on tokenizing.
//!
//! An engine tokenizes the whole prompt on every turn, even if its KV is cached. No metric exposes
//! that time, so this check asks an engine to tokenize a text of typical length.

use kvindex_client::{Client, v1};
use kvindex_demo::comparison::fresh_text;
use kvindex_server::preflight::Finding;
use kvindex_traffic::{time_text, whole_percent};
use std::time::Instant;

const CHECK: &str = "tokenizer";
/// A model's tokenization time is measured only if its mean prompt has at least this many tokens.
const MIN_PROMPT_TOKENS: u32 = 2000;
/// Length of the short text used to measure the call overhead, which is subtracted from the result.
const SHORT_TOKENS: u32 = 8;
/// Maximum length of the test prompt, which keeps the check cheap for the engine.
const MAX_PROMPT_TOKENS: u32 = 100_000;
/// Warning thresholds for tokenization: its duration and its share of the median TTFT. Both must be
/// reached; a fast tokenizer stays below them.
const MIN_TIME_MS: f64 = 50.0;
const MIN_SHARE: f64 = 0.2;
/// Number of calls per measurement. The fastest one is used, because the engine is also serving
/// requests.
const CALLS: usize = 2;

/// Tokenization cost of a model's typical request.
#[derive(Debug, Clone, Copy)]
struct TokenizingTime {
    tokens: usize,
    time_ms: f64,
    ttft_ms: f64,
}

/// Returns a finding for each model that has served streaming requests with long prompts, if the
/// node can tokenize through its engines.
pub(super) async fn check(
    client: &Client,
    models: &[v1::ModelHits],
    workers: &[v1::Worker],
) -> Vec<Finding> {
    let traffic = client.traffic(v1::TrafficRequest::default()).await;
    let traffic = traffic.unwrap_or_default();
    let mut findings = Vec::new();
    for hits in models {
        let is_its_worker =
            |worker: &&v1::Worker| worker.tenant == hits.tenant && worker.model == hits.model;
        let engine = workers.iter().find(is_its_worker).map(v1::Worker::engine);
        if let Some(setting) = engine.and_then(fast_tokenizer_setting)
            && let Some(time) = measure(client, hits, &traffic).await
        {
            findings.push(finding(&crate::hits::model_name(hits), time, setting));
        }
    }
    findings
}

/// Returns the setting that enables an engine's fast tokenizer. Sources: `tokenizers/fastokens.py`
/// of vLLM 0.36, and `tokenizer_backend` of SGLang 1.0.
fn fast_tokenizer_setting(engine: v1::EngineKind) -> Option<&'static str> {
    match engine {
        v1::EngineKind::Vllm => Some("VLLM_USE_FASTOKENS=1 (vLLM 0.36 has it)"),
        v1::EngineKind::Sglang => Some("--tokenizer-backend fastokens (SGLang 1.0 has it)"),
        _ => None,
    }
}

async fn measure(
    client: &Client,
    hits: &v1::ModelHits,
    traffic: &v1::TrafficResponse,
) -> Option<TokenizingTime> {
    let is_of_model =
        |model: &&v1::ModelTraffic| model.tenant == hits.tenant && model.model == hits.model;
    let series = traffic.models.iter().find(is_of_model)?.series.as_ref()?;
    let ttft_ms = series.summary?.ttft_p50_ms?;
    let requests: u64 = hits.requests.iter().map(|group| group.requests).sum();
    let mean_tokens = hits.prompt_tokens.checked_div(requests)?;
    if mean_tokens < MIN_PROMPT_TOKENS.into() {
        return None;
    }
    let (_, call_ms) = tokenize(client, hits, SHORT_TOKENS).await?;
    let (tokens, time_ms) = tokenize(
        client,
        hits,
        mean_tokens.min(MAX_PROMPT_TOKENS.into()) as u32,
    )
    .await?;
    Some(TokenizingTime {
        tokens,
        time_ms: (time_ms - call_ms).max(0.0),
        ttft_ms,
    })
}

/// Tokenizes a text of about `length` tokens. Returns the actual token count, and the duration of
/// the fastest call in milliseconds.
async fn tokenize(client: &Client, hits: &v1::ModelHits, length: u32) -> Option<(usize, f64)> {
    let mut tokens = 0;
    let mut fastest_ms = f64::INFINITY;
    for _ in 0..CALLS {
        let request = v1::TokenizeRequest {
            model: hits.model.clone(),
            tenant: hits.tenant.clone(),
            text: fresh_text(length),
            ..v1::TokenizeRequest::default()
        };
        let began = Instant::now();
        let response = client.tokenize(request).await.ok()?;
        fastest_ms = fastest_ms.min(began.elapsed().as_secs_f64() * 1e3);
        tokens = response.prompt?.token_ids.len();
    }
    Some((tokens, fastest_ms))
}

fn finding(subject: &str, time: TokenizingTime, setting: &str) -> Finding {
    let share = time.time_ms / time.ttft_ms;
    let what = format!(
        "{subject}: an engine needs {} to tokenize a usual prompt of {} tokens, which is {} of the median TTFT",
        time_text(Some(time.time_ms)),
        time.tokens,
        whole_percent(share.min(1.0))
    );
    if time.time_ms < MIN_TIME_MS || share < MIN_SHARE {
        return Finding::ok(CHECK, what);
    }
    let next = format!(
        "unless the engines have it already, install 'fastokens>=0.3.6' there, and start them with {setting}; \
         try one engine first, and check that its /tokenize gives the same ids as before"
    );
    Finding::warning(CHECK, what, next)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvindex_server::preflight::CheckStatus;

    #[test]
    fn only_a_long_time_that_is_a_real_share_is_a_warning() {
        for (time_ms, ttft_ms, expected) in [
            (400.0, 690.0, CheckStatus::Warning),
            (43.0, 100.0, CheckStatus::Ok),
            (400.0, 9000.0, CheckStatus::Ok),
        ] {
            let time = TokenizingTime {
                tokens: 55_000,
                time_ms,
                ttft_ms,
            };
            assert_eq!(finding("model m", time, "").verdict, expected, "{time:?}");
        }
    }
}
