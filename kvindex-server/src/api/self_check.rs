//! Runs the self-check on the queries of all nodes, for the `Hits` call and for a metric. The rules
//! are in `crates/hits/src/self_check/`.

use kvindex_traffic::{MAX_MINUTES, TimeStep, Window};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::Api;
use crate::access::Caller;
use crate::exchange::statistics::queries_of_peers;
use crate::node::TrafficKey;
use kvindex_hits::{FailureSum, HitFinding, ModelVerdict, QueryFailure, RouterEvidence};

/// Interval between two self-checks.
const INTERVAL: Duration = Duration::from_secs(5);

/// The result of one self-check.
#[derive(Debug, Default)]
pub(super) struct SelfCheck {
    pub(super) models: BTreeMap<TrafficKey, ModelVerdict>,
    /// The findings about queries that cannot match.
    pub(super) failures: Vec<(QueryFailure, HitFinding)>,
}

impl SelfCheck {
    pub(super) fn registry(&self) -> Registry {
        let findings = Family::<[(&'static str, String); 4], Gauge>::default();
        let raise = |tenant: &str, model: &str, finding: &HitFinding| {
            let labels = [
                ("tenant", tenant),
                ("model", model),
                ("cause", finding.cause),
                ("level", if finding.is_alarm { "alarm" } else { "warning" }),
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
            "1 for each current finding of the self-check, by tenant, model, cause and level (alarm or warning); covers the whole cluster",
            findings,
        );
        registry
    }
}

fn is_related(failure: &QueryFailure, key: &TrafficKey) -> bool {
    failure.is_measured_against(&key.tenant, key.model.as_deref().unwrap_or_default())
}

impl Api {
    /// Checks all models. The queries of a node that does not respond are left out.
    async fn self_check(&self, previous: &SelfCheck) -> SelfCheck {
        let window = Window::ending_with(TimeStep::at(SystemTime::now()), MAX_MINUTES);
        let of_peers = queries_of_peers(&self.cluster, window).await;
        let lacks_node = of_peers.iter().any(Result::is_err);
        let mut routers = BTreeMap::<TrafficKey, RouterEvidence>::new();
        let mut failed = BTreeMap::<QueryFailure, FailureSum>::new();
        let own = self.node.recent_queries(window);
        for node in of_peers.into_iter().flatten().chain([own]) {
            for model in node.models {
                let evidence = routers.entry(model.key).or_default();
                evidence.last_scheduled_ms =
                    evidence.last_scheduled_ms.max(model.last_scheduled_ms);
                for (step, queries) in model.matches {
                    *evidence.matches.at(step) += queries;
                }
                for (step, sums) in &model.checks {
                    evidence.checks.at(*step).merge(sums);
                }
            }
            for (failure, sum) in node.failed {
                failed
                    .entry(failure)
                    .and_modify(|known| known.merge(sum))
                    .or_insert(sum);
            }
        }

        let mut check = SelfCheck::default();
        for (failure, sum) in failed {
            let related = routers.iter().filter(|(key, _)| is_related(&failure, key));
            let answered = related.map(|(_, routers)| routers.queries_since(sum.since, window));
            let known = failure.tenant().map(|tenant| self.node.model_names(tenant));
            if let Some(finding) =
                failure.finding(sum.queries, answered.sum(), &known.unwrap_or_default())
            {
                check.failures.push((failure, finding));
            }
        }
        for (key, mut routers) in routers {
            let model = key.model.as_deref().unwrap_or_default();
            let Some(engines) = self.node.engine_evidence(&key.tenant, model) else {
                continue;
            };
            let mut alarms = check
                .failures
                .iter()
                .filter(|(_, finding)| finding.is_alarm);
            routers.is_incomplete =
                lacks_node || alarms.any(|(failure, _)| is_related(failure, &key));
            let previous = previous.models.get(&key).cloned().unwrap_or_default();
            let verdict = previous.next(&routers, &engines, self.node.unix_ms());
            check.models.insert(key, verdict);
        }
        check
    }

    /// Keeps the stored self-check current, and never returns. Its readers, the metrics and the
    /// `Hits` call, thus do not wait for slow peers.
    pub(crate) async fn repeat_self_check(self: Arc<Self>) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let check = self.self_check(&self.last_self_check.load_full()).await;
            self.last_self_check.store(Arc::new(check));
        }
    }

    /// Counts a query that was refused as invalid or too large. `call` is its name in the metrics.
    pub(super) fn record_invalid_query(&self, caller: &Caller, call: &str) {
        self.node.record_failed_query(QueryFailure::Invalid {
            tenant: caller.only_tenant().map(str::to_owned),
            call: call.to_owned(),
        });
    }

    /// Counts a query that a dialect answers without asking the index. `model` may be empty.
    pub(crate) fn record_skipped_query(&self, tenant: &str, model: &str, tokens: usize) {
        self.node.record_skipped_query(tenant, model, tokens as u64);
    }
}
