//! Metrics of calls, the index, its streams and ingest, with their names and help texts. Label
//! values are bounded: methods, codes and registered workers, but never prompts, hashes or names
//! that clients can choose freely.

mod ingest;
pub(crate) mod process;
mod queries;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kvindex_core::Outcome;
use kvindex_core::internal::TenantUsage;
use kvindex_core::state::IndexStats;
use prometheus_client::encoding::{EncodeLabelSet, text};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use crate::node::{Trust, TrustCounts, TrustState, lag_ms};
pub(crate) use ingest::HistogramSnapshot;
use kvindex_ingest::internal::{HashCheck, IngestCounters};
use kvindex_net::NetMetrics;
use queries::QueryMetrics;

/// Labels of a finished call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct CallLabels {
    pub(crate) method: &'static str,
    pub(crate) transport: &'static str,
    pub(crate) code: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct MethodLabels {
    method: &'static str,
    transport: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct EffectLabels {
    effect: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ConfigReloadLabels {
    result: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct TenantLabels {
    tenant: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StreamLabels {
    worker: String,
    dp_rank: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StreamStateLabels {
    worker: String,
    dp_rank: u32,
    state: &'static str,
}

/// State of one stream, for its gauges.
#[derive(Debug, Clone)]
pub(crate) struct StreamGauges {
    pub(crate) worker: String,
    pub(crate) dp_rank: u32,
    pub(crate) trust: Trust,
    pub(crate) hash_check: HashCheck,
    /// Whether most of the stream's blocks on the device have no known position in a prompt.
    pub(crate) is_unplaced: bool,
    /// Whether the stream is `pending` because its engine has had no block to announce.
    pub(crate) is_silence_expected: bool,
}

type HistogramFamily = Family<MethodLabels, Histogram, fn() -> Histogram>;

/// All metrics of a node. Clones share the values.
#[derive(Debug, Clone)]
pub struct Metrics {
    inner: Arc<MetricsInner>,
}

#[derive(Debug)]
struct MetricsInner {
    registry: parking_lot::Mutex<Registry>,
    calls: Family<CallLabels, Counter>,
    queries: QueryMetrics,
    call_seconds: HistogramFamily,
    open_streams: Gauge,
    watch_dropped: Counter,
    effects: Family<EffectLabels, Counter>,
    panics: Counter,
    workers: Gauge,
    streams: Gauge,
    entries: Gauge,
    blocks: Gauge,
    runs: Gauge,
    orphans: Gauge,
    bytes: Gauge,
    cap: Gauge,
    tenant_bytes: Family<TenantLabels, Gauge>,
    tenant_evicted: Family<TenantLabels, Counter>,
    /// Tenants with their own series in `tenant_evicted`.
    eviction_tenants: parking_lot::Mutex<BTreeSet<String>>,
    config_reloads: Family<ConfigReloadLabels, Counter>,
    config_waiting: Gauge,
    stream_lag: Family<StreamLabels, Gauge>,
    stream_generation: Family<StreamLabels, Gauge>,
    stream_state: Family<StreamStateLabels, Gauge>,
    stream_silence_expected: Family<StreamLabels, Gauge>,
    net: NetMetrics,
}

/// Maximum tenants with their own series.
const MAX_TENANTS: usize = 20;

/// Histogram buckets, from a short query in memory to a large body on a slow connection.
const CALL_SECONDS: [f64; 14] = [
    5e-5, 1e-4, 2.5e-4, 5e-4, 1e-3, 2.5e-3, 5e-3, 0.01, 0.025, 0.05, 0.1, 0.5, 1.0, 10.0,
];

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

impl Metrics {
    /// Creates all metrics with the value 0.
    #[must_use]
    pub fn new() -> Self {
        let inner = MetricsInner {
            registry: parking_lot::Mutex::new(Registry::with_prefix("kvindex")),
            calls: Family::default(),
            queries: QueryMetrics::default(),
            call_seconds: Family::new_with_constructor(|| Histogram::new(CALL_SECONDS)),
            open_streams: Gauge::default(),
            watch_dropped: Counter::default(),
            effects: Family::default(),
            panics: Counter::default(),
            workers: Gauge::default(),
            streams: Gauge::default(),
            entries: Gauge::default(),
            blocks: Gauge::default(),
            runs: Gauge::default(),
            orphans: Gauge::default(),
            bytes: Gauge::default(),
            cap: Gauge::default(),
            tenant_bytes: Family::default(),
            tenant_evicted: Family::default(),
            eviction_tenants: parking_lot::Mutex::default(),
            config_reloads: Family::default(),
            config_waiting: Gauge::default(),
            stream_lag: Family::default(),
            stream_generation: Family::default(),
            stream_state: Family::default(),
            stream_silence_expected: Family::default(),
            net: NetMetrics::default(),
        };
        inner.register_all();
        Self {
            inner: Arc::new(inner),
        }
    }

    /// Registers the metrics of an optional module.
    pub(crate) fn register_module(&self, describe: impl FnOnce(&mut Registry)) {
        describe(&mut self.inner.registry.lock());
    }

    /// Returns the network metrics.
    pub(crate) fn net(&self) -> &NetMetrics {
        &self.inner.net
    }

    /// Counts a call. `took` is the time to its answer, if it has one.
    pub(crate) fn record_call(&self, labels: &CallLabels, took: Option<Duration>) {
        let method = labels.method;
        let transport = labels.transport;
        self.inner.calls.get_or_create(labels).inc();
        let Some(took) = took else {
            return;
        };
        let seconds = self
            .inner
            .call_seconds
            .get_or_create(&MethodLabels { method, transport });
        seconds.observe(took.as_secs_f64());
    }

    /// Counts a reload of the configuration that took effect.
    pub fn config_accepted(&self) {
        self.net().refused_files().remove("configuration");
        self.count_config_reload("taken");
    }

    /// Counts a reload of the configuration that was rejected.
    pub fn config_refused(&self) {
        self.net().refused_files().insert("configuration");
        self.count_config_reload("refused");
    }

    fn count_config_reload(&self, result: &'static str) {
        self.inner
            .config_reloads
            .get_or_create(&ConfigReloadLabels { result })
            .inc();
    }

    /// Sets the number of changed configuration keys that take effect only after a restart.
    pub fn config_waiting(&self, keys: usize) {
        self.inner
            .config_waiting
            .set(i64::try_from(keys).unwrap_or(i64::MAX));
    }

    /// Counts an answered query: the tokens of its prompt, the tokens of its best match, and each
    /// worker's trust state.
    pub(crate) fn record_answer(
        &self,
        prompt_tokens: u64,
        matched_tokens: u64,
        states: TrustCounts,
    ) {
        self.inner
            .queries
            .record(prompt_tokens, matched_tokens, states);
    }

    /// Counts a query that cannot match.
    pub(crate) fn record_no_match(&self, reason: &kvindex_core::query::NoMatch) {
        self.inner.queries.record_no_match(reason);
    }

    pub(crate) fn stream_opened(&self) {
        self.inner.open_streams.inc();
    }

    pub(crate) fn stream_closed(&self) {
        self.inner.open_streams.dec();
    }

    pub(crate) fn watch_dropped(&self, events: u64) {
        self.inner.watch_dropped.inc_by(events);
    }

    /// Counts the effects of a command on the index.
    pub(crate) fn record_outcome(&self, outcome: &Outcome) {
        let effects = [
            ("batch", outcome.batches),
            ("duplicate_batch", outcome.duplicates),
            ("stale_command", outcome.stale),
            ("unknown_worker", outcome.unknown_worker),
            ("other_registration", outcome.other_registration),
            ("unsupported_engine", outcome.unsupported_engine),
            ("generation", outcome.generations),
            ("unannounced_gap", outcome.jumps),
            ("stored", outcome.stored),
            ("copied", outcome.copies),
            ("removed", outcome.removed),
            ("removed_unknown", outcome.removed_unknown),
            ("orphaned", outcome.orphaned),
            ("joined", outcome.joined),
            ("unjoinable", outcome.unjoinable),
            ("refused", outcome.refused),
            ("dropped", outcome.dropped),
            ("evicted", outcome.evicted),
        ];
        for (effect, count) in effects.into_iter().filter(|(_, count)| *count > 0) {
            self.inner
                .effects
                .get_or_create(&EffectLabels { effect })
                .inc_by(count);
        }
    }

    /// Counts a panic while a command was applied.
    pub(crate) fn record_panic(&self) {
        self.inner.panics.inc();
    }

    /// Counts a tenant's evicted entries. The first `MAX_TENANTS` tenants have their own series;
    /// all others share one.
    pub(crate) fn record_eviction(&self, tenant: &str, entries: u64) {
        let mut named = self.inner.eviction_tenants.lock();
        if !named.contains(tenant) && named.len() < MAX_TENANTS {
            named.insert(tenant.to_owned());
        }
        let tenant = if named.contains(tenant) {
            tenant
        } else {
            "other"
        }
        .to_owned();
        self.inner
            .tenant_evicted
            .get_or_create(&TenantLabels {
                tenant: tenant.to_string(),
            })
            .inc_by(entries);
    }

    /// Removes a tenant's own series, so that another tenant can have one.
    pub(crate) fn forget_tenant(&self, tenant: &str) {
        let mut named = self.inner.eviction_tenants.lock();
        if named.remove(tenant) {
            self.inner.tenant_evicted.remove(&TenantLabels {
                tenant: tenant.to_string(),
            });
        }
    }

    /// Sets the maximum memory of the index.
    pub(crate) fn set_index_cap(&self, bytes: usize) {
        self.inner.cap.set(i64::try_from(bytes).unwrap_or(i64::MAX));
    }

    /// Returns all metrics in the Prometheus text format, with the current sizes and streams of the
    /// index. Calls must not overlap, because each one refills the gauges.
    pub(crate) fn render(
        &self,
        stats: &IndexStats,
        tenants: &[TenantUsage],
        streams: &[StreamGauges],
        counters: Option<&IngestCounters>,
        others: &[Registry],
    ) -> String {
        let inner = &self.inner;
        let set = |gauge: &Gauge, value: usize| gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        set(&inner.workers, stats.workers);
        set(&inner.streams, stats.streams);
        set(&inner.entries, stats.entries);
        set(&inner.blocks, stats.blocks);
        set(&inner.runs, stats.runs);
        set(&inner.orphans, stats.orphans);
        set(&inner.bytes, stats.bytes);
        inner.fill_tenants(tenants);
        inner.fill_streams(streams);
        let mut out = String::new();
        let written = text::encode_registry(&mut out, &inner.registry.lock())
            .and_then(|()| match counters {
                Some(counters) => {
                    text::encode_registry(&mut out, &ingest::registry(counters, streams))
                }
                None => Ok(()),
            })
            .and_then(|()| {
                others
                    .iter()
                    .try_for_each(|other| text::encode_registry(&mut out, other))
            })
            .and_then(|()| text::encode_eof(&mut out));
        written.map_or_else(|_| String::new(), |()| out) // writing to a string cannot fail
    }
}

impl MetricsInner {
    /// Sets the per-tenant memory gauges. The largest tenants have their own series and all others
    /// share one, because clients can create any number of tenants.
    fn fill_tenants(&self, tenants: &[TenantUsage]) {
        self.tenant_bytes.clear();
        let mut tenants: Vec<&TenantUsage> = tenants.iter().collect();
        tenants.sort_by_key(|tenant| std::cmp::Reverse(tenant.bytes));
        for (number, usage) in tenants.into_iter().enumerate() {
            let tenant = if number < MAX_TENANTS {
                usage.tenant.clone()
            } else {
                "other".to_owned()
            };
            let bytes = i64::try_from(usage.bytes).unwrap_or(i64::MAX);
            self.tenant_bytes
                .get_or_create(&TenantLabels {
                    tenant: tenant.to_string(),
                })
                .inc_by(bytes);
        }
    }

    fn fill_streams(&self, streams: &[StreamGauges]) {
        // Clear the families first, so that unregistered workers have no series.
        self.stream_lag.clear();
        self.stream_generation.clear();
        self.stream_state.clear();
        self.stream_silence_expected.clear();
        for stream in streams {
            let labels = StreamLabels {
                worker: stream.worker.clone(),
                dp_rank: stream.dp_rank,
            };
            let clamp = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
            self.stream_lag
                .get_or_create(&labels)
                .set(clamp(lag_ms(&stream.trust)));
            self.stream_generation
                .get_or_create(&labels)
                .set(clamp(stream.trust.generation.0));
            if stream.is_silence_expected {
                self.stream_silence_expected.get_or_create(&labels).set(1);
            }
            for state in TrustState::ALL {
                let worker = stream.worker.clone();
                let dp_rank = stream.dp_rank;
                let labels = StreamStateLabels {
                    worker,
                    dp_rank,
                    state: state.name(),
                };
                self.stream_state
                    .get_or_create(&labels)
                    .set(i64::from(state == stream.trust.state));
            }
        }
    }

    fn register_all(&self) {
        let mut registry = self.registry.lock();
        let r = &mut *registry;
        self.net.register(r);
        // Alerts take the rate of these series, which would miss a first value above 0.
        for effect in ["evicted", "refused"] {
            drop(self.effects.get_or_create(&EffectLabels { effect }));
        }
        r.register(
            "api_calls",
            "Finished calls by method, transport and code",
            self.calls.clone(),
        );
        r.register(
            "api_call_seconds",
            "Time from a call's headers to the response's headers, including the receipt of the request",
            self.call_seconds.clone(),
        );
        self.queries.register(r);
        r.register(
            "api_open_streams",
            "Open Watch streams",
            self.open_streams.clone(),
        );
        r.register(
            "watch_dropped_events",
            "Changes dropped because a watcher was too slow",
            self.watch_dropped.clone(),
        );
        r.register(
            "index_effects",
            "Effects of applied commands, such as blocks stored, removed or orphaned, and batches applied or ignored",
            self.effects.clone(),
        );
        r.register(
            "index_panics",
            "Panics while a command was applied; each one is a bug",
            self.panics.clone(),
        );
        r.register("index_workers", "Registered workers", self.workers.clone());
        r.register(
            "index_streams",
            "Event streams in the index",
            self.streams.clone(),
        );
        r.register(
            "index_entries",
            "(Block, owner) entries",
            self.entries.clone(),
        );
        r.register(
            "index_blocks",
            "Distinct blocks at known positions",
            self.blocks.clone(),
        );
        r.register(
            "index_runs",
            "Runs of consecutive blocks, in which the index stores them",
            self.runs.clone(),
        );
        r.register(
            "index_orphans",
            "Blocks whose parent is unknown",
            self.orphans.clone(),
        );
        r.register(
            "index_bytes",
            "Memory used by the index",
            self.bytes.clone(),
        );
        r.register(
            "index_max_bytes",
            "Maximum memory of the index, 0 for no limit",
            self.cap.clone(),
        );
        r.register(
            "index_tenant_evicted",
            "(Block, owner) entries evicted by tenant; the first tenants by name, all others as \"other\"",
            self.tenant_evicted.clone(),
        );
        r.register(
            "index_tenant_bytes",
            "Memory of the index by tenant; the largest tenants by name, all others as \"other\"",
            self.tenant_bytes.clone(),
        );
        r.register(
            "config_reloads",
            "Reloads of the configuration, accepted (taken) or rejected (refused)",
            self.config_reloads.clone(),
        );
        r.register(
            "config_waiting_keys",
            "Changed configuration keys that need a restart of the node",
            self.config_waiting.clone(),
        );
        r.register(
            "stream_lag_ms",
            "Age of the stream's oldest batch that is not applied yet",
            self.stream_lag.clone(),
        );
        r.register(
            "stream_generation",
            "Generation of the engine's cache, which increases when the engine restarts",
            self.stream_generation.clone(),
        );
        r.register(
            "stream_state",
            "1 for the stream's current trust state, 0 for the others",
            self.stream_state.clone(),
        );
        registry.register(
            "stream_silence_expected",
            "1 for a pending stream whose engine has no prefix cache, or has computed no full block",
            self.stream_silence_expected.clone(),
        );
    }
}
