//! Picks the endpoint for one request with the pipeline, and tells the pipeline what the gateway then did.

use axum::http::{HeaderMap, HeaderValue, StatusCode};
use kvindex_engines::{EngineFault, ModelSelection};
use std::collections::HashSet;
use std::sync::Arc;

use super::Picker;
use super::exchange::{Exchange, GatewayRequest};
use crate::fleet::Backend;
use crate::headers::{DECODE, HeaderList, LLMD_PREFILL, PREFILL, RANK};
use crate::pipeline::{
    CREDENTIAL_HEADERS, ClientRequest, InFlight, Pipeline, RankHeader, RequestHead, Route,
    RouteOptions,
};
use crate::refusal::Refusal;
use crate::status::PickRecord;
use kvindex_scheduler::Role;

/// An engine with this many waiting requests is busy, as in llm-d.
const BUSY_QUEUE: u64 = 5;
/// Headers that name a request's `InferenceObjective`.
const OBJECTIVE: [&str; 2] = [
    "x-llm-d-inference-objective",
    "x-gateway-inference-objective",
];
/// Request header that asks for the reasons of the pick, if the options allow it.
const EXPLAIN: &str = "x-kvindex-explain";
/// Headers of the Gateway API's conformance tests.
const TEST_SELECTION: &str = "test-epp-endpoint-selection";
const TEST_SERVED: &str = "x-conformance-test-served-endpoint";

/// A request that the gateway sends to an engine. It counts as load until this value is dropped.
#[derive(Debug)]
pub(super) struct OpenPick {
    /// The picked engine, then its fallbacks.
    destinations: Vec<Arc<Backend>>,
    pub(super) flight: InFlight,
    explanation: HeaderList,
}

impl Picker {
    /// Forwards the exchange's request to the best engine.
    pub(super) async fn pick(&self, exchange: &mut Exchange) -> Result<OpenPick, Refusal> {
        let sent = &exchange.request;
        let pipeline = &self.pipeline;
        let head = RequestHead {
            method: sent.header(":method"),
            path: sent.header(":path"),
            headers: &headers_to_read(sent),
            body_bytes: sent.body_bytes(),
            is_upgrade: sent.is_upgrade(),
        };
        let request = pipeline.read(head, || sent.body()).await?;
        let selection = self.candidates(sent, &request)?;
        if self.is_sheddable(sent) && are_busy(&selection.engines) {
            return Err(Refusal::new(
                429,
                "saturated",
                "all engines are busy; retry later",
            ));
        }
        let mut matched = pipeline.prepare_prompt(&request, &selection).await;
        let candidates = || Ok(self.candidates(sent, &request)?.engines);
        let options = RouteOptions {
            has_fallbacks: self.options.fallbacks > 0,
            is_retry: false,
        };
        let (route, reservations) = pipeline
            .route(&request, &mut matched, candidates, options)
            .await?;
        let destinations = self.destinations(&route);
        let record = PickRecord::new(&request, &matched, &route);
        let rank_header = if route.decode.is_none() {
            RankHeader::Sent
        } else {
            RankHeader::Omitted
        };
        let mut flight = pipeline.dispatch(&request, &matched, &route, reservations, rank_header);
        if head.path.is_none() {
            // NGINX Gateway Fabric sends no path, and no response either.
            flight.confirm();
        }
        let explains = self.options.gateway.explain_headers && sent.header(EXPLAIN).is_some();
        let explanation = if explains {
            record.headers()
        } else {
            Vec::new()
        };
        pipeline.status.record_pick(record, &request);
        let body = pipeline.body_for(&request, &matched, &route);
        let addresses = Vec::from_iter(
            destinations
                .iter()
                .map(|engine| engine.address.authority.as_str()),
        );
        exchange.forward(
            &addresses.join(","),
            engine_headers(&route),
            body.and_then(|body| body.changed_text()),
        );
        Ok(OpenPick {
            destinations,
            flight,
            explanation,
        })
    }

    /// Returns the engines that the gateway allows, and that can serve the request.
    fn candidates(
        &self,
        sent: &GatewayRequest,
        request: &ClientRequest,
    ) -> Result<ModelSelection<Arc<Backend>>, Refusal> {
        let mut engines = self.pipeline.fleet.all();
        let has_engines = !engines.is_empty();
        if let Some(subset) = &sent.subset {
            retain_named(&mut engines, subset.iter().map(String::as_str));
        }
        if let Some(list) = sent
            .header(TEST_SELECTION)
            .filter(|_| self.options.test_headers)
        {
            retain_named(&mut engines, list.split(',').map(str::trim));
        }
        if has_engines && engines.is_empty() {
            return Err(Refusal::new(
                503,
                "empty_subset",
                "no engine of the gateway's subset is ready",
            ));
        }
        Pipeline::candidates(request, engines)
    }

    fn is_sheddable(&self, sent: &GatewayRequest) -> bool {
        let objective = OBJECTIVE.iter().find_map(|name| sent.header(name));
        self.options
            .sheddable
            .iter()
            .any(|name| Some(name.as_str()) == objective)
    }

    /// Returns the engine that gets the request, followed by the next best ones. A pair has no fallbacks.
    fn destinations(&self, route: &Route) -> Vec<Arc<Backend>> {
        let mut chosen = vec![Arc::clone(&route.responder().engine)];
        // A fallback gets the same headers.
        let accepts_rank = |engine: &Backend| {
            let has_rank = |header| {
                engine.has_ranks() && engine.ranks.iter().any(|rank| rank.header == header)
            };
            route.prefill.rank.is_none_or(has_rank)
        };
        for engine in route.fallbacks.iter().filter(|engine| accepts_rank(engine)) {
            if chosen.len() <= self.options.fallbacks
                && chosen.iter().all(|other| other.address != engine.address)
            {
                chosen.push(Arc::clone(engine));
            }
        }
        chosen
    }

    /// Records the start of a response, which the engine at `served` has sent. Returns the headers to add to it.
    pub(super) fn on_response(
        &self,
        pick: &mut OpenPick,
        status: u16,
        served: Option<String>,
    ) -> HeaderList {
        if let Some(served) = &served {
            self.compare_with_pick(pick, served);
        } else {
            self.pipeline.status.count_served("unreported");
        }
        if !pick
            .flight
            .on_status(StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_REQUEST))
        {
            return Vec::new();
        }
        let mut headers = std::mem::take(&mut pick.explanation);
        headers.extend(
            served
                .filter(|_| self.options.test_headers)
                .map(|served| (TEST_SERVED, served)),
        );
        headers
    }

    fn compare_with_pick(&self, pick: &mut OpenPick, served: &str) {
        let status = &self.pipeline.status;
        let is_served = |engine: &Arc<Backend>| engine.address.authority == served;
        match pick.destinations.iter().position(is_served) {
            Some(0) => {
                status.count_served("pick");
            }
            Some(position) => {
                status.count_served("fallback");
                // The gateway tries the engines in order, and does not tell their status. One with a queue may be full.
                for engine in &pick.destinations[..position] {
                    let has_queue = engine.state.waiting_requests() > 0;
                    engine.state.record_fault(if has_queue {
                        EngineFault::Refusal
                    } else {
                        EngineFault::Error
                    });
                }
                pick.flight.move_to(&pick.destinations[position]);
            }
            None => {
                let count = status.count_served("other");
                let picked = &pick.destinations[0].address.authority;
                if count.is_power_of_two() {
                    let message = "the gateway ignored the pick; check that its route uses this picker's pool";
                    tracing::warn!(picked, served, count, message);
                }
                match self.pipeline.fleet.all().into_iter().find(is_served) {
                    Some(engine) => pick.flight.move_to(&engine),
                    None => pick.flight.fail(None),
                }
            }
        }
    }
}

/// Returns true if all engines that compute prompts are busy, or all that decode.
fn are_busy(engines: &[Arc<Backend>]) -> bool {
    [Role::Decode, Role::Prefill].into_iter().any(|other_role| {
        let of_role = engines.iter().filter(|engine| engine.role != other_role);
        of_role.map(|engine| engine.state.waiting_requests()).min() >= Some(BUSY_QUEUE)
    })
}

/// Returns the headers that the pipeline reads.
fn headers_to_read(request: &GatewayRequest) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for name in CREDENTIAL_HEADERS.into_iter().chain(RequestHead::HEADERS) {
        for value in request
            .header_values(name)
            .filter_map(|value| HeaderValue::from_bytes(value).ok())
        {
            headers.append(name, value);
        }
    }
    headers
}

/// Keeps the engines whose address is among `names`, with or without its port.
fn retain_named<'a>(engines: &mut Vec<Arc<Backend>>, names: impl Iterator<Item = &'a str>) {
    let names = HashSet::<&str>::from_iter(names);
    engines.retain(|engine| {
        let address = engine.address.authority.as_str();
        let host = address
            .rsplit_once(':')
            .map_or(address, |(host, _)| host.trim_matches(['[', ']']));
        names.contains(address) || names.contains(host)
    });
}

/// Returns the headers that tell the engine, or the proxy in front of it, the rest of the choice.
fn engine_headers(route: &Route) -> HeaderList {
    let prefill = &route.prefill.engine.address.authority;
    match &route.decode {
        Some(decode) => vec![
            (LLMD_PREFILL, prefill.clone()),
            (PREFILL, prefill.clone()),
            (DECODE, decode.engine.address.authority.clone()),
        ],
        None => Vec::from_iter(route.prefill.rank.map(|rank| (RANK, rank.to_string()))),
    }
}
