//! Answers of Mooncake's conductor, in JSON or MessagePack: cumulative token counts for each rank.

use serde::Serialize;
use std::collections::BTreeMap;

use super::MooncakeResult;
use crate::compat::fold::{RankMatch, RankMatches};

/// An answer to a query.
#[derive(Debug, Serialize)]
pub(in crate::compat) struct ConductorAnswer {
    instances: BTreeMap<String, ConductorInstanceMatch>,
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
    fn of(rank: &RankMatch) -> Self {
        Self {
            gpu: rank.device,
            cpu: rank.host,
            disk: rank.matched,
        }
    }
}

impl ConductorInstanceMatch {
    fn of(ranks: &RankMatches) -> Self {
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
                .map(|(number, rank)| (number, ConductorRankMatch::of(rank)))
                .collect(),
        }
    }
}

/// Converts the result of a query into an answer.
pub(in crate::compat) fn of(result: MooncakeResult) -> ConductorAnswer {
    let instances = result
        .instances
        .into_iter()
        .map(|(name, ranks)| (name, ConductorInstanceMatch::of(&ranks)));
    ConductorAnswer {
        instances: instances.collect(),
    }
}
