//! Explains the hit rate of each tenant's model: which prompt tokens were reused, and why the
//! others were not.
//!
//! `history.rs` tracks a share of the blocks, selected by hash, through the engines' events.
//! `sampler.rs` selects a few queries per second, the *samples*. `model.rs` compares each sample
//! with the history and with the router's reports. `prefixes.rs` counts the most frequent prefixes
//! of the samples. `requests.rs` groups the requests by how much of them was queried. `engines/`
//! follows the engines' own counters. `losses.rs` sums what gateways report about turns that have
//! lost their prefix. `counts.rs` adds up the results, `curve.rs` extends them to other cache
//! sizes, and `rate.rs` decides which hit rate is shown. `advice.rs` puts all that into words.
//! `eviction_age.rs` estimates how long a cache keeps an unused block.
//! `self_check/` checks that queries can match, and that engines store and announce their prompts.
//!
//! Explaining a miss needs the blocks that engines held in the past day, which are many times more
//! than the index holds; the journal of `explain` is too short for a large fleet. So blocks are
//! tracked by hash, which follows the same block on all engines. The matches of a sample are exact,
//! and only the causes of its misses are estimated from the tracked blocks.
//!
//! The engines' counters do not correct the bins, because corrected bins could not show that
//! traffic bypasses the index. The statistics are outside the replicated state, so a node that
//! restarts loses its counts, and the history that engines do not replay.
//!
//! Every node sees all events, but only its own queries. So the bins of a cluster (its prompt
//! tokens by cache outcome) are the sum of its nodes' bins. This module reads no clock: `now_ms` is
//! always the caller's Unix time in milliseconds. `docs/reference/hits.md` defines the bins.

// Only the server uses these items, and many are explained at their type.
#![allow(missing_docs)]

mod advice;
mod counts;
mod curve;
mod engines;
mod eviction_age;
mod history;
mod keys;
mod loss_advice;
mod losses;
mod matches;
mod messages;
mod model;
mod prefixes;
mod prompt_checks;
mod rate;
mod repeats;
mod requests;
mod sampler;
mod self_check;

use foldhash::HashMap;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

pub use advice::{HitFinding, findings, summary};
pub use advice::{
    ROUTED_PAST, UNRELIABLE, advised_host_tier_bytes, headline, next_step_without_cause,
    remedy_for_small_caches, with_uneven_caches,
};
pub use counts::{Bin, ComputedTokens, HitCounts, Timeline, TopSums};
pub use curve::CurvePoint;
pub use engines::{BlockEvidence, EngineCounters, EventProgress, EventSupply, StreamCounts};
pub use eviction_age::{AgeChanges, EvictionAges, eviction_age_text};
pub use history::BlockChanges;
use kvindex_net::is_within_fair_share;
pub use losses::{InvalidLoss, Losses, ReportedLoss};
pub use matches::FleetMatches;
pub use model::{ModelHits, QueryContext, RouteReport};
pub use prefixes::{HotPrefix, HotTenant};
pub use rate::{HitRate, RateSource};
pub use requests::{CountedEnds, QueryScope, RequestGroups, RequestSum, UnmatchedRequest};
pub use self_check::{
    CheckResult, CheckSums, EngineEvidence, FailedQueries, FailureSum, ModelVerdict, QueryFailure,
    RouterEvidence,
};

/// How long removed blocks and counts are kept.
pub const RETENTION_MS: u64 = 24 * 3_600_000;
/// How long removed blocks are kept in a full history, and how long a model without workers keeps
/// its history after its last count.
const RECENT_MS: u64 = 3_600_000;

/// Maximum number of models across all tenants. Additional models are not tracked.
const MAX_MODELS: usize = 256;
/// Maximum number of block copies (one block at one engine rank) in the history of one model. A
/// model's other limits follow from it.
const MAX_HISTORY: usize = 100_000;
/// Maximum number of block copies in the histories of all models together.
const MAX_HISTORIES: usize = 4 * MAX_HISTORY;

/// The statistics of all models.
#[derive(Debug, Default)]
pub struct HitTracker(RwLock<Tenants>);

/// The models of each tenant, by name.
type Tenants = HashMap<String, HashMap<String, TrackedModel>>;

#[derive(Debug, Clone)]
struct TrackedModel {
    hits: Arc<ModelHits>,
    /// When the model's last worker left. Its statistics are kept, because they explain the misses
    /// after a rollout.
    unused_since_ms: Option<u64>,
}

impl TrackedModel {
    fn is_expired(&self, now_ms: u64) -> bool {
        self.unused_since_ms
            .is_some_and(|since| since + RETENTION_MS < now_ms)
    }
}

/// The counts of one model on one node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ModelTimeline {
    pub tenant: String,
    pub model: String,
    pub timeline: Timeline,
}

impl HitTracker {
    pub fn get(&self, tenant: &str, model: &str) -> Option<Arc<ModelHits>> {
        Some(Arc::clone(&self.0.read().get(tenant)?.get(model)?.hits))
    }

    pub fn all(&self, now_ms: u64) -> Vec<Arc<ModelHits>> {
        let tenants = self.0.read();
        let models = tenants.values().flat_map(HashMap::values);
        models
            .filter(|model| !model.is_expired(now_ms))
            .map(|model| Arc::clone(&model.hits))
            .collect()
    }

    /// Returns the most frequent prefixes of each tenant that `is_visible` accepts, for its models
    /// that have workers.
    pub fn hot_prefixes(&self, is_visible: impl Fn(&str) -> bool, now_ms: u64) -> Vec<HotTenant> {
        let mut used = BTreeMap::<String, Vec<Arc<ModelHits>>>::new();
        for (tenant, models) in self
            .0
            .read()
            .iter()
            .filter(|(tenant, _)| is_visible(tenant))
        {
            for model in models
                .values()
                .filter(|model| model.unused_since_ms.is_none())
            {
                used.entry(tenant.clone())
                    .or_default()
                    .push(Arc::clone(&model.hits));
            }
        }
        let list = |hits: &Arc<ModelHits>| hits.hot_prefixes(now_ms);
        used.into_iter()
            .map(|(tenant, models)| HotTenant::new(tenant, models.iter().map(list).collect()))
            .collect()
    }

    /// Starts tracking a model that has a worker. Must not be called while the index is locked.
    pub fn add(&self, tenant: &str, model: &str, now_ms: u64) {
        let mut tenants = self.0.write();
        if let Some(known) = tenants
            .get_mut(tenant)
            .and_then(|models| models.get_mut(model))
        {
            let has_returned = known.unused_since_ms.take().is_some();
            drop(tenants);
            if has_returned {
                self.divide_history(now_ms);
            }
            return;
        }
        let free =
            |tenants: &Tenants| MAX_MODELS - tenants.values().map(HashMap::len).sum::<usize>();
        let has_space = |tenants: &Tenants| {
            is_within_fair_share(tenants.get(tenant).map_or(0, HashMap::len), free(tenants))
        };
        let is_node_full = free(&tenants) == 0;
        let is_tenant_full = !has_space(&tenants);
        let mut removed = Vec::new();
        for (name, models) in tenants.iter_mut() {
            let needs_space = is_node_full || (is_tenant_full && name == tenant);
            removed.extend(models.extract_if(|_, model| {
                model.is_expired(now_ms) || (needs_space && model.unused_since_ms.is_some())
            }));
        }
        tenants.retain(|_, models| !models.is_empty());
        if has_space(&tenants) {
            let hits = Arc::new(ModelHits::new(tenant, model, now_ms));
            let tracked = TrackedModel {
                hits,
                unused_since_ms: None,
            };
            tenants
                .entry(tenant.into())
                .or_default()
                .insert(model.into(), tracked);
        }
        // Release the lock first: queries must not wait while histories shrink or are freed.
        drop(tenants);
        drop(removed);
        self.divide_history(now_ms);
    }

    /// Records that a model's last worker has left.
    pub fn mark_unused(&self, tenant: &str, model: &str, now_ms: u64) {
        if let Some(known) = self
            .0
            .write()
            .get_mut(tenant)
            .and_then(|models| models.get_mut(model))
        {
            known.unused_since_ms.get_or_insert(now_ms);
        }
        self.divide_history(now_ms);
    }

    /// Returns true if a model is tracked, and has a worker.
    pub fn has_workers(&self, tenant: &str, model: &str) -> bool {
        let tenants = self.0.read();
        let known = tenants.get(tenant).and_then(|models| models.get(model));
        known.is_some_and(|known| known.unused_since_ms.is_none())
    }

    /// Divides the history's budget among the models that have workers or recent counts. Tenants
    /// get equal shares, so that one with many models cannot crowd out the others. The remaining
    /// models keep their histories only if those fit into the unused budget. O(models).
    fn divide_history(&self, now_ms: u64) {
        let models: Vec<TrackedModel> = {
            let tenants = self.0.read();
            tenants
                .values()
                .flat_map(HashMap::values)
                .cloned()
                .collect()
        };
        let mut by_tenant = BTreeMap::<&str, Vec<&ModelHits>>::new();
        let mut former = Vec::new();
        for TrackedModel {
            hits,
            unused_since_ms,
        } in &models
        {
            if unused_since_ms.is_none() || hits.timeline(RECENT_MS, now_ms).has_counts() {
                by_tenant.entry(&hits.tenant).or_default().push(hits);
            } else {
                former.push(hits);
            }
        }
        let mut unused = MAX_HISTORIES;
        for models in by_tenant.values() {
            let copies = MAX_HISTORY.min(MAX_HISTORIES / by_tenant.len() / models.len());
            for hits in models {
                hits.limit_history(copies, now_ms);
                unused -= copies;
            }
        }
        for hits in former {
            unused -= hits.drop_history_above(unused);
        }
    }
}

#[cfg(test)]
mod hits_test;
