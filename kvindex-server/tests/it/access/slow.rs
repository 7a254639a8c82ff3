//! Slow clients over real sockets. Each connection must end or use a bounded amount of the node's
//! resources.

#![allow(
    clippy::disallowed_methods,
    reason = "a test's tasks need no supervisor"
)]

use axum::body::{Body, Bytes};
use hyper::client::conn::http2;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kvindex_server::config::Config;
use kvindex_testkit::wait;
use serde_json::json;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::rig::{ALL, Guarded, Way, token};

const BODY_TIMEOUT: Duration = Duration::from_millis(600);

async fn node(change: impl FnOnce(&mut Config)) -> Guarded {
    Guarded::with(&token("root", ALL, "*", ""), |config| {
        config.access.body_timeout = BODY_TIMEOUT;
        change(config);
    })
    .await
}

/// Opens an HTTP/2 connection with a receive window of `window` bytes per response.
pub(super) async fn connect(node: &Guarded, window: u32) -> http2::SendRequest<Body> {
    let socket = TcpStream::connect(node.server.address()).await.unwrap();
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder.initial_stream_window_size(window);
    let (sender, connection) = builder.handshake(TokioIo::new(socket)).await.unwrap();
    tokio::spawn(connection);
    sender
}

fn post(path: &str, content_type: &str, body: Body) -> Request<Body> {
    let request =
        Request::post(format!("http://node{path}")).header("authorization", "Bearer root");
    request
        .header("content-type", content_type)
        .header("te", "trailers")
        .body(body)
        .unwrap()
}

fn list_workers() -> Request<Body> {
    let request = Request::get("http://node/v1/workers").header("authorization", "Bearer root");
    request.body(Body::empty()).unwrap()
}

fn list_workers_over_grpc() -> Request<Body> {
    post(
        "/kvindex.v1.QueryService/ListWorkers",
        "application/grpc",
        Body::from(&[0u8; 5][..]),
    )
}

fn grpc_status<T>(response: &Response<T>) -> Option<&str> {
    response
        .headers()
        .get("grpc-status")
        .map(|value| value.to_str().unwrap())
}

/// Returns a body that sends a byte from time to time and never ends.
fn slow_body() -> Body {
    // The header of a gRPC message of 256 bytes; followed by spaces, which are valid JSON
    // whitespace.
    let bytes = [0u8, 0, 0, 1, 0].into_iter().chain(std::iter::repeat(b' '));
    let stream = futures_util::stream::unfold(bytes, async |mut bytes| {
        tokio::time::sleep(Duration::from_millis(50)).await;
        let byte = bytes.next()?;
        Some((Ok::<_, std::io::Error>(Bytes::from(vec![byte])), bytes))
    });
    Body::from_stream(stream)
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_request_body_times_out_over_http1() {
    let node = node(|_| {}).await;
    let mut socket = TcpStream::connect(node.server.address()).await.unwrap();
    let head = "POST /v1/match HTTP/1.1\r\nhost: x\r\nauthorization: Bearer root\r\ncontent-length: 1000\r\n\r\n";
    socket.write_all(head.as_bytes()).await.unwrap();
    let (mut reader, mut writer) = socket.into_split();
    let slow_body = tokio::spawn(async move {
        while writer.write_all(b" ").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    let mut answer = Vec::new();
    let mut chunk = [0; 1024];
    while !String::from_utf8_lossy(&answer).contains(" ms") {
        let read = wait::within_timeout("the node answers", reader.read(&mut chunk))
            .await
            .unwrap();
        assert!(read > 0, "{}", String::from_utf8_lossy(&answer));
        answer.extend_from_slice(&chunk[..read]);
    }
    let answer = String::from_utf8_lossy(&answer).into_owned();
    assert!(
        answer.starts_with("HTTP/1.1 408") && answer.contains("deadline_exceeded"),
        "{answer}"
    );
    let limit = format!("within {} ms", BODY_TIMEOUT.as_millis());
    assert!(answer.contains(&limit), "{answer}");
    slow_body.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_request_body_times_out_over_http2_and_grpc() {
    let node = node(|_| {}).await;
    let mut connection = connect(&node, 65_535).await;
    let request = post("/v1/match", "application/json", slow_body());
    let response = wait::within_timeout("the response begins", connection.send_request(request))
        .await
        .unwrap();
    assert_eq!(response.status(), StatusCode::REQUEST_TIMEOUT);
    let request = post(
        "/kvindex.v1.QueryService/Match",
        "application/grpc",
        slow_body(),
    );
    let response = wait::within_timeout("the response begins", connection.send_request(request))
        .await
        .unwrap();
    assert_eq!(
        (response.status(), grpc_status(&response)),
        (StatusCode::OK, Some("4")),
        "{response:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_to_head_requests_have_no_body() {
    let node = node(|_| {}).await;
    let mut connection = connect(&node, 65_535).await;
    for (path, status) in [
        ("/v1/workers", 401),
        ("/kvindex.v1.QueryService/Match", 405),
        ("/healthz", 200),
    ] {
        let request = Request::head(format!("http://node{path}"))
            .body(Body::empty())
            .unwrap();
        let response = connection.send_request(request).await.unwrap();
        assert_eq!(response.status(), status, "{path}");
        assert_eq!(
            axum::body::to_bytes(Body::new(response.into_body()), 1000)
                .await
                .unwrap(),
            "",
            "{path}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_outlives_the_body_timeout() {
    let node = node(|_| {}).await;
    let mut client = super::rig::query(node.channel().await, "root");
    let request = kvindex_proto::v1::WatchRequest::default();
    // A stall can make any call exceed the short body timeout.
    let watch = wait::until("the watch is open", async || {
        client.watch(request.clone()).await
    });
    let mut changes = watch.await.into_inner();
    tokio::time::sleep(BODY_TIMEOUT * 2).await;
    let worker = json!({"worker_id": "w", "model": "llama"});
    wait::until("the worker is registered", async || {
        node.call(Way::Grpc, "root", "register", worker.clone())
            .await
    })
    .await;
    let change = wait::within_timeout("a change arrives", changes.message()).await;
    assert_eq!(change.unwrap().unwrap().worker_id, "w");
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_request_bodies_share_a_memory_limit() {
    let limit = 12 << 10;
    let node = node(|config| {
        config.limits.body_bytes = limit;
        config.access.held_bytes = 2 * limit;
        config.access.body_timeout = wait::TIMEOUT * 2;
    })
    .await;
    let address = node.server.address();
    let body = " ".repeat(limit / 3);
    let fill = async {
        let mut open = Vec::new();
        loop {
            // One more client sends a part of its request and then stops.
            let mut socket = TcpStream::connect(address).await.unwrap();
            let head = "POST /v1/match HTTP/1.1\r\nhost: x\r\nauthorization: Bearer root\r\ncontent-length: 9000\r\n\r\n";
            socket
                .write_all(format!("{head}{}", " ".repeat(limit * 2 / 9)).as_bytes())
                .await
                .unwrap();
            open.push(socket);
            let response = node.raw("root", "POST", "/v1/match", body.clone()).await;
            let status = response.status;
            let text = response.text();
            if status != 400 {
                assert!(
                    status == 429 && text.contains("limits.max_body"),
                    "{status} {text}"
                );
                return open;
            }
        }
    };
    let open = wait::within_timeout("the memory is used up", fill).await;
    assert!(
        open.len() >= 4,
        "three unfinished bodies leave enough memory"
    );
    let mut connection = connect(&node, 65_535).await;
    let message = [
        &[0u8][..],
        &(body.len() as u32).to_be_bytes(),
        body.as_bytes(),
    ]
    .concat();
    let request = post(
        "/kvindex.v1.QueryService/Match",
        "application/grpc",
        Body::from(message),
    );
    let response = wait::within_timeout("the response begins", connection.send_request(request))
        .await
        .unwrap();
    assert_eq!(grpc_status(&response), Some("8"), "{response:?}");
    let small = json!({"prompt": {"model": "m", "token_ids": [1]}});
    node.call(Way::Http, "root", "match", small).await.unwrap();
    // The memory is free again when the clients disconnect.
    drop(open);
    wait::until("the memory is free", async || {
        wait::equal(
            node.raw("root", "POST", "/v1/match", body.clone())
                .await
                .status,
            400,
        )
    })
    .await;
}

/// Starts a node with three more tokens, and timeouts long enough to observe responses that are not
/// read.
async fn node_of_many(change: impl FnOnce(&mut Config)) -> Guarded {
    let tokens: String = ["root", "a", "b", "c"]
        .map(|name| token(name, ALL, "*", ""))
        .concat();
    Guarded::with(&tokens, |config| {
        config.access.body_timeout = wait::TIMEOUT;
        change(config);
    })
    .await
}

fn question() -> serde_json::Value {
    json!({"prompt": {"model": "m", "token_ids": [1]}})
}

/// Sends a call and leaves the response body unread.
async fn unread(
    stalled: &mut http2::SendRequest<Body>,
    token: &str,
) -> Response<hyper::body::Incoming> {
    let mut request = post(
        "/v1/match",
        "application/json",
        Body::from(question().to_string()),
    );
    request
        .headers_mut()
        .insert("authorization", format!("Bearer {token}").parse().unwrap());
    wait::within_timeout("the response begins", stalled.send_request(request))
        .await
        .unwrap()
}

async fn until_answered(node: &Guarded, token: &str) {
    wait::until("a query is answered", async || {
        node.call(Way::Grpc, token, "match", question()).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_responses_count_toward_the_open_call_limit() {
    let node = node_of_many(|config| config.access.open_calls = 3).await;
    let mut stalled = connect(&node, 0).await;
    let mut kept = Vec::new();
    for token in ["a", "b", "c"] {
        let response = unread(&mut stalled, token).await;
        assert_eq!(response.status(), StatusCode::OK);
        kept.push(response);
    }
    for way in super::rig::WAYS {
        let refusal = node
            .call(way, "root", "match", question())
            .await
            .unwrap_err();
        assert_eq!(refusal.code, "resource_exhausted");
        assert!(
            refusal.message.contains("the node's 3 open calls"),
            "{refusal:?}"
        );
    }
    assert_eq!(node.raw("", "GET", "/healthz", "").await.status, 200);
    drop((kept, stalled));
    until_answered(&node, "root").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_token_cannot_use_all_open_calls() {
    let node = node_of_many(|config| config.access.open_calls = 20).await;
    let mut stalled = connect(&node, 0).await;
    let mut kept = Vec::new();
    for _ in 0..18 {
        kept.push(unread(&mut stalled, "a").await);
    }
    assert!(
        kept.iter()
            .all(|response| response.status() == StatusCode::OK),
        "many connections may share one token"
    );
    for way in super::rig::WAYS {
        let refusal = node.call(way, "a", "match", question()).await.unwrap_err();
        assert_eq!(refusal.code, "resource_exhausted");
        assert!(
            refusal.message.contains("token \"a\" holds 18"),
            "{refusal:?}"
        );
        node.call(way, "b", "match", question()).await.unwrap();
    }
    drop((kept, stalled));
    until_answered(&node, "a").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_with_unread_responses_time_out() {
    let node = node(|config| config.access.open_calls = 2).await;
    let mut stalled = connect(&node, 0).await;
    // These two use up the limit, as `unread_responses_count_toward_the_open_call_limit` shows.
    let mut kept = Vec::new();
    for _ in 0..2 {
        let sent = stalled.send_request(list_workers());
        // After a stall, the call may time out before its headers are read.
        if let Ok(response) = wait::within_timeout("the response begins", sent).await {
            assert_eq!(response.status(), StatusCode::OK);
            kept.push(response);
        }
    }
    until_answered(&node, "root").await;
    drop((kept, stalled));
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_responses_share_a_memory_limit() {
    let limit = 256 << 10;
    let node = node_of_many(|config| {
        config.limits.body_bytes = limit;
        config.access.held_bytes = limit;
    })
    .await;
    for number in 0..150 {
        let worker = json!({"worker_id": format!("w{number}"), "model": "m"});
        node.call(Way::Grpc, "root", "register", worker)
            .await
            .unwrap();
    }
    let mut stalled = connect(&node, 0).await;
    let mut kept = Vec::new();
    let mut refused = 0;
    for list in [list_workers_over_grpc, list_workers].repeat(30) {
        let response = wait::within_timeout("the response begins", stalled.send_request(list()))
            .await
            .unwrap();
        let full = response.status() == StatusCode::TOO_MANY_REQUESTS
            || grpc_status(&response) == Some("8");
        refused += usize::from(full);
        kept.push(response);
    }
    assert!((10..60).contains(&refused), "{refused} of 60 were rejected");
    // Small responses to other clients still fit, or are rejected with the exhausted limit.
    let response = node.raw("root", "GET", "/v1/workers", "").await;
    let status = response.status;
    let text = response.text();
    assert!(
        status == 429 && text.contains("unread answers") && text.contains("limits.max_body"),
        "{status} {text}"
    );
    drop((kept, stalled));
    wait::until("the memory is free", async || {
        wait::equal(node.raw("root", "GET", "/v1/workers", "").await.status, 200)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_watch_stream_blocks_neither_events_nor_cleanup() {
    let node = node_of_many(|config| config.limits.watch_buffer = 64).await;
    let mut stalled = connect(&node, 0).await;
    let request = Request::get("http://node/v1/watch").header("authorization", "Bearer root");
    let sent = stalled.send_request(request.body(Body::empty()).unwrap());
    let unread = wait::within_timeout("the stream begins", sent)
        .await
        .unwrap();
    let worker = json!({"worker_id": "w", "model": "llama"});
    node.call(Way::Grpc, "root", "register", worker)
        .await
        .unwrap();
    for seq in 0..40u64 {
        let event = |i: u64| json!({"type": "stored", "block_hashes": [seq * 100 + i + 1], "token_ids": [seq, i, 2, 3], "block_size": 4});
        let events: Vec<_> = (0..100).map(event).collect();
        let batch = json!({"worker_id": "w", "generation": 1, "seq": seq, "events": events});
        node.call(Way::Grpc, "root", "publish", batch)
            .await
            .unwrap();
    }
    assert_eq!(
        node.metric("root", "kvindex_index_entries").await,
        4000,
        "every event was applied"
    );
    assert_eq!(node.metric("root", "kvindex_api_open_streams").await, 1);
    drop((unread, stalled));
    wait::until("the stream is closed", async || {
        wait::equal(node.metric("root", "kvindex_api_open_streams").await, 0)
    })
    .await;
}
