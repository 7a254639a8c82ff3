//! A gateway's side of `ext_proc`, on plain HTTP/2 so that it can stop anywhere; and the limits on
//! its messages.

use axum::http::{HeaderName, HeaderValue, Request};
use bytes::{Buf, Bytes, BytesMut};
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use prost::Message;
use serde_json::Value;
use std::net::SocketAddr;
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

use super::rig::{Front, PATH, Rig, gateway_options, post_json, prompt, with};
use crate::headers::DESTINATION;
use crate::picker::PROCESS_PATH;
use crate::picker::exchange::{FULL_DUPLEX_STREAMED, NONE};
use crate::picker::wire::processing_request::Request as ToPicker;
use crate::picker::wire::processing_response::Response as FromPicker;
use crate::picker::wire::{self, ProcessingRequest, ProcessingResponse};
use kvindex_testkit::http::Response;

/// Whether a message is the last one of its request or response.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Stream {
    Continues,
    Ends,
}

/// Closes the connection when dropped.
pub(super) struct GatewayConnection {
    requests: SendRequest<Bytes>,
    driver: JoinHandle<Result<(), h2::Error>>,
}

pub(super) struct ProcessCall {
    pub(super) output: SendStream<Bytes>,
    input: RecvStream,
    buffer: BytesMut,
}

/// A request as the picker has changed it.
pub(super) struct Forwarded {
    /// The headers that the picker has set.
    headers: Vec<(String, String)>,
    pub(super) body: Value,
}

impl Forwarded {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        let found = self.headers.iter().find(|(set, _)| set == name);
        found.map(|(_, value)| value.as_str())
    }
}

impl GatewayConnection {
    pub(super) async fn open(picker: SocketAddr) -> Self {
        let socket = TcpStream::connect(picker).await.unwrap();
        socket.set_nodelay(true).unwrap();
        // As in Envoy, streams that are not read do not block the others.
        let handshake = h2::client::Builder::new()
            .initial_connection_window_size(1 << 30)
            .handshake(socket);
        let (requests, connection) = handshake.await.unwrap();
        Self {
            requests,
            driver: tokio::spawn(connection),
        }
    }

    pub(super) async fn call(&self) -> ProcessCall {
        let request = Request::post(format!("http://picker{PROCESS_PATH}"))
            .body(())
            .unwrap();
        let mut requests = self.requests.clone().ready().await.unwrap();
        let (response, output) = requests.send_request(request, false).unwrap();
        ProcessCall {
            output,
            input: response.await.unwrap().into_body(),
            buffer: BytesMut::new(),
        }
    }

    /// Sends a GET request. Returns the status and the body of the picker's own answer.
    /// Returns `None` if the picker passes the request on to an engine.
    pub(super) async fn get(&self, path: &str, headers: &[(&str, &str)]) -> Option<(u16, Value)> {
        let mut call = self.call().await;
        let mut headers = http_headers(&[&[(":method", "GET"), (":path", path)], headers].concat());
        headers.end_of_stream = true;
        call.send(encode(ToPicker::RequestHeaders(headers)));
        let answer = match call.next().await {
            Some(FromPicker::ImmediateResponse(answer)) => answer,
            Some(FromPicker::RequestHeaders(_)) => return None,
            other => panic!("{path}: {other:?}"),
        };
        let status = answer.status.unwrap().code.try_into().unwrap();
        Some((status, serde_json::from_slice(&answer.body).unwrap()))
    }

    /// Returns what the picker makes of a POST request, and calls no engine.
    pub(super) async fn pick(&self, headers: &[(&str, &str)], body: &Value) -> Forwarded {
        let mut call = self.call().await;
        let headers = http_headers(&[&[(":method", "POST")], headers].concat());
        call.send(encode(ToPicker::RequestHeaders(headers)));
        call.send(request_piece(body.to_string(), Stream::Ends));
        let mut headers = Vec::new();
        let mut text = Vec::new();
        loop {
            match call.next().await {
                Some(FromPicker::RequestHeaders(picked)) => headers = set_headers(picked),
                Some(FromPicker::RequestBody(part)) => {
                    let mutation = part.response.unwrap().body_mutation.unwrap();
                    let piece = mutation.streamed_response.unwrap();
                    text.extend_from_slice(&piece.body);
                    if piece.end_of_stream {
                        let body = serde_json::from_slice(&text).unwrap();
                        return Forwarded { headers, body };
                    }
                }
                other => panic!("{other:?}"),
            }
        }
    }

    /// Does what Envoy does: asks the picker, calls the engines until one does not fail, and passes
    /// the response through the picker. Returns the picker's refusal as a reply too.
    pub(super) async fn post(
        &self,
        path: &str,
        headers: &[(&str, &str)],
        body: &Value,
    ) -> Response {
        let mut call = self.call().await;
        call.send(encode(ToPicker::RequestHeaders(http_headers(
            &[&[(":method", "POST"), (":path", path)], headers].concat(),
        ))));
        call.send(request_piece(body.to_string(), Stream::Ends));
        let picked = match call.next().await {
            Some(FromPicker::RequestHeaders(picked)) => destination(picked),
            Some(FromPicker::ImmediateResponse(refusal)) => {
                let status = refusal.status.unwrap().code.try_into().unwrap();
                let headers = header_pairs(refusal.headers.unwrap());
                return Response {
                    status,
                    headers: headers.into_iter().map(parse_header).collect(),
                    body: refusal.body,
                };
            }
            other => panic!("{other:?}"),
        };
        let mut engines = picked.split(',').peekable();
        let (engine, mut reply) = loop {
            let engine = engines.next().unwrap();
            let reply = post_json(&format!("http://{engine}{path}"), headers, body).await;
            if reply.status < 500 || engines.peek().is_none() {
                break (engine, reply);
            }
        };
        call.send(served_headers(reply.status, engine));
        call.send(encode(ToPicker::ResponseBody(wire::HttpBody {
            body: reply.text().into(),
            end_of_stream: true,
        })));
        let mut passed = Vec::new();
        loop {
            match call.next().await.unwrap() {
                FromPicker::ResponseHeaders(added) => {
                    reply
                        .headers
                        .extend(set_headers(added).into_iter().map(parse_header));
                }
                FromPicker::ResponseBody(part) => {
                    let mutation = part.response.unwrap().body_mutation.unwrap();
                    let piece = mutation.streamed_response.unwrap();
                    passed.extend_from_slice(&piece.body);
                    if piece.end_of_stream {
                        reply.body = passed.into();
                        return reply;
                    }
                }
                _ => {}
            }
        }
    }
}

impl Drop for GatewayConnection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

impl ProcessCall {
    /// Sends bytes, unless the picker has closed the stream.
    pub(super) fn send(&mut self, bytes: Bytes) {
        let _ = self.output.send_data(bytes, false);
    }

    /// Returns the next message; `None` at the end of the stream.
    pub(super) async fn next(&mut self) -> Option<FromPicker> {
        loop {
            if let Some(length) = self
                .buffer
                .get(1..5)
                .map(|mut length| length.get_u32() as usize)
                && self.buffer.len() >= 5 + length
            {
                return ProcessingResponse::decode(&self.buffer.split_to(5 + length)[5..])
                    .unwrap()
                    .response;
            }
            let data = self.input.data().await?.ok()?;
            self.input
                .flow_control()
                .release_capacity(data.len())
                .unwrap();
            self.buffer.extend_from_slice(&data);
        }
    }

    /// Returns the status of the next message, which must be a refusal.
    pub(super) async fn refusal(&mut self) -> i32 {
        match self.next().await {
            Some(FromPicker::ImmediateResponse(refusal)) => refusal.status.unwrap().code,
            other => panic!("{other:?}"),
        }
    }
}

fn set_headers(part: wire::PartResponse) -> Vec<(String, String)> {
    header_pairs(part.response.unwrap().header_mutation.unwrap())
}

fn parse_header((name, value): (String, String)) -> (HeaderName, HeaderValue) {
    (name.try_into().unwrap(), value.parse().unwrap())
}

fn header_pairs(mutation: wire::HeaderMutation) -> Vec<(String, String)> {
    let set = mutation.set_headers;
    let pair = |header: wire::HeaderValue| {
        (
            header.key,
            String::from_utf8(header.raw_value.into()).unwrap(),
        )
    };
    set.into_iter()
        .map(|option| pair(option.header.unwrap()))
        .collect()
}

fn destination(picked: wire::PartResponse) -> String {
    set_headers(picked)
        .into_iter()
        .find(|(name, _)| name == DESTINATION)
        .unwrap()
        .1
}

/// Returns the headers of a response, with the engine that sent it.
fn served_headers(status: u16, engine: &str) -> Bytes {
    let served = prost_types::Value {
        kind: Some(prost_types::value::Kind::StringValue(engine.into())),
    };
    let fields = [(format!("{DESTINATION}-served"), served)].into();
    let message = ProcessingRequest {
        request: Some(ToPicker::ResponseHeaders(http_headers(&[(
            ":status",
            &status.to_string(),
        )]))),
        metadata_context: Some(wire::Metadata {
            filter_metadata: [("envoy.lb".into(), prost_types::Struct { fields })].into(),
        }),
        ..Default::default()
    };
    framed(&message.encode_to_vec())
}

fn framed(message: &[u8]) -> Bytes {
    [&[0][..], &(message.len() as u32).to_be_bytes(), message]
        .concat()
        .into()
}

fn encode(request: ToPicker) -> Bytes {
    framed(
        &ProcessingRequest {
            request: Some(request),
            ..Default::default()
        }
        .encode_to_vec(),
    )
}

fn http_headers(headers: &[(&str, &str)]) -> wire::HttpHeaders {
    let header = |&(key, value): &(&str, &str)| wire::HeaderValue {
        key: key.into(),
        raw_value: value.to_owned().into(),
        ..Default::default()
    };
    wire::HttpHeaders {
        headers: Some(wire::HeaderMap {
            headers: headers.iter().map(header).collect(),
        }),
        end_of_stream: false,
    }
}

pub(super) fn request_headers(headers: &[(&str, &str)]) -> Bytes {
    encode(ToPicker::RequestHeaders(http_headers(
        &[&[(":method", "POST"), (":path", PATH)], headers].concat(),
    )))
}

/// Returns a message with which a gateway says that it sends no bodies of responses.
pub(super) fn mode_without_response_bodies() -> Bytes {
    let message = ProcessingRequest {
        protocol_config: Some(wire::ProtocolConfiguration {
            request_body_mode: FULL_DUPLEX_STREAMED,
            response_body_mode: NONE,
        }),
        ..Default::default()
    };
    framed(&message.encode_to_vec())
}

pub(super) fn request_piece(body: impl Into<Bytes>, stream: Stream) -> Bytes {
    encode(ToPicker::RequestBody(wire::HttpBody {
        body: body.into(),
        end_of_stream: stream == Stream::Ends,
    }))
}

pub(super) fn response_headers(status: u16) -> Bytes {
    encode(ToPicker::ResponseHeaders(http_headers(&[(
        ":status",
        &status.to_string(),
    )])))
}

pub(super) fn response_piece(bytes: usize) -> Bytes {
    encode(ToPicker::ResponseBody(wire::HttpBody {
        body: vec![b'.'; bytes].into(),
        end_of_stream: false,
    }))
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_may_be_split_anywhere() {
    let rig = Rig::start(Front::Picker, gateway_options()).await;
    let gateway = GatewayConnection::open(rig.address).await;
    let body = prompt("a").to_string();
    let request = Bytes::from(
        [
            request_headers(&[]),
            request_piece(body.clone(), Stream::Ends),
        ]
        .concat(),
    );
    for size in 1..=request.len() {
        let mut call = gateway.call().await;
        request
            .chunks(size)
            .for_each(|piece| call.send(request.slice_ref(piece)));
        assert!(
            matches!(call.next().await, Some(FromPicker::RequestHeaders(_))),
            "{size}"
        );
        let Some(FromPicker::RequestBody(part)) = call.next().await else {
            panic!("{size}")
        };
        assert_eq!(
            part.response
                .unwrap()
                .body_mutation
                .unwrap()
                .streamed_response
                .unwrap()
                .body,
            body
        );
    }
}

/// Regression test: 16 MiB of empty headers were decoded to 1 GiB.
#[tokio::test(flavor = "multi_thread")]
async fn only_bodies_may_make_a_message_large() {
    let rig = Rig::start(Front::Picker, gateway_options()).await;
    let gateway = GatewayConnection::open(rig.address).await;
    let filter_metadata = (0..50_000)
        .map(|key| (key.to_string(), Default::default()))
        .collect();
    let metadata = ProcessingRequest {
        metadata_context: Some(wire::Metadata { filter_metadata }),
        ..Default::default()
    };
    let with_body = [
        &metadata.encode_to_vec(),
        &request_piece(vec![b' '; 1 << 20], Stream::Ends)[5..],
    ]
    .concat();
    for (message, status) in [
        (request_headers(&vec![("", ""); 200_000]), 431),
        (request_headers(&[("a", &"b".repeat(1 << 20))]), 431),
        (framed(&with_body), 431),
        (Bytes::from_static(&[0, 255, 255, 255, 255]), 413),
        (Bytes::from_static(&[1, 0, 0, 0, 0]), 500),
        (framed(&[255; 9]), 500),
    ] {
        let mut call = gateway.call().await;
        call.send(message);
        assert_eq!((call.refusal().await, call.next().await), (status, None));
    }
    let large = with(prompt("a"), "user", &"x".repeat(2 << 20));
    assert_eq!(gateway.post(PATH, &[], &large).await.status, 200);
}

/// Regression test: behind NGINX Gateway Fabric, no request was routed by the cache.
#[tokio::test(flavor = "multi_thread")]
async fn request_without_path_and_response_is_matched() {
    let rig = Rig::start(Front::Picker, gateway_options()).await;
    let gateway = GatewayConnection::open(rig.address).await;
    let cached = "c".repeat(1600);
    rig.announce(&rig.engines[1], 1, &cached).await;
    for _ in 0..3 {
        let mut call = gateway.call().await;
        call.send(encode(ToPicker::RequestHeaders(http_headers(&[]))));
        call.send(request_piece(prompt(&cached).to_string(), Stream::Ends));
        let Some(FromPicker::RequestHeaders(picked)) = call.next().await else {
            panic!()
        };
        assert_eq!(
            destination(picked).split(',').next().unwrap(),
            rig.engines[1].address
        );
    }
}
