//! Turns a plan into the requests for its engines, without any I/O. A plan names one engine or a
//! prefill/decode *pair*, and may start with a *pull*, in which the first engine fetches a cached
//! prefix from another. Each KV connector has a module with its request fields.
//!
//! | module | carries out | requests |
//! | --- | --- | --- |
//! | `nixl` | a pair, also one whose connector is unknown | one after the other |
//! | `offloading` | a pair, and every pull | one after the other |
//! | `mooncake` | a pair | one after the other |
//! | `sglang` | a pair | both at once |
//! | `llm_d`, `infernex` | a pair that a sidecar or a proxy calls | one, with headers |
//!
//! For example, the plan "pull from A, prefill at B, decode at C" with NIXL becomes a request to B
//! with the fields of `offloading` and of `nixl`, and then one to C with the fields from B's
//! response. A gets no request.
//!
//! vLLM's pairs are called in sequence, although two of its connectors also allow both calls at
//! once. Each failure then belongs to one engine, and the decode engine reserves no memory while
//! the prompt is computed. The price is that Mooncake cannot send layers while the prefill engine
//! computes later ones. SGLang's engines wait for each other, so only a probe is evidence that one
//! of them hangs.
//!
//! A pair that cannot be linked still serves: the decode engine computes the prompt itself, and the
//! router logs a warning. With a shared store that is the protocol, and the router cannot always
//! distinguish the two cases.
//!
//! The workers' definitions say which connector a pair has. A flag would not do, because one router
//! serves several models, whose engines may differ. Connectors share no trait, because they have
//! little in common: one reads a response, one needs two open calls, and two have only headers.

#[cfg(test)]
mod connectors_test;
pub(crate) mod infernex;
mod llm_d;
pub(crate) mod mooncake;
pub(crate) mod nixl;
mod offloading;
pub(crate) mod sglang;
mod vllm;

use kvindex_core::EngineKind;
use kvindex_engines::workers::Connector;
use kvindex_engines::{Api, RequestBody};
use kvindex_scheduler::Plan;

use crate::headers::{HeaderList, RANK};
use crate::pipeline::{PairCaller, RouteTarget};
pub(crate) use offloading::{MAX_PULL_WAIT, may_repeat_pull};

/// The requests that the router sends for a plan.
#[derive(Debug)]
pub(crate) enum Dispatch {
    /// One request to the responding engine. The body is `None` if the client's request is not
    /// JSON.
    Single(Option<RequestBody>),
    /// One request to the proxy at this `host:port`, which calls the pair.
    ToProxy(String, HeadedRequest),
    /// The prefill request, and after its response the decode request.
    InSequence(PairBodies, Handover),
    /// Both requests together, because each engine waits for the other.
    AtOnce(PairBodies),
}

/// A request body with additional headers.
#[derive(Debug)]
pub(crate) struct HeadedRequest {
    pub(crate) headers: HeaderList,
    pub(crate) body: Option<RequestBody>,
}

/// The bodies for the two engines of a pair.
#[derive(Debug)]
pub(crate) struct PairBodies {
    pub(crate) prefill: RequestBody,
    pub(crate) decode: RequestBody,
}

/// How a decode engine learns where the prompt's blocks are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Handover {
    /// The decode request already contains the location, or the engine finds the blocks in a shared
    /// store.
    Prepared,
    /// The decode request already contains the location, but the blocks may be gone; see
    /// [`mooncake::unlink_if_stopped`].
    UnlessStopped,
    /// The prefill response contains the location; see [`nixl::pass_on`].
    InResponse,
    /// The location cannot be passed on, so the decode engine recomputes the prompt.
    Missing(MissingLink),
}

/// Why the location of the prompt's blocks cannot be passed to a decode engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
pub(crate) enum MissingLink {
    #[strum(
        to_string = "the port of the prefill engine's peer tier is unknown; give it with `kvindex register --replace --peer-port`"
    )]
    UnknownPeerPort,
    #[strum(
        to_string = "the prefill engine's Mooncake id is unknown; the node must reach its bootstrap port, which `kvindex register --replace --bootstrap-port` sets"
    )]
    UnknownEngineId,
    #[strum(
        to_string = "the prefill response has no kv_transfer_params; unless the engines use NIXL, name their connector with `kvindex register --replace --connector`"
    )]
    NotInResponse,
}

impl Dispatch {
    /// Returns how many copies of the client's body exist at once while it is sent.
    pub(crate) fn copies(&self) -> usize {
        match self {
            Self::Single(body) | Self::ToProxy(_, HeadedRequest { body, .. }) => {
                usize::from(body.as_ref().is_some_and(RequestBody::is_changed))
            }
            Self::InSequence(..) => 1,
            Self::AtOnce(_) => 2,
        }
    }
}

/// Returns the requests that the router sends for a plan. A request can be split across a pair only
/// if its API is known and it has a JSON body.
pub(crate) fn for_router(
    plan: &Plan<RouteTarget>,
    caller: PairCaller,
    api: Option<Api>,
    body: Option<RequestBody>,
) -> Dispatch {
    if let Some(proxy) = caller.proxy(plan) {
        let headers = infernex::headers(plan);
        return Dispatch::ToProxy(proxy.to_owned(), HeadedRequest { headers, body });
    }
    match (api, body) {
        (Some(api), Some(body)) if plan.is_pair() => for_pair(plan, api, body),
        (api, body) => Dispatch::Single(body.map(|body| for_one_engine(plan, api, body))),
    }
}

/// Returns the request that a gateway sends to the P/D group's proxy, or else to the responding
/// engine. The endpoint picker cannot see which sidecar, if any, runs at that destination, so the
/// request is built to work with all of them.
pub(crate) fn for_gateway(
    plan: &Plan<RouteTarget>,
    api: Option<Api>,
    mut body: Option<RequestBody>,
) -> HeadedRequest {
    let mut headers = llm_d::headers(plan);
    if plan.is_pair() {
        headers.extend(infernex::headers(plan));
        // llm-d's sidecar 1.1 moves the pull from the body to its prefill request.
        if let Some(body) = &mut body {
            offloading::add_pull(plan, body);
        }
    } else {
        headers.extend(plan.first().rank.map(|rank| (RANK, rank.to_string())));
        body = body.map(|body| for_one_engine(plan, api, body));
    }
    HeadedRequest { headers, body }
}

fn for_one_engine(
    plan: &Plan<RouteTarget>,
    api: Option<Api>,
    mut body: RequestBody,
) -> RequestBody {
    offloading::add_pull(plan, &mut body);
    if api == Some(Api::SglangGenerate) {
        sglang::add_rank(plan.first(), &mut body);
    }
    body
}

fn for_pair(plan: &Plan<RouteTarget>, api: Api, body: RequestBody) -> Dispatch {
    let prefill = plan.first();
    let decode = plan.responder();
    let prefill_connectors = &prefill.engine.transfer.connectors;
    let decode_connectors = &decode.engine.transfer.connectors;
    let connector = Connector::for_pair(prefill_connectors, decode_connectors);
    if connector == Some(Connector::Sglang) || prefill.engine.model.kind == EngineKind::Sglang {
        return Dispatch::AtOnce(sglang::pair(plan, api, body));
    }
    let mut bodies = vllm::pair(api, body);
    offloading::add_pull(plan, &mut bodies.prefill);
    let handover = match connector {
        Some(Connector::Offloading) => offloading::link(prefill, &mut bodies),
        Some(Connector::Mooncake) => mooncake::link(prefill, api, &mut bodies),
        Some(Connector::SharedStore) => Handover::Prepared,
        // Default to NIXL's fields, because the other connectors ignore them or use them in the
        // same way.
        _ => nixl::link(&mut bodies),
    };
    Dispatch::InSequence(bodies, handover)
}
