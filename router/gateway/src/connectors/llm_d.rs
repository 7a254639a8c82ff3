//! llm-d's sidecar, which runs in front of an engine and writes `kv_transfer_params` itself.
//! Headers name the other engines. The picker cannot see the sidecar's release, so it sends those
//! of all releases.
//!
//! | header, after `x-llm-d-` | release | value |
//! | --- | --- | --- |
//! | `prefiller-host-port` | all | the prefill engine's HTTP address, which the sidecar calls |
//! | `kv-cache-prefill-p2p-host-port` | 1.1 | the peer tier of the prefill rank |
//! | `prefiller-data-parallel-rank` | 1.1 | that rank, if several share the HTTP address |
//! | `kv-cache-source-p2p-host-port` | 1.1 | the peer tier of a pull's source |
//! | `kv-cache-source-host-port` | up to 1.0 | the source's HTTP address |
//!
//! Before 1.0, the names lack `llm-d-`. Up to 1.0, the sidecar derives an engine's rank and peer
//! port from its HTTP port. Release 1.1 derives nothing: it fails a pair with the `offloading`
//! connector without the prefill rank's peer tier, and takes a pull's source from the body if the
//! header is present. A request without these headers passes unchanged.
//!
//! Source: llm-d-router 1.0.0 and 1.1.0, `pkg/common/routing/common.go`, and `dispatch.go` and
//! `connector_p2p.go` in `pkg/sidecar/proxy/`.

use kvindex_engines::sidecar_source_headers;
use kvindex_scheduler::Plan;

use crate::headers::{HeaderList, LLMD_PREFILL, LLMD_PREFILL_PEER, LLMD_PREFILL_RANK};
use crate::pipeline::RouteTarget;

pub(super) fn headers(plan: &Plan<RouteTarget>) -> HeaderList {
    let mut headers = HeaderList::new();
    if plan.is_pair() {
        let prefill = plan.first();
        headers.extend(LLMD_PREFILL.map(|name| (name, prefill.address().to_owned())));
        if let Some(peer) = prefill.peer_address() {
            headers.push((LLMD_PREFILL_PEER, peer.to_string()));
            // Each rank has its own peer tier, so the engine must not choose the rank itself.
            headers.extend(
                prefill
                    .rank
                    .map(|rank| (LLMD_PREFILL_RANK, rank.to_string())),
            );
        }
    }
    if let Some(pull) = plan.pull()
        && let Some(peer) = pull.source.peer_address()
    {
        // An HTTP address cannot select one of several ranks that share it.
        let address = pull.source.address();
        let selects_source = pull.source.rank.is_none() && !address.is_empty();
        headers.extend(sidecar_source_headers(
            peer,
            selects_source.then_some(address),
        ));
    }
    headers
}
