//! A stream that cannot be completed ends with an error, and one that has not begun moves.

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use kvindex_client::v1;
use kvindex_testkit::engine::{Body, Request};
use kvindex_testkit::wait;
use serde_json::Value;
use std::convert::Infallible;
use std::future::ready;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::rig::{FRONTS, Front, PATH, Rig, gateway_options, prompt};
use super::worker::Worker;
use crate::{GatewayOptions, Rules};

const EVENTS: [(&str, &str); 1] = [("content-type", "text/event-stream")];
const TOKEN: &str = "data: {\"choices\":[{\"text\":\"a\",\"finish_reason\":null}]}\n\n";
const FINISH: &str = "data: {\"choices\":[{\"finish_reason\":\"stop\"}]}\n\n";

fn streamed(text: &str) -> Value {
    let mut request = prompt(text);
    request["stream"] = true.into();
    request
}

/// Sends a request to the router, and returns the connection with its response.
async fn open(rig: &Rig, path: &str, request: &Value) -> TcpStream {
    let body = request.to_string();
    let length = body.len();
    let head = format!("POST {path} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n");
    let message = format!("{head}content-length: {length}\r\n\r\n{body}");
    let mut socket = TcpStream::connect(rig.address).await.unwrap();
    socket.write_all(message.as_bytes()).await.unwrap();
    socket
}

async fn read_all(mut socket: TcpStream) -> String {
    let mut response = String::new();
    let reading = socket.read_to_string(&mut response);
    wait::within_timeout("the stream ends", reading)
        .await
        .unwrap();
    response
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_that_ends_in_order_before_its_answer_gets_an_error() {
    let run = async |front| {
        let rig = Rig::start(front, gateway_options()).await;
        for (path, choices, events, is_cut) in [
            (PATH, 1, TOKEN.to_owned(), true),
            (PATH, 1, format!("{TOKEN}data: {{\"choices\":[{{\"te"), true),
            (PATH, 2, format!("{TOKEN}{FINISH}"), true),
            ("/v1/messages", 1, "event: a\ndata: {}\n\n".into(), true),
            ("/v1/responses", 1, "event: a\ndata: {}\n\n".into(), true),
            (PATH, 1, format!("{TOKEN}{FINISH}"), false),
            (PATH, 1, format!("{TOKEN}data: [DONE]"), false),
            (
                PATH,
                1,
                format!("{TOKEN}data: {{\"error\":{{}}}}\n\n"),
                false,
            ),
            ("/v1/embeddings", 1, TOKEN.to_owned(), false),
        ] {
            for worker in &rig.engines {
                worker.engine.answer(path, (EVENTS, events.clone()));
            }
            let mut request = streamed("a");
            request["n"] = choices.into();
            let response = if front == Front::Router {
                let response = read_all(open(&rig, path, &request).await).await;
                assert_eq!(response.ends_with("0\r\n\r\n"), !is_cut, "{response}");
                response
            } else {
                rig.post_to(path, &[], &request).await.text()
            };
            let has_error = response.contains("before the answer was complete");
            assert_eq!(has_error, is_cut, "{front:?}, {path}: {response}");
        }
    };
    join_all(FRONTS.map(run)).await;
}

/// Starts a router whose first engine has two ranks. Rank 0 has cached `text`, and computes nothing,
/// whereas the step counter of rank 1 moves.
async fn router_with_hung_rank(text: &str, abandon_after: Duration) -> Rig {
    let rules = Rules {
        stall: Duration::ZERO,
        eject_after: Duration::from_secs(1),
        abandon_after,
        ..Rules::default()
    };
    let options = GatewayOptions {
        rules,
        ..gateway_options()
    };
    let mut rig = Rig::without_engines(Front::Router, options).await;
    rig.engines = vec![Worker::start(), Worker::start()];
    let steps = AtomicU64::new(0);
    rig.engines[0].engine.answer_with("/metrics", move |_| {
        let lines = |(rank, steps): (u32, u64)| {
            let series = ["num_requests_running", "num_requests_waiting"].map(|name| (name, 0));
            let series = series
                .into_iter()
                .chain([("generation_tokens_total", steps)]);
            series.map(move |(name, value)| format!("vllm:{name}{{engine=\"{rank}\"}} {value}\n"))
        };
        let ranks = [(0, 0), (1, steps.fetch_add(1, Ordering::Relaxed))];
        ready(ranks.into_iter().flat_map(lines).collect::<String>())
    });
    for worker in &rig.engines {
        rig.register(worker).await;
    }
    rig.announce(&rig.engines[0], 0, text).await;
    let second_rank = v1::PublishRequest {
        worker_id: rig.engines[0].address.clone(),
        dp_rank: 1,
        generation: 1,
        ..Default::default()
    };
    rig.client.publish(second_rank).await.unwrap();
    wait::until("the router has the ranks", async || {
        let engines = rig.fleet.all();
        engines.len() == 2 && engines.iter().any(|engine| engine.has_ranks())
    })
    .await;
    rig
}

fn hang_after(worker: &Worker, events: &'static str) {
    worker.engine.answer_with(PATH, move |_| {
        let first = stream::iter([Ok::<_, Infallible>(events)]);
        ready((EVENTS, Body::from_stream(first.chain(stream::pending()))))
    });
}

fn is_for_first_rank(request: &Request) -> bool {
    request.header("x-data-parallel-rank") == "0"
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_without_a_token_leaves_a_hung_rank() {
    let text = "c".repeat(4800);
    let rig = router_with_hung_rank(&text, Duration::MAX).await;
    hang_after(&rig.engines[0], ": waiting\n\n");
    rig.engines[1].engine.answer(PATH, (EVENTS, FINISH));
    let response = read_all(open(&rig, PATH, &streamed(&text)).await).await;
    assert!(response.contains(FINISH), "{response}");
    assert!(rig.engines[0].prompts().iter().any(is_for_first_rank));
    assert_eq!(rig.condition(&rig.engines[0]), "ready");
}

#[tokio::test(flavor = "multi_thread")]
async fn begun_stream_at_a_hung_rank_ends_with_an_error_event() {
    let text = "c".repeat(4800);
    let rig = router_with_hung_rank(&text, Duration::from_secs(3)).await;
    hang_after(&rig.engines[0], TOKEN);
    let response = read_all(open(&rig, PATH, &streamed(&text)).await).await;
    assert!(response.contains("stopped generating"), "{response}");
    assert!(rig.engines[0].prompts().iter().any(is_for_first_rank));
}
