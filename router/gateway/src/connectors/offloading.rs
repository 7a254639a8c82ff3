//! vLLM's `OffloadingConnector` with a `p2p` tier. It carries out *pulls*, in which an engine
//! fetches a cached prefix from a source engine, and the KV transfer of prefill/decode pairs.
//!
//! ```text
//! to the puller   "kv_transfer_params": {"remote_kv_source": {"kv_request_id": A, "remote_host": .., "remote_port": ..}}
//! to prefill      "kv_transfer_params": {"remote_decoder":   {"kv_request_id": B}}
//! to decode       "kv_transfer_params": {"remote_prefiller": {"kv_request_id": B, "remote_host": .., "remote_port": ..}}
//! ```
//!
//! A prefill engine that pulls gets both `remote_kv_source` and `remote_decoder`. It still gets
//! `remote_kv_source` if the pair uses another connector. Each rank has its own port. An engine
//! computes any blocks that it does not receive, and the prefill engine keeps unread blocks for
//! 60 s.
//!
//! Source: vLLM 0.36, `v1/kv_offload/tiering/p2p/manager.py`.

use kvindex_engines::{RequestBody, pull_params};
use kvindex_scheduler::Plan;
use serde_json::json;
use std::time::Duration;

use super::vllm::{add_transfer, new_transfer_id};
use super::{Handover, MissingLink, PairBodies};
use crate::fleet::Engine;
use crate::pipeline::RouteTarget;

/// The time for which vLLM waits for a source before it computes the prefix: 8 s for the lookup,
/// and 10 s for the load.
pub(crate) const MAX_PULL_WAIT: Duration = Duration::from_secs(18);

/// Adds the plan's pull, if it has one, to the body for its first engine.
pub(super) fn add_pull(plan: &Plan<RouteTarget>, body: &mut RequestBody) {
    let Some(peer) = plan.pull().and_then(|pull| pull.source.peer_address()) else {
        return;
    };
    add_transfer(body, &pull_params(peer, fastrand::u64(..)));
}

/// Returns true if the request built for the plan's first engine, including its pull, may be sent
/// to `other` instead. Compatibility is checked here, because vLLM does not check that the pulling
/// engine has the same weights as the source.
pub(crate) fn may_repeat_pull(plan: &Plan<RouteTarget>, other: &Engine) -> bool {
    let Some(pull) = plan.pull() else {
        return true;
    };
    let key = &plan.first().engine.transfer.pull_key;
    let is_equal = key.is_some() && other.transfer.pull_key == *key;
    is_equal && other.address.authority != pull.source.engine.address.authority
}

pub(super) fn link(prefill: &RouteTarget, bodies: &mut PairBodies) -> Handover {
    let Some(peer) = prefill.peer_address() else {
        return Handover::Missing(MissingLink::UnknownPeerPort);
    };
    let id = new_transfer_id();
    let for_prefill = json!({"remote_decoder": {"kv_request_id": id}});
    let prefiller =
        json!({"kv_request_id": id, "remote_host": peer.host, "remote_port": peer.port});
    let for_decode = json!({"remote_prefiller": prefiller});
    add_transfer(&mut bodies.prefill, &for_prefill);
    add_transfer(&mut bodies.decode, &for_decode);
    Handover::Prepared
}
