//! The router as a process: its index, and its shutdown on SIGTERM.

use kvindex_demo::engine::EngineOptions;
use kvindex_demo::testbed::{EngineSpec, Testbed};
use kvindex_net::read_body;
use std::process::ExitStatus;
use std::time::Duration;

use kvindex_testkit::http::Request;
use kvindex_testkit::{ReservedPort, wait};
use kvindex_testkit_node::ServerProcess;

use crate::node::{KVINDEX, kvindex};

const ONE_AND_TWO: [EngineSpec; 2] = [EngineSpec::new("one"), EngineSpec::new("two")];

const END_OF_STREAM: &str = "data: [DONE]\n\n";

/// Starts `kvindex router serve`, and waits until it knows the engines.
async fn start_router(stage: &Testbed, index: &str, drain: &str) -> ServerProcess {
    let mut command = kvindex(&["router", "serve", "--listen", "127.0.0.1:0"]);
    let router = KVINDEX.start_server(command.args(["--index", index, "--drain", drain]));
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
    router.process.signal("-TERM");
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
