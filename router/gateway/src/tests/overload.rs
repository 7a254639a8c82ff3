//! A full gateway refuses new requests, and ends no request that an engine has, even if its client
//! does not read.

use futures_util::StreamExt;
use futures_util::stream::{self, FuturesUnordered};
use kvindex_scheduler::FlowId;
use kvindex_testkit::engine::{Body, IntoResponse};
use kvindex_testkit::http::{Lines, Request};
use kvindex_testkit::wait;
use serde_json::json;
use std::convert::Infallible;
use std::time::Duration;
use tokio::sync::watch;

use super::ext_proc::{
    GatewayConnection, Stream, request_headers, request_piece, response_headers, response_piece,
};
use super::floods::{BUDGET, expect_others_served, send_to_router};
use super::rig::{FRONTS, Front, PATH, Rig, gateway_options, prompt, wait_until_idle, with};
use crate::picker::wire::processing_response::Response as FromPicker;
use crate::server::STREAM_WINDOW_BYTES;

/// Starts a front with a small budget, which sends each accepted request to an engine at once.
async fn rig_without_queue(front: Front) -> Rig {
    let mut options = gateway_options();
    options.memory_budget_bytes = BUDGET;
    options.queue.timeout = Some(Duration::ZERO);
    Rig::start(front, options).await
}

/// Regression test: each new request ended a request at an engine, so at twice the capacity none
/// was served.
#[tokio::test(flavor = "multi_thread")]
async fn full_front_refuses_new_requests_and_serves_another_flow() {
    let never = with(prompt("a"), "answer", "never");
    let large = with(prompt("a"), "user", &"x".repeat(BUDGET / 4));
    for front in FRONTS {
        let rig = rig_without_queue(front).await;
        let mut open = FuturesUnordered::new();
        let first_refusal = loop {
            open.push(rig.post_beside_others(PATH, &[], &never));
            let count = open.len() as u64;
            tokio::select! {
                Some(reply) = open.next() => break reply,
                () = wait::until("an engine has the request", async || rig.load() == count) => {}
            }
        };
        assert!(rig.budget.used_bytes() > BUDGET / 10 * 9, "{front:?}");
        let large_refusal = rig.post_beside_others(PATH, &[], &large).await;
        for reply in [first_refusal, large_refusal] {
            assert_eq!(reply.status, 429, "{front:?}");
            assert_eq!(reply.header("retry-after"), "1", "{front:?}");
        }
        let other_key = [("authorization", "Bearer other")];
        let reply = rig.post_beside_others(PATH, &other_key, &prompt("a")).await;
        assert_eq!(reply.status, 200, "{front:?}");
        wait::until("all accepted requests go on", async || {
            rig.load() == open.len() as u64
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn body_that_never_fits_is_not_told_to_retry() {
    let large = with(prompt("a"), "user", &"x".repeat(BUDGET / 64 * 31));
    for front in FRONTS {
        let rig = rig_without_queue(front).await;
        let reply = rig.post_beside_others(PATH, &[], &large).await;
        assert_eq!(reply.status, 413, "{front:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_responses_at_the_router_go_on_beside_other_requests() {
    let rig = rig_without_queue(Front::Router).await;
    // Filling 40 pairs of socket buffers can take longer than a client may leave its response
    // unread.
    rig.budget.suspend_deadlines();
    let request = with(prompt("a"), "answer", "endless").to_string();
    let mut unread = Vec::new();
    for count in 1..=40 {
        unread.push(send_to_router(&rig, request.len(), request.as_bytes()).await);
        wait::until("an engine has the request", async || rig.load() == count).await;
    }
    expect_others_served(&rig, "unread responses").await;
    wait::until("all responses go on", async || rig.load() == 40).await;
}

/// Regression test: the picker read responses faster than the gateway took them back, until its
/// memory was full.
#[tokio::test(flavor = "multi_thread")]
async fn unread_responses_at_the_picker_are_slowed_down_beside_others_on_their_connection() {
    const STREAMS: usize = 8;
    const RESPONSE_BYTES: usize = BUDGET / 4;
    let rig = rig_without_queue(Front::Picker).await;
    let gateway = GatewayConnection::open(rig.address).await;
    let mut calls = Vec::new();
    for _ in 0..STREAMS {
        let mut call = gateway.call().await;
        call.send(request_headers(&[]));
        call.send(request_piece(prompt("a").to_string(), Stream::Ends));
        call.send(response_headers(200));
        call.send(response_piece(RESPONSE_BYTES));
        calls.push(call);
    }
    wait::until("the streams are paused", async || {
        rig.budget.used_bytes() > STREAMS * STREAM_WINDOW_BYTES
    })
    .await;
    wait_until_idle();
    assert_eq!(gateway.post(PATH, &[], &prompt("a")).await.status, 200);
    assert!(rig.budget.used_bytes() <= BUDGET);
    for mut call in calls {
        let mut passed_bytes = 0;
        while passed_bytes < RESPONSE_BYTES {
            match wait::within_timeout("the response", call.next())
                .await
                .unwrap()
            {
                FromPicker::ResponseBody(part) => {
                    let mutation = part.response.unwrap().body_mutation.unwrap();
                    passed_bytes += mutation.streamed_response.unwrap().body.len();
                }
                FromPicker::ImmediateResponse(refusal) => panic!("{refusal:?}"),
                _ => {}
            }
        }
        assert_eq!(passed_bytes, RESPONSE_BYTES);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn router_keeps_no_incomplete_event_beyond_its_budget() {
    const EVENT_BYTES: usize = 200_000;
    let rig = rig_without_queue(Front::Router).await;
    let (is_exceeded, receiver) = watch::channel(false);
    for worker in &rig.engines {
        let receiver = receiver.clone();
        worker.engine.answer_with(PATH, move |_| {
            let mut receiver = receiver.clone();
            let token = json!({"choices": [{"text": "a"}]});
            let start = format!("data: {token}\n\ndata: {}", "x".repeat(EVENT_BYTES));
            let end_of_line = async move {
                drop(receiver.wait_for(|is_exceeded| *is_exceeded).await);
                "\n".to_owned()
            };
            let pieces = stream::iter([start]).chain(stream::once(end_of_line));
            let body = Body::from_stream(pieces.chain(stream::pending()).map(Ok::<_, Infallible>));
            std::future::ready(([("content-type", "text/event-stream")], body).into_response())
        });
    }
    let mut body = prompt("a");
    body["stream"] = json!(true);
    let request = Request::post(format!("http://{}{PATH}", rig.address));
    let mut lines = Lines::from_response(request.json(&body).open().await.unwrap());
    wait::until("the router keeps the event back", async || {
        rig.budget.used_bytes() > EVENT_BYTES
    })
    .await;
    let _grown = rig.budget.accepted_lease(FlowId(1), BUDGET);
    is_exceeded.send_replace(true);
    wait::within_timeout("the incomplete event passes", async {
        while lines.read().await.len() < EVENT_BYTES {}
    })
    .await;
}
