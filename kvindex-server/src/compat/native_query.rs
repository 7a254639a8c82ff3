//! Translates the queries of a dialect (another indexer's API) into kvindex's native queries.

use std::collections::BTreeSet;

use axum::http::{HeaderMap, HeaderValue};
use kvindex_proto::v1;

use super::refusal::Refusal;
use crate::access::Right;
use crate::api::RequestContext;
use crate::config::ApiLimits;

/// Response header with the worst trust state among the workers in an answer. The dialects' bodies
/// have no field for it.
const TRUST_HEADER: &str = "x-kvindex-trust";
/// Response header with the doubts of the workers in an answer, if they have any.
const DOUBTS_HEADER: &str = "x-kvindex-doubts";

/// Result of a query.
#[derive(Debug)]
pub(super) struct QueryResult {
    /// Tenant of the query.
    pub(super) tenant: String,
    /// Workers in the answer: all workers of the model, unless a dialect filters them.
    pub(super) workers: Vec<v1::WorkerMatch>,
    /// Whether the model has no workers. An outdated node cannot know that.
    pub(super) is_unknown_model: bool,
}

impl RequestContext {
    pub(super) fn limits(&self) -> &ApiLimits {
        self.api.limits()
    }

    /// Runs a native match query. The native API rejects an empty prompt, so a prompt of one token
    /// is sent instead, and every worker is then reported with a match of zero tokens. An outdated
    /// node reports the same for any prompt.
    pub(super) async fn query(&self, mut prompt: v1::Prompt) -> Result<QueryResult, Refusal> {
        let is_empty = prompt.token_ids.is_empty()
            && prompt.token_ids_le.is_empty()
            && prompt.sequence_hashes.is_empty();
        let tenant = self.tenant(Right::Read, &prompt.tenant)?;
        if is_empty {
            prompt.token_ids = vec![0];
        }
        let request = v1::MatchRequest::from(prompt).with_all_details();
        let mut workers = self
            .api
            .find(&self.caller, &request, self.arrived)
            .await?
            .workers;
        let is_outdated = self.api.is_outdated();
        if is_empty || is_outdated {
            for worker in &mut workers {
                worker.matched_blocks = 0;
                worker.matched_tokens = 0;
                worker.tiers.clear();
            }
        }
        Ok(QueryResult {
            tenant,
            is_unknown_model: workers.is_empty() && !is_outdated,
            workers,
        })
    }
}

impl QueryResult {
    /// Returns the headers of the response.
    pub(super) fn headers(&self) -> HeaderMap {
        let mut headers = HeaderMap::new();
        let states = self
            .workers
            .iter()
            .filter_map(|worker| Some(worker.trust.as_ref()?.state()));
        let worst = states.max_by_key(|state| match state {
            v1::TrustState::Unspecified | v1::TrustState::Live => 0,
            v1::TrustState::Pending => 1,
            v1::TrustState::Partial => 2,
            v1::TrustState::Suspect => 3,
        });
        let word = worst.map(|state| match state {
            v1::TrustState::Unspecified => v1::TrustState::Live.name(),
            state => state.name(),
        });
        if let Some(word) = word {
            headers.insert(TRUST_HEADER, HeaderValue::from_static(word));
        }
        let doubts = self.workers.iter().flat_map(v1::WorkerMatch::doubts);
        let names: BTreeSet<_> = doubts.map(v1::Doubt::name).collect();
        if !names.is_empty() {
            let list = names.into_iter().collect::<Vec<_>>().join(", ");
            let value = HeaderValue::try_from(list).expect("the names are ASCII");
            headers.insert(DOUBTS_HEADER, value);
        }
        headers
    }
}
