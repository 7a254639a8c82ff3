//! SGLang's bootstrap: both engines get the same request with a random number, the *room*, and meet under that number at
//! the prefill engine's bootstrap port.
//!
//! ```text
//! to both   "bootstrap_host": HOST, "bootstrap_port": 8998, "bootstrap_room": ROOM
//! ```
//!
//! The prefill engine begins only once the decode engine has memory for the prompt, so both requests must be open at
//! once. It stops after one token by itself. The prompts of a batch use the rooms from `ROOM` upwards. SGLang refuses
//! `n` above 1 for a pair.
//!
//! Source: SGLang 1.0.1, `PDRoutingFields` in `srt/entrypoints/openai/protocol.py`, which all its APIs share, and
//! `_normalize_bootstrap_params` in `srt/managers/io_struct.py`.

use kvindex_engines::{Api, RequestBody};
use kvindex_scheduler::Plan;
use serde_json::json;
use std::ops::Range;

use super::PairBodies;
use crate::pipeline::RouteTarget;

/// SGLang's health checks use the smallest numbers, and the rooms of a batch must still fit 63 bits.
const ROOMS: Range<u64> = (1 << 32)..(1 << 62);

pub(super) fn pair(plan: &Plan<RouteTarget>, api: Api, mut decode: RequestBody) -> PairBodies {
    let engine = &plan.first().engine;
    let port = engine.transfer.bootstrap_port();
    decode.set("bootstrap_host", json!(engine.address.host()).to_string());
    decode.set("bootstrap_port", port.to_string());
    decode.set("bootstrap_room", fastrand::u64(ROOMS).to_string());
    // Without this field, both engines expect the rank that follows from the room.
    if let Some(rank) = plan.first().rank {
        decode.set("disagg_prefill_dp_rank", rank.to_string());
    }
    let mut prefill = decode.clone();
    prefill.set("stream", "false");
    prefill.remove("stream_options");
    if api == Api::Responses {
        prefill.set("store", "false");
        prefill.remove("background");
    }
    add_rank(plan.first(), &mut prefill);
    add_rank(plan.responder(), &mut decode);
    PairBodies { prefill, decode }
}

/// Names the target's rank in a body. The generate call does not read the rank header.
pub(super) fn add_rank(target: &RouteTarget, body: &mut RequestBody) {
    if let Some(rank) = target.rank {
        body.set_rank(rank);
    }
}
