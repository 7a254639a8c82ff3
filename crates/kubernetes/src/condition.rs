//! Problems that stop discovery from finding engines. Each has a gauge, and is logged once when it
//! begins and once when it ends.

use std::collections::BTreeSet;

/// A problem that stops discovery from finding engines.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum Condition {
    /// The configuration for the API server is missing or unusable.
    NotConfigured,
    /// The API server rejects the credentials (401).
    Unauthorized,
    /// The API server denies access (403).
    Forbidden,
    /// The API server is unreachable, returns errors or throttles requests.
    Unreachable,
    /// The selectors match no pod.
    SelectsNothing,
    /// The selectors match pods, but none of them is an engine.
    FindsNoEngine,
    /// Some engines could not be registered, for example because there are more than
    /// `limits.max_workers`.
    NotRegistered,
}

impl Condition {
    /// Returns the name used in metrics and logs.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the remedy.
    #[must_use]
    pub fn advice(self) -> &'static str {
        match self {
            Self::NotConfigured => {
                "run inside a cluster with a mounted service account token, or set KUBECONFIG"
            }
            Self::Unauthorized => {
                "the token is missing or expired: mount the service account's token, or renew the one in KUBECONFIG"
            }
            Self::Forbidden => {
                "allow get, list and watch of pods, services and endpointslices.discovery.k8s.io in the namespace, by a \
                 Role and a RoleBinding; for namespace * by a ClusterRole"
            }
            Self::Unreachable => {
                "check that the API server is running and that its address is correct"
            }
            Self::SelectsNothing | Self::FindsNoEngine => {
                "run kvindex discover --explain to see why each pod is not an engine"
            }
            Self::NotRegistered => {
                "retrying; check limits.max_workers and the state of the kvindex cluster"
            }
        }
    }
}

/// A condition with its cause and remedy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscoveryFailure {
    /// The kind of failure.
    pub condition: Condition,
    /// Cause.
    pub message: String,
    /// Remedy.
    pub advice: &'static str,
}

impl DiscoveryFailure {
    /// Creates a failure with its condition's advice.
    pub fn new(condition: Condition, message: impl Into<String>) -> Self {
        Self {
            condition,
            message: message.into(),
            advice: condition.advice(),
        }
    }
}

/// Conditions that currently hold.
#[derive(Debug, Default)]
pub struct Conditions {
    active: BTreeSet<Condition>,
}

impl Conditions {
    /// Records that a condition holds, and logs it if it is new.
    pub fn begin(&mut self, failure: DiscoveryFailure) {
        let DiscoveryFailure {
            condition,
            message,
            advice,
        } = failure;
        if self.active.insert(condition) {
            tracing::warn!(condition = condition.name(), advice, "discovery: {message}");
        }
    }

    /// Records that a condition no longer holds, and logs that if it did before.
    pub fn end(&mut self, condition: Condition) {
        if self.active.remove(&condition) {
            tracing::info!(condition = condition.name(), "discovery condition cleared");
        }
    }

    /// Returns true if the condition has begun and not ended.
    pub fn is_active(&self, condition: Condition) -> bool {
        self.active.contains(&condition)
    }

    /// Clears all conditions without logging: another node runs discovery now.
    pub fn clear(&mut self) {
        self.active.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condition_holds_until_it_ends() {
        let mut conditions = Conditions::default();
        for _ in 0..2 {
            conditions.begin(DiscoveryFailure::new(Condition::Forbidden, "403"));
            assert!(
                conditions.is_active(Condition::Forbidden)
                    && !conditions.is_active(Condition::Unreachable)
            );
        }
        conditions.end(Condition::Forbidden);
        conditions.end(Condition::Unreachable);
        assert!(
            !conditions.is_active(Condition::Forbidden)
                && !conditions.is_active(Condition::Unreachable)
        );
    }
}
