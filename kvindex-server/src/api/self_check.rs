//! Runs the self-check on the queries of all nodes, for the `Hits` call and for a metric. The rules
//! are in `hits/self_check/`.

use kvindex_traffic::{MAX_MINUTES, TimeStep, Window};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::Api;
use crate::cluster::peers::statistics::queries_of_peers;
use crate::hits::{HitFinding, ModelVerdict, QueryFailure, RouterEvidence};
use crate::node::TrafficKey;

/// Interval between two updates of the metric.
const INTERVAL: Duration = Duration::from_secs(5);

/// The result of one self-check.
#[derive(Debug, Default)]
pub(super) struct SelfCheck {
    pub(super) models: BTreeMap<TrafficKey, ModelVerdict>,
    /// The findings about queries that reached no model.
    pub(super) failures: Vec<(QueryFailure, HitFinding)>,
}

impl SelfCheck {
    pub(super) fn registry(&self) -> Registry {
        let findings = Family::<[(&'static str, String); 3], Gauge>::default();
        let raise = |tenant: &str, model: &str, finding: &HitFinding| {
            let labels = [
                ("tenant", tenant),
                ("model", model),
                ("cause", finding.cause),
            ];
            let labels = labels.map(|(name, value)| (name, value.to_owned()));
            findings.get_or_create(&labels).set(1);
        };
        for (key, verdict) in &self.models {
            for finding in &verdict.findings {
                raise(
                    &key.tenant,
                    key.model.as_deref().unwrap_or_default(),
                    finding,
                );
            }
        }
        // Callers choose the tenant and the model of a failed query, so neither becomes a label.
        for (_, finding) in &self.failures {
            raise("", "", finding);
        }
        let mut registry = Registry::with_prefix("kvindex");
        registry.register(
            "self_check_finding",
            "1 for each current finding of the self-check, by tenant, model and cause; covers the whole cluster",
            findings,
        );
        registry
    }
}

impl Api {
    /// Checks all models. The queries of a node that does not respond count as traffic that has
    /// bypassed the index, which cannot cause an alarm.
    pub(super) async fn self_check(&self) -> SelfCheck {
        let window = Window::ending_with(TimeStep::at(SystemTime::now()), MAX_MINUTES);
        let mut nodes = queries_of_peers(&self.cluster, window).await;
        nodes.push(self.node.recent_queries(window));

        let mut routers = BTreeMap::<TrafficKey, RouterEvidence>::new();
        let mut failed = BTreeMap::<QueryFailure, u64>::new();
        for node in nodes {
            for model in node.models {
                let evidence = routers.entry(model.key).or_default();
                evidence.has_reports |= model.has_reports;
                for (step, sums) in model.steps {
                    evidence.queries.at(step).merge(sums);
                }
            }
            for (failure, queries) in node.failed {
                *failed.entry(failure).or_default() += queries;
            }
        }

        let mut check = SelfCheck::default();
        for (tenant, model) in self.node.hits().counted_models() {
            if let Some(engines) = self.node.engine_evidence(&tenant, &model) {
                let key = TrafficKey::for_model(&tenant, &model);
                let routers = routers.remove(&key).unwrap_or_default();
                check
                    .models
                    .insert(key, ModelVerdict::new(&routers, &engines, window));
            }
        }
        for (failure, queries) in failed {
            let known = failure.tenant().map(|tenant| self.node.model_names(tenant));
            if let Some(finding) = failure.finding(queries, &known.unwrap_or_default()) {
                check.failures.push((failure, finding));
            }
        }
        check
    }

    /// Keeps the metric current, and never returns. A scrape must not wait for slow peers.
    pub(crate) async fn repeat_self_check(self: Arc<Self>) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let check = self.self_check().await;
            *self.last_self_check.lock() = check;
        }
    }

    /// Returns the tenant's model if it has exactly one.
    pub(crate) fn only_model(&self, tenant: &str) -> Option<String> {
        let [model] = self.node.model_names(tenant).try_into().ok()?;
        Some(model)
    }

    /// Counts a query that a dialect answers without asking the index. `model` may be empty.
    pub(crate) fn record_skipped_query(&self, tenant: &str, model: &str, tokens: usize) {
        self.node.record_skipped_query(tenant, model, tokens as u64);
    }
}
