//! Metrics of discovery. Label values come from fixed sets and never contain pod names.

use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::reconciler::ChangesetResult;
use kvindex_kubernetes::{
    Condition, Conditions, EngineState, EngineStates, Evaluation, VerdictKind,
};
use strum::VariantArray;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ConditionLabels {
    condition: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct VerdictLabels {
    verdict: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct EngineStateLabels {
    state: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ChangeLabels {
    change: &'static str,
}

/// Metrics of discovery. Clones share the values.
#[derive(Debug, Clone, Default)]
pub(crate) struct DiscoveryMetrics {
    active: Gauge,
    conditions: Family<ConditionLabels, Gauge>,
    pods: Family<VerdictLabels, Gauge>,
    engines: Family<EngineStateLabels, Gauge>,
    changes: Family<ChangeLabels, Counter>,
    kept: Gauge,
    failing: Gauge,
}

impl DiscoveryMetrics {
    pub(crate) fn describe(&self, registry: &mut Registry) {
        let r = registry.sub_registry_with_prefix("discovery");
        r.register(
            "active",
            "1 on the node that runs discovery",
            self.active.clone(),
        );
        r.register(
            "condition",
            "1 while this problem stops discovery from finding engines",
            self.conditions.clone(),
        );
        r.register("pods", "Selected pods by verdict", self.pods.clone());
        r.register(
            "engines",
            "Discovered engines by state",
            self.engines.clone(),
        );
        r.register(
            "changes",
            "Workers registered (entered) and unregistered (left) by discovery, and failed changes, which are retried",
            self.changes.clone(),
        );
        r.register(
            "kept_workers",
            "Workers kept registered without an engine, because a watch fails or new settings have found no engine yet",
            self.kept.clone(),
        );
        r.register(
            "failing_seconds",
            "Time since a watch began to fail; 0 if none fails",
            self.failing.clone(),
        );
        self.clear();
    }

    pub(crate) fn set_active(&self, active: bool) {
        self.active.set(i64::from(active));
    }

    pub(crate) fn set_conditions(&self, conditions: &Conditions) {
        for &condition in Condition::VARIANTS {
            let labels = ConditionLabels {
                condition: condition.name(),
            };
            self.conditions
                .get_or_create(&labels)
                .set(i64::from(conditions.is_active(condition)));
        }
    }

    pub(crate) fn set_pods(&self, found: &Evaluation, kept: usize) {
        for kind in selected_verdicts() {
            let selected = found.pods.iter().filter(|report| report.is_selected());
            let count = selected
                .filter(|report| VerdictKind::from(&report.verdict) == kind)
                .count();
            self.pods
                .get_or_create(&VerdictLabels {
                    verdict: kind.into(),
                })
                .set(clamp(count));
        }
        self.kept.set(clamp(kept));
    }

    pub(crate) fn set_states(&self, states: &EngineStates) {
        for &state in EngineState::VARIANTS {
            self.engines
                .get_or_create(&EngineStateLabels {
                    state: state.name(),
                })
                .set(clamp(states.count(state)));
        }
    }

    pub(crate) fn count_changes(&self, result: &ChangesetResult) {
        let changes = [
            ("entered", result.registered),
            ("left", result.unregistered),
            ("failed", result.failed.len()),
        ];
        for (change, count) in changes {
            self.changes
                .get_or_create(&ChangeLabels { change })
                .inc_by(count as u64);
        }
    }

    pub(crate) fn set_failing(&self, failing: Option<Duration>) {
        let seconds = failing.map_or(0, |failing| failing.as_secs().max(1));
        self.failing.set(i64::try_from(seconds).unwrap_or(i64::MAX));
    }

    /// Resets the gauges, because another node runs discovery now. Counters keep their values.
    pub(crate) fn clear(&self) {
        self.set_active(false);
        self.set_conditions(&Conditions::default());
        self.set_states(&EngineStates::default());
        for kind in selected_verdicts() {
            self.pods
                .get_or_create(&VerdictLabels {
                    verdict: kind.into(),
                })
                .set(0);
        }
        self.kept.set(0);
        self.set_failing(None);
        self.count_changes(&ChangesetResult::default());
    }
}

fn clamp(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// Returns the verdicts (discovery's classifications of a pod) that are possible if the selectors
/// match the pod.
fn selected_verdicts() -> impl Iterator<Item = VerdictKind> {
    let all = VerdictKind::VARIANTS.iter().copied();
    all.filter(|kind| *kind != VerdictKind::NotSelected)
}
