//! More queries than the node can answer at once: queries wait if their deadline allows it and are
//! rejected otherwise. Other calls are not delayed.

#![allow(
    clippy::disallowed_methods,
    reason = "a test's tasks need no supervisor"
)]

use axum::body::Body;
use futures_util::future::join_all;
use hyper::Request;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kvindex_proto::v1;
use kvindex_testkit::wait;
use serde_json::json;
use std::io::Write;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::Code;

use super::rig::{ALL, Guarded, Way, query, token};

/// A deadline that no query reaches, even if hundreds wait before it on a busy machine.
const LONG_DEADLINE: Duration = Duration::from_secs(120);

/// Starts a node that has the turns of one core.
async fn node_with_one_core() -> Guarded {
    Guarded::with(&token("root", ALL, "*", ""), |config| {
        config.access.running_queries = 1;
        config.access.body_timeout = LONG_DEADLINE;
    })
    .await
}

fn question(bytes: usize) -> v1::MatchRequest {
    let prompt = v1::Prompt {
        model: "llama".into(),
        token_ids_le: vec![7; bytes].into(),
        ..v1::Prompt::default()
    };
    v1::MatchRequest {
        prompt: Some(prompt),
        ..v1::MatchRequest::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn overload_rejects_queries_but_no_other_calls() {
    let node = node_with_one_core().await;
    let worker = json!({"worker_id": "w", "model": "llama"});
    node.call(Way::Grpc, "root", "register", worker)
        .await
        .unwrap();
    let event =
        json!({"type": "stored", "block_hashes": [1], "token_ids": [1, 2, 3, 4], "block_size": 4});
    let batch = json!({"worker_id": "w", "generation": 1, "seq": 0, "events": [event]});
    node.call(Way::Grpc, "root", "publish", batch)
        .await
        .unwrap();

    let mut asking = JoinSet::new();
    for _ in 0..32 {
        let mut client = query(node.channel().await, "root");
        // Ends when its first query is refused.
        asking.spawn(async move {
            loop {
                if let Err(status) = client.r#match(question(4 << 20)).await {
                    return status;
                }
            }
        });
    }
    let others = async {
        for seq in 1.. {
            assert_eq!(node.raw("", "GET", "/healthz", "").await.status, 200);
            assert_eq!(node.raw("", "GET", "/readyz", "").await.status, 200);
            for listing in ["list_workers", "hits", "hot_prefixes", "traffic"] {
                let listed = node.call(Way::Http, "root", listing, json!({})).await;
                listed.unwrap();
            }
            let batch = json!({"worker_id": "w", "generation": 1, "seq": seq, "events": []});
            node.call(Way::Http, "root", "publish", batch)
                .await
                .unwrap();
            while let Some(status) = asking.try_join_next() {
                let status = status.unwrap();
                assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
                assert!(status.message().contains("overloaded"), "{status}");
                assert_eq!(status.metadata().get("retry-after").unwrap(), "1");
            }
            if asking.len() <= 28 {
                break;
            }
        }
    };
    wait::within_timeout("the node rejects some queries", others).await;
    asking.shutdown().await;
    assert!(
        node.metric("root", "kvindex_api_refused_total{reason=\"overload\"}")
            .await
            >= 4
    );
    assert_eq!(
        connect(&node)
            .await
            .send_request(json_question("60S"))
            .await
            .unwrap()
            .status(),
        200
    );
}

/// Opens an HTTP/2 connection for JSON calls.
async fn connect(node: &Guarded) -> http2::SendRequest<Body> {
    let socket = TcpStream::connect(node.server.address()).await.unwrap();
    let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(socket))
        .await
        .unwrap();
    tokio::spawn(connection);
    sender
}

fn json_question(timeout: &str) -> Request<Body> {
    let body = json!({"prompt": {"model": "llama", "token_ids": vec![7; 2000]}}).to_string();
    let request = Request::post("http://node/v1/match").header("authorization", "Bearer root");
    request
        .header("grpc-timeout", timeout)
        .body(Body::from(body))
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn queries_with_long_deadlines_all_succeed() {
    let node = node_with_one_core().await;
    let mut asking = JoinSet::new();
    for _ in 0..kvindex_testkit::count(2, 8) {
        let client = query(node.channel().await, "root");
        let json = connect(&node).await;
        for _ in 0..64 {
            let mut client = client.clone();
            let mut json = json.clone();
            asking.spawn(async move {
                let mut request = tonic::Request::new(question(32 << 10));
                request.set_timeout(LONG_DEADLINE);
                client.r#match(request).await.unwrap();
            });
            asking.spawn(async move {
                let request = json_question(&format!("{}S", LONG_DEADLINE.as_secs()));
                assert_eq!(json.send_request(request).await.unwrap().status(), 200);
            });
        }
    }
    while let Some(answered) = asking.join_next().await {
        answered.unwrap();
    }
    assert_eq!(
        node.metric("root", "kvindex_api_refused_total{reason=\"overload\"}")
            .await,
        0
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn query_with_expired_deadline_is_rejected() {
    let node = node_with_one_core().await;
    let mut json = connect(&node).await;
    for (timeout, status) in [("0n", 408), ("60S", 200), ("soon", 200)] {
        assert_eq!(
            json.send_request(json_question(timeout))
                .await
                .unwrap()
                .status(),
            status,
            "{timeout}"
        );
    }
    assert_eq!(
        node.metric("root", "kvindex_api_refused_total{reason=\"deadline\"}")
            .await,
        1
    );
}

/// Returns the head of an HTTP/1 query.
fn http1_head(token: &str, timeout: &str, body_bytes: usize) -> String {
    format!(
        "POST /v1/match HTTP/1.1\r\nhost: node\r\nauthorization: Bearer {token}\r\n\
         grpc-timeout: {timeout}\r\ncontent-length: {body_bytes}\r\n\r\n"
    )
}

const LAST_CALL: &[u8] = b"GET /healthz HTTP/1.1\r\nhost: node\r\nconnection: close\r\n\r\n";

/// Returns what the node sends until it closes the connection.
async fn read_until_closed(mut socket: TcpStream) -> String {
    let mut answer = Vec::new();
    // A connection that is closed unread ends with a reset.
    let _ = wait::within_timeout("the node closes", socket.read_to_end(&mut answer)).await;
    String::from_utf8(answer).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_body_is_not_read_after_a_refusal_due_to_load() {
    let limited = token("limited", "read", "*", "queries_per_s = 1\nburst = 1");
    let tenant = "[[tenants]]\nname = \"a\"\nqueries_per_s = 1\nburst = 1\n".into();
    let of_tenant = token("a", "read", "a", "");
    let tokens = [tenant, token("root", ALL, "*", ""), limited, of_tenant].concat();
    let node = Guarded::with(&tokens, |config| config.access.body_timeout = LONG_DEADLINE).await;
    let connect = async || TcpStream::connect(node.server.address()).await.unwrap();

    // Two small queries use up a rate limit. The node must not wait for the large body after them.
    let flood = |token| {
        let body = r#"{"prompt": {"model": "m", "token_ids": [1]}}"#;
        let small = http1_head(token, "60S", body.len()) + body;
        small.repeat(2) + &http1_head(token, "0n", 1 << 20)
    };
    let expired = http1_head("root", "0n", 1 << 20);
    for (calls, cause) in [
        (flood("limited"), "queries_per_s"),
        (flood("a"), "queries_per_s"),
        (expired, "deadline"),
    ] {
        // A stall can refill the limit, and the deadline then refuses the large query.
        wait::until(format!("the last refusal names {cause}"), async || {
            let mut socket = connect().await;
            socket.write_all(calls.as_bytes()).await.unwrap();
            let answers = read_until_closed(socket).await;
            let last = answers.rsplit("HTTP/1.1").next().unwrap().to_owned();
            wait::satisfies(last, |last| last.contains(cause))
        })
        .await;
    }

    // A small body is drained, so its connection serves the next call.
    let mut socket = connect().await;
    let refused = http1_head("root", "0n", 30_000) + &" ".repeat(30_000);
    let calls = [refused.as_bytes(), LAST_CALL].concat();
    socket.write_all(&calls).await.unwrap();
    let answers = read_until_closed(socket).await;
    assert!(answers.starts_with("HTTP/1.1 408"), "{answers}");
    assert!(answers.contains("HTTP/1.1 200"), "{answers}");
}

/// The node runs on the test's only thread, so it accepts each group of connections at once.
#[tokio::test]
async fn new_connections_are_refused_unread_only_after_a_query_has_waited_in_vain() {
    let node = node_with_one_core().await;
    let body = r#"{"prompt": {"model": "m", "token_ids": [1]}}"#;
    let send = |timeout, body_bytes| {
        let mut socket = std::net::TcpStream::connect(node.server.address()).unwrap();
        let query = http1_head("root", timeout, body_bytes) + body;
        socket.write_all(query.as_bytes()).unwrap();
        kvindex_net::registered(socket).unwrap()
    };
    let burst = async || {
        let sockets: Vec<_> = (0..30).map(|_| send("60S", body.len())).collect();
        let responses = sockets.into_iter().map(async |mut socket| {
            let mut response = [0; 1000];
            let length = socket.read(&mut response).await.unwrap();
            String::from_utf8_lossy(&response[..length]).into_owned()
        });
        let mut refusals = join_all(responses).await;
        refusals.retain(|response| !response.starts_with("HTTP/1.1 200"));
        refusals
    };
    assert_eq!(burst().await, Vec::<String>::new());

    // Each of these uploads never ends, and holds a turn for 10 ms. So the last ones wait in vain.
    let refusals = wait::until("patient callers are refused too", async || {
        let _uploads: Vec<_> = (0..100).map(|_| send("100m", 1000)).collect();
        tokio::time::sleep(Duration::from_millis(200)).await;
        wait::satisfies(burst().await, |refusals| !refusals.is_empty())
    })
    .await;
    for refusal in refusals {
        assert!(refusal.starts_with("HTTP/1.1 429"), "{refusal}");
        assert!(refusal.contains("this node is overloaded"), "{refusal}");
    }
    wait::until("the overload ends", async || burst().await.is_empty()).await;
}

/// The node runs on the test's only thread, so it accepts nothing while that thread sleeps.
#[tokio::test]
async fn connections_that_queued_during_a_stall_are_served() {
    const CONNECTIONS: usize = 100;
    let node = node_with_one_core().await;
    let send = |_| {
        let mut socket = std::net::TcpStream::connect(node.server.address()).unwrap();
        socket.write_all(LAST_CALL).unwrap();
        socket.set_nonblocking(true).unwrap();
        TcpStream::from_std(socket).unwrap()
    };
    let sockets: Vec<_> = (0..CONNECTIONS).map(send).collect();
    std::thread::sleep(Duration::from_secs(2));

    let answers = join_all(sockets.into_iter().map(read_until_closed)).await;
    let served = answers.iter().filter(|text| text.contains("200 OK"));
    assert_eq!(served.count(), CONNECTIONS);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "sends 3,000 queries"]
async fn nightly_rejected_queries_keep_the_connection_open() {
    let node = node_with_one_core().await;
    let json = connect(&node).await;
    for _ in 0..30 {
        let refused = (0..100).map(|_| json.clone().send_request(json_question("0n")));
        for response in join_all(refused).await {
            assert_eq!(response.unwrap().status(), 408);
        }
    }
    assert_eq!(
        json.clone()
            .send_request(json_question("60S"))
            .await
            .unwrap()
            .status(),
        200
    );
}
