//! Request fields and answers of Mooncake's conductor, in JSON or MessagePack: cumulative token counts for each rank.
//! Unknown fields are rejected, as in the conductor.

use serde::Serialize;
use std::collections::BTreeMap;

use super::{MooncakeQuery, MooncakeResult};
use crate::compat::fields::{RequestFields, Scalar};
use crate::compat::fold::{RankMatch, RankMatches};
use crate::compat::refusal::Refusal;

/// Fields that `/query` accepts.
const QUERY_FIELDS: [&str; 7] =
    ["block_size", "cache_salt", "instance_id", "lora_name", "model", "tenant_id", "token_ids"];
/// Fields that `/query_by_hash` accepts.
const QUERY_BY_HASH_FIELDS: [&str; 7] =
    ["block_size", "block_hash", "instance_id", "lora_name", "model", "tenant_id", "seq_hashes"];

/// Fields that `/register` accepts.
pub(in crate::compat) const REGISTER_FIELDS: [&str; 11] = [
    "block_size",
    "cache_group",
    "dp_rank",
    "endpoint",
    "hash_profile",
    "instance_id",
    "lora_name",
    "modelname",
    "replay_endpoint",
    "tenant_id",
    "type",
];

/// Fields that `/unregister` accepts.
pub(in crate::compat) const UNREGISTER_FIELDS: [&str; 3] = ["dp_rank", "instance_id", "tenant_id"];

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
        Self { gpu: rank.device, cpu: rank.host, disk: rank.matched }
    }
}

impl ConductorInstanceMatch {
    fn of(ranks: &RankMatches) -> Self {
        let max_of = |tokens: fn(&RankMatch) -> u64| ranks.values().map(tokens).max().unwrap_or(0);
        // Keys are strings as in the conductor, although MessagePack also allows numbers.
        let each = || ranks.iter().map(|(number, rank)| (number.to_string(), rank));
        Self {
            longest_matched: max_of(|rank| rank.matched),
            gpu: max_of(|rank| rank.device),
            dp: each().map(|(number, rank)| (number, rank.device)).collect(),
            cpu: max_of(|rank| rank.host),
            disk: max_of(|rank| rank.matched),
            rank_matches: each().map(|(number, rank)| (number, ConductorRankMatch::of(rank))).collect(),
        }
    }
}

/// Rejects unknown fields, and null where the conductor does.
pub(in crate::compat) fn check_fields(fields: &RequestFields, known: &[&str]) -> Result<(), Refusal> {
    let foreign = fields.names().find(|name| !known.contains(name)).or(fields.unknown.as_deref());
    if let Some(name) = foreign {
        let message = format!("is unknown; known fields are {}", known.join(", "));
        return Err(Refusal::of_field(name, "unknown_field", message));
    }
    for name in ["tenant_id", "lora_name"] {
        if fields.scalar(name) == Some(&Scalar::Null) {
            return Err(Refusal::of_field(name, "invalid_type", "must be a string; omit it for none"));
        }
    }
    Ok(())
}

/// Reads a request to `/query`, or to `/query_by_hash`, which the conductor itself does not have.
pub(in crate::compat) fn parse_query(
    fields: &mut RequestFields,
    by_hash: bool,
    limit: usize,
) -> Result<MooncakeQuery, Refusal> {
    check_fields(fields, if by_hash { &QUERY_BY_HASH_FIELDS } else { &QUERY_FIELDS })?;
    MooncakeQuery::read(fields, by_hash, limit)
}

/// Converts the result of a query into an answer.
pub(in crate::compat) fn answer(result: MooncakeResult) -> ConductorAnswer {
    let instances =
        result.instances.into_iter().map(|(name, ranks)| (name, ConductorInstanceMatch::of(&ranks)));
    ConductorAnswer { instances: instances.collect() }
}
