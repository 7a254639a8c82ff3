//! Metrics of access control: calls by token, refused calls by reason, and reloads of the access
//! file.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use std::collections::BTreeSet;
use std::sync::Arc;
use strum::VariantArray;

use kvindex_net::RefusedFiles;
use parking_lot::Mutex;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct TokenLabels {
    token: String,
    outcome: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RefusalLabels {
    reason: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct AccessReloadLabels {
    result: &'static str,
}

/// Metrics of access control. Clones share the counters.
#[derive(Debug, Clone, Default)]
pub(crate) struct AccessMetrics {
    calls: Family<TokenLabels, Counter>,
    refused: Family<RefusalLabels, Counter>,
    reloads: Family<AccessReloadLabels, Counter>,
    refused_files: RefusedFiles,
    in_flight: Gauge,
    /// Names of the tokens in the access file. Only these tokens have metric series.
    names: Arc<Mutex<BTreeSet<String>>>,
}

/// The outcome of a call with a token, used as the `outcome` label.
#[derive(Debug, Clone, Copy, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum TokenOutcome {
    Answered,
    Denied,
    Limited,
}

impl AccessMetrics {
    pub(crate) fn new(refused_files: RefusedFiles) -> Self {
        Self {
            refused_files,
            ..Self::default()
        }
    }

    /// Counts a call, if its token is still in the access file.
    pub(crate) fn record_call(&self, token: &str, outcome: TokenOutcome) {
        // Hold the lock until the call is counted. Otherwise a call that ends after its token was
        // removed could recreate the series.
        let names = self.names.lock();
        if !names.contains(token) {
            return;
        }
        self.calls
            .get_or_create(&TokenLabels {
                token: token.to_owned(),
                outcome: outcome.into(),
            })
            .inc();
    }

    /// Counts a refused call.
    pub(crate) fn record_refusal(&self, reason: &'static str) {
        self.refused.get_or_create(&RefusalLabels { reason }).inc();
    }

    pub(super) fn record_accepted_reload(&self) {
        self.refused_files.remove("access_file");
        self.record_reload("taken");
    }

    pub(super) fn record_refused_reload(&self) {
        self.refused_files.insert("access_file");
        self.record_reload("refused");
    }

    fn record_reload(&self, result: &'static str) {
        self.reloads
            .get_or_create(&AccessReloadLabels { result })
            .inc();
    }

    /// Returns the gauge of calls in progress, excluding streams.
    pub(crate) fn in_flight(&self) -> &Gauge {
        &self.in_flight
    }

    /// Sets the names of the tokens in the access file, and removes the metric series of all other
    /// tokens.
    pub(super) fn set_tokens(&self, tokens: &BTreeSet<&str>) {
        let mut names = self.names.lock();
        for token in names.iter().filter(|name| !tokens.contains(name.as_str())) {
            for outcome in TokenOutcome::VARIANTS {
                self.calls.remove(&TokenLabels {
                    token: token.clone(),
                    outcome: outcome.into(),
                });
            }
        }
        *names = tokens.iter().map(|&token| token.to_owned()).collect();
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "access_calls",
            "Calls by token and outcome",
            self.calls.clone(),
        );
        registry.register(
            "api_refused",
            "Refused calls and queries by reason, such as overload, a rate limit, or a missing token or right",
            self.refused.clone(),
        );
        registry.register(
            "access_reloads",
            "Reloads of a changed access file by result",
            self.reloads.clone(),
        );
        registry.register(
            "api_in_flight",
            "Calls in progress, without streams",
            self.in_flight.clone(),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: a call that ended after its token was removed created the series again,
    /// permanently.
    #[test]
    fn series_of_a_removed_token_are_not_recreated() {
        let metrics = AccessMetrics::default();
        let mut registry = Registry::default();
        metrics.register(&mut registry);
        let series = |token: &str| {
            let mut text = String::new();
            prometheus_client::encoding::text::encode(&mut text, &registry).is_ok()
                && text.contains(&format!("token=\"{token}\""))
        };
        metrics.set_tokens(&BTreeSet::from(["router", "operator"]));
        for token in ["router", "operator"] {
            metrics.record_call(token, TokenOutcome::Answered);
            assert!(series(token), "{token}");
        }
        metrics.set_tokens(&BTreeSet::from(["operator"]));
        metrics.record_call("router", TokenOutcome::Answered);
        assert!(series("operator") && !series("router"));
    }
}
