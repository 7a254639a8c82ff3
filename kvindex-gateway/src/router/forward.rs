//! Sends a request to the engines of one route, and waits for the first output.
//!
//! An engine sends the headers of a stream, and maybe some events, before it computes anything. Only output shows that it
//! works, and until then the request can still go to another engine.

use axum::body::{Body, BodyDataStream, Bytes};
use axum::http::StatusCode;
use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, stream};
use kvindex_engines::{
    EngineAddress, EngineCall, EngineError, EngineFault, RequestBody, ResponsePiece, ResponseReader,
};
use kvindex_resilience::Failure;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::Router;
use super::keep_alive::KeepAlive;
use crate::connectors::{Dispatch, HeadedRequest, MAX_PULL_WAIT};
use crate::fleet::ResponseForm;
use crate::headers::{HeaderList, RANK, is_reserved};
use crate::pipeline::{InFlight, Route, RouteTarget, failure_of};
use crate::refusal::{Refusal, RefusalReason};

/// The most bytes that are kept back before the first output. Opening events and comments have far fewer.
const MAX_KEPT_BYTES: usize = 32 << 10;

/// Hop-by-hop headers (RFC 9110, 7.6.1), which are not forwarded. Headers named by `connection` are removed too.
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

/// Is dropped when the last engine has its body.
pub(super) type Writing = Arc<oneshot::Sender<()>>;

/// One attempt at a client's request.
#[derive(Debug)]
pub(super) struct Attempt<'a> {
    pub(super) router: &'a Router,
    pub(super) route: &'a Route,
    pub(super) response_form: ResponseForm,
    /// Headers for the client that explain the choice.
    pub(super) explanation: &'a HeaderList,
    pub(super) keep_alive: &'a KeepAlive,
    /// When a client or a proxy needs a sign of life. Equal for all attempts.
    pub(super) silent_until: Instant,
}

/// A failed attempt. Its texts are for the client, so they do not name the engine.
#[derive(Debug)]
pub(super) enum AttemptError {
    /// The request was not sent.
    Unreachable(String),
    /// The engine's own error.
    Fault(EngineFault, Response),
    /// The connection has broken after the request was sent.
    Broken(String),
    /// The operator's time limit has passed.
    TimedOut(String),
    /// The proxy is down, or has refused the request. No engine is to blame.
    NotProxied(Response),
    /// No engine is to blame, and no other one would do better.
    Final(Response),
}

impl AttemptError {
    /// Returns what the breakers are told; `None` if nothing counts against an engine, and no retry follows.
    pub(super) fn failure(&self) -> Option<Failure> {
        match self {
            Self::Unreachable(_) => Some(Failure::NotSent),
            Self::Fault(fault, _) => Some(failure_of(*fault)),
            Self::Broken(_) => Some(Failure::Broken),
            Self::TimedOut(_) => Some(Failure::TimedOut),
            Self::NotProxied(_) | Self::Final(_) => None,
        }
    }
}

impl fmt::Display for AttemptError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable(text) | Self::Broken(text) | Self::TimedOut(text) => {
                f.write_str(text)
            }
            Self::Fault(_, response) | Self::NotProxied(response) | Self::Final(response) => {
                write!(f, "error with status {}", response.status())
            }
        }
    }
}

impl IntoResponse for AttemptError {
    fn into_response(self) -> Response {
        match self {
            Self::Fault(_, response) | Self::NotProxied(response) | Self::Final(response) => {
                response
            }
            other => Refusal::new(RefusalReason::EngineFailed, other.to_string()).into_response(),
        }
    }
}

/// A body on its way to an engine. hyper drops it when it has written the last byte.
struct OutgoingBody {
    text: Bytes,
    _writing: Writing,
}

impl AsRef<[u8]> for OutgoingBody {
    fn as_ref(&self) -> &[u8] {
        &self.text
    }
}

impl Attempt<'_> {
    /// Returns the response for the client. Drops `writing`, and the request, when the last engine has its body.
    pub(super) async fn run(
        self,
        flight: &mut InFlight,
        call: EngineCall,
        dispatch: Dispatch,
        writing: Writing,
    ) -> Result<Response, AttemptError> {
        // The calls of a pair are boxed, so that other requests need not keep memory for them.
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
        match self.exchange(&proxy, call, self.response_form).await {
            // InferNex's proxy refuses an engine that it has not discovered yet, which takes it 10 s by default.
            Ok(response) if response.status() == StatusCode::BAD_REQUEST => {
                Err(AttemptError::NotProxied(response))
            }
            Ok(response) => Ok(response),
            Err(failure @ AttemptError::Unreachable(_)) => {
                Err(AttemptError::NotProxied(failure.into_response()))
            }
            // No retry: the error does not tell which engine has failed.
            Err(failure) => Err(AttemptError::Final(failure.into_response())),
        }
    }

    /// Returns the time for which an engine may stay without output. A pull that fails must not use that up.
    fn time_limit(&self) -> Duration {
        let limit = self.router.options.answer_timeout.unwrap_or(Duration::MAX);
        if self.route.plan.pull().is_some() {
            limit.saturating_add(MAX_PULL_WAIT)
        } else {
            limit
        }
    }

    /// Adds the headers that explain the choice.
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
        let sent = self.exchange(&engine.address, call, form).await;
        if let Err(AttemptError::Unreachable(_)) = sent {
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
    ) -> Result<Response, AttemptError> {
        let http = &self.router.pipeline.fleet.http;
        let limit = self.time_limit();
        let first_output = async {
            let (mut head, body) = http.send(address, call).await?.into_parts();
            head.headers = without_hop_by_hop(&head.headers);
            let mut rest = Body::new(body).into_data_stream();
            let (start, fault) = if head.status.is_success() {
                if form == ResponseForm::Streamed {
                    let headers = self.explained(head.headers.clone());
                    self.keep_alive.record_headers(headers, self.silent_until);
                }
                read_until_output(&mut rest, form, self.keep_alive)
                    .await
                    .map_err(|error| EngineError::Broken(error.to_string()))?
            } else {
                (Bytes::new(), EngineFault::of_status(head.status))
            };
            let body = Body::from_stream(stream::iter([Ok(start)]).chain(rest));
            Ok((Response::from_parts(head, body), fault))
        };
        match timeout(limit, first_output).await {
            Ok(Ok((response, None))) => Ok(response),
            Ok(Ok((response, Some(fault)))) => Err(AttemptError::Fault(fault, response)),
            Ok(Err(error @ EngineError::Unreachable(_))) => {
                Err(AttemptError::Unreachable(error.to_string()))
            }
            Ok(Err(error)) => Err(AttemptError::Broken(error.to_string())),
            Err(_) => Err(AttemptError::TimedOut(format!(
                "the engine gave no answer within {} s",
                limit.as_secs_f64()
            ))),
        }
    }
}

/// Returns the start of a body, and the fault if it ends in an error.
async fn read_until_output(
    body: &mut BodyDataStream,
    form: ResponseForm,
    keep_alive: &KeepAlive,
) -> Result<(Bytes, Option<EngineFault>), axum::Error> {
    let mut reader = ResponseReader::default();
    let mut start = Vec::new();
    while start.len() < MAX_KEPT_BYTES {
        let Some(piece) = body.next().await.transpose()? else {
            break;
        };
        start.extend_from_slice(&piece);
        match reader.read(&piece) {
            ResponsePiece::Filler if form == ResponseForm::Streamed => keep_alive.record_filler(),
            // No comment can stand in for the blanks that keep a whole response alive.
            ResponsePiece::Filler | ResponsePiece::Output => break,
            ResponsePiece::Failure(fault) => return Ok((start.into(), fault)),
        }
    }
    Ok((start.into(), None))
}

/// Returns the client's call with these fields, which then no longer keep the memory of its body.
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

/// Returns the headers of a client that an engine gets.
pub(super) fn headers_for_engine(headers: &HeaderMap) -> HeaderMap {
    // Hop-by-hop headers go first: a `connection` header must not remove the router's own headers later.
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

/// Sets a header, unless the value is not valid in one.
pub(super) fn insert(headers: &mut HeaderMap, name: &'static str, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        headers.insert(name, value);
    }
}
