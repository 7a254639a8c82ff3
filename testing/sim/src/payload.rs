//! Encodes a simulated engine's events as vLLM does: `[time, [event, ...]]` in msgpack, each event
//! a map.

use kvindex_core::{EngineBlockHash, KvEvent, Tier};
use kvindex_ingest::internal::Payload;
use serde_json::json;

/// Returns the payload of a batch with this time stamp, in seconds.
pub(crate) fn encode(time: f64, events: &[KvEvent]) -> Payload {
    let numbers = |hashes: &[EngineBlockHash]| hashes.iter().map(|hash| hash.0).collect::<Vec<_>>();
    let medium = |tier: &Tier| if *tier == Tier::Device { "GPU" } else { "CPU" };
    let event = |event: &KvEvent| match event {
        KvEvent::BlockStored(stored) => json!({
            "type": "BlockStored",
            "block_hashes": numbers(&stored.block_hashes),
            "parent_block_hash": stored.parent.map(|hash| hash.0),
            "token_ids": stored.token_ids,
            "block_size": stored.block_size,
            "medium": medium(&stored.tier),
        }),
        KvEvent::BlockRemoved(removed) => json!({
            "type": "BlockRemoved",
            "block_hashes": numbers(&removed.block_hashes),
            "medium": medium(&removed.tier),
        }),
        _ => json!({"type": "AllBlocksCleared"}),
    };
    let events: Vec<_> = events.iter().map(event).collect();
    rmp_serde::to_vec(&(time, events))
        .expect("JSON values can be encoded")
        .into()
}
