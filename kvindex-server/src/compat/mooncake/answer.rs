//! Answers of Mooncake's conductor, in JSON or MessagePack: cumulative token counts for each rank.
//!
//! The earlier conductor, written in Go, listed the instances under their tenant and with other
//! keys. MindIE Motor 3.0 reads that form. Motor's queries cannot be distinguished from other JSON
//! queries, so every JSON answer has both the earlier and the current form.

use serde::Serialize;

use crate::compat::fold::{Instances, RankMatch, max_of};
use crate::compat::wire::{MapOf, RankKey, WireFormat};

/// An answer to a query.
#[derive(Debug, Serialize)]
struct ConductorAnswer<Matches, Tenants> {
    instances: Matches,
    /// The Go conductor's form of the answer: at most one tenant, with its instances by name.
    #[serde(flatten)]
    by_tenant: Tenants,
}

/// Cached tokens of one instance, in the Go conductor's form. Each value is the maximum over its
/// ranks.
#[derive(Debug, Serialize)]
struct TenantInstanceMatch<Tokens> {
    longest_matched: u64,
    #[serde(rename = "GPU")]
    gpu: u64,
    /// Cached tokens by rank. Ranks without a match are omitted, because Motor falls back to load
    /// balancing if none is listed.
    #[serde(rename = "DP")]
    dp: Tokens,
}

/// Cached tokens of one instance. Each value is the maximum of its ranks.
#[derive(Debug, Serialize)]
struct ConductorInstanceMatch<Tokens, Ranks> {
    longest_matched: u64,
    gpu: u64,
    dp: Tokens,
    cpu: u64,
    disk: u64,
    rank_matches: Ranks,
}

/// Cached prefix of one rank in tokens: on the device, on device and host, and on all media.
#[derive(Debug, Serialize)]
struct ConductorRankMatch {
    gpu: u64,
    cpu: u64,
    disk: u64,
}

fn earlier_match(ranks: &[RankMatch<'_>]) -> impl Serialize {
    let cached = ranks.iter().filter(|rank| rank.device > 0);
    TenantInstanceMatch {
        longest_matched: max_of(ranks, |rank| rank.matched),
        gpu: max_of(ranks, |rank| rank.device),
        dp: MapOf(cached.map(|rank| (RankKey(rank.number), rank.device))),
    }
}

fn current_match(ranks: &[RankMatch<'_>]) -> impl Serialize {
    let rank_matches = ranks.iter().map(|rank| {
        let matched = ConductorRankMatch {
            gpu: rank.device,
            cpu: rank.host,
            disk: rank.matched,
        };
        (RankKey(rank.number), matched)
    });
    ConductorInstanceMatch {
        longest_matched: max_of(ranks, |rank| rank.matched),
        gpu: max_of(ranks, |rank| rank.device),
        dp: MapOf(ranks.iter().map(|rank| (RankKey(rank.number), rank.device))),
        cpu: max_of(ranks, |rank| rank.host),
        disk: max_of(ranks, |rank| rank.matched),
        rank_matches: MapOf(rank_matches),
    }
}

pub(in crate::compat) fn answer(
    instances: &Instances<'_>,
    tenant: &str,
    wire: WireFormat,
) -> impl Serialize {
    let current = instances
        .iter()
        .map(|(name, ranks)| (name, current_match(ranks)));
    let earlier = instances
        .iter()
        .map(|(name, ranks)| (name, earlier_match(ranks)));
    let has_earlier = !wire.is_msgpack() && !instances.is_empty() && tenant != "instances";
    ConductorAnswer {
        instances: MapOf(current),
        by_tenant: MapOf(has_earlier.then_some((tenant, MapOf(earlier))).into_iter()),
    }
}
