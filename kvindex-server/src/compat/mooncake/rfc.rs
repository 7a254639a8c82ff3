//! The JSON format of Mooncake's documents: answers by tenant, with token counts for each medium.

use serde::Serialize;
use std::collections::BTreeMap;

use super::MooncakeResult;
use crate::compat::fold::{RankMatch, RankMatches};

/// An answer: instances by tenant and name.
pub(in crate::compat) type RfcAnswer = BTreeMap<String, BTreeMap<String, RfcInstanceMatch>>;

/// Cached tokens of one instance. Media overlap, because a block may be on several.
#[derive(Debug, Serialize)]
pub(in crate::compat) struct RfcInstanceMatch {
    longest_matched: u64,
    #[serde(rename = "DP")]
    ranks: BTreeMap<u32, u64>,
    #[serde(rename = "GPU")]
    gpu: u64,
    #[serde(rename = "CPU")]
    cpu: u64,
    #[serde(rename = "DISK")]
    disk: u64,
    /// An additional medium, which the documents allow; left out if it is 0.
    #[serde(rename = "EXTERNAL", skip_serializing_if = "is_zero")]
    external: u64,
}

#[allow(clippy::trivially_copy_pass_by_ref)] // serde's signature
fn is_zero(tokens: &u64) -> bool {
    *tokens == 0
}

impl RfcInstanceMatch {
    /// Returns the values of the best rank. The documents combine the blocks of an instance's ranks into one prefix,
    /// but no single rank could use that.
    fn of(ranks: &RankMatches) -> Self {
        let max_of = |tokens: fn(&RankMatch) -> u64| ranks.values().map(tokens).max().unwrap_or(0);
        let cached = ranks.iter().filter(|(_, rank)| rank.on_device > 0);
        Self {
            longest_matched: max_of(|rank| rank.matched),
            ranks: cached
                .map(|(number, rank)| (*number, rank.on_device))
                .collect(),
            gpu: max_of(|rank| rank.on_device),
            cpu: max_of(|rank| rank.on_host),
            disk: max_of(|rank| rank.on_disk),
            external: max_of(|rank| rank.on_external),
        }
    }
}

/// Converts the result of a query into an answer.
pub(in crate::compat) fn answer(held: MooncakeResult) -> RfcAnswer {
    let MooncakeResult {
        found,
        instances,
        instance_filter,
    } = held;
    let mut matched: BTreeMap<String, RfcInstanceMatch> = instances
        .iter()
        .map(|(name, ranks)| (name.clone(), RfcInstanceMatch::of(ranks)))
        .collect();
    if let Some(instance_filter) = instance_filter {
        // A requested instance is always listed.
        matched
            .entry(instance_filter)
            .or_insert_with(|| RfcInstanceMatch::of(&RankMatches::new()));
    }
    if matched.is_empty() {
        RfcAnswer::new()
    } else {
        [(found.tenant, matched)].into()
    }
}
