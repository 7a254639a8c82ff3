//! Connects prefix recovery to the node's index and to the engines' hash settings. Prefix recovery
//! hashes sampled queries to find cached prefixes whose events the index missed.

use std::sync::Arc;

use kvindex_core::{Query, WorkerSpec};
use kvindex_ingest::internal::{HashSettings, PrefixRecovery, SampledChains};
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use super::Node;
use kvindex_core::internal::replication::run_blocking;

/// Maximum length of a sample that is hashed inline. That takes about a millisecond, so other tasks
/// need not move to another thread.
const MAX_INLINE_TOKENS: usize = 8192;

/// Exports the counts of sampled queries.
#[derive(Debug)]
struct SampleMetric(Arc<PrefixRecovery>);

impl EncodeMetric for SampleMetric {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> Result<(), std::fmt::Error> {
        let counters = self.0.counters();
        for (outcome, counter) in [
            ("queued", &counters.queued),
            ("skipped", &counters.skipped),
            ("hashed", &counters.hashed),
        ] {
            let labels = [("outcome", outcome)];
            let mut series = encoder.encode_family(&labels)?;
            series.encode_counter::<NoLabelSet, _, u64>(&counter.get(), None)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Counter
    }
}

pub(super) fn register_metrics(recovery: &Arc<PrefixRecovery>, registry: &mut Registry) {
    registry.register(
        "prefix_samples",
        "Queries of models with missed events or partial blocks, by outcome: queued as a sample and then hashed, or skipped for lack of budget",
        SampleMetric(Arc::clone(recovery)),
    );
}

impl Node {
    /// Returns the samples of queries, from which ingest must recover prefixes.
    #[must_use]
    pub fn prefix_recovery(&self) -> &Arc<PrefixRecovery> {
        &self.prefix_recovery
    }

    /// Waits for a sampled query and hashes it. Returns its chains of block hashes, to be sent to
    /// the other nodes. Supports only one caller.
    pub(crate) async fn hash_next_sample(&self) -> Option<SampledChains> {
        let sample = self.prefix_recovery.next_sample().await;
        let settings = |worker: &WorkerSpec| self.hash_settings(worker, sample.adapter());
        let hash = || {
            self.prefix_recovery
                .hash(&self.state.index(), &sample, settings)
        };
        if sample.token_count() <= MAX_INLINE_TOKENS {
            hash()
        } else {
            run_blocking(hash)
        }
    }

    /// Adds the chains of a query that another node has sampled.
    pub(crate) fn add_sampled_chains(&self, chains: SampledChains) {
        self.prefix_recovery.add(&self.state.index(), chains);
    }

    /// Offers a query of SGLang's router as a sample.
    pub(crate) fn offer_engine_hashes(&self, query: &Query<'_>, matched_tokens: usize) {
        self.prefix_recovery
            .offer_engine_hashes(&self.state.index(), query, matched_tokens);
    }

    fn hash_settings(&self, worker: &WorkerSpec, adapter: Option<&str>) -> HashSettings {
        let adapter_path = adapter.and_then(|name| {
            let report = self.reports.get(&worker.id)?;
            report.models.as_ref()?.adapter_paths.get(name).cloned()
        });
        let registry = self.state.registry();
        let Some(definition) = registry.get(&worker.id).map(|known| &known.definition) else {
            return HashSettings::default();
        };
        let registered = definition.hash_profile.as_ref();
        HashSettings {
            profile: registered.and_then(|profile| profile.resolve(&definition.spec).ok()),
            algorithm: definition.hash_algorithm().map(str::to_owned),
            seed: definition.hash_seed().map(str::to_owned),
            adapter_path,
        }
    }
}
