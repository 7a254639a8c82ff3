//! Counts recent queries that reached no model: their model is unknown, or their token was refused.
//!
//! Callers choose the names in this table. So it is bounded for each tenant, its entries expire,
//! and no name becomes a metric's label.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

use super::some_names;
use crate::hits::HitFinding;

/// An entry expires this long after its last query.
const EXPIRY_MS: u64 = 60_000;
/// Minimum number of queries for a finding. Fewer may be a typing mistake.
const MIN_QUERIES: u64 = 10;
const MAX_TENANTS: usize = 256;
const MAX_ENTRIES_PER_TENANT: usize = 8;
/// Length to which a model name is cut, in characters.
const MAX_NAME_CHARS: usize = 128;

/// Why a query reached no model.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum QueryFailure {
    /// The tenant has no worker of this model. The name is empty if a dialect's query named none.
    UnknownModel { tenant: String, model: String },
    /// The token with this name lacks a right or a tenant (403).
    Denied { token: String },
    /// The token is missing, unknown or expired (401).
    Unauthenticated,
}

impl QueryFailure {
    pub(crate) fn unknown_model(tenant: &str, model: &str) -> Self {
        Self::UnknownModel {
            tenant: tenant.to_owned(),
            model: model.chars().take(MAX_NAME_CHARS).collect(),
        }
    }

    /// Returns the tenant whose readers may see this failure; `None` if it needs all tenants.
    pub(crate) fn tenant(&self) -> Option<&str> {
        match self {
            Self::UnknownModel { tenant, .. } => Some(tenant),
            Self::Denied { .. } | Self::Unauthenticated => None,
        }
    }

    /// Returns the finding for so many queries, unless they are few. `known` has the tenant's models.
    pub(crate) fn finding(&self, queries: u64, known: &[String]) -> Option<HitFinding> {
        // Routers often start before their engines, or reach a node that is still loading.
        let has_arrived = matches!(self, Self::UnknownModel { model, .. }
            if known.contains(model) || (model.is_empty() && known.len() == 1));
        if queries < MIN_QUERIES || has_arrived {
            return None;
        }
        let known = match known {
            [] => "It has no workers.".to_owned(),
            names => format!("Its models are: {}.", some_names(names)),
        };
        let (cause, message, remedy) = match self {
            Self::UnknownModel { tenant, model } if model.is_empty() => (
                "unknown_model",
                format!(
                    "{queries} recent queries in a dialect named no model, and none could be chosen for tenant {tenant:?}. {known}"
                ),
                "Register the engines at the addresses that the router uses. With several models, set compat.model, \
                 or send the header x-kvindex-model.",
            ),
            Self::UnknownModel { tenant, model } => (
                "unknown_model",
                format!(
                    "{queries} recent queries asked for the model {model:?}, which tenant {tenant:?} does not have. {known}"
                ),
                "Correct the router's model name or the tenant of its token, or register the model's engines.",
            ),
            Self::Denied { token } => (
                "queries_refused",
                format!(
                    "{queries} recent queries with the token {token:?} were refused with status 403."
                ),
                "In the access file, give the token its router's tenant, and the right `read` or `schedule`.",
            ),
            Self::Unauthenticated => (
                "queries_unauthenticated",
                format!("{queries} recent queries were refused with status 401."),
                "Look for a router whose token is missing, revoked or expired.",
            ),
        };
        Some(HitFinding {
            cause,
            // Any client that reaches the port can cause a 401.
            is_alarm: *self != Self::Unauthenticated,
            message,
            remedy,
        })
    }
}

#[derive(Debug)]
struct FailureCount {
    failure: QueryFailure,
    queries: u64,
    last_ms: u64,
}

/// One node's recent failures, grouped by [`QueryFailure::tenant`].
#[derive(Debug, Default)]
pub(crate) struct FailedQueries(BTreeMap<Option<String>, Vec<FailureCount>>);

impl FailedQueries {
    /// Counts a query. In a full group, it replaces the rarest entry, so that made-up names cannot
    /// hide a frequent one.
    pub(crate) fn record(&mut self, failure: QueryFailure, now_ms: u64) {
        let tenant = failure.tenant().map(str::to_owned);
        if self.0.len() >= MAX_TENANTS && !self.0.contains_key(&tenant) {
            return;
        }
        let group = self.0.entry(tenant).or_default();
        if let Some(known) = group.iter_mut().find(|known| known.failure == failure) {
            known.queries += 1;
            known.last_ms = now_ms;
            return;
        }
        group.sort_by_key(|known| std::cmp::Reverse((known.queries, known.last_ms)));
        group.truncate(MAX_ENTRIES_PER_TENANT - 1);
        group.push(FailureCount {
            failure,
            queries: 1,
            last_ms: now_ms,
        });
    }

    /// Removes the expired entries, and returns the others with their numbers of queries.
    pub(crate) fn recent(&mut self, now_ms: u64) -> Vec<(QueryFailure, u64)> {
        self.0.retain(|_, group| {
            group.retain(|known| now_ms.abs_diff(known.last_ms) <= EXPIRY_MS);
            !group.is_empty()
        });
        let entries = self.0.values().flatten();
        entries
            .map(|known| (known.failure.clone(), known.queries))
            .collect()
    }
}
