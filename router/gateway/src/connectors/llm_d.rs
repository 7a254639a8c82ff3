//! llm-d's sidecar, which runs in front of an engine and writes `kv_transfer_params` itself.
//! Headers name the other engines.
//!
//! ```text
//! x-llm-d-prefiller-host-port: HOST:PORT          the prefill engine, which the sidecar calls
//! x-llm-d-kv-cache-source-host-port: HOST:PORT    the source of a pull
//! ```
//!
//! Each header is also sent without `llm-d-`, which is its name before llm-d 1.0.
//!
//! Both values are HTTP addresses. From an address's port, the sidecar derives the engine's rank,
//! and thus the port at which peers pull (fetch) its cached blocks. A request with neither header
//! passes unchanged.
//!
//! Source: llm-d-router, `pkg/sidecar/proxy/chat_completions.go` and `connector_p2p.go`,
//! August 2026; the names are from `pkg/common/routing/common.go` of 1.0.0.

use kvindex_scheduler::Plan;

use crate::headers::{HeaderList, LLMD_PREFILL, LLMD_SOURCE};
use crate::pipeline::RouteTarget;

pub(super) fn headers(plan: &Plan<RouteTarget>) -> HeaderList {
    let mut headers = HeaderList::new();
    if plan.is_pair() {
        headers.extend(LLMD_PREFILL.map(|name| (name, plan.first().address().to_owned())));
    }
    // Omit the source header if several data-parallel ranks share the source's address, because the
    // address cannot select one of them. Only the request body then names the source, and the
    // sidecar leaves the body unchanged.
    if let Some(pull) = plan.pull()
        && pull.source.rank.is_none()
        && !pull.source.address().is_empty()
    {
        headers.extend(LLMD_SOURCE.map(|name| (name, pull.source.address().to_owned())));
    }
    headers
}
