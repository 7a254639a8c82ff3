//! What each engine holds on each tier, and how long an unused block stays there.

use parking_lot::Mutex;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use kvindex_core::internal::StreamRef;
use kvindex_core::{StreamId, Tier, WorkerId, WorkerSpec};
use kvindex_hits::{AgeChanges, EvictionAges};

use super::{ListedWorker, Node, TrustState};

/// The tiers that have a histogram. Engines name other tiers freely, so they have none.
const STANDARD_TIERS: [Tier; 4] = [Tier::Device, Tier::Host, Tier::Disk, Tier::External];

type Labels = Vec<(&'static str, String)>;

/// One tier of one rank.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedCache {
    /// The tier.
    pub tier: Tier,
    /// The blocks of all KV-cache groups.
    pub blocks: usize,
    /// The tokens of the KV-cache group that has the most.
    pub tokens: u64,
    /// The capacity, if the engine reports it.
    pub capacity_tokens: Option<u64>,
    /// How long an unused block stays; `None` until the cache has evicted blocks.
    pub eviction_age: Option<Duration>,
}

/// The ages at eviction of all caches, and their histograms.
#[derive(Debug)]
pub(super) struct CacheAges {
    ages: Mutex<EvictionAges>,
    histograms: Family<Labels, Histogram, fn() -> Histogram>,
}

impl Default for CacheAges {
    fn default() -> Self {
        Self {
            ages: Mutex::default(),
            // From 2 s to 18 h.
            histograms: Family::new_with_constructor(|| {
                Histogram::new(exponential_buckets(2.0, 2.0, 16))
            }),
        }
    }
}

fn model_labels(worker: &WorkerSpec, tier: &Tier) -> Labels {
    vec![
        ("tenant", worker.tenant.clone()),
        ("model", worker.model.clone()),
        ("tier", tier.to_string()),
    ]
}

impl CacheAges {
    /// See [`EvictionAges::apply`].
    pub(super) fn apply(
        &self,
        worker: &WorkerSpec,
        changes: AgeChanges,
        at_ms: Option<u64>,
        now_ms: u64,
    ) {
        let measured = |tier: &Tier, age: Duration| {
            if STANDARD_TIERS.contains(tier) {
                let histogram = self.histograms.get_or_create(&model_labels(worker, tier));
                histogram.observe(age.as_secs_f64());
            }
        };
        self.ages
            .lock()
            .apply(&worker.id, changes, at_ms, now_ms, measured);
    }

    pub(super) fn forget_worker(&self, worker: &WorkerId) {
        self.ages.lock().forget(worker);
    }

    /// Removes the histograms of a model whose last worker has left.
    pub(super) fn forget_model(&self, last_worker: &WorkerSpec) {
        for tier in &STANDARD_TIERS {
            self.histograms.remove(&model_labels(last_worker, tier));
        }
    }

    /// Returns the metrics of these workers' caches.
    pub(super) fn registry(&self, workers: &[ListedWorker]) -> Registry {
        let [blocks, tokens, capacities] = [(); 3].map(|()| Family::<Labels, Gauge>::default());
        let ages = Family::<Labels, Gauge<f64, AtomicU64>>::default();
        for worker in workers {
            let spec = &worker.definition.spec;
            for stream in &worker.streams {
                for cache in &stream.caches {
                    let mut labels = model_labels(spec, &cache.tier);
                    labels.push(("worker", spec.id.to_string()));
                    labels.push(("dp_rank", stream.dp_rank.to_string()));
                    blocks.get_or_create(&labels).set(cache.blocks as i64);
                    tokens.get_or_create(&labels).set(cache.tokens as i64);
                    if let Some(capacity) = cache.capacity_tokens {
                        capacities.get_or_create(&labels).set(capacity as i64);
                    }
                    if let Some(age) = cache.eviction_age {
                        ages.get_or_create(&labels).set(age.as_secs_f64());
                    }
                }
            }
        }
        let mut registry = Registry::with_prefix("kvindex");
        registry.register(
            "cache_blocks",
            "Blocks that a rank holds on a tier, in all KV-cache groups",
            blocks,
        );
        registry.register("cache_tokens", "Tokens that a rank holds on a tier", tokens);
        registry.register(
            "cache_capacity_tokens",
            "Capacity of a rank's tier, if its engine reports it",
            capacities,
        );
        registry.register(
            "cache_eviction_age_seconds",
            "How long an unused block now stays on a rank's tier",
            ages,
        );
        registry.register(
            "eviction_age_seconds",
            "Ages at eviction of a model's caches, from a sample of the evictions",
            self.histograms.clone(),
        );
        registry
    }
}

impl Node {
    /// Returns the tiers of a stream that hold blocks or have a known capacity, fastest first.
    pub(super) fn caches(
        &self,
        stream: &StreamId,
        trust: TrustState,
        capacities: &[(Tier, Option<u64>)],
    ) -> Vec<ListedCache> {
        let mut sizes = self.state.index().internal().tier_sizes(stream);
        sizes.entry(Tier::Device).or_default();
        for (tier, capacity) in capacities {
            if capacity.is_some() {
                sizes.entry(tier.clone()).or_default();
            }
        }
        let ages = self.cache_ages.ages.lock();
        let now_ms = self.unix_ms();
        let caches = sizes.into_iter().map(|(tier, size)| ListedCache {
            blocks: size.blocks,
            tokens: size.tokens,
            capacity_tokens: capacities
                .iter()
                .find(|(known, _)| *known == tier)
                .and_then(|(_, tokens)| *tokens),
            // Without its events, a busy engine would look idle.
            eviction_age: match trust {
                TrustState::Suspect => None,
                _ => ages.get(stream, &tier, now_ms),
            },
            tier,
        });
        caches.collect()
    }

    /// Returns the ages at eviction of a model's caches, by tier, in ascending order. Leaves out
    /// drained workers.
    pub(crate) fn eviction_ages(&self, tenant: &str, model: &str) -> BTreeMap<Tier, Vec<Duration>> {
        let mut ages = BTreeMap::<Tier, Vec<Duration>>::new();
        for worker in self.workers_of_model(tenant, model) {
            if worker.drained {
                continue;
            }
            let id = worker.definition.spec.id;
            let streams = self.state.index().worker_streams(&id);
            for (dp_rank, stamp, _) in streams.into_iter().flat_map(|known| known.streams) {
                let health = self.health_lookup().get(StreamRef {
                    worker: &id,
                    dp_rank,
                });
                let stream = StreamId::new(id.clone(), dp_rank);
                for cache in self.caches(&stream, health.trust(&stamp).state, &[]) {
                    if let Some(age) = cache.eviction_age {
                        ages.entry(cache.tier).or_default().push(age);
                    }
                }
            }
        }
        for ages in ages.values_mut() {
            ages.sort_unstable();
        }
        ages
    }
}
