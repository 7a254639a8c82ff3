//! vLLM's `NixlConnector`: the prefill engine returns an object that points the decode engine to
//! the blocks.
//!
//! ```text
//! to prefill   "kv_transfer_params": {"do_remote_decode": true, "do_remote_prefill": false}
//! its answer   "kv_transfer_params": {"do_remote_prefill": true, "remote_host": .., "remote_block_ids": .., ..}
//! to decode    that object, unchanged
//! ```
//!
//! The object names the data-parallel rank that computed the prompt. If no decode engine reads the
//! blocks, the prefill engine releases them when their lease expires.
//!
//! Source: vLLM 0.36, `distributed/kv_transfer/kv_connector/v1/nixl/pull_scheduler.py`.

use kvindex_engines::{RequestBody, TRANSFER};
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};
use std::collections::HashMap;

use super::vllm::add_transfer;
use super::{Handover, MissingLink, PairBodies};

pub(super) fn link(bodies: &mut PairBodies) -> Handover {
    let keys = json!({"do_remote_decode": true, "do_remote_prefill": false});
    add_transfer(&mut bodies.prefill, &keys);
    Handover::InResponse
}

/// Copies `kv_transfer_params` from a prefill response into the decode request.
///
/// # Errors
/// Fails if the response lacks that field. The decode request remains valid.
pub(crate) fn pass_on(response: &[u8], decode: &mut RequestBody) -> Result<(), MissingLink> {
    let keys = parse_transfer_params(response).ok_or(MissingLink::NotInResponse)?;
    decode.add_transfer(&keys);
    Ok(())
}

/// Extracts `kv_transfer_params`. Parses only that field, because a response may contain megabytes
/// of log probabilities.
fn parse_transfer_params(response: &[u8]) -> Option<Map<String, Value>> {
    let fields: HashMap<String, &RawValue> = serde_json::from_slice(response).ok()?;
    serde_json::from_str(fields.get(TRANSFER)?.get()).ok()
}
