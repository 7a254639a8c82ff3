//! This node's evidence for the self-check, whose rules are in `hits/self_check/`.

use kvindex_core::internal::StreamRef;
use kvindex_core::{Query, WorkerId};
use kvindex_ingest::TrustState;
use kvindex_traffic::{QuerySums, TimeStep, TokenSums, Window};
use serde::{Deserialize, Serialize};
use std::time::Duration;

use super::{Node, TrafficKey};
use crate::hits::{EngineEvidence, EventProgress, QueryFailure};

/// The queries that one node has received lately.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct RecentQueries {
    pub(crate) models: Vec<ModelQueries>,
    /// The queries that reached no model, with their numbers.
    pub(crate) failed: Vec<(QueryFailure, u64)>,
}

/// One node's answered queries for one model.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ModelQueries {
    pub(crate) key: TrafficKey,
    pub(crate) steps: Vec<(TimeStep, QuerySums)>,
    /// Whether a router has reported requests.
    pub(crate) has_reports: bool,
}

impl Node {
    pub(crate) fn recent_queries(&self, window: Window) -> RecentQueries {
        RecentQueries {
            models: self.traffic().queries(window),
            failed: self.failed_queries.lock().recent(self.unix_ms()),
        }
    }

    pub(crate) fn record_failed_query(&self, failure: QueryFailure) {
        self.failed_queries.lock().record(failure, self.unix_ms());
    }

    /// Counts a query that a dialect answers without matches, and without asking the index.
    pub(crate) fn record_skipped_query(&self, tenant: &str, model: &str, tokens: u64) {
        if self.block_sizes(tenant, model).is_empty() {
            return self.record_failed_query(QueryFailure::unknown_model(tenant, model));
        }
        let query = Query::tokens(model, &[]).with_tenant(tenant);
        let tokens = TokenSums {
            prompt: tokens,
            cached: 0,
        };
        self.traffic().add_query(&query, tokens, Duration::ZERO);
    }

    /// Returns the names of a tenant's models, in order.
    pub(crate) fn model_names(&self, tenant: &str) -> Vec<String> {
        self.registry
            .read()
            .block_sizes
            .models(tenant)
            .cloned()
            .collect()
    }

    /// Returns the evidence about a model's engines; `None` if the model has no workers.
    pub(crate) fn engine_evidence(&self, tenant: &str, model: &str) -> Option<EngineEvidence> {
        if self.block_sizes(tenant, model).is_empty() {
            return None;
        }
        Some(self.hits.get(tenant, model)?.evidence(self.unix_ms()))
    }

    /// Returns the progress of the streams behind one address, which `workers` share. `None` if a
    /// worker is no longer registered.
    pub(crate) fn event_progress(
        &self,
        workers: &[WorkerId],
        address: &str,
    ) -> Option<EventProgress> {
        let mut progress = EventProgress {
            mark: 0,
            is_complete: true,
            is_followed: true,
        };
        for worker in workers {
            let definition = self.registered_worker(worker)?.definition;
            let streams = self.index().worker_streams(worker)?.streams;
            progress.is_followed &= !streams.is_empty() && definition.unseen_ranks.is_empty();
            let health = self.health_lookup();
            for (dp_rank, stamp, _) in streams {
                if definition
                    .rank_address(dp_rank)
                    .is_some_and(|own| own != address)
                {
                    continue;
                }
                match health(StreamRef { worker, dp_rank }).trust(&stamp).state {
                    TrustState::Live => {}
                    TrustState::Partial => progress.is_complete = false,
                    _ => progress.is_followed = false,
                }
                progress.mark = progress.mark.wrapping_add(stamp.applied_at_ms);
            }
        }
        Some(progress)
    }
}
