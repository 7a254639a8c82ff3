//! vLLM's `MooncakeConnector`: the router gives both engines the same transfer id, and the decode
//! engine uses it to request the KV blocks from the prefill engine.
//!
//! ```text
//! to prefill   "kv_transfer_params": {"do_remote_decode": true, "transfer_id": ID}
//! to decode    "kv_transfer_params": {"do_remote_prefill": true, "transfer_id": ID, "remote_engine_id": ..,
//!                                     "remote_bootstrap_addr": "http://HOST:8998"}
//! ```
//!
//! Each data-parallel rank of the prefill engine has its own `remote_engine_id`, which a kvindex
//! node has read from `GET /query` at `remote_bootstrap_addr`. If the router asked for it, every
//! replica would need its own cache, and would have to notice restarts.
//!
//! The prefill engine keeps the blocks only if its answer ends at the length limit. After a stop
//! token, a decode engine that asks for them fails or waits for minutes. So the prefill request
//! disables stop tokens if its API allows that.
//!
//! Source: vLLM 0.36, `distributed/kv_transfer/kv_connector/v1/mooncake/mooncake_connector.py`.

use kvindex_engines::{Api, RequestBody};
use serde_json::{Value, json};

use super::vllm::{add_transfer, new_transfer_id};
use super::{Handover, MissingLink, PairBodies};
use crate::pipeline::RouteTarget;

/// The fields that disable stop tokens, with their JSON values.
const NO_STOP_TOKENS: [(&str, &str); 2] = [("ignore_eos", "true"), ("stop_token_ids", "[]")];

pub(super) fn link(prefill: &RouteTarget, api: Api, bodies: &mut PairBodies) -> Handover {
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
    match api {
        Api::Messages => return Handover::UnlessStopped,
        Api::VllmGenerate => {
            for (name, json) in NO_STOP_TOKENS {
                bodies
                    .prefill
                    .set_within("sampling_params", name, json.into());
            }
        }
        _ => {
            for (name, json) in NO_STOP_TOKENS {
                bodies.prefill.set(name, json);
            }
        }
    }
    Handover::Prepared
}

/// Makes the decode engine compute the prompt itself if the prefill engine's Messages response
/// ended with a stop token.
pub(crate) fn unlink_if_stopped(response: &[u8], decode: &mut RequestBody) {
    let message: Value = serde_json::from_slice(response).unwrap_or_default();
    if message["stop_reason"] == "end_turn" {
        add_transfer(decode, &json!({"do_remote_prefill": false}));
    }
}
