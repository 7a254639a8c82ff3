//! Tests when the server closes an HTTP/1 connection. The clock is paused.

use axum::Router as Routes;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::GatewayOptions;
use crate::budget::{Budget, CLIENT_TIMEOUT};
use crate::server::{Server, leased};

/// Envoy's default, the longest of common load balancers.
const BALANCER_IDLE_TIME: Duration = Duration::from_secs(3600);

const REQUESTS: [&str; 3] = [
    "GET / HTTP/1.1\r\nhost: a\r\n\r\n",
    "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\n{}",
    "POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n",
];

fn connect() -> DuplexStream {
    let budget = Budget::new(GatewayOptions::default().memory_budget_bytes);
    let (client, socket) = duplex(1024);
    let server = Server {
        routes: Routes::new().fallback(async |_body: String| "done"),
        tls: None,
        budget: Arc::clone(&budget),
    };
    let deadlines = server.clone();
    tokio::spawn(async move { deadlines.expire_leases().await });
    tokio::spawn(leased(budget.lease(0), async move {
        let stopping = watch::Sender::new(false);
        server
            .serve_http(Box::new(socket), stopping.subscribe())
            .await;
    }));
    client
}

async fn exchange(client: &mut DuplexStream, request: &str) {
    client.write_all(request.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    while !response.ends_with(b"done") {
        response.push(client.read_u8().await.unwrap());
    }
}

async fn is_closed_within(client: &mut DuplexStream, limit: Duration) -> bool {
    let mut rest = Vec::new();
    timeout(limit, client.read_to_end(&mut rest)).await.is_ok()
}

#[tokio::test(start_paused = true)]
async fn idle_connection_outlasts_load_balancers_but_ends() {
    let mut client = connect();
    for request in REQUESTS {
        exchange(&mut client, request).await;
        let longer = BALANCER_IDLE_TIME + Duration::from_secs(60);
        assert!(!is_closed_within(&mut client, longer).await, "{request}");
    }
    assert!(is_closed_within(&mut client, BALANCER_IDLE_TIME).await);
}

#[tokio::test(start_paused = true)]
async fn head_has_its_time_limit_from_its_first_byte() {
    for idle_time in [Duration::ZERO, 10 * CLIENT_TIMEOUT] {
        let mut client = connect();
        exchange(&mut client, REQUESTS[0]).await;
        sleep(idle_time).await;
        client.write_all(b"G").await.unwrap();
        assert!(!is_closed_within(&mut client, CLIENT_TIMEOUT / 2).await);
        // More bytes do not extend the limit.
        client.write_all(b"ET / HTTP/1.1\r\n").await.unwrap();
        assert!(is_closed_within(&mut client, CLIENT_TIMEOUT * 3 / 4).await);
    }
}

#[tokio::test(start_paused = true)]
async fn new_connection_must_begin_a_request() {
    assert!(is_closed_within(&mut connect(), 2 * CLIENT_TIMEOUT).await);
}
