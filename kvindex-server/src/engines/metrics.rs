//! Exports the engines' own metrics, under the same names for every kind of engine. Each *target*
//! (an engine's metrics endpoint) is exported only by the node that scraped it, so sums over nodes
//! are correct.
//!
//! The counters come from the engines, so the ratio of cached to prompt tokens is the true hit
//! rate, regardless of what responses report. A value that an engine does not report has no series.

use kvindex_core::internal::EngineRole;
use kvindex_engines::PullCounters;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use std::sync::atomic::AtomicU64;

use crate::node::{Node, TargetScrape};

type EngineLabels = [(&'static str, String); 4];

/// The series of all targets.
#[derive(Debug, Default)]
struct ScrapeSeries {
    prompt_tokens: Family<EngineLabels, Counter>,
    cached_tokens: Family<EngineLabels, Counter>,
    running: Family<EngineLabels, Gauge<f64, AtomicU64>>,
    waiting: Family<EngineLabels, Gauge<f64, AtomicU64>>,
    pulled_tokens: Family<EngineLabels, Counter>,
    pull_transfers: Family<EngineLabels, Counter>,
    failed_pull_transfers: Family<EngineLabels, Counter>,
    pull_seconds: Family<EngineLabels, Counter<f64, AtomicU64>>,
}

impl ScrapeSeries {
    fn add(&self, scrape: &TargetScrape, role: EngineRole) {
        let Some(metrics) = scrape.metrics() else {
            return;
        };
        // Label by address too: a worker has one target for each rank with its own port, and each
        // target restarts independently.
        let labels = [
            ("tenant", scrape.target.tenant.to_string()),
            ("model", scrape.target.model.to_string()),
            ("worker", scrape.worker.to_string()),
            ("address", scrape.target.address.to_string()),
        ];
        if let Some(running) = metrics.running {
            self.running.get_or_create(&labels).set(running as f64);
        }
        if let Some(waiting) = metrics.waiting {
            self.waiting.get_or_create(&labels).set(waiting as f64);
        }
        // Skip decode workers. The prefill worker has already counted each prompt, and they would
        // count it again as cached.
        if role == EngineRole::Decode {
            return;
        }
        if let Some(pulls) = metrics.pulls {
            self.add_pulls(&labels, pulls);
        }
        if let Some(prompts) = metrics.prompts {
            self.prompt_tokens
                .get_or_create(&labels)
                .inc_by(prompts.tokens);
            self.cached_tokens
                .get_or_create(&labels)
                .inc_by(prompts.cached);
        }
    }

    fn add_pulls(&self, labels: &EngineLabels, pulls: PullCounters) {
        for (family, count) in [
            (&self.pulled_tokens, pulls.tokens),
            (&self.pull_transfers, pulls.transfers),
            (&self.failed_pull_transfers, pulls.failed_transfers),
        ] {
            family.get_or_create(labels).inc_by(count);
        }
        self.pull_seconds
            .get_or_create(labels)
            .inc_by(pulls.transfer_time.as_secs_f64());
    }

    fn into_registry(self) -> Registry {
        let mut registry = Registry::with_prefix("kvindex_engine");
        registry.register(
            "prompt_tokens",
            "Prompt tokens by the engine's own counter; without decode workers",
            self.prompt_tokens,
        );
        registry.register(
            "cached_tokens",
            "Prompt tokens that the engine did not compute, by its own counter; without decode workers",
            self.cached_tokens,
        );
        registry.register(
            "running_requests",
            "Requests that the engine reports as running",
            self.running,
        );
        registry.register(
            "waiting_requests",
            "Requests that the engine reports as waiting in its own queue",
            self.waiting,
        );
        registry.register(
            "pulled_tokens",
            "Cached tokens that the engine has pulled from its peers, by its own counter; without decode workers",
            self.pulled_tokens,
        );
        registry.register(
            "pull_transfers",
            "Successful transfers from a peer's host tier; one pull may take several",
            self.pull_transfers,
        );
        registry.register(
            "pull_transfer_seconds",
            "Time of these transfers, without the lookup before and the load onto the device after",
            self.pull_seconds,
        );
        registry.register(
            "failed_pull_transfers",
            "Transfers from a peer that began and failed; a source that does not answer causes none",
            self.failed_pull_transfers,
        );
        registry
    }
}

/// Returns a registry with the metrics from this node's latest scrapes. O(targets).
pub(crate) fn scrapes_registry(node: &Node) -> Registry {
    let series = ScrapeSeries::default();
    for aged in node.scrapes().own_after(None) {
        if let Some(worker) = node.registered_worker(&aged.scrape.worker) {
            let role = EngineRole::from_label(worker.definition.spec.role.as_deref());
            series.add(&aged.scrape, role);
        }
    }
    series.into_registry()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::{ScrapeOutcome, ScrapeTarget};
    use kvindex_core::{WorkerId, WorkerSpec};
    use kvindex_engines::{EngineMetrics, PromptCounters};

    /// Returns the sample lines that are exported for a target with these metrics.
    fn exported(metrics: EngineMetrics, role: EngineRole) -> Vec<String> {
        let worker = WorkerSpec::new(WorkerId::new("w").unwrap(), "m\"");
        let scrape = TargetScrape {
            cost: std::time::Duration::ZERO,
            id: 0,
            target: ScrapeTarget::new(&worker, "a:1".into()),
            worker: worker.id.clone(),
            outcome: ScrapeOutcome::Read(metrics),
        };
        let series = ScrapeSeries::default();
        series.add(&scrape, role);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &series.into_registry()).unwrap();
        let samples = text.lines().filter(|line| !line.starts_with('#'));
        samples.map(str::to_owned).collect()
    }

    #[test]
    fn only_reported_values_have_series_and_decode_workers_have_no_hit_rate() {
        let counting = EngineMetrics {
            prompts: Some(PromptCounters {
                tokens: 100,
                cached: 80,
                ..PromptCounters::default()
            }),
            ..EngineMetrics::default()
        };
        let labels = r#"{tenant="default",model="m\"",worker="w",address="a:1"}"#;
        assert_eq!(
            exported(counting.clone(), EngineRole::Prefill),
            [
                format!("kvindex_engine_prompt_tokens_total{labels} 100"),
                format!("kvindex_engine_cached_tokens_total{labels} 80"),
            ]
        );
        assert!(exported(counting, EngineRole::Decode).is_empty());
        assert!(exported(EngineMetrics::default(), EngineRole::Prefill).is_empty());
    }

    #[test]
    fn transfers_to_a_decode_worker_are_no_pulls() {
        let pulling = EngineMetrics {
            pulls: Some(PullCounters {
                tokens: 4000,
                transfers: 2,
                transfer_time: std::time::Duration::from_millis(250),
                failed_transfers: 1,
            }),
            ..EngineMetrics::default()
        };
        let labels = r#"{tenant="default",model="m\"",worker="w",address="a:1"}"#;
        assert_eq!(
            exported(pulling.clone(), EngineRole::Aggregate),
            [
                format!("kvindex_engine_pulled_tokens_total{labels} 4000"),
                format!("kvindex_engine_pull_transfers_total{labels} 2"),
                format!("kvindex_engine_pull_transfer_seconds_total{labels} 0.25"),
                format!("kvindex_engine_failed_pull_transfers_total{labels} 1"),
            ]
        );
        assert!(exported(pulling, EngineRole::Decode).is_empty());
    }
}
