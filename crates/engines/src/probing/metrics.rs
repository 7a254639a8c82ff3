//! Reads an engine's `/metrics`, which has Prometheus' text format. The names are those of vLLM,
//! SGLang and TensorRT-LLM.
//!
//! A scrape is read as it arrives, and only the few lines that kvindex uses are kept.

use http::StatusCode;
use kvindex_core::internal::EngineScrape;
use kvindex_net::{MetricSample, metric_samples};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::client::EngineError;
use crate::client::meter::ReadMeter;
use crate::probing::load::{RankLoad, ScrapedLoad};
use crate::probing::pull_counters::PullCounters;
use crate::workers::MAX_OFFLOAD_CHUNK;

const WAITING: [&str; 6] = [
    "vllm:num_requests_waiting",
    "sglang:num_queue_reqs",
    // Requests that wait in SGLang's prefill-decode mode: for their peer, and for memory.
    "sglang:num_prefill_bootstrap_queue_reqs",
    "sglang:num_prefill_prealloc_queue_reqs",
    "sglang:num_decode_prealloc_queue_reqs",
    "trtllm_num_requests_waiting",
];
const RUNNING: [&str; 5] = [
    "vllm:num_requests_running",
    "sglang:num_running_reqs",
    // Requests whose KV is being transferred in SGLang's prefill-decode mode. They are in no batch,
    // but hold their memory.
    "sglang:num_prefill_inflight_queue_reqs",
    "sglang:num_decode_transfer_queue_reqs",
    "trtllm_num_requests_running",
];
/// Gauges for the fraction of the cache that running requests use. Both are also in [`PROGRESS`].
const KV_USAGE: [&str; 2] = ["vllm:kv_cache_usage_perc", "sglang:token_usage"];
/// Metrics that show progress. At least one changes with every engine step, even during a long
/// prefill.
const PROGRESS: [&str; 5] = [
    "vllm:iteration_tokens_total_count",
    "vllm:generation_tokens_total",
    "vllm:kv_cache_usage_perc",
    "sglang:realtime_tokens_total",
    "sglang:token_usage",
];
const SLEEP_STATE: &str = "vllm:engine_sleep_state";
pub(crate) const CACHE_CONFIG: &str = "vllm:cache_config_info";
pub(crate) const NIXL_SERIES: &str = "vllm:nixl_num_failed_transfers_total";
pub(crate) const MOONCAKE_SERIES: &str = "vllm:mooncake_num_failed_transfers_total";
pub(crate) const OFFLOADING_SERIES: &str = "vllm:kv_offload_total_bytes_total";
/// A metric with one series for each tier of the `OffloadingConnector`.
pub(crate) const TIER_SERIES: &str = "vllm:kv_offload_config_info";
/// The counters that [`prompt_counters`] reads.
const PROMPTS: [&str; 9] = [
    "vllm:time_to_first_token_seconds_count",
    "sglang:num_requests_total",
    "vllm:prompt_tokens_total",
    "vllm:prompt_tokens_cached_total",
    "vllm:prefix_cache_queries_total",
    "vllm:prefix_cache_hits_total",
    "vllm:external_prefix_cache_hits_total",
    "sglang:prompt_tokens_total",
    "sglang:cached_tokens_total",
];
/// Cap on reported request counts, so that costs cannot overflow. No engine holds this many.
const MAX_REQUESTS: f64 = 100_000.0;

/// Maximum size of a scrape: about 150 ranks of vLLM.
const MAX_SCRAPE_BYTES: usize = 16 << 20;
/// Maximum lines of a scrape. A rank of vLLM has about 600.
const MAX_LINES: usize = 1 << 17;
/// Maximum size of the lines that are kept. A rank of vLLM has about 3 KiB.
const MAX_KEPT_BYTES: usize = 1 << 20;
/// Number of leading bytes that decide whether a line is kept. Exceeds the length of every wanted
/// metric name.
const NAME_BYTES: usize = 64;
/// Estimated time for receiving and scanning a byte.
const BYTE_WORK: Duration = Duration::from_nanos(1);
/// Estimated time for finding the name of a line.
const LINE_WORK: Duration = Duration::from_nanos(100);
/// Estimated time for parsing a byte that is kept.
const KEPT_BYTE_WORK: Duration = Duration::from_nanos(20);

/// Why an engine's metrics were not read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MetricsError {
    /// The request received no complete response.
    #[error(transparent)]
    Call(#[from] EngineError),
    /// The scrape exceeds a limit.
    #[error(
        "the scrape exceeds {} MiB or {MAX_LINES} lines, or its series that kvindex uses exceed {} MiB",
        MAX_SCRAPE_BYTES >> 20,
        MAX_KEPT_BYTES >> 20
    )]
    TooLarge,
    /// The scrape was not complete within this time.
    #[error("the scrape did not arrive within {0:?}")]
    Timeout(Duration),
}

/// Keeps the lines of a scrape that kvindex uses, while the scrape arrives in pieces.
pub(crate) struct MetricsScanner<'a> {
    meter: &'a ReadMeter,
    /// The kept lines, followed by the start of the current line.
    kept: Vec<u8>,
    line_start: usize,
    line: LineState,
    bytes: usize,
    lines: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LineState {
    NameIncomplete,
    Kept,
    Skipped,
}

impl<'a> MetricsScanner<'a> {
    pub(crate) fn new(meter: &'a ReadMeter) -> Self {
        Self {
            meter,
            kept: Vec::new(),
            line_start: 0,
            line: LineState::NameIncomplete,
            bytes: 0,
            lines: 0,
        }
    }

    /// Reads the next bytes of the scrape. O(bytes).
    pub(crate) fn push(&mut self, chunk: &[u8]) -> Result<(), MetricsError> {
        let lines_before = self.lines;
        let kept_before = self.kept.len();
        let mut start = 0;
        for newline in memchr::memchr_iter(b'\n', chunk) {
            self.continue_line(&chunk[start..=newline]);
            self.line_start = self.kept.len();
            self.line = LineState::NameIncomplete;
            self.lines += 1;
            start = newline + 1;
        }
        self.continue_line(&chunk[start..]);
        self.bytes += chunk.len();
        self.meter.charge(BYTE_WORK, chunk.len());
        self.meter.charge(LINE_WORK, self.lines - lines_before);
        self.meter
            .charge(KEPT_BYTE_WORK, self.kept.len().saturating_sub(kept_before));
        if self.bytes > MAX_SCRAPE_BYTES
            || self.lines > MAX_LINES
            || self.kept.len() > MAX_KEPT_BYTES
        {
            return Err(MetricsError::TooLarge);
        }
        Ok(())
    }

    /// Returns the kept lines.
    pub(crate) fn finish(mut self) -> Result<String, MetricsError> {
        self.push(b"\n")?;
        Ok(String::from_utf8_lossy(&self.kept).into_owned())
    }

    fn continue_line(&mut self, mut piece: &[u8]) {
        // Skip comments and other libraries' series by their first byte, without searching for the
        // end of the name.
        if self.kept.len() == self.line_start && !matches!(piece, [] | [b'v' | b's' | b't', ..]) {
            self.line = LineState::Skipped;
            return;
        }
        if self.line == LineState::NameIncomplete {
            let (head, rest) = piece.split_at(piece.len().min(NAME_BYTES));
            self.kept.extend_from_slice(head);
            piece = rest;
            let line = &self.kept[self.line_start..];
            self.line = match memchr::memchr3(b'{', b' ', b'\n', line) {
                Some(end) if is_wanted(&line[..end]) => LineState::Kept,
                None if line.len() < NAME_BYTES => LineState::NameIncomplete,
                _ => LineState::Skipped,
            };
        }
        match self.line {
            LineState::Kept => self.kept.extend_from_slice(piece),
            LineState::Skipped => self.kept.truncate(self.line_start),
            LineState::NameIncomplete => {}
        }
    }
}

fn is_wanted(name: &[u8]) -> bool {
    let lists: [&[&str]; 7] = [
        &WAITING,
        &RUNNING,
        &PROGRESS,
        &PROMPTS,
        &PullCounters::SERIES,
        &[NIXL_SERIES, MOONCAKE_SERIES, OFFLOADING_SERIES, TIER_SERIES],
        &[SLEEP_STATE, CACHE_CONFIG],
    ];
    let bare_counters = PROMPTS.into_iter().map(without_total);
    lists
        .into_iter()
        .flatten()
        .copied()
        .chain(bare_counters)
        .any(|wanted| wanted.as_bytes() == name)
}

/// Returns a counter's name without the suffix `_total`. Prometheus' Python library adds that
/// suffix and its Go library does not, so llm-d's simulator exports vLLM's counters without it.
fn without_total(name: &str) -> &str {
    name.strip_suffix("_total").unwrap_or(name)
}

/// Prompt tokens since an engine's start, as in the `usage` of its responses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromptCounters {
    /// All prompt tokens.
    pub tokens: u64,
    /// Prompt tokens that the engine found in any of its caches, or whose KV it received from
    /// another engine.
    pub cached: u64,
    /// The part of `cached` that did not come from the device's cache.
    pub external: u64,
    /// The number of these prompts, if the engine reports it.
    pub requests: Option<u64>,
}

/// The state of an engine with all its data-parallel ranks. A value is `None` if the engine does
/// not report it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct EngineMetrics {
    /// Requests that have not started.
    pub waiting: Option<u64>,
    /// Requests in prefill or decode.
    pub running: Option<u64>,
    /// The load of each rank, if reliable enough to correct the scheduler's own count of that
    /// rank's requests.
    pub load: ScrapedLoad,
    /// Whether the gauges may keep their values after the last request has ended. SGLang's do, for
    /// up to 30 s.
    pub has_lazy_gauges: bool,
    /// Whether the engine sleeps. It then accepts requests, and holds them until it wakes up.
    pub is_asleep: bool,
    /// A value that differs between two scrapes if the engine has computed anything in between.
    pub progress: Option<u64>,
    /// The prompt tokens of all its requests.
    pub prompts: Option<PromptCounters>,
    /// Counters of the engine's pulls of KV blocks from other engines; `None` if the engine has no
    /// peer tier, the cache tier that makes these pulls.
    pub pulls: Option<PullCounters>,
}

impl EngineMetrics {
    /// The path of the metrics endpoint.
    pub const PATH: &str = "/metrics";

    /// Returns true if a response with this status says that the engine has no metrics. llama.cpp
    /// answers with 501.
    #[must_use]
    pub fn are_off(status: StatusCode) -> bool {
        matches!(status, StatusCode::NOT_FOUND | StatusCode::NOT_IMPLEMENTED)
    }

    /// Reads the lines that a [`MetricsScanner`] has kept, and skips those that it does not
    /// understand. O(bytes).
    pub(crate) fn parse(page: &str) -> Self {
        let samples: Vec<MetricSample<'_>> = metric_samples(page).collect();
        let named = |names: &'static [&str]| {
            samples
                .iter()
                .filter(move |sample| names.contains(&sample.name))
        };
        let waiting = by_rank(named(&WAITING));
        let running = by_rank(named(&RUNNING));
        let kv_usage = by_rank(named(&KV_USAGE));
        let total = |ranks: &BTreeMap<RankLabel<'_>, f64>| {
            let sum = ranks.values().copied().reduce(|sum, value| sum + value)?;
            Some(u64::from(requests(sum)))
        };
        // The hashes are summed, because the order of the lines may change.
        let mut progress = BTreeMap::<RankLabel<'_>, u64>::new();
        for sample in named(&PROGRESS) {
            let hash = xxh3_64_with_seed(sample.name.as_bytes(), sample_value(sample).to_bits());
            let sum = progress.entry(rank_label(sample)).or_default();
            *sum = sum.wrapping_add(hash);
        }
        let load = running.iter().filter_map(|(label, running)| {
            let scrape = EngineScrape::default()
                .with_running(requests(*running))
                .with_waiting(requests(*waiting.get(label)?))
                .with_kv_usage(kv_usage.get(label).map(|usage| usage.min(1.0)));
            let rank = label.and_then(|number| number.parse().ok());
            let progress = progress.get(label).copied();
            Some(RankLoad {
                rank,
                scrape,
                progress,
            })
        });
        let sleeps = |sample: &MetricSample<'_>| {
            sample.label("sleep_state") == Some("awake") && sample.value() == Some(0.0)
        };
        Self {
            waiting: total(&waiting),
            running: total(&running),
            load: load.collect(),
            has_lazy_gauges: named(&RUNNING).any(|sample| sample.name.starts_with("sglang:")),
            is_asleep: named(&[SLEEP_STATE]).any(sleeps),
            progress: progress.values().copied().reduce(u64::wrapping_add),
            prompts: prompt_counters(&samples),
            pulls: PullCounters::parse(&samples),
        }
    }

    /// Corrects the load from lazy gauges, using the engine's progress since the `previous` scrape.
    ///
    /// Without progress, nonzero gauges are stale, and the load is unknown. With progress, a busy
    /// rank runs at least one request, although SGLang counts none during a chunked prefill.
    pub fn correct_lazy_gauges(&mut self, previous: &Self) {
        if !self.has_lazy_gauges || self.progress.is_none() {
            return;
        }
        let ranks = self.load.ranks();
        let shows_work = |load: &RankLoad| {
            let scrape = load.scrape;
            scrape.running > 0 || scrape.waiting > 0 || scrape.kv_usage > Some(0.0)
        };
        if self.progress == previous.progress {
            if ranks.iter().any(shows_work) {
                self.load = ScrapedLoad::default();
            }
            return;
        }
        let corrected = ranks.iter().copied().map(|mut load| {
            if ranks.len() == 1 || shows_work(&load) {
                load.scrape.running = load.scrape.running.max(1);
            }
            load
        });
        self.load = corrected.collect();
    }
}

/// The memory that the index needs for a block of a hybrid model whose windows have smaller blocks
/// than its full attention, in plain entries. It also records which small blocks make up a large one.
const ENTRIES_PER_SMALL_BLOCK: u64 = 3;

/// The settings of vLLM's cache, from the labels of `vllm:cache_config_info`.
#[derive(Debug, Default)]
pub(crate) struct CacheConfig {
    /// The smallest block of any KV-cache group.
    pub(crate) block_size: Option<u32>,
    /// The block of full attention, which a prompt must fill to be cached. Missing in older
    /// releases.
    pub(crate) attention_block_size: Option<u32>,
    /// Capacity of one rank.
    pub(crate) tokens: Option<u64>,
    /// See [`crate::EngineDescription::cache_entries`].
    pub(crate) entries: Option<u64>,
    pub(crate) caches_prefixes: Option<bool>,
}

impl CacheConfig {
    pub(crate) fn parse(page: &str) -> Self {
        let samples = metric_samples(page);
        let mut ranks = samples.filter(|sample| sample.name == CACHE_CONFIG);
        let Some(first) = ranks.next() else {
            return Self::default();
        };
        let number = |label| first.label(label)?.parse::<u64>().ok();
        // vLLM reports the total blocks of all ranks, and older releases no tokens.
        let blocks = number("num_gpu_blocks").map(|total| total / (1 + ranks.count() as u64));
        let smallest = number("block_size");
        let attention = number("effective_attention_block_size");
        let tokens = number("kv_cache_size_tokens").or_else(|| blocks?.checked_mul(smallest?));
        // Context parallelism enlarges the attention block too, but that model has only such blocks.
        let is_hybrid =
            blocks
                .zip(attention)
                .zip(tokens)
                .is_some_and(|((blocks, size), tokens)| {
                    tokens.div_ceil(size.max(1)).abs_diff(blocks) > blocks / 10
                });
        let has_small_blocks = is_hybrid && smallest != attention;
        let entries_per_block = if has_small_blocks {
            ENTRIES_PER_SMALL_BLOCK
        } else {
            1
        };
        Self {
            block_size: smallest.and_then(|size| size.try_into().ok()),
            attention_block_size: attention.and_then(|size| size.try_into().ok()),
            tokens,
            entries: blocks.map(|blocks| blocks.saturating_mul(entries_per_block)),
            caches_prefixes: first
                .label("enable_prefix_caching")
                .map(|word| word != "False"),
        }
    }
}

/// Returns the blocks per chunk of vLLM's offload tiers. Only the host tier's series has a value.
pub(crate) fn offload_chunk(page: &str) -> Option<u32> {
    let mut tiers = metric_samples(page).filter(|sample| sample.name == TIER_SERIES);
    let blocks = tiers.find_map(|tier| tier.label("cpu_blocks_per_chunk")?.parse().ok());
    blocks.filter(|blocks| (1..=MAX_OFFLOAD_CHUNK).contains(blocks))
}

/// Sums the counters of prompt tokens over all their series, which is valid because both engines
/// count a request once. Sources: vLLM's `v1/metrics/loggers.py` and SGLang's
/// `observability/metrics_collector.py`.
fn prompt_counters(samples: &[MetricSample<'_>]) -> Option<PromptCounters> {
    let sum = |name| sum_values(counter_series(samples, name));
    // Releases without the breakdown have no label, or the value `total`.
    let is_outside_device = |sample: &&MetricSample<'_>| {
        !matches!(
            sample.label("cache_source"),
            None | Some("device" | "total")
        )
    };
    let external = counter_series(samples, "sglang:cached_tokens_total")
        .filter(is_outside_device)
        .chain(counter_series(
            samples,
            "vllm:external_prefix_cache_hits_total",
        ));
    let external = sum_values(external).unwrap_or(0);
    let (tokens, cached) = if let Some(cached) = sum("vllm:prompt_tokens_cached_total") {
        (sum("vllm:prompt_tokens_total")?, cached)
    } else if let Some(local) = sum("vllm:prefix_cache_hits_total") {
        // Older vLLM releases have no counter of cached prompt tokens, so use the prefix cache's
        // queries and hits.
        (
            sum("vllm:prefix_cache_queries_total")?,
            local.saturating_add(external),
        )
    } else if samples
        .iter()
        .any(|sample| sample.name.starts_with("sglang:"))
    {
        // SGLang omits a counter until its first increment.
        (
            sum("sglang:prompt_tokens_total").unwrap_or(0),
            sum("sglang:cached_tokens_total").unwrap_or(0),
        )
    } else {
        return None;
    };
    // vLLM counts a prompt's tokens at its first output token, and SGLang at its end.
    let requests =
        sum("vllm:time_to_first_token_seconds_count").or_else(|| sum("sglang:num_requests_total"));
    Some(PromptCounters {
        tokens,
        cached,
        external,
        requests,
    })
}

/// Returns the series of a counter. Its name without `_total` counts only if the scrape lacks the
/// full name, so that a counter that is exported under both is read once.
fn counter_series<'a>(
    samples: &'a [MetricSample<'a>],
    name: &'static str,
) -> impl Iterator<Item = &'a MetricSample<'a>> {
    let has_full_name = samples.iter().any(|sample| sample.name == name);
    let name = if has_full_name {
        name
    } else {
        without_total(name)
    };
    samples.iter().filter(move |sample| sample.name == name)
}

/// Returns `None` if there is no series.
fn sum_values<'a>(series: impl Iterator<Item = &'a MetricSample<'a>>) -> Option<u64> {
    series
        .map(|sample| sample_value(sample) as u64)
        .reduce(u64::saturating_add)
}

/// The label value that identifies a data-parallel rank in a scrape.
type RankLabel<'a> = Option<&'a str>;

fn rank_label<'a>(sample: &'a MetricSample<'a>) -> RankLabel<'a> {
    sample.label("dp_rank").or_else(|| sample.label("engine"))
}

/// Sums the gauges of each data-parallel rank, using only the largest series of each gauge. The
/// other series repeat that value (tensor-parallel ranks) or break it down (priorities).
fn by_rank<'a>(
    samples: impl Iterator<Item = &'a MetricSample<'a>>,
) -> BTreeMap<RankLabel<'a>, f64> {
    let mut gauges = BTreeMap::new();
    for sample in samples {
        let Some(value) = sample.value() else {
            continue;
        };
        let largest: &mut f64 = gauges.entry((rank_label(sample), sample.name)).or_default();
        *largest = largest.max(value);
    }
    let mut ranks: BTreeMap<RankLabel<'a>, f64> = BTreeMap::new();
    for ((rank, _), value) in gauges {
        *ranks.entry(rank).or_default() += value;
    }
    ranks
}

fn requests(gauge: f64) -> u32 {
    gauge.clamp(0.0, MAX_REQUESTS) as u32
}

/// Returns the value of a sample, or 0 if it is not a finite number.
fn sample_value(sample: &MetricSample<'_>) -> f64 {
    sample.value().unwrap_or(0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scan(page: &str, piece_bytes: usize) -> Result<String, MetricsError> {
        let meter = ReadMeter::default();
        let mut scanner = MetricsScanner::new(&meter);
        for piece in page.as_bytes().chunks(piece_bytes) {
            scanner.push(piece)?;
        }
        scanner.finish()
    }

    fn read_page(page: &str) -> EngineMetrics {
        EngineMetrics::parse(&scan(page, 7).unwrap())
    }

    #[test]
    fn only_wanted_lines_are_kept_however_the_page_is_cut() {
        let labels = "a=\"b\",".repeat(40);
        let wanted = format!("{CACHE_CONFIG}{{{labels}}} 1\n");
        let long_name = "v".repeat(200);
        let page =
            format!("# {wanted}{long_name} 1\n\n{wanted}{CACHE_CONFIG}_2 {wanted}vllm:\n{wanted}v");
        for piece_bytes in 1..page.len() {
            assert_eq!(scan(&page, piece_bytes).unwrap(), wanted.repeat(2));
        }
    }

    #[test]
    fn page_of_many_ranks_is_read() {
        let rank = |rank| {
            let labels =
                format!("engine=\"{rank}\",model_name=\"organisation/a-model-70b-instruct\"");
            let buckets =
                format!("vllm:e2e_request_latency_seconds_bucket{{{labels},le=\"0.5\"}} 7.0\n");
            format!(
                "{}vllm:num_requests_waiting{{{labels}}} 1.0\n",
                buckets.repeat(600)
            )
        };
        let page: String = (0..128).map(rank).collect();
        let lines = scan(&page, 32 << 10).unwrap();
        assert_eq!(EngineMetrics::parse(&lines).waiting, Some(128));
    }

    #[test]
    fn page_above_a_limit_is_refused() {
        for page in [
            "x".repeat(MAX_SCRAPE_BYTES + 1),
            " \n".repeat(MAX_LINES + 1),
            "vllm:num_requests_waiting 1\n".repeat(MAX_KEPT_BYTES / 20),
            format!("vllm:num_requests_waiting{}", "{".repeat(MAX_KEPT_BYTES)),
        ] {
            assert_eq!(scan(&page, 32 << 10), Err(MetricsError::TooLarge));
        }
    }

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
            assert_eq!(read_page(page).waiting, Some(3), "{page}");
        }
        assert_eq!(read_page("<html>"), EngineMetrics::default());
    }

    #[test]
    fn load_needs_both_gauges_and_is_read_rank_by_rank() {
        for page in [
            "",
            "vllm:num_requests_running 0",
            "vllm:num_requests_waiting 0\nvllm:kv_cache_usage_perc 0",
            "vllm:num_requests_running NaN\nvllm:num_requests_waiting 0",
        ] {
            assert_eq!(read_page(page).load, ScrapedLoad::default(), "{page}");
        }
        let load = |rank: u32, running, kv_usage: Option<f64>| {
            let scrape = EngineScrape::default()
                .with_running(running)
                .with_waiting(1)
                .with_kv_usage(kv_usage);
            // The usage is also a sign of progress.
            (Some(rank), scrape, kv_usage.is_some())
        };
        let expected = [load(2, 3, None), load(10, 0, Some(0.5))];
        for page in [
            r#"vllm:num_requests_running{engine="10"} 0
vllm:num_requests_running{engine="2"} 3
vllm:num_requests_waiting{engine="10"} 1
vllm:num_requests_waiting{engine="2"} 1
vllm:kv_cache_usage_perc{engine="10"} 0.5"#,
            r#"sglang:num_running_reqs{dp_rank="10"} 0
sglang:num_running_reqs{dp_rank="2",tp_rank="0"} 2
sglang:num_running_reqs{dp_rank="2",tp_rank="1"} 2
sglang:num_decode_transfer_queue_reqs{dp_rank="2"} 1
sglang:num_queue_reqs{dp_rank="10"} 1
sglang:num_queue_reqs{dp_rank="2"} 1
sglang:token_usage{dp_rank="10"} 0.5"#,
        ] {
            let metrics = read_page(page);
            let ranks = metrics.load.ranks().iter();
            let read = ranks.map(|load| (load.rank, load.scrape, load.progress.is_some()));
            assert_eq!(read.collect::<Vec<_>>(), expected, "{page}");
        }
    }

    #[test]
    fn step_counter_corrects_the_gauges_of_sglang() {
        let page = |running: u32, steps: u32| {
            read_page(&format!(
                "sglang:num_running_reqs {running}\nsglang:num_queue_reqs 0\nsglang:realtime_tokens_total {steps}"
            ))
        };
        for (mut metrics, expected) in [
            (page(24, 8), Some(24)),
            (page(24, 7), None),
            (page(0, 8), Some(1)),
            (page(0, 7), Some(0)),
        ] {
            metrics.correct_lazy_gauges(&page(24, 7));
            let load = metrics.load.ranks().first();
            assert_eq!(load.map(|load| load.scrape.running), expected);
        }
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
            let read = read_page(page).prompts;
            assert_eq!(
                read.map(|counters| (counters.tokens, counters.cached)),
                expected,
                "{page}"
            );
            let bare = page.replace("_total", "");
            assert_eq!(read_page(&bare).prompts, read, "{bare}");
            assert_eq!(
                read_page(&format!("{page}\n{bare}")).prompts,
                read,
                "{page}"
            );
        }
    }

    #[test]
    fn pulls_are_read_only_from_a_peer_tier() {
        let without_peers = r#"vllm:kv_offload_config_info{engine="0",tier="0:primary"} 1.0
vllm:prompt_tokens_cached_by_source_total{engine="0",source="host"} 70.0
vllm:prompt_tokens_cached_by_source_total{engine="0",source="p2p"} 4000.0
vllm:prompt_tokens_cached_by_source_total{engine="1",source="p2p"} 96.0
vllm:kv_offload_tiering_promotion_latency_seconds_count{engine="0",result="success",tier="1:fs"} 9.0
vllm:kv_offload_tiering_promotion_latency_seconds_sum{engine="0",result="success",tier="1:fs"} 9.0
"#;
        let peer_tier_page = r#"vllm:kv_offload_config_info{engine="0",tier="2:p2p"} 1.0
vllm:kv_offload_tiering_promotion_latency_seconds_count{engine="0",result="success",tier="2:p2p"} 2.0
vllm:kv_offload_tiering_promotion_latency_seconds_sum{engine="0",result="success",tier="2:p2p"} 0.25
vllm:kv_offload_tiering_promotion_latency_seconds_count{engine="0",result="failure",tier="2:p2p"} 1.0
vllm:kv_offload_tiering_promotion_latency_seconds_sum{engine="0",result="failure",tier="2:p2p"} 10.0
"#;
        assert_eq!(read_page(without_peers).pulls, None);
        let expected = PullCounters {
            tokens: 4096,
            transfers: 2,
            transfer_time: Duration::from_millis(250),
            failed_transfers: 1,
        };
        let page = format!("{without_peers}{peer_tier_page}");
        assert_eq!(read_page(&page).pulls, Some(expected));
    }

    #[test]
    fn sleep_and_progress_are_read() {
        let states = |awake: u8| {
            format!(
                "{SLEEP_STATE}{{sleep_state=\"awake\"}} {awake}\n{SLEEP_STATE}{{sleep_state=\"discard_all\"}} 0"
            )
        };
        assert_eq!(
            [0, 1].map(|awake| read_page(&states(awake)).is_asleep),
            [true, false]
        );
        let progress = |usage| read_page(&format!("vllm:kv_cache_usage_perc {usage}")).progress;
        assert_eq!(
            (
                progress(0.5) == progress(0.5),
                progress(0.5) == progress(0.6)
            ),
            (true, false)
        );
    }

    #[test]
    fn requests_and_hits_outside_the_device_are_counted() {
        for page in [
            "vllm:prompt_tokens_total 90\nvllm:prompt_tokens_cached_total 30\n\
             vllm:external_prefix_cache_hits_total 10\nvllm:time_to_first_token_seconds_count 3",
            "sglang:num_requests_total 3\nsglang:cached_tokens_total{cache_source=\"device\"} 20\n\
             sglang:cached_tokens_total{cache_source=\"host\"} 10",
        ] {
            let samples: Vec<_> = kvindex_net::metric_samples(page).collect();
            let counters = prompt_counters(&samples).unwrap();
            assert_eq!((counters.cached, counters.external), (30, 10), "{page}");
            assert_eq!(counters.requests, Some(3), "{page}");
        }
    }
}
