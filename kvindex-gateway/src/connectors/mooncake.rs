//! vLLM's `MooncakeConnector`: the caller names the transfer, and the decode engine asks the prefill engine for it.
//!
//! ```text
//! to prefill   "kv_transfer_params": {"do_remote_decode": true, "transfer_id": ID}
//! to decode    "kv_transfer_params": {"do_remote_prefill": true, "transfer_id": ID, "remote_engine_id": ..,
//!                                     "remote_bootstrap_addr": "http://HOST:8998"}
//! ```
//!
//! Each rank of the prefill engine has its own id, which a node has read from `GET /query` at that address.
//!
//! Source: vLLM 0.36, `distributed/kv_transfer/kv_connector/v1/mooncake/mooncake_connector.py`.

use serde_json::json;

use super::vllm::{add_transfer, new_transfer_id};
use super::{Handover, MissingLink, PairBodies};
use crate::pipeline::RouteTarget;

pub(super) fn link(prefill: &RouteTarget, bodies: &mut PairBodies) -> Handover {
    let engine = &prefill.engine;
    let Some(engine_id) = engine.transfer.engine_ids.get(&prefill.scheduled.dp_rank) else {
        return Handover::Missing(MissingLink::UnknownEngineId);
    };
    let host = engine.address.host();
    let port = engine.transfer.bootstrap_port();
    let id = new_transfer_id();
    let for_prefill = json!({"do_remote_decode": true, "transfer_id": id});
    let for_decode = json!({
        "do_remote_prefill": true,
        "transfer_id": id,
        "remote_engine_id": engine_id,
        "remote_bootstrap_addr": format!("http://{host}:{port}"),
    });
    add_transfer(&mut bodies.prefill, &for_prefill);
    add_transfer(&mut bodies.decode, &for_decode);
    Handover::Prepared
}
