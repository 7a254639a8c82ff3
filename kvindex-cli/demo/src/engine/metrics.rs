//! The engine's `/metrics`: the few series of vLLM that kvindex reads, for all ranks together.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::answer::Usage;

/// The counters that `/metrics` exposes.
#[derive(Debug, Default)]
pub(super) struct EngineCounts {
    open_requests: AtomicU64,
    open_tokens: AtomicU64,
    prompt_tokens: AtomicU64,
    cached_tokens: AtomicU64,
}

/// Counts a request as load until it is dropped.
#[derive(Debug)]
pub(super) struct CountedRequest {
    counts: Arc<EngineCounts>,
    tokens: u64,
}

impl EngineCounts {
    pub(super) fn open(self: &Arc<Self>, prompt_tokens: usize) -> CountedRequest {
        let tokens = prompt_tokens as u64;
        self.open_requests.fetch_add(1, Relaxed);
        self.open_tokens.fetch_add(tokens, Relaxed);
        CountedRequest {
            counts: Arc::clone(self),
            tokens,
        }
    }

    /// Counts a prompt that has been computed.
    pub(super) fn add_prompt(&self, usage: &Usage) {
        self.prompt_tokens.fetch_add(usage.prompt as u64, Relaxed);
        self.cached_tokens.fetch_add(usage.cached as u64, Relaxed);
    }

    /// Renders the metrics as Prometheus text. `waiting` is the number of open requests that have
    /// not started.
    pub(super) fn render_metrics(&self, waiting: u64, cache_tokens: usize) -> String {
        let running = self.open_requests.load(Relaxed).saturating_sub(waiting);
        let usage = (self.open_tokens.load(Relaxed) as f64 / cache_tokens as f64).min(1.0);
        let prompt_tokens = self.prompt_tokens.load(Relaxed);
        let cached_tokens = self.cached_tokens.load(Relaxed);
        format!(
            "vllm:num_requests_running {running}\n\
             vllm:num_requests_waiting {waiting}\n\
             vllm:kv_cache_usage_perc {usage}\n\
             vllm:prompt_tokens_total {prompt_tokens}\n\
             vllm:prompt_tokens_cached_total {cached_tokens}\n"
        )
    }
}

impl Drop for CountedRequest {
    fn drop(&mut self) {
        self.counts.open_requests.fetch_sub(1, Relaxed);
        self.counts.open_tokens.fetch_sub(self.tokens, Relaxed);
    }
}
