//! Counts recent queries that cannot match: their model is unknown, their token was refused, they
//! are invalid, or their block size or filters fit no worker.
//!
//! Callers choose the names in this table. So it is bounded for each tenant, its entries expire,
//! and no name becomes a metric's label.

use kvindex_traffic::{MAX_MINUTES, StepRing, TimeStep, Window};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

use super::some_names;
use crate::HitFinding;
use crate::keys::step_at;

/// An entry expires this long after its last query.
const EXPIRY_MS: u64 = 60_000;
/// Minimum number of queries for a finding. Fewer may be a typing mistake.
const MIN_QUERIES: u64 = 10;
/// Minimum number of queries for an alarm.
const MIN_ALARM_QUERIES: u64 = 30;
/// Minimum share of failed queries for an alarm. It is above a half, because a router may also ask
/// for decode engines that are not registered, or for the models of a provider.
const MIN_FAILED_SHARE: f64 = 0.6;
const MAX_TENANTS: usize = 256;
const MAX_ENTRIES_PER_TENANT: usize = 8;
/// Length to which a model name is cut, in characters.
const MAX_NAME_CHARS: usize = 128;
const UNMATCHABLE: &str = "unmatchable_queries";

/// Why a query cannot match.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum QueryFailure {
    /// The tenant has no worker of this model. The name is empty if a dialect's query named none.
    UnknownModel { tenant: String, model: String },
    /// The call with this name was refused as invalid or too large (400, 413). `tenant` is its
    /// caller's only one.
    Invalid {
        tenant: Option<String>,
        call: String,
    },
    /// The filters or candidates exclude every worker of the model.
    FilteredOut { tenant: String, model: String },
    /// The query has another block size than the model's workers, which have this one.
    OtherBlockSize {
        tenant: String,
        model: String,
        block_size: u32,
    },
    /// The token with this name lacks a right or a tenant (403). `tenant` is its only one.
    Denied {
        token: String,
        tenant: Option<String>,
    },
    /// The token is missing, unknown or expired (401), or a node without tokens has refused another
    /// machine (403).
    Unauthenticated,
}

impl QueryFailure {
    pub fn unknown_model(tenant: &str, model: &str) -> Self {
        Self::UnknownModel {
            tenant: tenant.to_owned(),
            model: model.chars().take(MAX_NAME_CHARS).collect(),
        }
    }

    /// Returns the tenant whose readers may see this failure; `None` if it needs all tenants.
    pub fn tenant(&self) -> Option<&str> {
        match self {
            Self::UnknownModel { tenant, .. }
            | Self::FilteredOut { tenant, .. }
            | Self::OtherBlockSize { tenant, .. } => Some(tenant),
            Self::Invalid { tenant, .. } => tenant.as_deref(),
            Self::Denied { .. } | Self::Unauthenticated => None,
        }
    }

    /// Returns true if the answered queries of a tenant's model belong to the traffic of which this
    /// failure is a share.
    pub fn is_measured_against(&self, tenant: &str, model: &str) -> bool {
        match self {
            Self::UnknownModel { tenant: own, .. } => own == tenant,
            Self::FilteredOut {
                tenant: own,
                model: name,
            }
            | Self::OtherBlockSize {
                tenant: own,
                model: name,
                ..
            } => own == tenant && name == model,
            Self::Denied { tenant: own, .. } | Self::Invalid { tenant: own, .. } => {
                own.as_ref().is_none_or(|own| own == tenant)
            }
            Self::Unauthenticated => true,
        }
    }

    /// Returns the finding for so many queries, unless they are few. `answered` counts the queries
    /// that got an answer in the same time, and `known` has the tenant's models.
    pub fn finding(&self, queries: u64, answered: u64, known: &[String]) -> Option<HitFinding> {
        // Routers often start before their engines, or reach a node that is still loading.
        let has_arrived = matches!(self, Self::UnknownModel { model, .. }
            if known.contains(model) || (model.is_empty() && known.len() == 1));
        let all = match self {
            // These get an answer, which has no match.
            Self::FilteredOut { .. } | Self::OtherBlockSize { .. } => answered.max(queries),
            _ => answered + queries,
        };
        let share = queries as f64 / all.max(1) as f64;
        let is_unmatchable = matches!(
            self,
            Self::Invalid { .. } | Self::FilteredOut { .. } | Self::OtherBlockSize { .. }
        );
        if queries < MIN_QUERIES || has_arrived || (is_unmatchable && share < MIN_FAILED_SHARE) {
            return None;
        }
        let (cause, message, remedy) =
            self.describe(&format!("{queries} of {all} recent queries"), known);
        Some(HitFinding {
            cause,
            // Any client that reaches the port can cause a 401.
            is_alarm: queries >= MIN_ALARM_QUERIES
                && share >= MIN_FAILED_SHARE
                && *self != Self::Unauthenticated,
            message,
            remedy,
        })
    }

    /// Returns the cause, the message and the remedy of a finding about `queries`.
    fn describe(&self, queries: &str, known: &[String]) -> (&'static str, String, &'static str) {
        let known = match known {
            [] => "It has no workers.".to_owned(),
            names => format!("Its models are: {}.", some_names(names)),
        };
        match self {
            Self::UnknownModel { tenant, model } if model.is_empty() => (
                "unknown_model",
                format!(
                    "{queries} were in a dialect and named no model, and none could be chosen for tenant {tenant:?}. {known}"
                ),
                "Register the engines at the addresses that the router uses. With several models, set compat.model, \
                 or send the header x-kvindex-model.",
            ),
            Self::UnknownModel { tenant, model } => (
                "unknown_model",
                format!(
                    "{queries} asked for the model {model:?}, which tenant {tenant:?} does not have. {known}"
                ),
                "Correct the router's model name or the tenant of its token, or register the model's engines. If the \
                 name is an adapter's, ask for the base model, and send the adapter as lora_name.",
            ),
            Self::Invalid { call, .. } => (
                UNMATCHABLE,
                format!("{queries} were refused as invalid or too large, in the call {call}."),
                "Let the router log the node's error, which names the field and its limit.",
            ),
            Self::FilteredOut { model, .. } => (
                UNMATCHABLE,
                format!(
                    "{queries} for the model {model:?} have filters that exclude every worker (filtered_out)."
                ),
                "Compare the router's candidates, role, group, labels and tier with `kvindex workers`. The router must \
                 know the engines by the same addresses.",
            ),
            Self::OtherBlockSize {
                model, block_size, ..
            } => (
                UNMATCHABLE,
                format!(
                    "{queries} for the model {model:?} have another block size than its engines, which use {block_size} tokens (other_block_size)."
                ),
                "Give the router the engines' block size.",
            ),
            Self::Denied { token, .. } => (
                "queries_refused",
                format!("{queries} had the token {token:?}, and were refused with status 403."),
                "In the access file, give the token its router's tenant, and the right `read` or `schedule`.",
            ),
            Self::Unauthenticated => (
                "queries_unauthenticated",
                format!("{queries} were refused for lack of a valid token."),
                "Look for a router whose token is missing, revoked or expired. A node without access.file answers \
                 other machines only with access.remote_queries.",
            ),
        }
    }
}

/// The recent queries with one failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailureSum {
    pub queries: u64,
    /// The time step of the first of them.
    pub since: TimeStep,
}

impl FailureSum {
    /// Adds the queries of another node.
    pub fn merge(&mut self, other: Self) {
        self.queries += other.queries;
        self.since = self.since.min(other.since);
    }
}

#[derive(Debug)]
struct FailureCount {
    failure: QueryFailure,
    /// The number of queries since the entry was created.
    queries: u64,
    steps: StepRing<u64>,
    last_ms: u64,
}

impl FailureCount {
    fn add(&mut self, now_ms: u64) {
        self.queries += 1;
        *self.steps.at(step_at(now_ms)) += 1;
        self.last_ms = now_ms;
    }

    fn sum(&self, window: Window) -> Option<FailureSum> {
        let (since, _) = self.steps.within(window).next()?;
        let queries = self.steps.within(window).map(|(_, count)| count).sum();
        Some(FailureSum { queries, since })
    }
}

/// One node's recent failures, grouped by [`QueryFailure::tenant`].
#[derive(Debug, Default)]
pub struct FailedQueries(BTreeMap<Option<String>, Vec<FailureCount>>);

impl FailedQueries {
    /// Counts a query. In a full group, it replaces the rarest entry, so that made-up names cannot
    /// hide a frequent one.
    pub fn record(&mut self, failure: QueryFailure, now_ms: u64) {
        let tenant = failure.tenant().map(str::to_owned);
        if self.0.len() >= MAX_TENANTS && !self.0.contains_key(&tenant) {
            return;
        }
        let group = self.0.entry(tenant).or_default();
        if let Some(known) = group.iter_mut().find(|known| known.failure == failure) {
            return known.add(now_ms);
        }
        group.sort_by_key(|known| std::cmp::Reverse((known.queries, known.last_ms)));
        group.truncate(MAX_ENTRIES_PER_TENANT - 1);
        let mut count = FailureCount {
            failure,
            queries: 0,
            steps: StepRing::default(),
            last_ms: now_ms,
        };
        count.add(now_ms);
        group.push(count);
    }

    /// Removes the expired entries, and returns the others with their queries of the last minutes.
    pub fn recent(&mut self, now_ms: u64) -> Vec<(QueryFailure, FailureSum)> {
        self.0.retain(|_, group| {
            group.retain(|known| now_ms.abs_diff(known.last_ms) <= EXPIRY_MS);
            !group.is_empty()
        });
        let window = Window::ending_with(step_at(now_ms), MAX_MINUTES);
        let entries = self.0.values().flatten();
        entries
            .filter_map(|known| Some((known.failure.clone(), known.sum(window)?)))
            .collect()
    }
}
