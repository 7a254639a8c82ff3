//! Callers that end their calls at every point, in every way. Afterwards the node must be idle.

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kvindex_net::metric_value;
use kvindex_proto::v1;
use kvindex_server::cluster::{PeerHandler, PeerListener, serve_peers};
use kvindex_testkit::wait;
use prost::Message;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Runtime;

use super::rig::{ALL, Guarded, token};

const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// How far a call has come when its caller ends it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Point {
    BeforeBody,
    InBody,
    BeforeAnswer,
    InAnswer,
}

/// How the caller ends a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ending {
    /// Resets the HTTP/2 stream, or the TCP connection of HTTP/1.
    Reset,
    Close,
    Silence,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Http1,
    Http2,
}

#[derive(Debug, Clone)]
struct Call {
    protocol: Protocol,
    path: &'static str,
    headers: Vec<(&'static str, &'static str)>,
    body: Vec<u8>,
    /// Whether the answer begins before the body has arrived.
    is_refused: bool,
}

impl Call {
    fn grpc(path: &'static str, message: &impl Message) -> Self {
        let message = message.encode_to_vec();
        let body = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
        let headers = vec![("content-type", "application/grpc")];
        Self {
            protocol: Protocol::Http2,
            path,
            headers,
            body,
            is_refused: false,
        }
    }

    fn json(protocol: Protocol) -> Self {
        let body = br#"{"prompt": {"model": "m", "token_ids": [1]}}"#.to_vec();
        Self {
            protocol,
            path: "/v1/match",
            headers: Vec::new(),
            body,
            is_refused: false,
        }
    }

    fn with(&self, headers: &[(&'static str, &'static str)]) -> Self {
        let mut call = self.clone();
        call.headers.extend_from_slice(headers);
        call
    }

    fn refused(self) -> Self {
        Self {
            is_refused: true,
            ..self
        }
    }

    /// Makes the call once for each point and ending. Returns the connections that are still open.
    fn end_in_every_way(&self, address: SocketAddr) -> Vec<TcpStream> {
        let mut open = Vec::new();
        for point in [
            Point::BeforeBody,
            Point::InBody,
            Point::BeforeAnswer,
            Point::InAnswer,
        ] {
            for ending in [Ending::Reset, Ending::Close, Ending::Silence] {
                let mut socket = TcpStream::connect(address).unwrap();
                socket.set_read_timeout(Some(wait::TIMEOUT)).unwrap();
                socket.write_all(&self.bytes_until(point)).unwrap();
                if self.is_refused || point == Point::InAnswer {
                    self.wait_for_answer(&mut socket);
                }
                open.extend(self.end(socket, ending));
            }
        }
        open
    }

    fn bytes_until(&self, point: Point) -> Vec<u8> {
        let body = match point {
            Point::BeforeBody => &[],
            Point::InBody => &self.body[..self.body.len() / 2],
            Point::BeforeAnswer | Point::InAnswer => &self.body[..],
        };
        if self.protocol == Protocol::Http1 {
            let lines: String = self
                .headers
                .iter()
                .map(|(name, value)| format!("{name}: {value}\r\n"))
                .collect();
            let path = self.path;
            let length = self.body.len();
            let head = format!(
                "POST {path} HTTP/1.1\r\nhost: node\r\ncontent-length: {length}\r\n{lines}\r\n"
            );
            return [head.as_bytes(), body].concat();
        }
        let pseudo = [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", self.path),
            (":authority", "node"),
        ];
        let literal = |(name, value): &(&str, &str)| {
            [
                &[0, name.len() as u8],
                name.as_bytes(),
                &[value.len() as u8],
                value.as_bytes(),
            ]
            .concat()
        };
        let headers: Vec<u8> = pseudo
            .iter()
            .chain(&self.headers)
            .flat_map(literal)
            .collect();
        // With a window of one byte, no answer can be sent completely.
        let settings = frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 1]);
        let mut bytes = [
            HTTP2_PREFACE,
            &settings,
            &frame(HEADERS, END_HEADERS, 1, &headers),
        ]
        .concat();
        if !body.is_empty() {
            bytes.extend(frame(
                DATA,
                if body == self.body { END_STREAM } else { 0 },
                1,
                body,
            ));
        }
        bytes
    }

    /// Returns when the answer has begun, or the server has closed the connection.
    fn wait_for_answer(&self, socket: &mut TcpStream) {
        let mut head = [0; 9];
        loop {
            match socket.read_exact(&mut head) {
                Ok(()) if self.protocol == Protocol::Http2 && head[3] != HEADERS => {
                    let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
                    let _ = socket.read_exact(&mut vec![0; length as usize]);
                }
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                    panic!("no answer to {self:?}")
                }
                Ok(()) | Err(_) => return,
            }
        }
    }

    fn end(&self, mut socket: TcpStream, ending: Ending) -> Option<TcpStream> {
        match ending {
            Ending::Reset if self.protocol == Protocol::Http2 => {
                // Fails if the server has closed the connection.
                let _ = socket.write_all(&frame(RST_STREAM, 0, 1, &8u32.to_be_bytes()));
                Some(socket)
            }
            Ending::Reset => {
                socket2::SockRef::from(&socket)
                    .set_linger(Some(Duration::ZERO))
                    .unwrap();
                None
            }
            Ending::Close => None,
            Ending::Silence => Some(socket),
        }
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [
        &(payload.len() as u32).to_be_bytes()[1..],
        &[kind, flags],
        &stream.to_be_bytes(),
        payload,
    ]
    .concat()
}

/// A runtime for the server alone, so that its tasks can be counted. Leaked, because dropping it
/// would wait for a task that never yields.
fn server_runtime() -> &'static Runtime {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    Box::leak(Box::new(runtime.unwrap()))
}

/// Waits until at most `tasks` tasks exist and all threads sleep.
fn wait_until_idle(runtime: &Runtime, tasks: usize) {
    let metrics = runtime.metrics();
    wait::until_blocking("the tasks of all calls have ended", || {
        wait::satisfies(metrics.num_alive_tasks(), |alive| *alive <= tasks)
    });
    let sleeps = |thread| metrics.worker_park_unpark_count(thread) % 2 == 1;
    wait::until_blocking("all threads sleep", || {
        (0..metrics.num_workers()).all(sleeps)
    });
}

/// Returns a query in each protocol.
fn queries() -> [Call; 3] {
    let prompt = v1::Prompt {
        model: "m".into(),
        token_ids: vec![1],
        ..v1::Prompt::default()
    };
    let query = v1::MatchRequest {
        prompt: Some(prompt),
        ..v1::MatchRequest::default()
    };
    [
        Call::grpc("/kvindex.v1.QueryService/Match", &query),
        Call::json(Protocol::Http2),
        Call::json(Protocol::Http1),
    ]
}

fn public_calls() -> Vec<Call> {
    let queries = queries();
    let streams = [Call::grpc(
        "/kvindex.v1.QueryService/Watch",
        &v1::WatchRequest::default(),
    )];
    let root = ("authorization", "Bearer root");
    let mut calls = Vec::new();
    for call in queries.iter().chain(&streams) {
        calls.push(call.with(&[root]));
        calls.push(call.clone().refused());
        calls.push(call.with(&[("authorization", "Bearer engine")]).refused());
    }
    for call in &queries {
        calls.push(call.with(&[root, ("grpc-timeout", "0n")]).refused());
        // Refused except for the first call of each second.
        calls.push(call.with(&[("authorization", "Bearer limited")]).refused());
    }
    calls
}

#[test]
fn a_caller_that_gives_up_within_its_body_is_counted_as_cancelled() {
    let runtime = server_runtime();
    let node = runtime.block_on(Guarded::start(&token("root", ALL, "*", "")));
    let scrape = || {
        let request = node.server.request("GET", "/metrics").bearer("root");
        request.send_blocking().text()
    };
    let mut expected = BTreeMap::new();
    for call in queries() {
        let call = call.with(&[("authorization", "Bearer root")]);
        let transport = if call.headers[0].1 == "application/grpc" {
            "grpc"
        } else {
            "http"
        };
        let series = format!(
            r#"kvindex_api_calls_total{{method="match",transport="{transport}",code="cancelled"}}"#
        );
        for point in [Point::BeforeBody, Point::InBody] {
            for ending in [Ending::Reset, Ending::Close] {
                let mut socket = TcpStream::connect(node.server.address()).unwrap();
                socket.write_all(&call.bytes_until(point)).unwrap();
                wait::until_blocking("the call and the scrape are in flight", || {
                    wait::equal(metric_value(&scrape(), "kvindex_api_in_flight"), Some(2.0))
                });
                let _open = call.end(socket, ending);
                let count = expected.entry(series.clone()).or_insert(0.0);
                *count += 1.0;
                wait::until_blocking(format!("{ending:?} {point:?} counts: {call:?}"), || {
                    wait::equal(metric_value(&scrape(), &series), Some(*count))
                });
            }
        }
    }
    runtime.block_on(node.server.stop());
}

#[test]
fn node_is_idle_after_calls_were_ended_at_any_point() {
    let tokens = [
        token("root", ALL, "*", ""),
        token("engine", "publish", "*", ""),
        token("limited", "read", "*", "queries_per_s = 1"),
    ];
    let runtime = server_runtime();
    let node = runtime.block_on(Guarded::with(&tokens.concat(), |config| {
        config.access.body_timeout = Duration::from_millis(500);
    }));
    let address = node.server.address();
    let tasks = runtime.metrics().num_alive_tasks();
    // Scrapes run on this thread, because the server's threads may be stuck.
    let metric = |name: &str| {
        let scrape = node.server.request("GET", "/metrics").bearer("root");
        metric_value(&scrape.send_blocking().text(), name)
    };

    let open: Vec<_> = public_calls()
        .iter()
        .flat_map(|call| call.end_in_every_way(address))
        .collect();
    wait::until_blocking("only the scrape is in flight", || {
        wait::equal(metric("kvindex_api_in_flight"), Some(1.0))
    });
    drop(open);
    wait_until_idle(runtime, tasks);
    assert_eq!(metric("kvindex_api_open_streams"), Some(0.0));
    runtime.block_on(node.server.stop());
}

struct Echo;

impl PeerHandler for Echo {
    fn handle(&self, request: Bytes) -> BoxFuture<'_, Bytes> {
        std::future::ready(request).boxed()
    }
}

#[test]
fn peer_port_is_idle_after_calls_were_ended_at_any_point() {
    let runtime = server_runtime();
    let listener = runtime
        .block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))
        .unwrap();
    let address = listener.local_addr().unwrap();
    let (_stop, stopping) = tokio::sync::watch::channel(false);
    runtime.spawn(serve_peers(
        listener,
        PeerListener::default(),
        Arc::new(Echo),
        stopping,
    ));

    let request = kvindex_proto::internal::peer::v1::PeerRequest {
        body: vec![7; 1000].into(),
    };
    let accepted = Call::grpc("/kvindex.peer.v1.Peer/Call", &request);
    let unknown = Call::grpc("/kvindex.peer.v1.Peer/Other", &request).refused();
    drop([accepted, unknown].map(|call| call.end_in_every_way(address)));
    wait_until_idle(runtime, 1);
}
