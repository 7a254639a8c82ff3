//! Metrics of queries: queried and matched tokens, which give the hit ratio, and the trust state of
//! each worker in an answer (how reliable its match is).

use kvindex_core::query::NoMatch;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

use crate::node::{TrustCounts, TrustState};

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct KindLabels {
    kind: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct TrustLabels {
    state: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct NoMatchLabels {
    reason: &'static str,
}

#[derive(Debug)]
pub(super) struct QueryMetrics {
    tokens: Family<KindLabels, Counter>,
    answers: Family<TrustLabels, Counter>,
    no_match: Family<NoMatchLabels, Counter>,
    /// Counters from the families above, cached so that a query needs no lock to find them.
    queried: Counter,
    matched: Counter,
    by_state: [Counter; TrustState::ALL.len()],
}

impl Default for QueryMetrics {
    fn default() -> Self {
        let tokens = Family::<KindLabels, Counter>::default();
        let answers = Family::<TrustLabels, Counter>::default();
        let queried = tokens.get_or_create_owned(&KindLabels { kind: "asked" });
        let matched = tokens.get_or_create_owned(&KindLabels { kind: "matched" });
        let by_state = std::array::from_fn(|at| {
            answers.get_or_create_owned(&TrustLabels {
                state: TrustState::ALL[at].name(),
            })
        });
        let no_match = Family::<NoMatchLabels, Counter>::default();
        for &reason in NoMatch::NAMES {
            drop(no_match.get_or_create(&NoMatchLabels { reason }));
        }
        Self {
            tokens,
            answers,
            no_match,
            queried,
            matched,
            by_state,
        }
    }
}

impl QueryMetrics {
    pub(super) fn record(&self, queried: u64, best: u64, counts: TrustCounts) {
        self.queried.inc_by(queried);
        self.matched.inc_by(best);
        for (counter, count) in self
            .by_state
            .iter()
            .zip(counts)
            .filter(|(_, count)| *count > 0)
        {
            counter.inc_by(count);
        }
    }

    pub(super) fn record_no_match(&self, reason: &NoMatch) {
        self.no_match
            .get_or_create(&NoMatchLabels {
                reason: reason.name(),
            })
            .inc();
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register(
            "query_no_match",
            "Queries that cannot match, by reason",
            self.no_match.clone(),
        );
        registry.register(
            "query_tokens",
            "Tokens of queried prompts (asked), and those cached by the best worker of each answer (matched)",
            self.tokens.clone(),
        );
        registry.register(
            "query_workers",
            "Workers in answers by the trust state of their stream",
            self.answers.clone(),
        );
    }
}
