//! One client fills the memory for requests, or sends huge prompts. The others are served as
//! before.

use kvindex_testkit::wait;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::ext_proc::{GatewayConnection, Stream, request_headers, request_piece};
use super::rig::{FRONTS, Front, PATH, Rig, gateway_options, prompt, wait_until_idle, with};
use crate::GatewayOptions;
use crate::budget::CLIENT_TIMEOUT;
use crate::pipeline::MAX_QUERY_TOKENS;

pub(super) const BUDGET: usize = 4 << 20;

async fn small_rig(front: Front) -> Rig {
    Rig::start(
        front,
        GatewayOptions {
            memory_budget_bytes: BUDGET,
            ..gateway_options()
        },
    )
    .await
}

/// Makes the open calls older than any request of this test can get, without reaching their
/// deadline.
pub(super) async fn expect_others_served(rig: &Rig, case: &str) {
    wait::until(case, async || rig.budget.used_bytes() > BUDGET / 2).await;
    for bytes in [0, 300_000] {
        wait_until_idle();
        rig.budget.age(CLIENT_TIMEOUT / 4);
        let reply = rig
            .post_beside_others(PATH, &[], &with(prompt("a"), "user", &"x".repeat(bytes)))
            .await;
        assert_eq!(reply.status, 200, "{case}, {bytes} bytes");
        assert!(rig.budget.used_bytes() <= BUDGET, "{case}");
    }
}

pub(super) async fn send_to_router(rig: &Rig, length: usize, body: &[u8]) -> TcpStream {
    let mut socket = TcpStream::connect(rig.address).await.unwrap();
    let head = format!("POST {PATH} HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n");
    // Fails if the router has ended this upload.
    let _ = socket.write_all(&[head.as_bytes(), body].concat()).await;
    socket
}

#[tokio::test(flavor = "multi_thread")]
async fn open_uploads_at_the_router_give_way() {
    for (count, bytes) in [(20, 400_000), (100, 10)] {
        let rig = small_rig(Front::Router).await;
        let running = with(prompt("a"), "answer", "never").to_string();
        let _running = send_to_router(&rig, running.len(), running.as_bytes()).await;
        wait::until("a request at an engine", async || rig.load() == 1).await;
        let mut uploads = Vec::new();
        for _ in 0..count {
            uploads.push(send_to_router(&rig, bytes + 1, &vec![b' '; bytes]).await);
        }
        expect_others_served(&rig, &format!("{count} uploads")).await;
        wait::until("the request at the engine goes on", async || {
            rig.load() == 1
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn router_tells_an_ended_upload_why() {
    let rig = small_rig(Front::Router).await;
    let mut upload = send_to_router(&rig, 100_001, &[b' '; 100_000]).await;
    wait::until("the body is read", async || {
        rig.budget.used_bytes() >= crate::server::CONNECTION_BYTES + 100_000
    })
    .await;
    rig.budget.age(CLIENT_TIMEOUT / 2);
    let _other = rig.budget.lease(BUDGET);
    let mut status = [0; 12];
    upload.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 429");
}

#[tokio::test(flavor = "multi_thread")]
async fn open_streams_at_the_picker_give_way() {
    let head = request_headers(&[]);
    let piece = request_piece(vec![b' '; 200_000], Stream::Continues);
    for (case, count, bytes) in [
        ("silent streams", 300, Vec::new()),
        ("large uploads", 40, [head.clone(), piece.clone()].concat()),
        (
            "small uploads",
            300,
            [head.clone(), request_piece("{", Stream::Continues)].concat(),
        ),
        (
            "unfinished messages",
            40,
            [head.clone(), piece.slice(..190_000)].concat(),
        ),
        (
            "many headers",
            40,
            request_headers(&[("", ""); 1000]).into(),
        ),
    ] {
        let rig = small_rig(Front::Picker).await;
        let mut gateways = Vec::new();
        let mut calls = Vec::new();
        for _ in 0..count / 20 {
            let gateway = GatewayConnection::open(rig.address).await;
            for _ in 0..20 {
                calls.push(gateway.call().await);
            }
            gateways.push(gateway);
        }
        calls
            .iter_mut()
            .for_each(|call| call.send(bytes.clone().into()));
        expect_others_served(&rig, case).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn picker_tells_an_ended_upload_why_and_keeps_the_connection() {
    let rig = small_rig(Front::Picker).await;
    let gateway = GatewayConnection::open(rig.address).await;
    let mut upload = gateway.call().await;
    upload.send(request_piece(vec![b' '; 2 * BUDGET], Stream::Continues));
    assert_eq!((upload.refusal().await, upload.next().await), (429, None));
    let mut silent = gateway.call().await;
    rig.budget.age(2 * CLIENT_TIMEOUT);
    assert_eq!(silent.refusal().await, 408);
    assert_eq!(gateway.post(PATH, &[], &prompt("a")).await.status, 200);
}

/// Regression test: a prompt that missed the deadline excluded two engines, and opened the circuit
/// breaker for all.
#[tokio::test(flavor = "multi_thread")]
async fn long_prompt_that_is_not_tokenized_in_time_affects_no_other() {
    for front in FRONTS {
        let rig = Rig::start(
            front,
            GatewayOptions {
                tokenize_timeout: Duration::from_secs(2),
                ..gateway_options()
            },
        )
        .await;
        let long = rig
            .post("Bearer other", &prompt(&"slow".repeat(10_000)))
            .await;
        assert_eq!(
            long.header("x-kvindex-unknown"),
            "tokenizer_late",
            "{front:?}"
        );
        assert!(
            rig.engines
                .iter()
                .all(|engine| rig.condition(engine) == "ready"),
            "{front:?}"
        );
        assert_eq!(
            rig.post("Bearer key", &prompt("a"))
                .await
                .header("x-kvindex-unknown"),
            "",
            "{front:?}"
        );
    }
}

/// Regression test: the router kept each body until the response began, and ended requests that
/// engines were computing.
#[tokio::test(flavor = "multi_thread")]
async fn bodies_at_engines_may_exceed_the_budget() {
    let request = with(
        with(prompt("a"), "answer", "never"),
        "user",
        &"x".repeat(BUDGET / 8),
    )
    .to_string();
    for front in FRONTS {
        let rig = small_rig(front).await;
        let mut sockets = Vec::new();
        let mut calls = Vec::new();
        for count in 1..=12 {
            if front == Front::Router {
                sockets.push(send_to_router(&rig, request.len(), request.as_bytes()).await);
            } else {
                let gateway = GatewayConnection::open(rig.address).await;
                let mut call = gateway.call().await;
                call.send(
                    [
                        request_headers(&[]),
                        request_piece(request.clone(), Stream::Ends),
                    ]
                    .concat()
                    .into(),
                );
                calls.push((
                    gateway,
                    tokio::spawn(async move { while call.next().await.is_some() {} }),
                ));
            }
            let is_released = async || rig.load() == count && rig.budget.used_bytes() < BUDGET / 2;
            wait::until(format!("{front:?} releases body {count}"), is_released).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn huge_prompt_is_matched_by_its_prefix() {
    let rig = Rig::start(Front::Router, gateway_options()).await;
    let request = serde_json::json!({"model": "m", "prompt": vec![1; MAX_QUERY_TOKENS + 1000]});
    rig.announce(&rig.engines[1], 1, &"\u{1}".repeat(MAX_QUERY_TOKENS))
        .await;
    let reply = rig.post("Bearer key", &request).await;
    assert_eq!(reply.header("x-kvindex-outcome-reason"), "first_tokens");
    assert!(
        reply
            .header("x-kvindex-matched-tokens")
            .parse::<usize>()
            .unwrap()
            >= MAX_QUERY_TOKENS
    );
}
