//! The `ext_proc` exchange between gateway and picker for one HTTP request. A state machine without
//! I/O or a clock.
//!
//! The gateway keeps no copy of a body, so every chunk (*piece*) must be sent back. Request chunks
//! are buffered until an engine is picked, and response chunks are echoed immediately. Source: the
//! endpoint picker protocol of the Gateway API Inference Extension.

use bytes::Bytes;
use prost::Message;
use prost_types::value::Kind;
use prost_types::{Struct, Value};
use std::collections::VecDeque;

use super::wire::processing_request::Request as Incoming;
use super::wire::processing_response::Response as Outgoing;
use super::wire::{self, ProcessingRequest, ProcessingResponse};
use crate::headers::{DESTINATION, HeaderList, is_reserved};
use crate::models::{ModelAnswer, ModelQuery};
use crate::refusal::{MAX_BODY, Refusal, RefusalReason};

/// Values of Envoy's `BodySendMode`.
pub(crate) const NONE: i32 = 0;
pub(crate) const FULL_DUPLEX_STREAMED: i32 = 4;
/// Value of Envoy's `HeaderAppendAction`.
const OVERWRITE_IF_EXISTS_OR_ADD: i32 = 2;
/// Maximum size of a body chunk in one message. Some gateways reject messages above 64 KiB.
pub(super) const MAX_PIECE: usize = 62_000;
/// Memory overhead per body chunk.
const PIECE_OVERHEAD: usize = 64;
/// Memory overhead per header and per output message. Doubled, because a container may be twice as
/// large as needed.
const HEADER_OVERHEAD: usize = 2 * size_of::<wire::HeaderValue>();
const MESSAGE_OVERHEAD: usize = 2 * size_of::<ProcessingResponse>();

/// An event that the picker must handle after a message.
#[derive(Debug, PartialEq)]
pub(super) enum ExchangeEvent {
    /// The request is complete. Call [`Exchange::forward`] or [`Exchange::refuse`].
    Request,
    /// The request cannot be handled. Call [`Exchange::refuse`].
    Invalid(Refusal),
    /// The response has begun. Call [`Exchange::respond`].
    Response { status: u16, served: Option<String> },
    /// A chunk of the response was forwarded.
    ResponsePiece(Bytes),
}

/// The part of a client's request received so far.
#[derive(Debug, Default)]
pub(super) struct GatewayRequest {
    headers: wire::HttpHeaders,
    /// The endpoints that the gateway allows, as `ip:port` or `ip`; `None` for all.
    pub(super) subset: Option<Vec<String>>,
    pieces: Vec<Bytes>,
    /// Memory of the pieces.
    pub(super) bytes: usize,
    /// Memory of `headers` and of `subset`, respectively.
    header_bytes: usize,
    subset_bytes: usize,
    has_headers: bool,
    has_trailers: bool,
}

impl GatewayRequest {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        header(&self.headers, name)
    }

    /// Returns all values of a header.
    pub(super) fn header_values(&self, name: &'static str) -> impl Iterator<Item = &Bytes> {
        header_values(&self.headers, name)
    }

    /// Returns true for a WebSocket handshake. A POST never counts, because an engine would ignore
    /// the upgrade and read the body.
    pub(super) fn is_upgrade(&self) -> bool {
        let asks = |name| self.header(name).is_some();
        match self.header(":method") {
            Some("GET") => asks("upgrade"),
            Some("CONNECT") => asks(":protocol"),
            _ => false,
        }
    }

    /// Returns the query for `/v1/models` if the picker should answer it itself. Returns `None` if
    /// the gateway allows only a `subset` of the endpoints, because the list would reveal the
    /// models of the excluded engines.
    pub(super) fn model_query(&self) -> Option<ModelQuery> {
        let is_plain_get = self.header(":method") == Some("GET") && !self.is_upgrade();
        if !is_plain_get || self.subset.is_some() {
            return None;
        }
        ModelQuery::from_path(self.header(":path")?)
    }

    /// Returns the length of the body.
    pub(super) fn body_bytes(&self) -> usize {
        self.pieces.iter().map(Bytes::len).sum()
    }

    /// Returns the body in one piece, for parsing.
    pub(super) fn body(&self) -> Bytes {
        match self.pieces.as_slice() {
            [only] => only.clone(),
            pieces => pieces.concat().into(),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Exchange {
    pub(super) request: GatewayRequest,
    /// Messages for the gateway.
    pub(super) output: VecDeque<ProcessingResponse>,
    /// Memory of all output queued since [`Exchange::release_output`]. Sent pieces still count,
    /// because the pieces of one body are freed together.
    output_bytes: usize,
    request_has_ended: bool,
    response_has_begun: bool,
    /// Whether the gateway signalled the end of the response.
    pub(super) response_has_ended: bool,
    /// Whether the picker may close the stream once `output` is sent. Otherwise only the gateway
    /// closes it, because response chunks in transit would be lost.
    pub(super) may_close: bool,
    /// Whether the gateway sends the picker only the response headers.
    pub(super) skips_response_body: bool,
    /// Whether the request is a WebSocket upgrade, whose engine is picked from the headers alone.
    /// Its body chunks are echoed immediately.
    is_tunnel: bool,
}

impl Exchange {
    /// Returns the memory of the request and the output.
    pub(super) fn memory_bytes(&self) -> usize {
        self.request.bytes
            + self.request.header_bytes
            + self.request.subset_bytes
            + self.output_bytes
    }

    /// Returns true while a response body bypasses the picker. If the gateway is configured to send
    /// trailers, it closes the stream when that response ends. Otherwise it closes the stream after
    /// the headers.
    pub(super) fn has_hidden_response(&self) -> bool {
        self.skips_response_body && self.response_has_begun && !self.response_has_ended
    }

    /// Returns true if output was queued since the last [`Exchange::release_output`].
    pub(super) fn has_output(&self) -> bool {
        self.output_bytes > 0
    }

    /// Returns the memory of all output since [`Exchange::release_output`].
    pub(super) fn output_bytes(&self) -> usize {
        self.output_bytes
    }

    /// Frees the output queue. Call it once all output is sent.
    pub(super) fn release_output(&mut self) {
        self.output = VecDeque::new();
        self.output_bytes = 0;
    }

    pub(super) fn receive(&mut self, message: ProcessingRequest) -> Option<ExchangeEvent> {
        let metadata = |namespace: &str, key: &str| {
            message
                .metadata_context
                .as_ref()?
                .filter_metadata
                .get(namespace)?
                .fields
                .get(key)
                .map(strings)
        };
        if let Some(config) = message.protocol_config {
            self.skips_response_body = config.response_body_mode == NONE;
            if config.request_body_mode != FULL_DUPLEX_STREAMED
                || ![NONE, FULL_DUPLEX_STREAMED].contains(&config.response_body_mode)
            {
                return Some(wrong_mode(
                    "set request_body_mode to FULL_DUPLEX_STREAMED, and response_body_mode to that or NONE",
                ));
            }
        }
        if let Some(
            Incoming::ResponseHeaders(_)
            | Incoming::ResponseBody(_)
            | Incoming::ResponseTrailers(_),
        ) = message.request
        {
            // Discard the buffered request once a response arrives. The gateway may answer by
            // itself before the request is complete.
            self.request = GatewayRequest::default();
            self.request_has_ended = true;
        }
        let request = &mut self.request;
        if !self.request_has_ended
            && let Some(subset) = metadata(
                "envoy.lb.subset_hint",
                "x-gateway-destination-endpoint-subset",
            )
        {
            request.subset_bytes = subset.iter().map(|name| name.len() + PIECE_OVERHEAD).sum();
            request.subset = Some(subset);
        }
        self.request_has_ended = match message.request? {
            Incoming::RequestBody(piece) if self.is_tunnel => {
                self.send_piece(Outgoing::RequestBody, piece);
                return None;
            }
            // Ignore request messages after the request has ended. Envoy 1.35 to 1.37 repeat the
            // last piece of a large body.
            Incoming::RequestHeaders(_)
            | Incoming::RequestBody(_)
            | Incoming::RequestTrailers(_)
                if self.request_has_ended =>
            {
                return None;
            }
            Incoming::ResponseBody(_) if self.response_has_ended => return None,
            Incoming::RequestHeaders(headers) => {
                let count = headers.headers.as_ref().map_or(0, |map| map.headers.len());
                request.header_bytes = headers.encoded_len() + count * HEADER_OVERHEAD;
                request.headers = headers;
                request.has_headers = true;
                // Pick an engine for an upgrade request now, because its body starts only after the
                // response, and has no end.
                self.is_tunnel = request.is_upgrade() && !request.headers.end_of_stream;
                request.headers.end_of_stream || self.is_tunnel
            }
            Incoming::RequestBody(piece) => {
                request.bytes += piece.body.len() + PIECE_OVERHEAD;
                if request.bytes > MAX_BODY {
                    return Some(ExchangeEvent::Invalid(Refusal::body_too_large()));
                }
                request
                    .pieces
                    .extend(Some(piece.body).filter(|body| !body.is_empty()));
                piece.end_of_stream
            }
            Incoming::RequestTrailers(_) => {
                request.has_trailers = true;
                true
            }
            Incoming::ResponseHeaders(headers) => {
                self.response_has_begun = true;
                self.response_has_ended = headers.end_of_stream;
                let status = header(&headers, ":status")
                    .and_then(|status| status.parse().ok())
                    .unwrap_or(0);
                let served = metadata("envoy.lb", "x-gateway-destination-endpoint-served")
                    .and_then(|mut list| list.pop());
                return Some(ExchangeEvent::Response { status, served });
            }
            Incoming::ResponseBody(piece) => {
                self.response_has_ended = piece.end_of_stream;
                self.send_piece(Outgoing::ResponseBody, piece.clone());
                return Some(ExchangeEvent::ResponsePiece(piece.body));
            }
            Incoming::ResponseTrailers(trailers) => {
                self.response_has_ended = true;
                self.send(Outgoing::ResponseTrailers(trailers));
                return None;
            }
        };
        if self.request_has_ended && !self.request.has_headers {
            return Some(wrong_mode("set request_header_mode to SEND"));
        }
        self.request_has_ended.then_some(ExchangeEvent::Request)
    }

    /// Instructs the gateway to send the request to `destination` with additional `headers`.
    /// `body`, if given, replaces the original.
    pub(super) fn forward(
        &mut self,
        destination: &str,
        mut headers: HeaderList,
        body: Option<Bytes>,
    ) {
        let mut request = std::mem::take(&mut self.request);
        headers.push((DESTINATION, destination.into()));
        let is_outdated =
            |name: &String| is_reserved(name) || body.is_some() && name == "content-length";
        let names = request
            .headers
            .headers
            .into_iter()
            .flat_map(|map| map.headers)
            .map(|header| header.key.to_ascii_lowercase());
        let removed = names
            .filter(is_outdated)
            .filter(|name| headers.iter().all(|(set, _)| set != name))
            .collect();
        let object = |key: &str, kind| Struct {
            fields: [(key.to_owned(), Value { kind: Some(kind) })].into(),
        };
        let metadata = object(
            "envoy.lb",
            Kind::StructValue(object(DESTINATION, Kind::StringValue(destination.into()))),
        );
        let response = Outgoing::RequestHeaders(headers_response(headers, removed));
        self.push(ProcessingResponse {
            response: Some(response),
            dynamic_metadata: Some(metadata),
        });
        if let Some(body) = body {
            request.pieces = vec![body];
        }
        let last = request.pieces.pop();
        for body in request.pieces {
            let piece = wire::HttpBody {
                body,
                end_of_stream: false,
            };
            self.send_piece(Outgoing::RequestBody, piece);
        }
        if request.bytes > 0 {
            let piece = wire::HttpBody {
                body: last.unwrap_or_default(),
                end_of_stream: !request.has_trailers,
            };
            self.send_piece(Outgoing::RequestBody, piece);
        }
        if request.has_trailers {
            self.send(Outgoing::RequestTrailers(wire::Trailers {}));
        }
    }

    /// Instructs the gateway to send `refusal` to the client with additional `headers`, without
    /// calling an engine.
    pub(super) fn refuse(&mut self, refusal: &Refusal, mut headers: HeaderList) {
        let reason = refusal.reason.name();
        headers.extend([
            ("content-type", "application/json".into()),
            ("x-llm-d-request-dropped-reason", reason.into()),
        ]);
        let retry_after = refusal.retry_after_seconds();
        headers.extend(retry_after.map(|seconds| ("retry-after", seconds.to_string())));
        self.end_with(wire::ImmediateResponse {
            status: Some(wire::HttpStatus {
                code: refusal.status().into(),
            }),
            headers: Some(mutation(headers, Vec::new())),
            body: refusal.body().to_string().into(),
            details: reason.into(),
        });
    }

    /// Like [`Exchange::refuse`], but sends the answer to a model query.
    pub(super) fn answer(&mut self, answer: ModelAnswer, mut headers: HeaderList) {
        headers.push(("content-type", "application/json".into()));
        self.end_with(wire::ImmediateResponse {
            status: Some(wire::HttpStatus {
                code: answer.status.as_u16().into(),
            }),
            headers: Some(mutation(headers, Vec::new())),
            body: answer.body,
            details: "models".into(),
        });
    }

    fn end_with(&mut self, response: wire::ImmediateResponse) {
        self.send(Outgoing::ImmediateResponse(response));
        self.request = GatewayRequest::default();
        self.request_has_ended = true;
        self.may_close = true;
    }

    /// Forwards the response headers, adding `headers`.
    pub(super) fn respond(&mut self, headers: HeaderList) {
        self.send(Outgoing::ResponseHeaders(headers_response(
            headers,
            Vec::new(),
        )));
    }

    /// Adds bytes to a response body, right after the gateway has signalled its end. Does nothing if
    /// the response has no body, or that body bypasses the picker.
    pub(super) fn add_last_piece(&mut self, body: Bytes) {
        let last = self.output.back_mut();
        let mut trailers = None;
        match last.and_then(|message| message.response.as_mut()) {
            Some(Outgoing::ResponseBody(part)) => {
                let mutation = part.response.as_mut();
                let mutation = mutation.and_then(|response| response.body_mutation.as_mut());
                let piece = mutation.and_then(|mutation| mutation.streamed_response.as_mut());
                piece
                    .into_iter()
                    .for_each(|piece| piece.end_of_stream = false);
            }
            Some(Outgoing::ResponseTrailers(_)) if !self.skips_response_body => {
                trailers = self.output.pop_back();
            }
            _ => return,
        }
        let end_of_stream = trailers.is_none();
        self.send_piece(
            Outgoing::ResponseBody,
            wire::HttpBody {
                body,
                end_of_stream,
            },
        );
        self.output.extend(trailers);
    }

    fn send_piece(&mut self, kind: fn(wire::PartResponse) -> Outgoing, mut piece: wire::HttpBody) {
        loop {
            let body = piece.body.split_to(piece.body.len().min(MAX_PIECE));
            let streamed_response = Some(wire::HttpBody {
                body,
                end_of_stream: piece.end_of_stream && piece.body.is_empty(),
            });
            let response = wire::CommonResponse {
                header_mutation: None,
                body_mutation: Some(wire::BodyMutation { streamed_response }),
            };
            self.send(kind(wire::PartResponse {
                response: Some(response),
            }));
            if piece.body.is_empty() {
                return;
            }
        }
    }

    fn send(&mut self, response: Outgoing) {
        self.push(ProcessingResponse {
            response: Some(response),
            dynamic_metadata: None,
        });
    }

    fn push(&mut self, message: ProcessingResponse) {
        self.output_bytes += message.encoded_len() + MESSAGE_OVERHEAD;
        self.output.push_back(message);
    }
}

fn wrong_mode(remedy: &str) -> ExchangeEvent {
    let message =
        format!("the endpoint picker does not support the gateway's processing_mode; {remedy}");
    ExchangeEvent::Invalid(Refusal::new(RefusalReason::GatewayMode, message))
}

fn header_values<'a>(
    headers: &'a wire::HttpHeaders,
    name: &str,
) -> impl Iterator<Item = &'a Bytes> {
    let all = headers.headers.iter().flat_map(|map| &map.headers);
    let named = all.filter(move |header| header.key.eq_ignore_ascii_case(name));
    named.map(|header| {
        if header.raw_value.is_empty() {
            &header.value
        } else {
            &header.raw_value
        }
    })
}

fn header<'a>(headers: &'a wire::HttpHeaders, name: &str) -> Option<&'a str> {
    std::str::from_utf8(header_values(headers, name).next()?).ok()
}

/// Parses a list of strings, or one comma-separated string.
fn strings(value: &Value) -> Vec<String> {
    match &value.kind {
        Some(Kind::ListValue(list)) => list.values.iter().flat_map(strings).collect(),
        Some(Kind::StringValue(text)) => {
            text.split(',').map(|item| item.trim().to_owned()).collect()
        }
        _ => Vec::new(),
    }
}

fn headers_response(set: HeaderList, remove: Vec<String>) -> wire::PartResponse {
    wire::PartResponse {
        response: Some(wire::CommonResponse {
            header_mutation: Some(mutation(set, remove)),
            body_mutation: None,
        }),
    }
}

fn mutation(set: HeaderList, remove_headers: Vec<String>) -> wire::HeaderMutation {
    let option = |(key, value): (&str, String)| wire::HeaderValueOption {
        header: Some(wire::HeaderValue {
            key: key.into(),
            value: Bytes::new(),
            raw_value: value.into(),
        }),
        append_action: OVERWRITE_IF_EXISTS_OR_ADD,
    };
    wire::HeaderMutation {
        set_headers: set.into_iter().map(option).collect(),
        remove_headers,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(request: Incoming) -> ProcessingRequest {
        ProcessingRequest {
            request: Some(request),
            ..ProcessingRequest::default()
        }
    }

    fn begin(request_body_mode: i32, response_body_mode: i32) -> (Exchange, Option<ExchangeEvent>) {
        let mut exchange = Exchange::default();
        let protocol_config = Some(wire::ProtocolConfiguration {
            request_body_mode,
            response_body_mode,
        });
        let event = exchange.receive(ProcessingRequest {
            protocol_config,
            ..message(Incoming::RequestHeaders(wire::HttpHeaders::default()))
        });
        (exchange, event)
    }

    fn piece(body: &Bytes) -> ProcessingRequest {
        message(Incoming::RequestBody(wire::HttpBody {
            body: body.clone(),
            end_of_stream: false,
        }))
    }

    fn last_piece(body: &Bytes) -> ProcessingRequest {
        message(Incoming::RequestBody(wire::HttpBody {
            body: body.clone(),
            end_of_stream: true,
        }))
    }

    /// Returns address, length and end flag of the request's pieces in the output.
    fn pieces(exchange: &Exchange) -> Vec<(*const u8, usize, bool)> {
        let piece = |message: &ProcessingResponse| {
            let Outgoing::RequestBody(part) = message.response.clone()? else {
                return None;
            };
            let piece = part.response?.body_mutation?.streamed_response?;
            Some((piece.body.as_ptr(), piece.body.len(), piece.end_of_stream))
        };
        exchange.output.iter().filter_map(piece).collect()
    }

    #[test]
    fn repeated_last_piece_is_forwarded_once_and_uncopied() {
        let (mut exchange, _) = begin(FULL_DUPLEX_STREAMED, FULL_DUPLEX_STREAMED);
        let first = Bytes::from(vec![1; MAX_PIECE + 1]);
        let last = Bytes::from("last");
        assert_eq!(exchange.receive(piece(&first)), None);
        assert_eq!(
            exchange.receive(last_piece(&last)),
            Some(ExchangeEvent::Request)
        );
        assert_eq!(exchange.receive(last_piece(&last)), None);
        assert!(exchange.output.is_empty());
        exchange.forward("10.0.0.1:8000", Vec::new(), None);
        assert_eq!(exchange.receive(last_piece(&last)), None);
        assert_eq!(
            pieces(&exchange),
            [
                (first.as_ptr(), MAX_PIECE, false),
                (first[MAX_PIECE..].as_ptr(), 1, false),
                (last.as_ptr(), 4, true)
            ]
        );
    }

    #[test]
    fn trailers_end_the_body() {
        let (mut exchange, _) = begin(FULL_DUPLEX_STREAMED, NONE);
        let body = Bytes::from("{}");
        exchange.receive(piece(&body));
        assert_eq!(
            exchange.receive(message(Incoming::RequestTrailers(wire::Trailers {}))),
            Some(ExchangeEvent::Request)
        );
        exchange.forward("10.0.0.1:8000", Vec::new(), None);
        assert_eq!(pieces(&exchange), [(body.as_ptr(), 2, false)]);
        assert!(matches!(
            exchange.output.back().unwrap().response,
            Some(Outgoing::RequestTrailers(_))
        ));
    }

    #[test]
    fn stream_outlasts_the_headers_of_a_response_in_both_modes() {
        for mode in [NONE, FULL_DUPLEX_STREAMED] {
            let (mut exchange, _) = begin(FULL_DUPLEX_STREAMED, mode);
            exchange.receive(last_piece(&Bytes::new()));
            exchange.forward("10.0.0.1:8000", Vec::new(), None);
            assert!(!exchange.may_close);
            exchange.receive(message(Incoming::ResponseHeaders(
                wire::HttpHeaders::default(),
            )));
            exchange.respond(Vec::new());
            assert!(!exchange.may_close);
            assert_eq!(exchange.has_hidden_response(), mode == NONE);
        }
    }

    #[test]
    fn only_a_websocket_is_picked_at_its_headers_and_its_pieces_return() {
        for (method, expected) in [("POST", None), ("GET", Some(ExchangeEvent::Request))] {
            let header = |(key, value): (&str, &'static str)| wire::HeaderValue {
                key: key.into(),
                raw_value: value.into(),
                ..Default::default()
            };
            let headers = [(":method", method), ("upgrade", "websocket")]
                .map(header)
                .into();
            let headers = wire::HttpHeaders {
                headers: Some(wire::HeaderMap { headers }),
                end_of_stream: false,
            };
            let mut exchange = Exchange::default();
            let frame = Bytes::from("frame");
            assert_eq!(
                exchange.receive(message(Incoming::RequestHeaders(headers))),
                expected
            );
            if expected.is_some() {
                exchange.forward("10.0.0.1:8000", Vec::new(), None);
                exchange.receive(message(Incoming::ResponseHeaders(
                    wire::HttpHeaders::default(),
                )));
                assert_eq!(exchange.receive(piece(&frame)), None);
                assert_eq!(pieces(&exchange), [(frame.as_ptr(), 5, false)]);
            }
        }
    }

    #[test]
    fn other_modes_and_endless_bodies_are_refused() {
        let status = |event| {
            if let Some(ExchangeEvent::Invalid(refusal)) = event {
                Some(refusal.status())
            } else {
                None
            }
        };
        assert_eq!(status(begin(2, NONE).1), Some(500));
        assert_eq!(
            status(Exchange::default().receive(last_piece(&Bytes::new()))),
            Some(500),
            "no headers"
        );
        let (mut exchange, _) = begin(FULL_DUPLEX_STREAMED, NONE);
        let body = Bytes::from(vec![0; 1 << 20]);
        assert_eq!(
            (0..64).find_map(|_| status(exchange.receive(piece(&body)))),
            Some(413)
        );
    }
}
