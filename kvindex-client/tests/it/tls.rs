//! The client and a node over TLS: accepted and rejected certificates, and a certificate that
//! changes while a stream is open.

use kvindex_client::{Answer, CallError, Client, ClientConfig, ConnectError, PromptTokens, v1};
use kvindex_net::{ClientAuth, TlsFile, TlsFiles};
use kvindex_server::config::PublicTlsConfig;
use kvindex_testkit::wait;
use kvindex_testkit_node::TestNode;
use kvindex_testkit_node::messages::tokens;

use crate::node::{DRAIN, patient, store};

use kvindex_testkit::certificates::{Authority, Files as Folder, Signed};

/// Starts a node with the certificate in `folder`. With a `client_ca` of that folder, clients need
/// a certificate too.
async fn tls_node(folder: &Folder, client_ca: Option<&str>) -> TestNode {
    let files = TlsFiles {
        cert: TlsFile::new("tls.cert", folder.path("cert.pem")),
        key: TlsFile::new("tls.key", folder.path("key.pem")),
        ca: client_ca.map(|file| TlsFile::new("tls.client_ca", folder.path(file))),
    };
    TestNode::with(kvindex_testkit_node::config(|config| {
        config.drain = DRAIN;
        config.tls.public = Some(PublicTlsConfig {
            files,
            client_auth: ClientAuth::Require,
        });
    }))
    .await
}

fn config(scheme: &str, node: &TestNode) -> ClientConfig {
    patient(ClientConfig::new(format!("{scheme}://{}", node.address())))
}

/// Returns the error of a call; empty if it succeeds.
async fn call_error(config: ClientConfig) -> String {
    let client = Client::connect(config).unwrap();
    client
        .list_workers(v1::ListWorkersRequest::default())
        .await
        .map_or_else(|error| error.to_string(), |_| String::new())
}

fn with_certificate(config: ClientConfig, signed: &Signed) -> ClientConfig {
    config.with_client_certificate(signed.cert.as_str(), signed.key.as_str())
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_need_the_right_ca_name_and_scheme() {
    let ca = Authority::new("ca");
    let other = Authority::new("other");
    let folder = Folder::with_certificate(&ca.sign(&["127.0.0.1", "index.test"]), &ca);
    let node = tls_node(&folder, None).await;
    let https = config("https", &node);
    let client = Client::connect(https.clone().with_ca(ca.pem.as_str())).unwrap();
    store(&client, "w-0", 3).await;
    let prompt = PromptTokens::new("llama", &tokens(48));
    assert!(
        matches!(client.match_prompt(&prompt).await, Answer::Known(answer) if answer.workers.len() == 1)
    );
    let trusting = https.clone().with_ca(ca.pem.as_str());
    assert_eq!(
        call_error(trusting.clone().with_server_name("index.test")).await,
        ""
    );
    let wrong_name = call_error(trusting.with_server_name("elsewhere.test")).await;
    assert!(
        wrong_name.contains("for another name") && wrong_name.contains("index.test"),
        "{wrong_name}"
    );
    let wrong_ca = call_error(https.with_ca(other.pem.as_str())).await;
    assert!(wrong_ca.contains("not signed by this CA"), "{wrong_ca}");
    let plain = call_error(config("http", &node)).await;
    assert!(plain.contains("use https://"), "{plain}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_client_certificates_of_the_ca_are_accepted() {
    let ca = Authority::new("ca");
    let other = Authority::new("other");
    let folder = Folder::with_certificate(&ca.sign(&["127.0.0.1"]), &ca);
    let node = tls_node(&folder, Some("ca.pem")).await;
    let https = config("https", &node).with_ca(ca.pem.as_str());
    assert_eq!(
        call_error(with_certificate(https.clone(), &ca.sign(&["router"]))).await,
        ""
    );
    let none = call_error(https.clone()).await;
    assert!(none.contains("client certificate"), "{none}");
    let foreign = call_error(with_certificate(https.clone(), &other.sign(&["router"]))).await;
    assert!(foreign.contains("client certificate"), "{foreign}");
    let old = call_error(with_certificate(https, &ca.sign_until(&["router"], 2021))).await;
    assert!(old.contains("client certificate"), "{old}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn https_to_a_node_without_tls_suggests_http() {
    let ca = Authority::new("ca");
    let node = TestNode::start().await;
    let text = call_error(config("https", &node).with_ca(ca.pem.as_str())).await;
    assert!(
        text.contains("does not speak TLS there: use http://"),
        "{text}"
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn open_stream_survives_a_certificate_change() {
    let ca = Authority::new("ca");
    let next = Authority::new("next");
    let folder = Folder::with_certificate(&ca.sign(&["127.0.0.1"]), &ca);
    let node = tls_node(&folder, None).await;
    let client = Client::connect(config("https", &node).with_ca(ca.pem.as_str())).unwrap();
    store(&client, "w-0", 3).await;
    let mut watcher = client.watch(v1::WatchRequest::default()).await.unwrap();
    let prompt = PromptTokens::new("llama", &tokens(48));
    let ask = async || client.match_prompt(&prompt).await;
    assert!(matches!(ask().await, Answer::Known(_)));
    folder.put(&next.sign(&["127.0.0.1"]));
    wait::until("the new certificate is used", async || {
        assert!(
            matches!(ask().await, Answer::Known(_)),
            "queries still work"
        );
        wait::equal(
            call_error(config("https", &node).with_ca(next.pem.as_str())).await,
            "",
        )
    })
    .await;
    assert!(client.unregister("w-0").await.unwrap());
    // The stream still uses the old connection. Changes from before the removal may come first.
    while watcher.next().await.unwrap().unwrap().kind() != v1::ChangeKind::Unregistered {}
    assert!(
        call_error(config("https", &node).with_ca(ca.pem.as_str()))
            .await
            .contains("not signed by this CA")
    );
    node.stop().await;
}

#[tokio::test]
async fn invalid_tls_options_are_rejected_by_connect() {
    let ca = Authority::new("ca");
    let refused = |config: ClientConfig, part: &str| {
        let error = Client::connect(config).unwrap_err();
        assert!(error.to_string().contains(part), "{part:?} in {error}");
        error
    };
    refused(ClientConfig::new("https://127.0.0.1:1"), "needs the CA");
    refused(
        ClientConfig::new("http://127.0.0.1:1").with_ca(ca.pem.as_str()),
        "with https:// only",
    );
    let keyless = ClientConfig::new("https://127.0.0.1:1").with_ca(ca.pem.as_str());
    let error = refused(
        keyless.with_client_certificate(ca.pem.as_str(), "no key"),
        "certificates:",
    );
    assert!(matches!(error, ConnectError::Certificates { .. }));
    // `Debug` output must not contain the key.
    let signed = ca.sign(&["router"]);
    let printed = format!(
        "{:?}",
        with_certificate(ClientConfig::new("https://x:1"), &signed)
    );
    assert!(
        !printed.contains("PRIVATE") && !printed.contains(signed.key.lines().nth(1).unwrap()),
        "{printed}"
    );
    // Routing calls fail open.
    let client =
        Client::connect(ClientConfig::new("https://[::1]:1").with_ca(ca.pem.as_str())).unwrap();
    let answer = client.match_prompt(&PromptTokens::new("llama", &[1])).await;
    let unknown = matches!(
        &answer,
        Answer::Unknown(CallError::Unreachable { .. } | CallError::TimedOut { .. })
    );
    assert!(unknown, "{answer:?}");
}
