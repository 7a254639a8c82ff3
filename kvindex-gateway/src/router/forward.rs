//! Sends a request to the engines of one route, and waits for the first byte of the response's body.
//!
//! An engine sends the headers of a stream before it computes anything. So only the first byte shows that it works, and
//! until then the request can still go to another engine.

use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, stream};
use kvindex_engines::{Api, EngineAddress, EngineCall, EngineError, RequestBody, TRANSFER};
use serde_json::Value;
use std::fmt;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::Router;
use crate::fleet::is_failure;
use crate::headers::{DECODE, PREFILL, RANK, is_reserved};
use crate::pipeline::{InFlight, Route, RouteTarget, is_server_error_event};
use crate::refusal::{MAX_BODY, Refusal};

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

/// One attempt at a client's request.
#[derive(Debug)]
pub(super) struct Attempt<'a> {
    pub(super) router: &'a Router,
    pub(super) route: &'a Route,
    pub(super) flight: &'a mut InFlight,
    pub(super) call: EngineCall,
    /// The API and the fields of the request, for a pair of engines.
    pub(super) prompt: Option<(Api, RequestBody)>,
    /// Whether another engine could take the request. If not, it stays at an engine that seems to hang.
    pub(super) may_leave: bool,
}

/// A failed attempt. Its texts are for the client, so they do not name the engine.
#[derive(Debug)]
pub(super) enum Failure {
    /// The request was not sent.
    Unreachable(String),
    /// The engine's own error.
    ServerError(Response),
    /// A probe shows that the engine hangs.
    Hanging,
    /// A timeout or a broken connection. The request may be its cause, and do the same at all other engines.
    NoAnswer(String),
    /// No engine is to blame, and no other one would do better.
    Final(Response),
}

impl Failure {
    /// Returns the maximum number of further attempts.
    pub(super) fn max_retries(&self) -> usize {
        match self {
            Self::Unreachable(_) | Self::ServerError(_) | Self::Hanging => usize::MAX,
            Self::NoAnswer(_) => 1,
            Self::Final(_) => 0,
        }
    }

    /// Returns true if the failure counts toward the ejection of its engine.
    pub(super) fn is_engine_error(&self) -> bool {
        matches!(self, Self::ServerError(_) | Self::NoAnswer(_))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable(text) | Self::NoAnswer(text) => f.write_str(text),
            Self::Hanging => f.write_str("the engine hangs"),
            Self::ServerError(response) | Self::Final(response) => {
                write!(f, "error with status {}", response.status())
            }
        }
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        match self {
            Self::ServerError(response) | Self::Final(response) => response,
            other => Refusal::new(503, "engine_failed", other.to_string()).into_response(),
        }
    }
}

/// A body on its way to an engine. hyper drops it when it has written the last byte.
struct OutgoingBody {
    text: Bytes,
    _writing: oneshot::Sender<()>,
}

impl AsRef<[u8]> for OutgoingBody {
    fn as_ref(&self) -> &[u8] {
        &self.text
    }
}

impl Attempt<'_> {
    /// Returns the response for the client. Drops `writing`, and the request, when the last engine has its body.
    pub(super) async fn run(mut self, writing: oneshot::Sender<()>) -> Result<Response, Failure> {
        let (router, route) = (self.router, self.route);
        if let Some(decode) = &route.decode {
            insert(&mut self.call.headers, PREFILL, &route.prefill.engine.address.authority);
            insert(&mut self.call.headers, DECODE, &decode.engine.address.authority);
            if router.options.proxy.is_none()
                && let Some(refused) = self.prefill().await.inspect_err(|_| self.flight.cancel_decode())?
            {
                return Ok(refused);
            }
        }
        let mut call = std::mem::take(&mut self.call);
        (call.body, self.prompt) =
            (Bytes::from_owner(OutgoingBody { text: call.body, _writing: writing }), None);
        let Some(proxy) = router.options.proxy.as_ref().filter(|_| route.decode.is_some()) else {
            return self.send(route.responder(), call).await;
        };
        // No retry: another pair would use the same proxy, and the error does not tell which engine failed.
        let proxy = EngineAddress { authority: proxy.to_string(), is_https: false };
        self.exchange(&proxy, call).await.map_err(|failure| match failure {
            Failure::ServerError(response) => Failure::Final(response),
            other => Failure::Final(other.into_response()),
        })
    }

    /// Has the prefill engine compute the prompt, and adds where its blocks can be read to the request: vLLM's protocol.
    /// Returns the engine's response if it refuses the request, for example for a prompt that is too long.
    async fn prefill(&mut self) -> Result<Option<Response>, Failure> {
        let Some((api, mut body)) = self.prompt.take() else { return Ok(None) };
        let call = EngineCall { body: prefill_request(api, body.clone()), ..self.call.clone() };
        let computed = self.send(&self.route.prefill, call).await?;
        if !computed.status().is_success() {
            return Ok(Some(computed));
        }
        body.set(TRANSFER, transfer_of(computed).await?.to_string());
        self.call.body = body.to_bytes();
        self.flight.end_prefill();
        Ok(None)
    }

    async fn send(&self, target: &RouteTarget, mut call: EngineCall) -> Result<Response, Failure> {
        call.headers.extend(target.rank.map(|rank| (HeaderName::from_static(RANK), HeaderValue::from(rank))));
        let engine = &target.engine;
        let sent = tokio::select! {
            sent = self.exchange(&engine.address, call) => sent,
            () = engine.state.hanging(), if self.may_leave => Err(Failure::Hanging),
        };
        if let Err(Failure::Unreachable(_)) = sent {
            engine.state.record_unreachable();
        }
        sent
    }

    async fn exchange(&self, address: &EngineAddress, call: EngineCall) -> Result<Response, Failure> {
        let (http, limit) = (&self.router.pipeline.fleet.http, self.router.options.answer_timeout);
        let first_byte = async {
            let (mut head, body) = http.send(address, call).await?.into_parts();
            head.headers = without_hop_by_hop(&head.headers);
            let mut rest = Body::new(body).into_data_stream();
            let first =
                rest.next().await.transpose().map_err(|error| EngineError::Broken(error.to_string()))?;
            let has_failed = is_failure(head.status) || first.as_deref().is_some_and(is_server_error_event);
            let body = Body::from_stream(stream::iter(first.map(Ok)).chain(rest));
            Ok((Response::from_parts(head, body), has_failed))
        };
        match timeout(limit, first_byte).await {
            Ok(Ok((response, false))) => Ok(response),
            Ok(Ok((response, true))) => Err(Failure::ServerError(response)),
            Ok(Err(error @ EngineError::Unreachable(_))) => Err(Failure::Unreachable(error.to_string())),
            Ok(Err(error)) => Err(Failure::NoAnswer(error.to_string())),
            Err(_) => {
                Err(Failure::NoAnswer(format!("the engine gave no answer within {} s", limit.as_secs_f64())))
            }
        }
    }
}

/// Returns the request that computes the prompt, and keeps its blocks for the decode engine.
fn prefill_request(api: Api, mut request: RequestBody) -> Bytes {
    match api {
        Api::Responses => {
            request.set("max_output_tokens", "1");
            request.set("store", "false");
        }
        Api::VllmGenerate => request.set_within("sampling_params", "max_tokens", "1".into()),
        _ => request.set("max_tokens", "1"),
    }
    request.set("stream", "false");
    request.set(TRANSFER, r#"{"do_remote_decode": true, "do_remote_prefill": false}"#);
    for field in ["stream_options", "min_tokens", "max_completion_tokens", "background"] {
        request.remove(field);
    }
    request.to_bytes()
}

/// Reads the `kv_transfer_params` from the prefill engine's response.
async fn transfer_of(computed: Response) -> Result<Value, Failure> {
    let broken = |reason: String| {
        Failure::Final(
            Refusal::new(503, "engine_failed", format!("the prefill engine: {reason}")).into_response(),
        )
    };
    let bytes = axum::body::to_bytes(computed.into_body(), MAX_BODY).await;
    let bytes = bytes.map_err(|error| broken(error.to_string()))?;
    let mut answer: Value = serde_json::from_slice(&bytes).map_err(|error| broken(error.to_string()))?;
    match answer.get_mut(TRANSFER).map(Value::take) {
        Some(params) if params.is_object() => Ok(params),
        _ => Err(broken(
            "its response has no kv_transfer_params: configure it for disaggregated prefill".into(),
        )),
    }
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
    let named = headers.get_all(header::CONNECTION).iter().filter_map(|value| value.to_str().ok());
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
