//! Where calls may come from without an access file: from this machine only, unless a setting
//! opens more, and never from a web page.

use kvindex_server::config::Config;
use kvindex_testkit_node::TestNode;
use std::io::{Read, Write};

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

const READS: [Call; 18] = [
    Call::new("POST", "/v1/match"),
    Call::new("POST", "/v1/match_batch"),
    Call::new("POST", "/v1/explain"),
    Call::new("POST", "/v1/tokenize"),
    Call::new("POST", "/v1/schedule"),
    Call::new("POST", "/v1/poll_decisions"),
    Call::new("POST", "/v1/report"),
    Call::new("GET", "/v1/workers"),
    Call::new("HEAD", "/v1/workers"),
    Call::new("GET", "/v1/hits"),
    Call::new("GET", "/v1/schedule"),
    Call::new("GET", "/v1/traffic"),
    Call::new("GET", "/v1/cluster"),
    Call::new("GET", "/openapi.json"),
    Call::new("GET", "/unknown"),
    Call::new("POST", "/query"),
    Call::new("POST", "/query_by_hash"),
    Call::new("GET", "/workers"),
];

/// An accepted watch would never end, so it has an unknown parameter.
const WITH_HASHES: [Call; 2] = [
    Call::new("GET", "/v1/watch?unknown"),
    Call::new("GET", "/v1/hot"),
];

const HEALTH: [Call; 4] = [
    Call::new("GET", "/healthz"),
    Call::new("GET", "/readyz"),
    Call::new("GET", "/health"),
    Call::new("GET", "/metrics"),
];

const PAGE: Call = Call::new("GET", "/ui");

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

/// Asserts that a remote client is refused with these remedies, and that a local one is not.
async fn assert_local_only(server: &TestNode, calls: &[Call], remedies: &[&str]) {
    for &call in calls {
        let error = denial(server, call, &REMOTE).await;
        let error = error.unwrap_or_else(|| panic!("{call:?} is allowed"));
        let has_remedies = remedies.iter().all(|remedy| error.contains(remedy));
        assert!(has_remedies || call.method == "HEAD", "{call:?}: {error}");
        assert_eq!(denial(server, call, &REMOTE[..1]).await, None, "{call:?}");
    }
}

async fn assert_open(server: &TestNode, calls: &[Call]) {
    for &call in calls {
        assert_eq!(denial(server, call, &REMOTE).await, None, "{call:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn remote_clients_get_only_probes_and_metrics_by_default() {
    let server = server("").await;
    assert_open(&server, &HEALTH).await;
    let queries = [&READS[..], &WITH_HASHES, &[PAGE]].concat();
    assert_local_only(&server, &queries, &["access.file", "access.remote_queries"]).await;
    assert_local_only(&server, &CHANGES, &["access.file", "access.remote_changes"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn open_queries_give_no_block_hashes_and_allow_no_changes() {
    let server = server("access.remote_queries = true").await;
    assert_open(&server, &[&READS[..], &HEALTH, &[PAGE]].concat()).await;
    assert_local_only(&server, &WITH_HASHES, &["block hashes", "access.file"]).await;
    assert_local_only(&server, &CHANGES, &["access.remote_changes"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn remote_changes_open_every_call() {
    let server = server("access.remote_changes = true").await;
    assert_open(&server, &[&CHANGES[..], &READS, &WITH_HASHES].concat()).await;
}

/// Returns the response to a request in HTTP/1.0, as nginx sends it.
async fn http_1_0_response(server: &TestNode, call: Call) -> String {
    let address = server.address();
    let Call { method, path } = call;
    let request = format!("{method} {path} HTTP/1.0\r\nhost: {address}\r\n\r\n");
    let exchange = move || {
        let mut stream = std::net::TcpStream::connect(address).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    };
    tokio::task::spawn_blocking(exchange).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn http_1_0_counts_as_another_machine() {
    let server = server("").await;
    for call in [&CHANGES[..], &READS, &WITH_HASHES, &[PAGE]].concat() {
        let response = http_1_0_response(&server, call).await;
        assert!(response.starts_with("HTTP/1.0 403"), "{call:?}: {response}");
    }
    for call in HEALTH {
        let response = http_1_0_response(&server, call).await;
        assert!(response.starts_with("HTTP/1.0 200"), "{call:?}: {response}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_calls_of_remote_clients_have_the_same_rules() {
    const PERMISSION_DENIED: Option<&str> = Some("7");
    for (settings, refused) in [
        ("", &["Match", "ListWorkers", "HotPrefixes", "Watch"][..]),
        ("access.remote_queries = true", &["HotPrefixes", "Watch"]),
    ] {
        let server = server(settings).await;
        for method in ["Match", "ListWorkers", "HotPrefixes", "Watch"] {
            let path = format!("/kvindex.v1.QueryService/{method}");
            let (name, value) = REMOTE[1];
            let request = server.request("POST", &path).header(name, value);
            let response = request.send().await;
            let is_refused = response.optional_header("grpc-status") == PERMISSION_DENIED;
            assert_eq!(
                is_refused,
                refused.contains(&method),
                "{settings}: {method}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_open_nothing_but_metrics_beside_an_access_file() {
    let folder = kvindex_testkit::temp_dir();
    let file = folder.path().join("access.toml");
    let digest = kvindex_server::token_sha256("secret");
    let entry =
        format!("[[tokens]]\nname = 'a'\nsha256 = '{digest}'\nrights = ['read']\ntenants = ['*']");
    std::fs::write(&file, entry).unwrap();
    for (open_metrics, metrics_status) in [(false, 401), (true, 200)] {
        let server = server(&format!(
            "access.file = {file:?}\naccess.remote_changes = true\naccess.open_metrics = {open_metrics}"
        ))
        .await;
        let status = async |call: Call| server.request(call.method, call.path).send().await.status;
        assert_eq!(status(HEALTH[3]).await, metrics_status);
        for call in [&CHANGES[..], &READS, &WITH_HASHES].concat() {
            assert_eq!(status(call).await, 401, "{call:?}");
        }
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
    for call in CHANGES.into_iter().chain(READS).chain([HEALTH[3]]) {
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
        denial(&server, PAGE, foreign[3]).await,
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
