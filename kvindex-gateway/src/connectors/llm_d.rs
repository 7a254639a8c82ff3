//! llm-d's sidecar, which runs in front of an engine and writes `kv_transfer_params` itself.
//! Headers name the other engines.
//!
//! ```text
//! x-prefiller-host-port: HOST:PORT          the prefill engine, which the sidecar calls
//! x-kv-cache-source-host-port: HOST:PORT    the source of a pull
//! ```
//!
//! Both values are HTTP addresses. The sidecar derives the rank, and thus the port of the peer
//! tier, from their port. A request with neither header passes unchanged.
//!
//! Source: llm-d-router, `pkg/sidecar/proxy/chat_completions.go` and `connector_p2p.go`,
//! August 2026.

use kvindex_scheduler::Plan;

use crate::headers::{HeaderList, LLMD_PREFILL, LLMD_SOURCE};
use crate::pipeline::RouteTarget;

pub(super) fn headers(plan: &Plan<RouteTarget>) -> HeaderList {
    let mut headers = HeaderList::new();
    if plan.is_pair() {
        headers.push((LLMD_PREFILL, plan.first().address().to_owned()));
    }
    // An address cannot select one of several ranks behind it. In that case only the body names the
    // source, and the sidecar leaves it unchanged.
    if let Some(pull) = plan.pull()
        && pull.source.rank.is_none()
        && !pull.source.address().is_empty()
    {
        headers.push((LLMD_SOURCE, pull.source.address().to_owned()));
    }
    headers
}
