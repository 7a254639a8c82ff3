//! The router as a process: its index, its certificate, and its shutdown on SIGTERM.

use kvindex_demo::engine::EngineOptions;
use kvindex_demo::testbed::{EngineSpec, Testbed};
use kvindex_net::{HttpClient, HttpClientOptions, ServerTrust, TlsFile, read_body};
use std::process::ExitStatus;
use std::time::Duration;

use kvindex_testkit::certificates::{Authority, Files};
use kvindex_testkit::http::Request;
use kvindex_testkit::{ReservedPort, wait};
use kvindex_testkit_node::{ServerProcess, Signal};

use crate::node::{KVINDEX, kvindex};

const ONE_AND_TWO: [EngineSpec; 2] = [EngineSpec::new("one"), EngineSpec::new("two")];

const END_OF_STREAM: &str = "data: [DONE]\n\n";

/// Starts `kvindex router`, and waits until it knows the engines.
async fn start_router(stage: &Testbed, index: &str, drain: &str) -> ServerProcess {
    let mut command = kvindex(&["router", "--listen", "127.0.0.1:0"]);
    let router = KVINDEX.start_server(command.args(["--server", index, "--drain", drain]));
    wait::until("the router serves", async || {
        let response = chat(&router, stage, 1).try_send().await;
        wait::equal(response.map(|response| response.status), Ok(200))
    })
    .await;
    router
}

fn chat(router: &ServerProcess, stage: &Testbed, tokens: u64) -> Request {
    let mut chat = stage.streamed_chat("Hans");
    chat["max_tokens"] = tokens.into();
    Request::post(format!("{}/v1/chat/completions", router.url)).json(&chat)
}

/// Sends SIGTERM during a response. Returns its body, or `None` if it was cut, and the exit status.
async fn terminate_during(
    router: ServerProcess,
    stage: &Testbed,
    tokens: u64,
) -> (Option<String>, ExitStatus) {
    // Returns when the headers have arrived, so the response is open at the signal.
    let response = chat(&router, stage, tokens).open().await.unwrap();
    assert_eq!(response.status(), 200);
    router.process.signal(Signal::TERM);
    let response = wait::within_timeout("the response ends", read_body(response, usize::MAX)).await;
    let body = response
        .ok()
        .map(|response| String::from_utf8_lossy(response.body()).into_owned());
    (
        body,
        tokio::task::block_in_place(|| router.process.wait_for_exit()),
    )
}

async fn stage() -> Testbed {
    let options = EngineOptions {
        step: Duration::from_millis(100),
        ..EngineOptions::default()
    };
    Testbed::start(&ONE_AND_TWO[..1], options).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn any_node_of_a_list_is_enough() {
    let stage = stage().await;
    let dead = ReservedPort::new().unwrap();
    let index = format!("{},{}", dead.address(), stage.index_url().unwrap());
    start_router(&stage, &index, "1s").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn router_serves_tls_and_reloads_its_certificate() {
    let stage = stage().await;
    let first_ca = Authority::new("first");
    let files = Files::with_certificate(&first_ca.sign(&["127.0.0.1"]), &first_ca);
    let mut command = kvindex(&["router", "--listen", "127.0.0.1:0"]);
    command.args(["--server", &stage.index_url().unwrap()]);
    command.args(["--tls-cert", &files.text("cert.pem")]);
    command.args(["--tls-key", &files.text("key.pem")]);
    let router = KVINDEX.start_server(&mut command);
    assert!(router.url.starts_with("https://"), "{}", router.url);
    let url = format!("{}/healthz", router.url);
    let wait_for_certificate_of = async |ca: &Authority| {
        files.write("ca.pem", &ca.pem);
        let file = TlsFile::new("ca", files.path("ca.pem"));
        let client = HttpClient::new(HttpClientOptions {
            trust: ServerTrust::from_file(file, None).unwrap(),
            ..HttpClientOptions::default()
        });
        wait::until("the router has the certificate", async || {
            let response = client.get(&url, 4096, wait::TIMEOUT).await;
            wait::equal(response.map(|response| response.status().as_u16()), Ok(200))
        })
        .await;
    };
    wait_for_certificate_of(&first_ca).await;
    let second_ca = Authority::new("second");
    files.put(&second_ca.sign(&["127.0.0.1"]));
    wait_for_certificate_of(&second_ca).await;
}

#[test]
fn unusable_certificate_file_is_named_at_start() {
    let files = Files::new();
    files.write("empty.pem", "");
    for front in [&["router"][..], &["picker", "serve"]] {
        for path in [files.text("empty.pem"), files.text("missing.pem")] {
            let serving = ["--tls-cert", &path, "--tls-key", &path];
            let verifying = ["--engine-ca", &path];
            for flags in [&serving[..], &verifying[..]] {
                let finished = KVINDEX.run(&[front, flags].concat());
                let named = format!("{} {path}: ", flags[0]);
                assert_eq!(finished.code, 2, "{finished:?}");
                assert!(finished.err.contains(&named), "{finished:?}");
            }
        }
    }
}

#[test]
fn server_name_of_engines_needs_a_ca() {
    let finished = KVINDEX.run(&["router", "--engine-server-name", "engine.example"]);
    assert_eq!(finished.code, 2, "{finished:?}");
    assert!(finished.err.contains("--engine-ca"), "{finished:?}");
}

/// Regression test: SIGTERM, which Kubernetes sends to stop a pod, cut every response.
#[tokio::test(flavor = "multi_thread")]
async fn open_responses_finish_after_sigterm() {
    let stage = stage().await;
    let router = start_router(&stage, &stage.index_url().unwrap(), "60s").await;
    let (body, status) = terminate_during(router, &stage, 30).await;
    let body = body.unwrap();
    let events = body.strip_suffix(END_OF_STREAM).expect(&body);
    assert_eq!(
        events.split_terminator("\n\n").count(),
        31,
        "30 words and the usage"
    );
    assert!(status.success(), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn long_responses_are_cut_after_the_drain_time() {
    let stage = stage().await;
    let router = start_router(&stage, &stage.index_url().unwrap(), "1s").await;
    // About seven minutes, which is longer than any wait.
    let (body, status) = terminate_during(router, &stage, 4096).await;
    assert!(
        body.is_none_or(|body| !body.ends_with(END_OF_STREAM)),
        "the response must be incomplete"
    );
    assert!(status.success(), "{status}");
}
