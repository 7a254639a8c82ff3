//! More queries than the node can answer at once: queries wait if their deadline allows it and are
//! rejected otherwise. Other calls are not delayed.

use axum::body::Body;
use hyper::Request;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kvindex_proto::v1;
use kvindex_testkit::wait;
use serde_json::json;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::Code;

use super::rig::{ALL, Guarded, Way, query, token};

/// A deadline that no query reaches, even if hundreds wait before it on a busy machine.
const LONG_DEADLINE: Duration = Duration::from_secs(120);

/// Starts a node that answers one query at a time.
async fn node_with_one_slot() -> Guarded {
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
async fn overload_rejects_queries_but_not_health_checks_or_events() {
    let node = node_with_one_slot().await;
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
    wait::within_timeout("one query slot rejects some queries", others).await;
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
    let node = node_with_one_slot().await;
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
    let node = node_with_one_slot().await;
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

#[tokio::test(flavor = "multi_thread")]
#[ignore = "sends 3,000 queries"]
async fn nightly_rejected_queries_keep_the_connection_open() {
    let node = node_with_one_slot().await;
    let json = connect(&node).await;
    for _ in 0..30 {
        let refused = (0..100).map(|_| json.clone().send_request(json_question("0n")));
        for response in futures_util::future::join_all(refused).await {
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
