//! The access log: one line, one count in the metrics, one report to a node, and one span for each
//! request.
//!
//! The picker or router creates a [`RequestRecord`] when a request begins, and each step adds to
//! it. The record is written when its last handle is dropped, so it is written exactly once,
//! however the request ends. It never contains a prompt or a credential. Paths are logged only for
//! refused routes, with their values masked.

use axum::http::{HeaderMap, Method};
use kvindex_client::Client;
use kvindex_client::v1::LostPrefix;
use kvindex_net::trace::{self, Transport};
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use super::metrics::ResponseMetrics;
use super::traffic::ResultReports;
use super::{PickRecord, RequestEnd, route_name};
use crate::budget::Lease;
use crate::refusal::Refusal;

/// The header that identifies a request in the logs of client, gateway and engine.
pub(crate) const REQUEST_ID: &str = "x-request-id";
/// Maximum length of a request id. Longer ids are replaced, so that a client cannot fill the log. A
/// UUID has 36 bytes.
const MAX_ID_BYTES: usize = 256;

/// The token counts that the engine reported in its response.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TokenUsage {
    pub(crate) prompt: Option<u64>,
    pub(crate) cached: Option<u64>,
    pub(crate) output: Option<u64>,
}

/// The destinations for finished requests: metrics, and reports to a node.
#[derive(Debug)]
pub(crate) struct EndedRequests {
    pub(crate) metrics: ResponseMetrics,
    pub(crate) reports: ResultReports,
}

impl EndedRequests {
    pub(crate) fn new(client: &Client) -> Self {
        Self {
            metrics: ResponseMetrics::default(),
            reports: ResultReports::new(client),
        }
    }
}

/// A handle to the record of one request.
#[derive(Debug, Clone)]
pub(crate) struct RequestRecord(Arc<OpenRecord>);

#[derive(Debug)]
struct OpenRecord {
    ended: Arc<EndedRequests>,
    /// The memory lease of the request's connection or stream. If the request is dropped without a
    /// recorded end, the reason why the lease ended is logged instead.
    lease: Arc<Lease>,
    began: Instant,
    facts: Mutex<RequestFacts>,
    /// The request's span, open until the response ends. The spans of node and engine are its
    /// children.
    span: OnceLock<tracing::Span>,
}

/// The data collected about a request. Times are measured from its first byte.
#[derive(Debug, Default)]
pub(super) struct RequestFacts {
    id: String,
    api: Option<&'static str>,
    /// The model's name in the index, which clients do not control.
    pub(super) model: Option<String>,
    /// The model name that the client sent, for example an adapter's.
    requested_model: Option<String>,
    /// Whether no engine lists `requested_model`.
    is_model_unlisted: bool,
    /// The method and the path of a route that the router does not forward; see [`route_name`].
    refused_route: Option<String>,
    /// The routing decision for the last attempt.
    pick: Option<PickRecord>,
    /// The address of the engine of the last attempt.
    engine: Option<String>,
    /// The worker id of `engine`; empty if it is not registered.
    pub(super) worker: String,
    /// Whether the request runs inference.
    pub(super) computes: bool,
    pub(super) attempts: u32,
    pub(super) rejected_by: Option<RejectingEngine>,
    /// The HTTP status sent to the client.
    pub(super) status: Option<u16>,
    pub(super) ttft: Option<Duration>,
    pub(super) usage: TokenUsage,
    pub(super) loss: Option<LostPrefix>,
    end: Option<RequestEnd>,
    /// Whether the gateway may close its stream without passing the response to the picker.
    is_response_hidden: bool,
}

/// An engine that rejected an attempt as a client error.
#[derive(Debug)]
pub(super) struct RejectingEngine {
    pub(super) address: String,
    /// The engine's worker id; empty if it is not registered.
    pub(super) worker: String,
}

impl RequestRecord {
    /// Begins the record of a request, with a random id.
    pub(crate) fn begin(ended: &Arc<EndedRequests>, lease: &Arc<Lease>) -> Self {
        let facts = RequestFacts {
            id: format!("{:032x}", fastrand::u128(..)),
            ..RequestFacts::default()
        };
        Self(Arc::new(OpenRecord {
            ended: Arc::clone(ended),
            lease: Arc::clone(lease),
            began: Instant::now(),
            facts: Mutex::new(facts),
            span: OnceLock::new(),
        }))
    }

    /// Adopts the request id that the client sent, if it is short and printable ASCII.
    pub(crate) fn adopt_id(&self, sent: Option<&str>) {
        let is_printable = |byte: u8| byte == b' ' || byte.is_ascii_graphic();
        if let Some(id) = sent
            && (1..=MAX_ID_BYTES).contains(&id.len())
            && id.bytes().all(is_printable)
        {
            id.clone_into(&mut self.0.facts.lock().id);
        }
    }

    /// Returns the request's id, which is a valid header value.
    pub(crate) fn id(&self) -> String {
        self.0.facts.lock().id.clone()
    }

    /// Begins the request's span, within the trace that its headers name.
    pub(crate) fn begin_span(&self, headers: &HeaderMap) {
        let begin = || trace::call_span("route", Transport::Http, headers);
        self.0.span.get_or_init(begin);
    }

    /// Returns the headers that make another server's span a child of the request's; empty if
    /// traces are off.
    pub(crate) fn trace_headers(&self) -> HeaderMap {
        self.0
            .span
            .get()
            .map(trace::propagation_headers)
            .unwrap_or_default()
    }

    /// Records the request's API and model name.
    pub(crate) fn set_request(&self, api: Option<&'static str>, requested_model: Option<String>) {
        let mut facts = self.0.facts.lock();
        facts.api = api;
        facts.requested_model = requested_model;
    }

    /// Records the model's name in the index, if it is known.
    pub(crate) fn set_model(&self, model: Option<String>) {
        if model.is_some() {
            self.0.facts.lock().model = model;
        }
    }

    /// Records that no engine lists the model that the request names.
    pub(crate) fn mark_unlisted_model(&self) {
        self.0.facts.lock().is_model_unlisted = true;
    }

    /// Returns true if an engine's `status` confirms that the request's model does not exist.
    pub(crate) fn is_unknown_model(&self, status: u16) -> bool {
        self.0.facts.lock().is_unknown_model(status)
    }

    /// Records a route that the router does not forward.
    pub(crate) fn set_refused_route(&self, method: &Method, path: &str) {
        self.0.facts.lock().refused_route = Some(route_name::without_values(method, path));
    }

    /// Records the routing decision for the next attempt.
    pub(crate) fn set_pick(&self, pick: PickRecord) {
        self.0.facts.lock().pick = Some(pick);
    }

    /// Records that the request is sent to the engine at this address.
    pub(crate) fn add_attempt(&self, engine: &str) {
        let mut facts = self.0.facts.lock();
        facts.engine = Some(engine.to_owned());
        facts.attempts += 1;
    }

    /// Records the worker of the last attempt.
    pub(crate) fn set_worker(&self, worker: &str) {
        worker.clone_into(&mut self.0.facts.lock().worker);
    }

    /// Records that an engine has rejected an attempt, for example with status 400.
    pub(crate) fn set_rejected_by(&self, engine: &str, worker: &str) {
        self.0.facts.lock().rejected_by = Some(RejectingEngine {
            address: engine.to_owned(),
            worker: worker.to_owned(),
        });
    }

    /// Records that the request runs inference.
    pub(crate) fn mark_computing(&self) {
        self.0.facts.lock().computes = true;
    }

    /// Records that the gateway may not pass the response to the picker, so that a request without
    /// a recorded end does not count as cancelled.
    pub(crate) fn expect_no_response(&self) {
        self.0.facts.lock().is_response_hidden = true;
    }

    /// Records the status sent to the client. Later calls are ignored, because the first status is
    /// already sent.
    pub(crate) fn set_status(&self, status: u16) {
        self.0.facts.lock().status.get_or_insert(status);
    }

    /// Records the TTFT of a stream as the time elapsed so far.
    pub(crate) fn mark_first_token(&self) {
        self.0.facts.lock().ttft = Some(self.0.began.elapsed());
    }

    pub(crate) fn set_usage(&self, usage: TokenUsage) {
        self.0.facts.lock().usage = usage;
    }

    pub(crate) fn usage(&self) -> TokenUsage {
        self.0.facts.lock().usage
    }

    /// Records the part of the previous turn's prompt that the engine did not reuse from its cache.
    pub(crate) fn set_loss(&self, loss: LostPrefix) {
        self.0.facts.lock().loss = Some(loss);
    }

    /// Records how the request ends. The first end wins, so a stream with an error event does not
    /// count as served when it closes.
    pub(crate) fn end(&self, end: RequestEnd) {
        // Do not store `Cancelled`: it is the default, and a later refusal may give a more specific
        // reason.
        if end != RequestEnd::Cancelled {
            self.0.facts.lock().end.get_or_insert(end);
        }
    }

    /// Records a refusal as the request's status and end.
    pub(crate) fn refuse(&self, refusal: &Refusal) {
        self.set_status(refusal.status());
        self.end(RequestEnd::Refused(refusal.reason));
    }
}

impl Drop for OpenRecord {
    fn drop(&mut self) {
        let facts = self.facts.get_mut();
        let is_misspelt = facts
            .status
            .is_some_and(|status| facts.is_unknown_model(status));
        let end = match (facts.end, self.lease.end()) {
            (Some(RequestEnd::EngineFailed(_)), _) if is_misspelt => {
                RequestEnd::EngineRefused(None)
            }
            (None | Some(RequestEnd::Unreported), Some(lease_end)) => {
                let refusal = Refusal::from(lease_end);
                facts.status.get_or_insert(refusal.status());
                RequestEnd::Refused(refusal.reason)
            }
            (Some(end), _) => end,
            (None, None) if facts.is_response_hidden => RequestEnd::Unreported,
            (None, None) => RequestEnd::Cancelled,
        };
        let duration = self.began.elapsed();
        if let Some(span) = self.span.get() {
            facts.describe(span, end);
        }
        facts.log(end, duration);
        self.ended.metrics.count(facts, end, duration);
        self.ended.reports.count(facts, end);
    }
}

impl RequestFacts {
    /// Returns true for a 404 on an unlisted model, which is a client error. Such a name is still
    /// sent to engines, because it may be a new adapter.
    fn is_unknown_model(&self, status: u16) -> bool {
        self.is_model_unlisted && status == 404
    }

    /// Adds attributes to the request's span, using OpenTelemetry's names where they exist.
    fn describe(&self, span: &tracing::Span, end: RequestEnd) {
        let attributes = [
            ("kvindex.request_id", Some(self.id.as_str())),
            ("kvindex.engine", self.engine.as_deref()),
            ("kvindex.end", Some(end.name())),
            ("gen_ai.request.model", self.model.as_deref()),
        ];
        for (name, value) in attributes {
            if let Some(value) = value {
                trace::set_attribute(span, name, value);
            }
        }
    }

    fn log(&self, end: RequestEnd, duration: Duration) {
        let refusal = match end {
            RequestEnd::Refused(reason) => Some(reason.name()),
            _ => None,
        };
        let requested_model = self.requested_model.as_deref();
        let other_name = requested_model.filter(|name| Some(*name) != self.model.as_deref());
        let pick = self.pick.as_ref();
        let loss = self.loss.as_ref();
        let changed_part = loss
            .map(|loss| loss.part.as_str())
            .filter(|part| !part.is_empty());
        tracing::info!(
            request_id = self.id.as_str(),
            api = self.api,
            model = self.model.as_deref(),
            requested_model = other_name,
            status = self.status,
            end = end.name(),
            refusal,
            route = self.refused_route.as_deref(),
            ttft_ms = self.ttft.map(milliseconds),
            duration_ms = milliseconds(duration),
            prompt_tokens = self.usage.prompt,
            cached_tokens = self.usage.cached,
            output_tokens = self.usage.output,
            loss = loss.map(|loss| loss.cause().name()),
            changed_part,
            engine = self.engine.as_deref(),
            prefill = pick.and_then(PickRecord::prefill_of_pair),
            plan = pick.and_then(PickRecord::steps),
            attempts = self.attempts,
            rejected_by = self
                .rejected_by
                .as_ref()
                .map(|engine| engine.address.as_str()),
            reason = pick.map(|pick| pick.reason),
            outcome = pick.map(|pick| pick.outcome.name()),
            why = pick.and_then(|pick| pick.outcome.reason()),
            tokens = pick.map(|pick| pick.tokens),
            matched = pick.map(|pick| pick.matched),
            pull_tokens = pick.and_then(PickRecord::pull_tokens),
            best_match = pick.map(|pick| pick.best_match),
            queued = pick.map(|pick| pick.queued),
            pick_ms = pick.map(|pick| milliseconds(pick.took)),
            waited_ms = pick.map(|pick| milliseconds(pick.waited)),
            "request ended"
        );
    }
}

/// Converts a duration to milliseconds with three decimals, so that log tools can compare it as a
/// number.
pub(super) fn milliseconds(time: Duration) -> f64 {
    time.as_micros() as f64 / 1000.0
}
