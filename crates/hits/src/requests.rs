//! Groups requests by how much of their prompt a router has looked up in the index.
//!
//! The engines' counters include all requests, also those that bypass the router. The bins include
//! these:
//!
//! - A request of a caller of `Schedule` counts once, when its end is reported. That also holds if
//!   the node answered too late, or if the call was repeated.
//! - A request that is shed, fails or is cancelled before its first token is in no bin, because its
//!   match has saved nothing. If the router retries it, the retry counts.
//! - A `Match` query counts at once, unless it has `skip_hits`. Its router then reports the route,
//!   but only for a sample. Requests without a query are all reported, because no node could sample
//!   them.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Maximum number of groups. Beyond it, unmatched requests with a new reason share one group.
/// Routers define the reasons; kvindex's own router (the picker) has about a dozen.
const MAX_GROUPS: usize = 24;
/// Catch-all reason for groups beyond `MAX_GROUPS`.
const OTHER: &str = "other";
/// Reason for requests sent to an engine without KV events.
pub(super) const NO_EVENTS: &str = "no_events";
/// Number of ended requests remembered to deduplicate reports. A repeated report follows within a
/// second.
const REMEMBERED_ENDS: usize = 4096;

/// How much of a request's prompt was queried.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum QueryScope {
    /// The whole prompt.
    Whole,
    /// Only a prefix, queried by the hashes of an earlier prompt.
    KnownPrefix,
    /// Only a prefix, queried by its tokens.
    PartialPrompt,
    /// No part of the prompt, for the given reason.
    Unmatched(String),
}

impl QueryScope {
    /// Returns why less than the whole prompt was queried, as the API names it; empty for the whole
    /// prompt.
    pub fn reason(&self) -> &str {
        match self {
            Self::Whole => "",
            Self::KnownPrefix => "known_prefix",
            Self::PartialPrompt => "partial_prompt",
            Self::Unmatched(reason) => reason,
        }
    }
}

/// A router's report about a request that had no answered query.
#[derive(Debug, Clone)]
pub struct UnmatchedRequest {
    pub reason: String,
    pub prompt_tokens: u64,
    pub cached_tokens: Option<u64>,
    /// Whether the response reported any token count.
    pub has_usage: bool,
}

/// Ids of requests whose end was counted recently. A new id overwrites the one in slot
/// `id % SLOTS`.
#[derive(Debug, Default)]
pub struct CountedEnds<const SLOTS: usize = REMEMBERED_ENDS>(Vec<u64>);

impl<const SLOTS: usize> CountedEnds<SLOTS> {
    /// Inserts a nonzero request id. Returns false if it was already present.
    pub fn insert(&mut self, request_id: u64) -> bool {
        self.0.resize(SLOTS, 0);
        let slot = &mut self.0[request_id as usize % SLOTS];
        std::mem::replace(slot, request_id) != request_id
    }
}

/// A number of requests, and their prompt tokens.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct RequestSum {
    pub requests: f64,
    pub tokens: f64,
}

/// The requests of a period, in a bounded number of groups.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct RequestGroups(BTreeMap<QueryScope, RequestSum>);

impl RequestGroups {
    pub(super) fn add(&mut self, mut scope: QueryScope, requests: f64, tokens: f64) {
        let is_full = self.0.len() >= MAX_GROUPS && !self.0.contains_key(&scope);
        if let (QueryScope::Unmatched(reason), true) = (&mut scope, is_full) {
            *reason = OTHER.into();
        }
        let sum = self.0.entry(scope).or_default();
        sum.requests += requests;
        sum.tokens += tokens;
    }

    pub(super) fn merge(&mut self, other: &Self) {
        // Add the largest groups first, so that only small groups are merged into `OTHER`.
        let mut groups: Vec<_> = other.iter().collect();
        groups.sort_by(|a, b| b.1.tokens.total_cmp(&a.1.tokens));
        for (scope, sum) in groups {
            self.add(scope.clone(), sum.requests, sum.tokens);
        }
    }

    /// Returns the groups in the order of `QueryScope`: whole prompts, prefixes, and then unmatched
    /// requests.
    pub fn iter(&self) -> impl Iterator<Item = (&QueryScope, RequestSum)> {
        self.0.iter().map(|(scope, sum)| (scope, *sum))
    }

    /// Returns the tokens of the requests in one group.
    pub(super) fn tokens(&self, scope: &QueryScope) -> f64 {
        self.0.get(scope).map_or(0.0, |sum| sum.tokens)
    }

    /// Returns the groups of unmatched requests with their reasons.
    pub(super) fn unmatched(&self) -> impl Iterator<Item = (&str, RequestSum)> {
        self.iter().filter_map(|(scope, sum)| match scope {
            QueryScope::Unmatched(reason) => Some((reason.as_str(), sum)),
            _ => None,
        })
    }
}
