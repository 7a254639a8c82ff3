//! Decides whether a request's plan may include a *pull*, in which an engine fetches a cached
//! prefix from another (the *source*). Also decides which component calls the two engines of a
//! prefill/decode *pair*.
//!
//! A request asks for a pull only if the pull would be used, and could be timed. A pull that an
//! engine ignores looks like a failed one, so any client could put sources into cooldown. The
//! download of an image by URL would count as the time of the pull. While no node answers there are
//! no pulls, because a replica does not know the host tiers.
//!
//! A picker asks for no pulls while a model's engines differ. A gateway may repeat a request at any
//! engine, with the same body, and vLLM does not compare weights. Leaving unequal engines out of
//! the fallbacks is not enough, because only some gateways keep to that list. So behind a picker,
//! engines hand nothing over during a change of weights, not even among the old ones.
//!
//! A pull that fails or is slow does not count against the engine that pulls:
//!
//! - While the request waits, the engine is ejected only if it also fails a probe.
//! - `--answer-timeout` is longer by the time that vLLM waits for a source.
//! - After a server error, the source gets a cooldown. The router repeats the request once without
//!   a pull, outside the retry budget. So a request that crashes engines can reach one engine more.

use kvindex_engines::{Api, RequestBody};
use kvindex_scheduler::Plan;

use super::candidates::EligibleEngines;
use super::route::RouteTarget;
use crate::demand::Demand;
use crate::fleet::Engine;

/// Request fields that make a pull appear to fail, each with its harmless value as JSON. The first
/// two let an engine truncate the prefix that the index matched. The next two carry the images of
/// vLLM's generate call, which change the token hashes. The last makes an engine respond before it
/// pulls.
const MISLEADING_FIELDS: [(&str, &str); 5] = [
    ("truncate_prompt_tokens", "null"),
    ("truncation", r#""disabled""#),
    ("features", "null"),
    ("content_parts", "null"),
    ("background", "false"),
];

/// The component that sends the two requests of a pair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PairCaller {
    /// The proxy of the prefill/decode group that the pair belongs to, or the router if the group
    /// has no proxy.
    ProxyOrRouter,
    /// The router, after the proxy failed for this request.
    Router,
    /// The proxy of the pair's group, or else the decode engine's sidecar. A gateway sends the
    /// picker's request there.
    ProxyOrSidecar,
}

impl PairCaller {
    /// Returns the `host:port` of the proxy that calls the pairs of this engine.
    pub(super) fn engine_proxy(self, engine: &Engine) -> Option<&str> {
        match self {
            Self::ProxyOrRouter | Self::ProxyOrSidecar => engine.proxy.as_deref(),
            Self::Router => None,
        }
    }

    /// Returns the `host:port` of the proxy that receives the request instead of the plan's
    /// engines.
    pub(crate) fn proxy(self, plan: &Plan<RouteTarget>) -> Option<&str> {
        self.engine_proxy(&plan.decoder()?.engine)
    }

    /// Returns true if the router or the gateway calls each engine of the plan directly. Otherwise
    /// the engines choose their own ranks, and a failure may come from either engine.
    pub(crate) fn is_direct(self, plan: &Plan<RouteTarget>) -> bool {
        !plan.is_pair() || self != Self::ProxyOrSidecar && self.proxy(plan).is_none()
    }

    /// Returns true if every pull that a node may plan among these engines is safe to execute.
    pub(super) fn can_pull(self, engines: &EligibleEngines) -> bool {
        let has_pairs = engines.has_prefill_engine();
        // Allow no pulls if a proxy may call the pair, because a proxy has no header with which to
        // request a pull.
        if has_pairs
            && engines
                .engines()
                .any(|engine| self.engine_proxy(engine).is_some())
        {
            return false;
        }
        let has_ranks = || engines.engines().any(|engine| engine.has_ranks());
        match self {
            Self::ProxyOrRouter | Self::Router => true,
            // Allow no pulls for pairs with data-parallel ranks, because the headers of llm-d's
            // sidecar cannot name a rank before 1.1, and the picker cannot see its release.
            Self::ProxyOrSidecar if has_pairs && has_ranks() => false,
            // A gateway may retry the request, with its pull, on an engine that the picker did not
            // choose. So all engines must be allowed to pull from the same sources.
            Self::ProxyOrSidecar => engines.selection.has_equal_peers,
        }
    }
}

/// Returns true if vLLM would use a pull for this request. An unused pull looks like a failed one,
/// so without this check any client could get an engine suspended as a source (cooldown).
pub(super) fn suits_pull(api: Option<Api>, demand: &Demand, body: &RequestBody) -> bool {
    // Multiple sequences would share the pull's id, and the response does not report a cache hit
    // for each.
    if matches!(api, None | Some(Api::SglangGenerate)) || !demand.is_one_sequence {
        return false;
    }
    for (name, harmless) in MISLEADING_FIELDS {
        if body.raw(name).is_some_and(|json| json != harmless) {
            return false;
        }
    }
    // Do not pull if the client set KV transfer options: those such as `max_load_tokens` limit the
    // pull, and llm-d's sidecar would drop them.
    !body.has_transfer_options() && !body.may_skip_cache()
}
