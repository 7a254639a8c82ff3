//! Translates the queries of a dialect (another indexer's API) into kvindex's native queries.

use std::collections::BTreeSet;

use axum::http::{HeaderMap, HeaderValue};
use kvindex_core::query::Doubts;
use kvindex_proto::v1;

use super::refusal::Refusal;
use crate::access::Right;
use crate::api::RequestContext;
use crate::config::ApiLimits;
use crate::node::{TrustState, TrustedMatch, api_doubt, api_trust_state};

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
    pub(super) workers: Vec<TrustedMatch>,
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
        let answer = self
            .api
            .answer(&self.caller, &request, self.arrived)
            .await?;
        let mut workers = answer.found.workers;
        let is_outdated = self.api.is_outdated();
        if is_empty || is_outdated {
            for TrustedMatch { matched, .. } in &mut workers {
                matched.matched_blocks = 0;
                matched.matched_tokens = 0;
                matched.tiers.clear();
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
        let states = self.workers.iter().map(|worker| worker.trust.state);
        let worst = states.max_by_key(|state| match state {
            TrustState::Live => 0,
            TrustState::Pending => 1,
            TrustState::Partial => 2,
            TrustState::Suspect => 3,
        });
        if let Some(state) = worst {
            let word = api_trust_state(state).name();
            headers.insert(TRUST_HEADER, HeaderValue::from_static(word));
        }
        let doubts = self.workers.iter().map(|worker| worker.matched.doubts);
        let doubts = doubts.filter(|it| !it.is_empty()).flat_map(Doubts::iter);
        let names: BTreeSet<_> = doubts.map(|doubt| api_doubt(doubt).name()).collect();
        if !names.is_empty() {
            let list = names.into_iter().collect::<Vec<_>>().join(", ");
            let value = HeaderValue::try_from(list).expect("the names are ASCII");
            headers.insert(DOUBTS_HEADER, value);
        }
        headers
    }
}
