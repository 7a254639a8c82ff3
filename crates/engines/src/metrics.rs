//! Reads an engine's `/metrics`, a page in Prometheus' text format. The names are those of vLLM, SGLang and
//! TensorRT-LLM.

use kvindex_net::{MetricSample, metric_samples};
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const WAITING: [&str; 5] = [
    "vllm:num_requests_waiting",
    "sglang:num_queue_reqs",
    // Requests that wait in SGLang's prefill-decode mode: for their peer, and for memory.
    "sglang:num_prefill_bootstrap_queue_reqs",
    "sglang:num_decode_prealloc_queue_reqs",
    "trtllm_num_requests_waiting",
];
const RUNNING: [&str; 3] = [
    "vllm:num_requests_running",
    "sglang:num_running_reqs",
    "trtllm_num_requests_running",
];
/// One of these changes with every step of an engine, also within a long prefill.
const PROGRESS: [&str; 5] = [
    "vllm:iteration_tokens_total_count",
    "vllm:generation_tokens_total",
    "vllm:kv_cache_usage_perc",
    "sglang:realtime_tokens_total",
    "sglang:token_usage",
];
const SLEEP_STATE: &str = "vllm:engine_sleep_state";
/// More requests than any engine holds. Keeps costs from overflowing.
const MAX_REQUESTS: f64 = 100_000.0;

/// Prompt tokens since an engine's start, as in the `usage` of its responses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PromptCounters {
    /// All prompt tokens.
    pub tokens: u64,
    /// The part that the engine found in any of its caches, or received.
    pub cached: u64,
}

/// The state of an engine with all its data-parallel ranks. A value is `None` if the engine does not report it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EngineMetrics {
    /// Requests that have not started.
    pub waiting: Option<u64>,
    /// Requests in prefill or decode.
    pub running: Option<u64>,
    /// Whether the engine sleeps. It then accepts requests, and holds them until it wakes up.
    pub is_asleep: bool,
    /// A value that differs between two pages if the engine has computed anything in between.
    pub progress: Option<u64>,
    /// The prompt tokens of all its requests.
    pub prompts: Option<PromptCounters>,
}

impl EngineMetrics {
    /// The path of the page.
    pub const PATH: &str = "/metrics";
    /// Maximum size of the page.
    pub const MAX_BYTES: usize = 8 << 20;

    /// Reads a page, and skips lines that it does not understand. O(bytes).
    #[must_use]
    pub fn parse(page: &str) -> Self {
        let samples: Vec<MetricSample<'_>> = metric_samples(page).collect();
        let named = |names: &'static [&str]| {
            samples
                .iter()
                .filter(move |sample| names.contains(&sample.name))
        };
        let requests =
            |names| sum_of_ranks(named(names)).map(|sum| sum.clamp(0.0, MAX_REQUESTS) as u64);
        let sleeps = |sample: &MetricSample<'_>| {
            sample.label("sleep_state") == Some("awake") && value_of(sample) == 0.0
        };
        // A sum, because the order of the lines may change.
        let progress = named(&PROGRESS)
            .map(|sample| xxh3_64_with_seed(sample.name.as_bytes(), value_of(sample).to_bits()));
        Self {
            waiting: requests(&WAITING),
            running: requests(&RUNNING),
            is_asleep: named(&[SLEEP_STATE]).any(sleeps),
            progress: progress.reduce(u64::wrapping_add),
            prompts: prompt_counters(&samples),
        }
    }
}

/// The settings of vLLM's cache, from the labels of `vllm:cache_config_info`.
#[derive(Debug, Default)]
pub(crate) struct CacheConfig {
    pub(crate) block_size: Option<u32>,
    /// Capacity of one rank.
    pub(crate) tokens: Option<u64>,
    pub(crate) caches_prefixes: Option<bool>,
}

impl CacheConfig {
    pub(crate) fn parse(page: &str) -> Self {
        let samples = metric_samples(page);
        let mut ranks = samples.filter(|sample| sample.name == "vllm:cache_config_info");
        let Some(first) = ranks.next() else {
            return Self::default();
        };
        let number = |label| first.label(label)?.parse::<u64>().ok();
        // Older releases tell only the blocks of all ranks together.
        let from_blocks = || {
            (number("num_gpu_blocks")? / (1 + ranks.count() as u64))
                .checked_mul(number("block_size")?)
        };
        Self {
            block_size: number("block_size").and_then(|size| size.try_into().ok()),
            tokens: number("kv_cache_size_tokens").or_else(from_blocks),
            caches_prefixes: first
                .label("enable_prefix_caching")
                .map(|word| word != "False"),
        }
    }
}

/// Sources: vLLM's `v1/metrics/loggers.py` and SGLang's `observability/metrics_collector.py`. Both count a request
/// once, so all series of a counter add up.
fn prompt_counters(samples: &[MetricSample<'_>]) -> Option<PromptCounters> {
    let sum = |name: &str| {
        let series = samples.iter().filter(|sample| sample.name == name);
        series
            .map(|sample| value_of(sample) as u64)
            .reduce(u64::saturating_add)
    };
    let (tokens, cached) = if let Some(cached) = sum("vllm:prompt_tokens_cached_total") {
        (sum("vllm:prompt_tokens_total")?, cached)
    } else if let Some(local) = sum("vllm:prefix_cache_hits_total") {
        // Older releases count only lookups.
        let external = sum("vllm:external_prefix_cache_hits_total").unwrap_or(0);
        (
            sum("vllm:prefix_cache_queries_total")?,
            local.saturating_add(external),
        )
    } else if samples
        .iter()
        .any(|sample| sample.name.starts_with("sglang:"))
    {
        // A counter appears with its first increase.
        (
            sum("sglang:prompt_tokens_total").unwrap_or(0),
            sum("sglang:cached_tokens_total").unwrap_or(0),
        )
    } else {
        return None;
    };
    Some(PromptCounters { tokens, cached })
}

/// Adds up the data-parallel ranks. The other series of a rank repeat its value, as tensor-parallel ranks do, or are
/// parts of it, as priorities are. So the largest one counts.
fn sum_of_ranks<'a>(samples: impl Iterator<Item = &'a MetricSample<'a>>) -> Option<f64> {
    let mut ranks = BTreeMap::new();
    for sample in samples {
        let rank = (sample.name, sample.label("engine"), sample.label("dp_rank"));
        let largest: &mut f64 = ranks.entry(rank).or_default();
        *largest = largest.max(value_of(sample));
    }
    ranks.into_values().reduce(|sum, value| sum + value)
}

/// Returns the value of a sample; 0 if it is no finite number.
fn value_of(sample: &MetricSample<'_>) -> f64 {
    sample.value().unwrap_or(0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_waiting_request_counts_once() {
        for page in [
            "# TYPE vllm:num_requests_waiting gauge\n\
             vllm:num_requests_waiting{engine=\"0\",model_name=\"a} 9\"} 1.0\n\
             vllm:num_requests_waiting{engine=\"1\"} 2.0 1700000000\n\
             vllm:num_requests_waiting_by_reason{reason=\"capacity\"} 5.0",
            "sglang:num_queue_reqs{priority=\"\"} 3\nsglang:num_queue_reqs{priority=\"5\"} 2",
            "sglang:num_queue_reqs{dp_rank=\"0\",tp_rank=\"0\"} 2\n\
             sglang:num_queue_reqs{dp_rank=\"0\",tp_rank=\"1\"} 2\n\
             sglang:num_queue_reqs{dp_rank=\"1\",engine_type=\"unified\",tp_rank=\"2\"} 1",
            "sglang:num_queue_reqs 1\nsglang:num_decode_prealloc_queue_reqs 2",
            "trtllm_num_requests_waiting 3\nvllm:num_requests_waiting NaN",
        ] {
            assert_eq!(EngineMetrics::parse(page).waiting, Some(3), "{page}");
        }
        assert_eq!(EngineMetrics::parse("<html>"), EngineMetrics::default());
    }

    #[test]
    fn prompt_counters_of_each_engine_are_read() {
        for (page, expected) in [
            (
                "vllm:prompt_tokens_total{engine=\"0\"} 60.0\nvllm:prompt_tokens_total{engine=\"1\"} 4e1\n\
                 vllm:prompt_tokens_cached_total 30\nvllm:prompt_tokens_cached_created 1.7e9\n\
                 vllm:prefix_cache_queries_total 150\nvllm:prefix_cache_hits_total 70",
                Some((100, 30)),
            ),
            (
                "vllm:prefix_cache_queries_total 100\nvllm:prefix_cache_hits_total 20\n\
                 vllm:external_prefix_cache_queries_total 80\nvllm:external_prefix_cache_hits_total 10",
                Some((100, 30)),
            ),
            (
                "sglang:prompt_tokens_total{is_streaming=\"true\"} 50\n\
                 sglang:prompt_tokens_total{is_streaming=\"false\"} 50\n\
                 sglang:cached_tokens_total{cache_source=\"device\"} 20\n\
                 sglang:cached_tokens_total{cache_source=\"host\"} 10",
                Some((100, 30)),
            ),
            ("sglang:num_queue_reqs 0", Some((0, 0))),
            ("vllm:prompt_tokens_total 100", None),
        ] {
            let read = EngineMetrics::parse(page).prompts;
            assert_eq!(
                read.map(|counters| (counters.tokens, counters.cached)),
                expected,
                "{page}"
            );
        }
    }

    #[test]
    fn sleep_and_progress_are_read() {
        let states = |awake: u8| {
            format!(
                "{SLEEP_STATE}{{sleep_state=\"awake\"}} {awake}\n{SLEEP_STATE}{{sleep_state=\"discard_all\"}} 0"
            )
        };
        assert_eq!(
            [0, 1].map(|awake| EngineMetrics::parse(&states(awake)).is_asleep),
            [true, false]
        );
        let progress =
            |usage| EngineMetrics::parse(&format!("vllm:kv_cache_usage_perc {usage}")).progress;
        assert_eq!(
            (
                progress(0.5) == progress(0.5),
                progress(0.5) == progress(0.6)
            ),
            (true, false)
        );
    }
}
