//! Picks the endpoint for one request with the routing pipeline, and reports to the pipeline which
//! engine the gateway then used and how it responded.

use axum::http::{HeaderMap, HeaderValue, StatusCode};
use kvindex_net::trace::CONTEXT_HEADERS;
use kvindex_resilience::{Failure, Outcome, RetryTargets};
use kvindex_scheduler::FlowId;
use std::collections::HashSet;
use std::sync::Arc;

use super::Picker;
use super::exchange::{Exchange, GatewayRequest};
use crate::budget::Lease;
use crate::connectors::{HeadedRequest, for_gateway, may_repeat_pull};
use crate::fleet::Engine;
use crate::headers::HeaderList;
use crate::paths;
use crate::pipeline::{
    CREDENTIAL_HEADERS, ClientRequest, EligibleEngines, FAIRNESS_HEADERS, HeaderAuthor, InFlight,
    OBJECTIVE_HEADERS, PairCaller, RequestHead, Route, RouteOptions, SESSION_HEADERS, request_flow,
};
use crate::records::ServedBy;
use crate::records::{REQUEST_ID, RequestEnd, RequestRecord};
use crate::refusal::Refusal;

/// Request header that asks for the reasons of the pick, if the options allow it.
const EXPLAIN: &str = "x-kvindex-explain";
/// Headers of the Gateway API's conformance tests.
const TEST_SELECTION: &str = "test-epp-endpoint-selection";
const TEST_SERVED: &str = "x-conformance-test-served-endpoint";

/// A request that the gateway sends to an engine. It counts as load until this value is dropped.
#[derive(Debug)]
pub(super) struct OpenPick {
    /// The picked engine, then its fallbacks.
    destinations: Vec<Arc<Engine>>,
    /// The prefill/decode (P/D) proxy that receives the request on behalf of the picked pair of a
    /// prefill and a decode engine.
    proxy: Option<String>,
    /// The engines that the breakers allow as fallbacks.
    retry_targets: Option<RetryTargets>,
    pub(super) flight: InFlight,
    explanation: HeaderList,
}

impl OpenPick {
    /// Keeps the request's memory lease from timing out while the responding engine makes progress.
    pub(super) fn extend_deadline(&self, lease: &Lease) {
        if let Some(engine) = self.flight.responder() {
            lease.wait_for_engine(&engine.state.progress);
        }
    }
}

impl Picker {
    /// Forwards the exchange's request to the best engine.
    pub(super) async fn pick(
        &self,
        exchange: &mut Exchange,
        record: &RequestRecord,
    ) -> Result<OpenPick, Refusal> {
        let sent = &exchange.request;
        // Skip the path check for the conformance tests, which use paths outside the allowlist.
        if let Some(path) = sent.header(":path")
            && !self.options.test_headers
        {
            paths::check_for_picker(path)?;
        }
        let pipeline = &self.pipeline;
        let head = RequestHead {
            pair_caller: PairCaller::ProxyOrSidecar,
            method: sent.header(":method"),
            path: sent.header(":path"),
            headers: &headers_to_read(sent),
            author: HeaderAuthor::Gateway,
            body_bytes: sent.body_bytes(),
            is_upgrade: sent.is_upgrade(),
            record,
        };
        let mut request = ClientRequest::read(pipeline, head, || sent.body()).await?;
        if exchange.skips_response_body {
            request.hide_response_body();
        }
        let eligible = || self.eligible_engines(sent, &request);
        let mut matched = pipeline.prepare_prompt(&request, &eligible()?).await;
        let options = RouteOptions {
            has_fallbacks: self.options.fallbacks > 0,
            ..RouteOptions::default()
        };
        let (route, reservations) = pipeline
            .route(&request, &mut matched, eligible, options)
            .await?;
        let pick = route.pick_record(&request, &matched);
        let attempts = request.open_attempts(&pipeline.fleet.supervisor, &route);
        let mut flight =
            InFlight::begin(pipeline, &request, &matched, &route, reservations, attempts);
        // Check the retry budget now, because the gateway retries at the fallbacks without asking
        // the picker.
        let fallbacks = possible_fallbacks(&route);
        let retry_targets = if fallbacks.is_empty() {
            None
        } else {
            flight
                .attempts()
                .retry_targets(Failure::Error, fallbacks.iter().copied())
        };
        let destinations = self.destinations(&route, &fallbacks, retry_targets.as_ref());
        if head.path.is_none() {
            // Assume that the engine accepts the request. NGINX Gateway Fabric, which sends the
            // picker no path, does not send it the response either.
            flight.confirm();
            record.expect_no_response();
        }
        let explains = self.options.gateway.explain_headers && sent.header(EXPLAIN).is_some();
        let explanation = if explains { pick.headers() } else { Vec::new() };
        pipeline.status.record_pick(pick);
        let body = request.body.clone();
        let proxy = request.pair_caller.proxy(&route.plan).map(str::to_owned);
        let engines = destinations
            .iter()
            .map(|engine| engine.address.authority.as_str());
        let addresses = proxy
            .clone()
            .unwrap_or_else(|| engines.into_iter().collect::<Vec<_>>().join(","));
        let HeadedRequest { mut headers, body } = for_gateway(&route.plan, request.api.ok(), body);
        let id = record.id();
        if sent.header(REQUEST_ID) != Some(id.as_str()) {
            headers.push((REQUEST_ID, id));
        }
        headers.extend(trace_headers(record));
        exchange.forward(
            &addresses,
            headers,
            body.and_then(|body| body.changed_text()),
        );
        Ok(OpenPick {
            destinations,
            proxy,
            retry_targets,
            flight,
            explanation,
        })
    }

    /// Returns the engines that the gateway allows, and that can serve the request.
    fn eligible_engines(
        &self,
        sent: &GatewayRequest,
        request: &ClientRequest,
    ) -> Result<EligibleEngines, Refusal> {
        let fleet = &self.pipeline.fleet;
        let mut subsets: Vec<HashSet<&str>> = Vec::new();
        if let Some(subset) = &sent.subset {
            subsets.push(subset.iter().map(String::as_str).collect());
        }
        if self.options.test_headers
            && let Some(list) = sent.header(TEST_SELECTION)
        {
            subsets.push(list.split(',').map(str::trim).collect());
        }
        if subsets.is_empty() {
            return EligibleEngines::find(request, fleet, None);
        }
        let is_allowed = |engine: &Engine| subsets.iter().all(|names| is_named(engine, names));
        EligibleEngines::find_in_subset(request, fleet, is_allowed)
    }

    /// Returns the engine that gets the request, followed by the best fallbacks among `targets`.
    fn destinations(
        &self,
        route: &Route,
        fallbacks: &[&Arc<Engine>],
        targets: Option<&RetryTargets>,
    ) -> Vec<Arc<Engine>> {
        let mut chosen = vec![Arc::clone(&route.plan.responder().engine)];
        let allowed = targets.map_or(&[][..], |targets| &targets.engines);
        for &engine in fallbacks {
            if chosen.len() <= self.options.fallbacks
                && engine.state.key().is_some_and(|key| allowed.contains(&key))
                && chosen.iter().all(|other| other.address != engine.address)
            {
                chosen.push(Arc::clone(engine));
            }
        }
        chosen
    }

    /// Records the start of a response from the engine at `served`. Returns the headers to add to
    /// it.
    pub(super) fn on_response(
        &self,
        pick: &mut OpenPick,
        status: u16,
        served: Option<String>,
    ) -> HeaderList {
        if let Some(served) = &served {
            self.compare_with_pick(pick, served);
        } else {
            self.pipeline.status.count_served(ServedBy::Unreported);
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
        if pick.proxy.as_deref() == Some(served) {
            status.count_served(ServedBy::Pick);
            return;
        }
        let is_served = |engine: &Arc<Engine>| engine.address.authority == served;
        match pick.destinations.iter().position(is_served) {
            Some(0) => {
                status.count_served(ServedBy::Pick);
            }
            Some(position) => {
                status.count_served(ServedBy::Fallback);
                // A fallback answered, so the engines before it failed, but the gateway does not
                // report their status. Count a refusal rather than an error if the engine may be
                // full or lack the route.
                for step in pick.destinations[..=position].windows(2) {
                    let has_queue = step[0].state.waiting_requests() > 0;
                    let failure = if has_queue || pick.flight.may_lack_route() {
                        Failure::Refused
                    } else {
                        Failure::Error
                    };
                    let outcome = Outcome::Failed {
                        failure,
                        may_retry: true,
                    };
                    pick.flight.move_to(&step[1], outcome);
                    if let Some(targets) = &pick.retry_targets {
                        pick.flight.attempts().pay(targets);
                    }
                }
            }
            None => match self.pipeline.fleet.all().into_iter().find(is_served) {
                Some(engine) => {
                    status.count_served(ServedBy::Retry);
                    // Istio retries a failed connection at any engine of the pool. It also goes
                    // there if it does not know a new pod yet, so this must not eject the pick.
                    let outcome = Outcome::Failed {
                        failure: Failure::NotSent,
                        may_retry: true,
                    };
                    pick.flight.move_to(&engine, outcome);
                }
                None => self.on_foreign_address(pick, served),
            },
        }
    }

    fn on_foreign_address(&self, pick: &mut OpenPick, served: &str) {
        let count = self.pipeline.status.count_served(ServedBy::Other);
        if count.is_power_of_two() {
            let picked = &pick.destinations[0].address.authority;
            let message =
                "the gateway ignored the pick; check that its route uses this picker's pool";
            tracing::warn!(picked, served, count, message);
        }
        pick.flight.end_attempt(RequestEnd::Cancelled, false);
    }
}

/// Returns the next best engines that can accept the pick's headers and body unchanged. A pair has
/// no fallbacks.
fn possible_fallbacks(route: &Route) -> Vec<&Arc<Engine>> {
    let accepts = |engine: &&Arc<Engine>| {
        let has_rank =
            |header| engine.has_ranks() && engine.ranks.iter().any(|rank| rank.header == header);
        route.plan.first().rank.is_none_or(has_rank) && may_repeat_pull(&route.plan, engine)
    };
    route.fallbacks.iter().filter(accepts).collect()
}

fn trace_headers(record: &RequestRecord) -> HeaderList {
    let headers = record.trace_headers();
    let with_value = |name| Some((name, headers.get(name)?.to_str().ok()?.to_owned()));
    CONTEXT_HEADERS.into_iter().filter_map(with_value).collect()
}

/// Returns the request's flow: the group of requests that count as one client when capacity is
/// shared fairly.
pub(super) fn gateway_flow_id(request: &GatewayRequest) -> FlowId {
    request_flow(&headers_to_read(request), HeaderAuthor::Gateway)
}

/// Returns the headers that the pipeline reads.
pub(super) fn headers_to_read(request: &GatewayRequest) -> HeaderMap {
    let mut headers = HeaderMap::new();
    let for_queue = OBJECTIVE_HEADERS.into_iter().chain(FAIRNESS_HEADERS);
    for name in for_queue
        .chain(CREDENTIAL_HEADERS)
        .chain(SESSION_HEADERS)
        .chain(RequestHead::HEADERS)
    {
        for value in request
            .header_values(name)
            .filter_map(|value| HeaderValue::from_bytes(value).ok())
        {
            headers.append(name, value);
        }
    }
    headers
}

/// Returns true if an engine's address is among `names`, with or without its port.
fn is_named(engine: &Engine, names: &HashSet<&str>) -> bool {
    let address = engine.address.authority.as_str();
    let host = address
        .rsplit_once(':')
        .map_or(address, |(host, _)| host.trim_matches(['[', ']']));
    names.contains(address) || names.contains(host)
}
