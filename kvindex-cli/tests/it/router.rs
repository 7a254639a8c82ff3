//! The router as a process: its index, and its shutdown on SIGTERM.

use kvindex_demo::engine::EngineOptions;
use kvindex_demo::testbed::{EngineSpec, Reply, Testbed, post};
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

const ONE_AND_TWO: [EngineSpec; 2] = [EngineSpec::new("one"), EngineSpec::new("two")];

/// Time limit for anything on a busy machine.
const SOON: Duration = Duration::from_secs(60);

/// A `kvindex router serve` process; killed when dropped.
struct Program {
    child: Child,
    url: String,
}

impl Program {
    fn start(stage: &Testbed, drain: &str) -> Self {
        Self::with_index(&stage.index_url().unwrap(), drain)
    }

    fn with_index(index: &str, drain: &str) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kvindex"));
        command.args([
            "router",
            "serve",
            "--listen",
            "127.0.0.1:0",
            "--index",
            index,
            "--drain",
            drain,
        ]);
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap())
            .read_line(&mut line)
            .unwrap();
        let url = line.split_whitespace().nth(1).unwrap().to_owned();
        Self { child, url }
    }

    fn request(&self, stage: &Testbed, tokens: u64) -> (String, serde_json::Value) {
        let mut chat = stage.streamed_chat("Hans");
        chat["max_tokens"] = tokens.into();
        (format!("{}/v1/chat/completions", self.url), chat)
    }

    /// Waits until the router knows the engines.
    async fn is_up(&self, stage: &Testbed) {
        let began = Instant::now();
        let (url, chat) = self.request(stage, 1);
        while !post(&url, &[], &chat)
            .await
            .is_ok_and(|reply| reply.status == 200)
        {
            assert!(began.elapsed() < SOON, "the router does not serve");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Sends SIGTERM during a response. Returns the response and the exit status.
    async fn terminate_during(
        mut self,
        stage: &Testbed,
        tokens: u64,
    ) -> (anyhow::Result<Reply>, ExitStatus) {
        let (url, chat) = self.request(stage, tokens);
        let reply = tokio::task::block_in_place(|| -> anyhow::Result<Reply> {
            // Returns when the headers have arrived, so the response is open at the signal.
            let request = ureq::post(&url).header("content-type", "application/json");
            let mut response = request.send(chat.to_string()).unwrap();
            assert!(
                Command::new("kill")
                    .args(["-TERM", &self.child.id().to_string()])
                    .status()
                    .unwrap()
                    .success()
            );
            let chunks = vec![(Duration::ZERO, response.body_mut().read_to_string()?)];
            Ok(Reply {
                status: response.status().as_u16(),
                headers: response.headers().clone(),
                chunks,
            })
        });
        let began = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                return (reply, status);
            }
            assert!(began.elapsed() < SOON, "the router does not exit");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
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
    let dead = kvindex_testkit::ReservedPort::new().unwrap();
    let index = format!("{},{}", dead.address(), stage.index_url().unwrap());
    Program::with_index(&index, "1s").is_up(&stage).await;
}

/// Regression test: SIGTERM, which Kubernetes sends to stop a pod, cut every response.
#[tokio::test(flavor = "multi_thread")]
async fn open_responses_finish_after_sigterm() {
    let stage = stage().await;
    let program = Program::start(&stage, "60s");
    program.is_up(&stage).await;
    let (reply, status) = program.terminate_during(&stage, 30).await;
    assert_eq!(
        reply.unwrap().events().unwrap().len(),
        31,
        "30 words and the usage"
    );
    assert!(status.success(), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn long_responses_are_cut_after_the_drain_time() {
    let stage = stage().await;
    let program = Program::start(&stage, "1s");
    program.is_up(&stage).await;
    let began = Instant::now();
    // About seven minutes.
    let (reply, status) = program.terminate_during(&stage, 4096).await;
    assert!(
        reply.is_err() || reply.unwrap().events().is_err(),
        "the response must be incomplete"
    );
    assert!(status.success() && began.elapsed() < SOON, "{status}");
}
