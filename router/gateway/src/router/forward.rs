//! Sends a request to the engines of one route, and waits for the first output.
//!
//! An engine sends a stream's headers, and possibly some events, before it computes anything. Only
//! output proves that the engine works, and until then the request can be retried on another
//! engine.

use axum::body::{Body, BodyDataStream, Bytes};
use axum::http::StatusCode;
use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, stream};
use kvindex_engines::{EngineAddress, EngineCall, EngineError, RequestBody};
use kvindex_resilience::Failure;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::Router;
use super::keep_alive::KeepAlive;
use crate::connectors::{Dispatch, HeadedRequest, MAX_PULL_WAIT};
use crate::fleet::ResponseForm;
use crate::headers::{HeaderList, RANK, is_reserved};
use crate::pipeline::{InFlight, Route, RouteTarget};
use crate::records::StatusRules;
use crate::refusal::{Refusal, RefusalReason};
use crate::response::{ResponseEvent, ResponseReader};

/// Maximum number of bytes buffered before the first output. Opening events and comments are far
/// smaller.
const MAX_KEPT_BYTES: usize = 32 << 10;

/// Hop-by-hop headers (RFC 9110, 7.6.1), which are not forwarded. Headers named by `connection` are
/// removed too.
const HOP_BY_HOP: [HeaderName; 10] = [
    header::HOST,
    header::CONNECTION,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::CONTENT_LENGTH,
    header::UPGRADE,
];

/// A guard that is dropped once the request body has been written to every engine of the route.
pub(super) type Writing = Arc<oneshot::Sender<()>>;

/// One attempt at a client's request.
#[derive(Debug)]
pub(super) struct Forwarding<'a> {
    pub(super) router: &'a Router,
    pub(super) route: &'a Route,
    pub(super) response_form: ResponseForm,
    pub(super) status_rules: StatusRules,
    /// Response headers that explain the routing decision.
    pub(super) explanation: &'a HeaderList,
    pub(super) keep_alive: &'a KeepAlive,
    /// Deadline for sending the first response bytes to the client, so that the client or a proxy
    /// does not time out. The same for all attempts.
    pub(super) silent_until: Instant,
}

/// A failed attempt.
#[derive(Debug)]
pub(super) struct AttemptError {
    /// The kind of failure; `None` if the request went through a prefill/decode proxy, which hides
    /// which engine failed and so rules out a retry on another engine.
    pub(super) failure: Option<Failure>,
    /// Whether the proxy is down or has refused the request, so that the router may call the
    /// engines itself.
    pub(super) is_proxy_unusable: bool,
    /// The status that the engine returned, if any.
    pub(super) engine_status: Option<StatusCode>,
    /// A description of the error, for the log.
    pub(super) cause: String,
    /// The response for the client if no retry follows. It does not name the engine.
    pub(super) response: Box<Response>,
}

impl AttemptError {
    /// Creates the error for an engine that sent no response.
    pub(super) fn unanswered(failure: Failure, cause: String) -> Self {
        let refusal = Refusal::new(RefusalReason::EngineFailed, cause.as_str());
        Self {
            failure: Some(failure),
            is_proxy_unusable: false,
            engine_status: None,
            cause,
            response: Box::new(refusal.into_response()),
        }
    }

    fn answered(failure: Option<Failure>, response: Response) -> Self {
        Self {
            failure,
            is_proxy_unusable: false,
            engine_status: Some(response.status()),
            cause: format!("error with status {}", response.status()),
            response: Box::new(response),
        }
    }

    /// Attributes this error to a proxy, so that no engine is blamed.
    fn attribute_to_proxy(self, is_proxy_unusable: bool) -> Self {
        Self {
            failure: None,
            is_proxy_unusable,
            engine_status: None,
            ..self
        }
    }
}

/// A request body for an engine. hyper drops it after writing the last byte.
struct OutgoingBody {
    text: Bytes,
    _writing: Writing,
}

impl AsRef<[u8]> for OutgoingBody {
    fn as_ref(&self) -> &[u8] {
        &self.text
    }
}

impl Forwarding<'_> {
    /// Runs the attempt, and returns the response for the client. Drops `writing` and the request
    /// once the body is written to the last engine.
    pub(super) async fn run(
        self,
        flight: &mut InFlight,
        call: EngineCall,
        dispatch: Dispatch,
        writing: Writing,
    ) -> Result<Response, AttemptError> {
        // Box the futures for prefill/decode pairs, so that they do not enlarge the future of every
        // other request.
        match dispatch {
            Dispatch::Single(body) => {
                let call = watched(with_body(call, body), writing);
                self.send(self.route.plan.responder(), call, self.response_form)
                    .await
            }
            Dispatch::ToProxy(proxy, request) => {
                Box::pin(self.call_proxy(proxy, call, request, writing)).await
            }
            Dispatch::InSequence(bodies, handover) => {
                Box::pin(self.call_in_sequence(flight, call, bodies, handover, writing)).await
            }
            Dispatch::AtOnce(bodies) => {
                Box::pin(self.call_at_once(flight, call, bodies, writing)).await
            }
        }
    }

    async fn call_proxy(
        &self,
        authority: String,
        call: EngineCall,
        request: HeadedRequest,
        writing: Writing,
    ) -> Result<Response, AttemptError> {
        let mut call = watched(with_body(call, request.body), writing);
        for (name, value) in request.headers {
            insert(&mut call.headers, name, &value);
        }
        let proxy = EngineAddress {
            authority,
            is_https: false,
        };
        // Do not blame an engine for a rejection, because a proxy does not report which engine
        // rejected the request.
        let rules = StatusRules::Pinned;
        match self.exchange(&proxy, call, self.response_form, rules).await {
            // Treat status 400 as the proxy's failure. InferNex's proxy refuses requests for an
            // engine that it has not discovered yet, and discovery takes 10 s by default.
            Ok(response) if response.status() == StatusCode::BAD_REQUEST => {
                Err(AttemptError::answered(None, response).attribute_to_proxy(true))
            }
            Ok(response) => Ok(response),
            Err(error) => {
                let is_down = error.failure == Some(Failure::NotSent);
                Err(error.attribute_to_proxy(is_down))
            }
        }
    }

    /// Returns the timeout for the first output. It is extended if the engine first pulls KV blocks
    /// from a peer, so that a failing pull does not use it up.
    fn time_limit(&self) -> Duration {
        let limit = self.router.options.answer_timeout.unwrap_or(Duration::MAX);
        if self.route.plan.pull().is_some() {
            limit.saturating_add(MAX_PULL_WAIT)
        } else {
            limit
        }
    }

    /// Adds the headers that explain the routing decision.
    pub(super) fn explained(&self, mut headers: HeaderMap) -> HeaderMap {
        for (name, value) in self.explanation {
            insert(&mut headers, name, value);
        }
        headers
    }

    pub(super) async fn send(
        &self,
        target: &RouteTarget,
        mut call: EngineCall,
        form: ResponseForm,
    ) -> Result<Response, AttemptError> {
        call.headers.extend(
            target
                .rank
                .map(|rank| (HeaderName::from_static(RANK), HeaderValue::from(rank))),
        );
        let engine = &target.engine;
        let sent = self
            .exchange(&engine.address, call, form, self.status_rules)
            .await;
        if sent
            .as_ref()
            .is_err_and(|error| error.failure == Some(Failure::NotSent))
        {
            self.router
                .fleet()
                .supervisor
                .record_unreachable(&engine.state);
        }
        sent
    }

    async fn exchange(
        &self,
        address: &EngineAddress,
        call: EngineCall,
        form: ResponseForm,
        status_rules: StatusRules,
    ) -> Result<Response, AttemptError> {
        let http = &self.router.pipeline.fleet.http;
        let limit = self.time_limit();
        let first_output = async {
            let (mut head, body) = http.send(address, call).await?.into_parts();
            head.headers = without_hop_by_hop(&head.headers);
            let mut rest = Body::new(body).into_data_stream();
            let (start, error_status) = if head.status.is_success() {
                if form == ResponseForm::Streamed {
                    let headers = self.explained(head.headers.clone());
                    self.keep_alive.record_headers(headers, self.silent_until);
                }
                read_until_output(&mut rest, form, self.keep_alive)
                    .await
                    .map_err(|error| EngineError::Broken(error.to_string()))?
            } else {
                (Bytes::new(), Some(head.status))
            };
            // Send `start` even if it is empty. On HTTP/2, an error then waits for the headers.
            let body = Body::from_stream(stream::iter([Ok(start)]).chain(rest));
            let failure = error_status.and_then(|status| status_rules.retried_failure(status));
            Ok((Response::from_parts(head, body), failure))
        };
        match timeout(limit, first_output).await {
            Ok(Ok((response, None))) => Ok(response),
            Ok(Ok((response, failure))) => Err(AttemptError::answered(failure, response)),
            Ok(Err(error @ EngineError::Unreachable(_))) => Err(AttemptError::unanswered(
                Failure::NotSent,
                error.to_string(),
            )),
            Ok(Err(error)) => Err(AttemptError::unanswered(Failure::Broken, error.to_string())),
            Err(_) => {
                let cause = format!("the engine gave no answer within {} s", limit.as_secs_f64());
                Err(AttemptError::unanswered(Failure::TimedOut, cause))
            }
        }
    }
}

/// Reads a body up to its first output or error event. Returns the bytes read, and the error's
/// status, if any.
async fn read_until_output(
    body: &mut BodyDataStream,
    form: ResponseForm,
    keep_alive: &KeepAlive,
) -> Result<(Bytes, Option<StatusCode>), axum::Error> {
    let mut reader = ResponseReader::default();
    let mut start = Vec::new();
    loop {
        let piece = body.next().await.transpose()?;
        match &piece {
            Some(piece) => {
                start.extend_from_slice(piece);
                reader.read(piece);
            }
            None => reader.finish(),
        }
        let mut has_output = false;
        while let Some(event) = reader.next_event() {
            match event {
                ResponseEvent::Error(status) => return Ok((start.into(), Some(status))),
                _ => has_output = true,
            }
        }
        // Buffer the start of a response only if it is a stream, which SSE comments can keep alive.
        // Whitespace that an engine sends to keep an unstreamed response alive must reach the
        // client immediately.
        let may_keep_back = form == ResponseForm::Streamed && start.len() < MAX_KEPT_BYTES;
        if has_output || piece.is_none() || !may_keep_back {
            return Ok((start.into(), None));
        }
        keep_alive.record_filler();
    }
}

/// Replaces the call's body if `body` was modified. Consumes `body`, so that it no longer keeps the
/// original bytes in memory.
pub(super) fn with_body(mut call: EngineCall, body: Option<RequestBody>) -> EngineCall {
    if let Some(text) = body.and_then(|body| body.changed_text()) {
        call.body = text;
    }
    call
}

/// Returns a call that drops `writing` once its body is written.
pub(super) fn watched(mut call: EngineCall, writing: Writing) -> EngineCall {
    call.body = Bytes::from_owner(OutgoingBody {
        text: call.body,
        _writing: writing,
    });
    call
}

/// Returns the client headers to forward to an engine.
pub(super) fn headers_for_engine(headers: &HeaderMap) -> HeaderMap {
    // Remove hop-by-hop headers now, so that a `connection` header cannot remove the headers that
    // the router adds later.
    let mut passed = without_hop_by_hop(headers);
    for name in headers.keys().filter(|name| is_reserved(name.as_str())) {
        passed.remove(name);
    }
    passed
}

fn without_hop_by_hop(headers: &HeaderMap) -> HeaderMap {
    let mut passed = headers.clone();
    let named = headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok());
    for name in named.flat_map(|names| names.split(',')) {
        passed.remove(name.trim());
    }
    for name in HOP_BY_HOP {
        passed.remove(name);
    }
    passed
}

/// Sets a header, unless `value` is not a valid header value.
pub(super) fn insert(headers: &mut HeaderMap, name: &'static str, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        headers.insert(name, value);
    }
}
