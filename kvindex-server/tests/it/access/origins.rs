//! Where calls may come from without an access file: changes from this machine only, and nothing
//! from a web page.

use kvindex_server::config::Config;
use kvindex_testkit_node::TestNode;

#[derive(Debug, Clone, Copy)]
struct Call {
    method: &'static str,
    path: &'static str,
}

impl Call {
    const fn new(method: &'static str, path: &'static str) -> Self {
        Self { method, path }
    }
}

const CHANGES: [Call; 10] = [
    Call::new("POST", "/v1/workers"),
    Call::new("DELETE", "/v1/workers/w"),
    Call::new("POST", "/v1/clear"),
    Call::new("POST", "/v1/drain"),
    Call::new("POST", "/v1/publish"),
    Call::new("POST", "/v1/cluster/remove_node"),
    Call::new("POST", "/v1/cluster/set_voter"),
    Call::new("POST", "/v1/cluster/transfer_leadership"),
    Call::new("POST", "/register"),
    Call::new("POST", "/unregister"),
];

const READS: [Call; 7] = [
    Call::new("POST", "/v1/match"),
    Call::new("POST", "/v1/schedule"),
    Call::new("POST", "/v1/poll_decisions"),
    Call::new("POST", "/v1/report"),
    Call::new("GET", "/v1/workers"),
    Call::new("GET", "/v1/cluster"),
    Call::new("GET", "/metrics"),
];

/// Tests listen on loopback only, so a remote client is one behind a local proxy.
const REMOTE: [(&str, &str); 2] = [("host", "localhost"), ("x-forwarded-for", "192.0.2.1")];

async fn server(settings: &str) -> TestNode {
    TestNode::with(Config::from_toml(&format!("compat.dialects = 'dynamo'\n{settings}")).unwrap())
        .await
}

/// Returns the error if the call is denied.
async fn denial(server: &TestNode, call: Call, headers: &[(&str, &str)]) -> Option<String> {
    let mut request = server.request(call.method, call.path);
    for (name, value) in headers {
        request = request.header(name, value);
    }
    let response = request.send().await;
    (response.status == 403).then(|| response.text())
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
        denial(&server, Call::new("GET", "/ui"), foreign[3]).await,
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
