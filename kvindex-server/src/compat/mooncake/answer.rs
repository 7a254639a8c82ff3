//! Answers of Mooncake's conductor, in JSON or MessagePack: cumulative token counts for each rank.
//!
//! The earlier conductor, written in Go, listed the instances under their tenant and with other
//! keys. MindIE Motor 3.0 reads that form. Motor's queries cannot be distinguished from other JSON
//! queries, so every JSON answer has both the earlier and the current form.

use serde::Serialize;
use std::collections::BTreeMap;

use super::MooncakeResult;
use crate::compat::fold::{RankMatch, RankMatches};
use crate::compat::wire::WireFormat;

/// An answer to a query.
#[derive(Debug, Serialize)]
pub(in crate::compat) struct ConductorAnswer {
    instances: BTreeMap<String, ConductorInstanceMatch>,
    /// The Go conductor's form of the answer: at most one tenant, with its instances by name.
    #[serde(flatten)]
    by_tenant: BTreeMap<String, BTreeMap<String, TenantInstanceMatch>>,
}

/// Cached tokens of one instance, in the Go conductor's form. Each value is the maximum over its
/// ranks.
#[derive(Debug, Serialize)]
struct TenantInstanceMatch {
    longest_matched: u64,
    #[serde(rename = "GPU")]
    gpu: u64,
    /// Cached tokens by rank. Ranks without a match are omitted, because Motor falls back to load
    /// balancing if none is listed.
    #[serde(rename = "DP")]
    dp: BTreeMap<String, u64>,
}

impl From<&ConductorInstanceMatch> for TenantInstanceMatch {
    fn from(instance: &ConductorInstanceMatch) -> Self {
        let mut dp = instance.dp.clone();
        dp.retain(|_, tokens| *tokens > 0);
        Self {
            longest_matched: instance.longest_matched,
            gpu: instance.gpu,
            dp,
        }
    }
}

/// Cached tokens of one instance. Each value is the maximum of its ranks.
#[derive(Debug, Serialize)]
struct ConductorInstanceMatch {
    longest_matched: u64,
    gpu: u64,
    dp: BTreeMap<String, u64>,
    cpu: u64,
    disk: u64,
    rank_matches: BTreeMap<String, ConductorRankMatch>,
}

/// Cached prefix of one rank in tokens: on the device, on device and host, and on all media.
#[derive(Debug, Serialize)]
struct ConductorRankMatch {
    gpu: u64,
    cpu: u64,
    disk: u64,
}

impl ConductorRankMatch {
    fn from_rank(rank: &RankMatch) -> Self {
        Self {
            gpu: rank.device,
            cpu: rank.host,
            disk: rank.matched,
        }
    }
}

impl ConductorInstanceMatch {
    fn from_ranks(ranks: &RankMatches) -> Self {
        let max_of = |tokens: fn(&RankMatch) -> u64| ranks.values().map(tokens).max().unwrap_or(0);
        // Keys are strings as in the conductor, although MessagePack also allows numbers.
        let each = || {
            ranks
                .iter()
                .map(|(number, rank)| (number.to_string(), rank))
        };
        Self {
            longest_matched: max_of(|rank| rank.matched),
            gpu: max_of(|rank| rank.device),
            dp: each().map(|(number, rank)| (number, rank.device)).collect(),
            cpu: max_of(|rank| rank.host),
            disk: max_of(|rank| rank.matched),
            rank_matches: each()
                .map(|(number, rank)| (number, ConductorRankMatch::from_rank(rank)))
                .collect(),
        }
    }
}

impl ConductorAnswer {
    pub(in crate::compat) fn new(result: MooncakeResult, wire: WireFormat) -> Self {
        let instances: BTreeMap<_, _> = result
            .instances
            .into_iter()
            .map(|(name, ranks)| (name, ConductorInstanceMatch::from_ranks(&ranks)))
            .collect();
        let mut by_tenant = BTreeMap::new();
        let tenant = result.found.tenant;
        if !wire.is_msgpack() && !instances.is_empty() && tenant != "instances" {
            let earlier = instances
                .iter()
                .map(|(name, instance)| (name.clone(), instance.into()));
            by_tenant.insert(tenant, earlier.collect());
        }
        Self {
            instances,
            by_tenant,
        }
    }
}
