//! Each request is counted once however it ends, and a client can tell that its engine has died.

use axum::http::HeaderMap;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use kvindex_testkit::engine::Body;
use kvindex_testkit::{http, wait};
use serde_json::{Value, json};
use std::io;
use std::sync::Arc;
use tokio::sync::Notify;

use super::ext_proc::{
    GatewayConnection, Stream, request_headers, request_piece, response_headers,
};
use super::rig::{FRONTS, Front, PATH, Rig, WRONG_KEY, gateway_options, prompt, with};
use crate::budget::IDLE_TIMEOUT;
use crate::records::REQUEST_ID;

const EVENT_STREAM: (&str, &str) = ("content-type", "text/event-stream; charset=utf-8");
const TOKEN: &str = "data: {\"choices\":[{\"text\":\"a\"}]}\n\n";

/// Returns the lines of the metrics whose name begins with `name`, without that, sorted.
fn series(rig: &Rig, name: &str) -> Vec<String> {
    let mut text = String::new();
    let registry = rig.pipeline.status.registry();
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    let prefix = format!("kvindex_{:?}_{name}", rig.front).to_lowercase();
    let lines = text.lines().filter_map(|line| line.strip_prefix(&prefix));
    let mut lines: Vec<_> = lines.map(str::to_owned).collect();
    lines.sort();
    lines
}

async fn expect_responses(rig: &Rig, expected: &[&str]) {
    wait::until("the requests are counted", async || {
        wait::equal(series(rig, "responses_total"), expected)
    })
    .await;
}

async fn until_engines_have(rig: &Rig, request: &Value, times: usize) {
    wait::until("the request is at an engine", async || {
        let prompts = rig.engines.iter().flat_map(|worker| worker.prompts());
        prompts.filter(|sent| sent.json() == *request).count() >= times
    })
    .await;
}

fn streamed() -> Value {
    json!({"model": "m", "prompt": "a", "stream": true})
}

/// Sends a request to the router. Its engine sends `sent`, and dies when the client has the
/// headers. Returns what the client has read, as an error if the body was broken off.
async fn read_from_dying_engine(
    rig: &Rig,
    path: &str,
    headers: &[(&'static str, &str)],
    sent: &str,
) -> Result<String, String> {
    let death = Arc::new(Notify::new());
    for worker in &rig.engines {
        let death = Arc::clone(&death);
        let sent = Bytes::from(sent.to_owned());
        let mut header_map = HeaderMap::new();
        for (name, value) in headers {
            header_map.insert(*name, value.parse().unwrap());
        }
        worker.engine.answer_with(path, move |request| {
            let death = Arc::clone(&death);
            let is_probe = request.json()["user"] != "client";
            let end = stream::once(async move {
                if !is_probe {
                    death.notified().await;
                }
                Err(io::Error::other("killed"))
            });
            let body = Body::from_stream(stream::iter([Ok(sent.clone())]).chain(end));
            std::future::ready((header_map.clone(), body))
        });
    }
    let request = http::Request::post(format!("http://{}{path}", rig.address));
    let request = request.json(&with(streamed(), "user", "client"));
    let response = request.open().await.unwrap();
    death.notify_one();
    let mut pieces = Body::new(response.into_body()).into_data_stream();
    let mut text = String::new();
    while let Some(piece) = wait::within_timeout("the body goes on", pieces.next()).await {
        match piece {
            Ok(piece) => text += std::str::from_utf8(&piece).unwrap(),
            Err(_) => return Err(text),
        }
    }
    Ok(text)
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_of_a_dead_engine_ends_with_the_error_event_of_its_api() {
    for (path, start, pointer, expected) in [
        (PATH, "data: ", "/error/code", json!(503)),
        (
            "/v1/responses",
            "event: error\ndata: ",
            "/sequence_number",
            json!(1),
        ),
        (
            "/v1/messages",
            "event: error\ndata: ",
            "/error/type",
            json!("api_error"),
        ),
    ] {
        let rig = Rig::start(Front::Router, gateway_options()).await;
        for incomplete in ["", "event: a\ndata: {\"cho"] {
            let sent = format!("{TOKEN}{incomplete}");
            let read = read_from_dying_engine(&rig, path, &[EVENT_STREAM], &sent).await;
            let text = read.unwrap_err();
            let event = text.strip_prefix(TOKEN).unwrap();
            let data = event.strip_prefix(start).unwrap().strip_suffix("\n\n");
            let data: Value = serde_json::from_str(data.unwrap()).unwrap();
            assert_eq!(data.pointer(pointer), Some(&expected), "{text}");
            assert!(data["error"]["message"].is_string(), "{text}");
        }
        expect_responses(
            &rig,
            &[r#"{model="m",status="200",end="engine_failed",result="failed"} 2"#],
        )
        .await;
        assert_eq!(
            series(&rig, "refused_total"),
            [r#"{reason="engine_failed"} 2"#]
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn other_bodies_and_complete_answers_get_no_error_event() {
    let rig = Rig::start(Front::Router, gateway_options()).await;
    let complete = format!("{TOKEN}data: [DONE]\n\n");
    let read = read_from_dying_engine(&rig, PATH, &[EVENT_STREAM], &complete).await;
    assert_eq!(read, Ok(complete));
    for headers in [
        &[EVENT_STREAM, ("content-encoding", "gzip")][..],
        &[("content-type", "application/json")],
    ] {
        let read = read_from_dying_engine(&rig, PATH, headers, "half").await;
        assert_eq!(read, Err("half".to_owned()));
    }
    let expected = [
        r#"{model="m",status="200",end="engine_failed",result="failed"} 2"#,
        r#"{model="m",status="200",end="served",result="served"} 1"#,
    ];
    expect_responses(&rig, &expected).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_and_errors_are_counted_once_and_clients_choose_no_label() {
    for front in FRONTS {
        let rig = Rig::start(front, gateway_options()).await;
        let usage = r#"data: {"usage":{"prompt_tokens":9,"completion_tokens":1,"prompt_tokens_details":{"cached_tokens":4}}}"#;
        for worker in &rig.engines {
            let answer = format!("{TOKEN}{usage}\n\ndata: [DONE]\n\n");
            worker
                .engine
                .answer("/v1/messages", ([EVENT_STREAM], answer));
        }
        rig.post_to("/v1/messages", &[], &streamed()).await;
        rig.post("Bearer key", &with(prompt("a"), "model", "invented"))
            .await;
        rig.post("Bearer key", &json!([])).await;
        rig.post(WRONG_KEY, &prompt("a")).await;
        for worker in &rig.engines {
            worker.fail_prompts(500, "broken");
        }
        rig.post("Bearer key", &prompt("a")).await;
        let expected = [
            r#"{model="m",status="200",end="served",result="served"} 2"#,
            r#"{model="m",status="401",end="engine_refused",result="invalid"} 1"#,
            r#"{model="m",status="500",end="engine_failed",result="failed"} 1"#,
            r#"{model="unknown",status="400",end="refused",result="invalid"} 1"#,
        ];
        expect_responses(&rig, &expected).await;
        assert_eq!(series(&rig, "refused_total").len(), 3);
        for (name, value) in [
            ("time_to_first_token_seconds_count", 1),
            ("response_duration_seconds_count", 2),
            ("usage_prompt_tokens_total", 9),
            ("usage_cached_tokens_total", 4),
            ("usage_output_tokens_total", 1),
        ] {
            let expected = format!(r#"{{model="m"}} {value}"#);
            assert_eq!(series(&rig, name), [expected], "{front:?}: {name}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn request_for_an_icon_is_no_error_in_the_metrics() {
    let rig = Rig::start(Front::Router, gateway_options()).await;
    let url = format!("http://{}/favicon.ico", rig.address);
    http::Request::get(url).send().await;
    let expected = r#"{model="unknown",status="404",end="refused",result="other"} 1"#;
    expect_responses(&rig, &[expected]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_that_no_node_gets_are_counted() {
    let mut rig = Rig::start(Front::Router, gateway_options()).await;
    let _port = rig.index.take().unwrap().stop().await;
    rig.post("Bearer key", &prompt("a")).await;
    wait::until("the report is lost", async || {
        wait::equal(series(&rig, "lost_reports_total"), [" 1"])
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn misspelt_model_is_an_error_of_the_client() {
    for front in FRONTS {
        let rig = Rig::start(front, gateway_options()).await;
        for worker in &rig.engines {
            worker.fail_prompts(404, "no such model");
        }
        rig.post("Bearer key", &with(prompt("a"), "model", "invented"))
            .await;
        rig.post("Bearer key", &prompt("a")).await;
        let expected = [
            r#"{model="m",status="404",end="engine_failed",result="failed"} 1"#,
            r#"{model="m",status="404",end="engine_refused",result="invalid"} 1"#,
        ];
        expect_responses(&rig, &expected).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_that_are_dropped_are_counted_with_the_cause() {
    for front in FRONTS {
        let rig = Rig::start(front, gateway_options()).await;
        let request = with(prompt("a"), "answer", "never");
        tokio::select! {
            reply = rig.post_beside_others(PATH, &[], &request) => panic!("{reply:?}"),
            () = until_engines_have(&rig, &request, 1) => {}
        }
        let cancelled = r#"{model="m",status="none",end="cancelled",result="cancelled"} 1"#;
        expect_responses(&rig, &[cancelled]).await;
        let expire = async {
            until_engines_have(&rig, &request, 2).await;
            let later = tokio::time::Instant::now() + 2 * IDLE_TIMEOUT;
            rig.budget.expire(later);
            let idle = r#"{model="m",status="504",end="refused",result="failed"} 1"#;
            expect_responses(&rig, &[idle, cancelled]).await;
        };
        let send = async {
            rig.post_beside_others(PATH, &[], &request).await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = send => {}
            () = expire => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn picker_counts_a_stream_that_the_gateway_closes_in_the_response() {
    let rig = Rig::start(Front::Picker, gateway_options()).await;
    let gateway = GatewayConnection::open(rig.address).await;
    let mut call = gateway.call().await;
    call.send(request_headers(&[]));
    call.send(request_piece(streamed().to_string(), Stream::Ends));
    call.next().await.unwrap();
    call.send(response_headers(200));
    call.output.send_data(Bytes::new(), true).unwrap();
    expect_responses(
        &rig,
        &[r#"{model="m",status="200",end="cancelled",result="cancelled"} 1"#],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn request_id_is_passed_on_or_created() {
    for front in FRONTS {
        let rig = Rig::start(front, gateway_options()).await;
        for request in [prompt("a"), json!([])] {
            let reply = rig.post_to(PATH, &[(REQUEST_ID, "mine")], &request).await;
            assert_eq!(reply.header(REQUEST_ID), "mine");
        }
        let long = "x".repeat(1000);
        for headers in [&[][..], &[(REQUEST_ID, long.as_str())]] {
            let reply = rig.post_to(PATH, headers, &prompt("a")).await;
            let id = reply.header(REQUEST_ID);
            assert_eq!(id.len(), 32, "{id}");
            // The gateway of these tests does not change a request's headers.
            if front == Front::Router {
                let mut prompts = rig.engines.iter().flat_map(|worker| worker.prompts());
                assert!(prompts.any(|sent| sent.header(REQUEST_ID) == id));
            }
        }
    }
}
