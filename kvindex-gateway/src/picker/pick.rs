//! Picks the endpoint for one request, and follows the request until its response has ended.

use axum::http::{HeaderMap, HeaderValue};
use std::sync::Arc;
use std::time::Instant;

use super::Picker;
use super::exchange::{Exchange, GatewayRequest, HeaderList, PickRefusal};
use super::status::PickRecord;
use crate::caller::CREDENTIAL_HEADERS;
use crate::choose::EngineRole;
use crate::fleet::{Backend, LoadGuard};
use crate::headers::{DECODE, LLMD_PREFILL, MATCHED, PREFILL, RANK, UNKNOWN, WORKER};
use crate::large_work;
use crate::request::RequestBody;
use crate::route::{MatchedPrompt, Route, RoutedGuard};
use crate::usage::UsageReporter;

/// An engine with this many waiting requests is busy, as in llm-d.
const BUSY_QUEUE: u64 = 5;
/// A longer `x-request-id` is not logged.
const MAX_REQUEST_ID_BYTES: usize = 256;
/// Headers that name a request's `InferenceObjective`.
const OBJECTIVE: [&str; 2] = ["x-llm-d-inference-objective", "x-gateway-inference-objective"];
/// Request header that asks for the reasons of the pick, if [`PickerOptions::explain_headers`](super::PickerOptions) allows it.
const EXPLAIN: &str = "x-kvindex-explain";
/// Headers of the Gateway API's conformance tests.
const TEST_SELECTION: &str = "test-epp-endpoint-selection";
const TEST_SERVED: &str = "x-conformance-test-served-endpoint";

/// A request that was sent to an engine. It counts as load until this value is dropped.
#[derive(Debug)]
pub(super) struct OpenPick {
    /// The picked address, then its fallbacks.
    destinations: Vec<String>,
    load: Option<LoadGuard>,
    /// The load of the prefill engine in a pair.
    prefill_load: Option<LoadGuard>,
    routed: Option<RoutedGuard>,
    reporter: Option<Box<UsageReporter>>,
    explanation: HeaderList,
}

impl OpenPick {
    /// Reads a piece of the response, which also shows that the prefill is over.
    pub(super) fn on_piece(&mut self, piece: &[u8]) {
        self.reporter.iter_mut().for_each(|reporter| reporter.read(piece));
        self.prefill_load = None;
        self.load.iter_mut().for_each(LoadGuard::mark_prefilled);
    }
}

impl Picker {
    /// Forwards the exchange's request to the best engine.
    pub(super) async fn pick(&self, exchange: &mut Exchange) -> Result<OpenPick, PickRefusal> {
        let (began, request, scheduler) = (Instant::now(), &exchange.request, &self.scheduler);
        let has_prompt = has_prompt(request);
        let mut body = large_work::run(request.bytes, || json_body(request, has_prompt)).await?;
        let matched = match body.as_ref().filter(|_| has_prompt) {
            Some(body) => {
                scheduler.match_prompt(body, credentials(request), &self.candidates(request)?).await
            }
            None => MatchedPrompt::default(),
        };
        // Read again, because a pod may have left in the meantime.
        let mut engines = self.candidates(request)?;
        engines.retain(|engine| has_prompt || engine.role != EngineRole::Prefill);
        let route = scheduler
            .choose(&matched, &engines)
            .ok_or_else(|| PickRefusal::new(503, "no_endpoints", "none of the allowed engines can decode"))?;
        let mut load = Some(route.prefill.add_request(matched.tokens));
        if !body.as_ref().is_some_and(RequestBody::is_streamed) {
            load.iter_mut().for_each(LoadGuard::estimate_prefill);
        }
        let prefill_load = route.decode.as_ref().and_then(|decode| load.replace(decode.add_request(0)));
        let routed = Some(scheduler.record(&matched, &route, route.decode.is_none()));
        let destinations = self.destinations(&matched, &route, engines);
        if let Some(body) = body.as_mut().filter(|_| scheduler.needs_report(&matched, &route)) {
            body.request_report();
            self.status.record_report();
        }
        let record = PickRecord::new(&matched, &route, began.elapsed());
        let explains = self.options.explain_headers && request.header(EXPLAIN).is_some();
        let explanation = if explains { explanation(&route, &record) } else { Vec::new() };
        let request_id = request.header("x-request-id").filter(|id| id.len() <= MAX_REQUEST_ID_BYTES);
        self.status.record_pick(record, &destinations[0], request_id);
        exchange.forward(
            &destinations.join(","),
            engine_headers(&route),
            body.and_then(|body| body.changed_text()),
        );
        Ok(OpenPick { destinations, load, prefill_load, routed, reporter: None, explanation })
    }

    /// Returns the engines that may serve the request.
    fn candidates(&self, request: &GatewayRequest) -> Result<Vec<Arc<Backend>>, PickRefusal> {
        let mut engines = self.scheduler.fleet.all();
        if engines.is_empty() {
            return Err(PickRefusal::new(503, "no_endpoints", "no engine is ready"));
        }
        let selection = request.header(TEST_SELECTION).filter(|_| self.options.test_headers);
        engines.retain(|engine| {
            request.subset.as_ref().is_none_or(|subset| subset.iter().any(|name| is_named(engine, name)))
                && selection.is_none_or(|list| list.split(',').any(|name| is_named(engine, name.trim())))
        });
        if engines.is_empty() {
            return Err(PickRefusal::new(503, "empty_subset", "no engine of the gateway's subset is ready"));
        }
        // A pod stays ready for a while after its engine has died, and would look idle.
        if engines.iter().any(|engine| !engine.is_down() && engine.role != EngineRole::Prefill) {
            engines.retain(|engine| !engine.is_down());
        }
        let objective = OBJECTIVE.iter().find_map(|name| request.header(name));
        let is_sheddable = self.options.sheddable.iter().any(|name| Some(name.as_str()) == objective);
        if is_sheddable && are_busy(&engines) {
            return Err(PickRefusal::new(429, "saturated", "all engines are busy; retry later"));
        }
        Ok(engines)
    }

    /// Returns the address that gets the request, followed by the next best ones. A pair has no fallbacks.
    fn destinations(
        &self,
        matched: &MatchedPrompt,
        route: &Route,
        mut engines: Vec<Arc<Backend>>,
    ) -> Vec<String> {
        let mut addresses = vec![route.decode.as_ref().unwrap_or(&route.prefill).engine.address.clone()];
        while route.decode.is_none() && addresses.len() <= self.options.fallbacks {
            engines
                .retain(|engine| engine.role != EngineRole::Prefill && !addresses.contains(&engine.address));
            let Some(next) = self.scheduler.choose(matched, &engines) else { break };
            addresses.push(next.prefill.engine.address.clone());
        }
        addresses
    }

    /// Compares the endpoint that served a request with the pick. Returns the headers to add to the response.
    pub(super) fn on_response(&self, pick: &mut OpenPick, status: u16, served: Option<String>) -> HeaderList {
        let routed = pick.routed.take().and_then(|routed| self.scheduler.check_response(routed, status));
        self.status.record_served(&pick.destinations, served.as_ref());
        let Some(routed) = routed else {
            // A refused request is no load, and its client learns nothing about the pick.
            (pick.load, pick.prefill_load) = (None, None);
            return Vec::new();
        };
        if let Some(other) = served.as_ref().filter(|served| **served != pick.destinations[0]) {
            pick.load = self
                .scheduler
                .fleet
                .all()
                .iter()
                .find(|engine| engine.address == *other)
                .map(|engine| engine.add_request(0, None));
        } else {
            pick.reporter = self.scheduler.confirm(routed);
        }
        let mut headers = std::mem::take(&mut pick.explanation);
        headers.extend(served.filter(|_| self.options.test_headers).map(|served| (TEST_SERVED, served)));
        headers
    }
}

/// Returns true if all engines that compute prompts are busy, or all that decode.
fn are_busy(engines: &[Arc<Backend>]) -> bool {
    [EngineRole::Decode, EngineRole::Prefill].into_iter().any(|other_role| {
        let queues =
            engines.iter().filter(|engine| engine.role != other_role).map(|engine| engine.waiting_requests());
        queues.min() >= Some(BUSY_QUEUE)
    })
}

fn credentials(request: &GatewayRequest) -> HeaderMap {
    let mut credentials = HeaderMap::new();
    for name in CREDENTIAL_HEADERS {
        for value in request.header_values(name).filter_map(|value| HeaderValue::from_bytes(value).ok()) {
            credentials.append(name, value);
        }
    }
    credentials
}

fn has_prompt(request: &GatewayRequest) -> bool {
    let path = request.header(":path").and_then(|path| path.split('?').next()).unwrap_or_default();
    request.header(":method") == Some("POST")
        && (path.ends_with("/completions") || path.ends_with("/responses"))
}

/// Parses every body that an engine would read as JSON, so that no path lets reserved fields pass.
fn json_body(request: &GatewayRequest, is_required: bool) -> Result<Option<RequestBody>, PickRefusal> {
    let is_json = request
        .header("content-type")
        .is_none_or(|kind| kind.is_empty() || kind.to_ascii_lowercase().contains("json"));
    let body =
        (is_required || is_json).then(|| request.body()).filter(|body| is_required || !body.is_empty());
    body.map(|body| RequestBody::parse(&body))
        .transpose()
        .map_err(|error| PickRefusal::new(400, "invalid_body", error))
}

/// Returns true if `name` is the engine's address, with or without the port.
fn is_named(engine: &Backend, name: &str) -> bool {
    engine.address == name
        || engine.address.rsplit_once(':').is_some_and(|(host, _)| host.trim_matches(['[', ']']) == name)
}

/// Returns the headers that tell the engine, or the proxy in front of it, the rest of the choice.
fn engine_headers(route: &Route) -> HeaderList {
    let prefill = &route.prefill.engine.address;
    match &route.decode {
        Some(decode) => vec![
            (LLMD_PREFILL, prefill.clone()),
            (PREFILL, prefill.clone()),
            (DECODE, decode.engine.address.clone()),
        ],
        None => Vec::from_iter(route.prefill.rank().map(|rank| (RANK, rank.to_string()))),
    }
}

fn explanation(route: &Route, record: &PickRecord) -> HeaderList {
    let mut headers = vec![
        ("x-kvindex-endpoint", record.endpoint.clone()),
        ("x-kvindex-reason", record.reason.into()),
        ("x-kvindex-prompt-tokens", record.tokens.to_string()),
        ("x-kvindex-queued-tokens", record.queued.to_string()),
        (MATCHED, record.matched.to_string()),
    ];
    headers
        .extend(Some((WORKER, route.prefill.engine.worker.clone())).filter(|(_, worker)| !worker.is_empty()));
    headers.extend(record.blind.map(|why| (UNKNOWN, why.into())));
    headers
}
