//! Everything that a node learns from an answered query: metrics, hit and traffic statistics, and
//! samples for prefix recovery. None of it changes the answer.

use std::time::Instant;

use kvindex_core::Query;
use kvindex_core::internal::PreparedQuery;
use kvindex_core::query::NoMatch;
use kvindex_traffic::TokenSums;

use super::Node;
use super::query::TrustedMatches;
use super::trust::count_states;
use kvindex_hits::QueryContext;

/// Observes the answer to one query of [`Node::find`].
pub(super) struct QueryObserver<'a> {
    pub(super) node: &'a Node,
    pub(super) query: &'a Query<'a>,
    /// Set for a router's query. Only those count in the hit and traffic statistics.
    pub(super) context: Option<QueryContext>,
    pub(super) started: Instant,
}

impl QueryObserver<'_> {
    /// Records an answer. Returns the query's sample id, if the hit statistics expect a report of
    /// its route.
    pub(super) fn observe(
        self,
        answer: &TrustedMatches,
        prepared: &mut PreparedQuery<'_>,
    ) -> Option<u32> {
        let Self { node, query, .. } = self;
        node.prefix_recovery
            .offer(&node.state.index(), query, || &answer.all_streams);
        self.record_metrics(answer);

        let context = self.context?;
        let sample = node.hits().count_query(query, prepared, context);
        self.record_traffic(answer);
        sample
    }

    fn record_metrics(&self, answer: &TrustedMatches) {
        // The lengths cover all streams, including those in `workers`. Do not count them twice.
        let states = if self.query.stamp_lengths {
            count_states(answer.length_states.iter().copied())
        } else {
            count_states(answer.workers.iter().map(|worker| worker.trust.state))
        };
        let metrics = &self.node.metrics;
        metrics.record_answer(
            answer.prompt_tokens as u64,
            answer.best_tokens() as u64,
            states,
        );
        if let Some(reason) = &answer.no_match {
            metrics.record_no_match(reason);
        }
    }

    /// Counts the query for the self-check and for the recent traffic.
    fn record_traffic(&self, answer: &TrustedMatches) {
        if let Some(reason) = &answer.no_match {
            self.node.record_no_match(self.query, reason);
        }
        if matches!(answer.no_match, Some(NoMatch::UnknownModel { .. })) {
            return;
        }
        let tokens = TokenSums {
            prompt: answer.prompt_tokens as u64,
            cached: answer.best_tokens() as u64,
        };
        let latency = self.started.elapsed();
        self.node.traffic().add_query(self.query, tokens, latency);
    }
}
