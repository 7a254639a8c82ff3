//! Listeners of a node: separate metrics port, limited connections, and IPv4 and IPv6 on one
//! socket.

use std::net::SocketAddr;

use kvindex_server::{App, Listeners};
use kvindex_testkit::http::{Request, Response};
use kvindex_testkit_node::{TestNode, config};

async fn get(address: SocketAddr, path: &str) -> Response {
    Request::get(format!("http://{address}{path}")).send().await
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_and_probes_have_a_separate_listener() {
    let server = TestNode::with(config(|config| {
        config.net.metrics_listen = Some("127.0.0.1:0".parse().unwrap());
    }))
    .await;
    let public = server.running.local_addr();
    let metrics = server.running.metrics_addr().unwrap();
    assert_ne!(public.port(), metrics.port());
    let table = [
        (
            metrics,
            "/metrics",
            200,
            "kvindex_connections{listener=\"metrics\"} 1",
        ),
        (metrics, "/healthz", 200, "ok"),
        (metrics, "/readyz", 200, "ready"),
        (metrics, "/v1/workers", 404, ""),
        (public, "/metrics", 404, ""),
        (public, "/healthz", 200, "ok"),
        (public, "/readyz", 200, "ready"),
        (public, "/v1/workers", 200, "workers"),
    ];
    for (address, path, status, holds) in table {
        let response = get(address, path).await;
        assert_eq!(response.status, status, "{path}: {response:?}");
        assert!(response.text().contains(holds), "{path}: {response:?}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_listener_answers_when_public_connections_are_exhausted() {
    let server = TestNode::with(config(|config| {
        config.net.max_connections = 3;
        config.net.metrics_listen = Some("127.0.0.1:0".parse().unwrap());
    }))
    .await;
    let mut kept = Vec::new();
    for _ in 0..3 {
        let watch = server.request("GET", "/v1/watch").open().await.unwrap();
        assert_eq!(watch.status(), 200);
        kept.push(watch);
    }
    server
        .wait_for_metric("kvindex_connections{listener=\"public\"}", 3)
        .await;
    server
        .request("GET", "/healthz")
        .try_send()
        .await
        .unwrap_err();
    let metrics = server.running.metrics_addr().unwrap();
    assert_eq!(get(metrics, "/readyz").await.status, 200);
    server
        .wait_for_metric("kvindex_connections_refused_total{listener=\"public\"}", 1)
        .await;
    drop(kept);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wildcard_listener_answers_over_ipv4_and_ipv6() {
    let mut config = config(|_| ());
    config.listen = "[::]:0".parse().unwrap();
    let listeners = Listeners::bind(&config).unwrap();
    let running = App::start(config, listeners).await.unwrap();
    let port = running.local_addr().port();
    assert_eq!(
        get(([127, 0, 0, 1], port).into(), "/healthz").await.status,
        200
    );
    match std::net::TcpListener::bind("[::1]:0") {
        Ok(_) => {
            assert_eq!(
                get(([0, 0, 0, 0, 0, 0, 0, 1], port).into(), "/healthz")
                    .await
                    .status,
                200
            );
        }
        Err(error) => eprintln!("SKIPPED: no IPv6 on loopback: {error}"),
    }
    running.shutdown().await.unwrap();
}

#[tokio::test]
async fn address_in_use_error_names_the_setting() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut config = config(|_| ());
    config.net.metrics_listen = Some(taken.local_addr().unwrap());
    let error = TestNode::try_with(config).await.unwrap_err().to_string();
    assert!(
        error.contains("metrics_listen") && error.contains("another kvindex"),
        "{error}"
    );
}
