//! InferNex's proxy, which calls both engines of a prefill/decode pair and sets up their KV
//! transfer itself. It has no header to select a data-parallel rank or to request a pull (fetching
//! a cached prefix from another engine).
//!
//! ```text
//! x-openfuyao-prefill-pod-address-port: HOST:PORT
//! x-openfuyao-decode-pod-address-port: HOST:PORT
//! ```
//!
//! Source: `component/proxy-server` in lsjfy-open-com/infernex-agent, commit fe833171.

use kvindex_scheduler::Plan;

use crate::headers::{DECODE, HeaderList, PREFILL};
use crate::pipeline::RouteTarget;

/// Returns the headers that name a pair's engines, or none if the plan is not a pair.
pub(crate) fn headers(plan: &Plan<RouteTarget>) -> HeaderList {
    let Some(decode) = plan.decoder() else {
        return HeaderList::new();
    };
    vec![
        (PREFILL, plan.first().address().to_owned()),
        (DECODE, decode.address().to_owned()),
    ]
}
