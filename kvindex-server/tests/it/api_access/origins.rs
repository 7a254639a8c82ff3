//! Where calls may come from without an access file: changes from this machine only, and nothing from a web page.

use axum::body::Body;
use hyper::Request;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use kvindex_server::config::Config;
use kvindex_testkit_node::TestNode;
use tokio::net::TcpStream;

const CHANGES: [(&str, &str); 10] = [
    ("POST", "/v1/workers"),
    ("DELETE", "/v1/workers/w"),
    ("POST", "/v1/clear"),
    ("POST", "/v1/drain"),
    ("POST", "/v1/publish"),
    ("POST", "/v1/cluster/remove_node"),
    ("POST", "/v1/cluster/set_voter"),
    ("POST", "/v1/cluster/hand_over"),
    ("POST", "/register"),
    ("POST", "/unregister"),
];

const READS: [(&str, &str); 7] = [
    ("POST", "/v1/match"),
    ("POST", "/v1/schedule"),
    ("POST", "/v1/report_progress"),
    ("POST", "/v1/report_route"),
    ("GET", "/v1/workers"),
    ("GET", "/v1/cluster"),
    ("GET", "/metrics"),
];

/// Tests listen on loopback only, so a remote client is one behind a local proxy.
const REMOTE: [(&str, &str); 2] = [("host", "localhost"), ("x-forwarded-for", "192.0.2.1")];

async fn server(settings: &str) -> TestNode {
    TestNode::with(Config::from_toml(&format!("compat.dialects = 'dynamo'\n{settings}")).unwrap())
        .await
}

/// Returns the error if the call is denied.
async fn denial(
    server: &TestNode,
    (method, path): (&str, &str),
    headers: &[(&str, &str)],
) -> Option<String> {
    let socket = TcpStream::connect(server.running.local_addr())
        .await
        .unwrap();
    let (mut sender, connection) = http1::handshake(TokioIo::new(socket)).await.unwrap();
    tokio::spawn(connection);
    let request = Request::builder().method(method).uri(path);
    let request = headers.iter().fold(request, |request, (name, value)| {
        request.header(*name, *value)
    });
    let (head, body) = sender
        .send_request(request.body(Body::empty()).unwrap())
        .await
        .unwrap()
        .into_parts();
    let body = axum::body::to_bytes(Body::new(body), usize::MAX)
        .await
        .unwrap();
    (head.status == 403).then(|| String::from_utf8_lossy(&body).into_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn remote_clients_may_read_but_not_change() {
    let server = server("").await;
    for call in CHANGES {
        let error = denial(&server, call, &REMOTE).await.unwrap_or_default();
        assert!(error.contains("access.remote_changes"), "{call:?}: {error}");
        assert_eq!(denial(&server, call, &REMOTE[..1]).await, None, "{call:?}");
    }
    for call in READS {
        assert_eq!(denial(&server, call, &REMOTE).await, None, "{call:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn setting_allows_remote_changes() {
    let server = server("access.remote_changes = true").await;
    for call in CHANGES {
        assert_eq!(denial(&server, call, &REMOTE).await, None, "{call:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn web_pages_of_other_origins_are_refused() {
    let server = server("").await;
    let host = ("host", "127.0.0.1:9590");
    let foreign: [&[(&str, &str)]; 8] = [
        &[host, ("origin", "https://evil.example")],
        &[host, ("origin", "null")],
        &[host, ("origin", "http://127.0.0.1:8080")],
        &[host, ("sec-fetch-site", "cross-site")],
        &[host, ("sec-fetch-site", "same-site")],
        // DNS rebinding: the page's own name now resolves to the node.
        &[
            ("host", "evil.example:9590"),
            ("origin", "http://evil.example:9590"),
        ],
        &[("host", "evil.example:9590")],
        &[("host", "evil.local"), ("origin", "http://evil.local")],
    ];
    let own: [&[(&str, &str)]; 4] = [
        &[host, ("origin", "http://127.0.0.1:9590")],
        &[
            ("host", "localhost:1"),
            ("origin", "http://localhost:1"),
            ("sec-fetch-site", "same-origin"),
        ],
        &[("host", "[::1]:9590"), ("sec-fetch-site", "none")],
        // A proxy has replaced the host.
        &[
            host,
            ("origin", "https://kvindex.example"),
            ("sec-fetch-site", "same-origin"),
        ],
    ];
    for call in CHANGES.into_iter().chain(READS) {
        for headers in foreign {
            assert!(
                denial(&server, call, headers).await.is_some(),
                "{call:?} {headers:?}"
            );
        }
        for headers in own {
            assert_eq!(
                denial(&server, call, headers).await,
                None,
                "{call:?} {headers:?}"
            );
        }
    }
    assert_eq!(
        denial(&server, ("GET", "/ui"), foreign[3]).await,
        None,
        "a link to the status page"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn listed_host_names_are_accepted() {
    let server = server("access.hosts = \"kvindex.example\"").await;
    let page = [
        ("host", "KVINDEX.example:9590"),
        ("origin", "http://kvindex.example:9590"),
    ];
    assert_eq!(denial(&server, READS[0], &page).await, None);
    let error = denial(&server, READS[0], &[("host", "other.example")])
        .await
        .unwrap();
    assert!(
        error.contains("other.example") && error.contains("access.hosts"),
        "{error}"
    );
}
