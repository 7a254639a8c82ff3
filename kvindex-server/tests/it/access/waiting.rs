//! Requests that wait in a scheduler's queue: their deadlines, their memory, and the polls for
//! their decisions.

use futures_util::future::join_all;
use kvindex_testkit::wait;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::rig::{ALL, Guarded, WAYS, Way, token};

/// Memory for request bodies, of which one account gets half.
const BODY_BYTES: usize = 1 << 20;
/// The burst of the token `router`, which earns one further query a second.
const BURST: usize = 8;

/// Starts a node whose only engine is busy for longer than a test. Returns the reservation that
/// occupies it.
async fn busy_node() -> (Guarded, Value) {
    let limit = format!("queries_per_s = 1\nburst = {BURST}");
    let tokens = [
        token("root", ALL, "*", ""),
        token("router", ALL, "*", &limit),
    ];
    let node = Guarded::with(&tokens.concat(), |config| {
        config.access.held_bytes = BODY_BYTES;
        // More requests wait than the node has turns, so they must not keep theirs.
        config.access.running_queries = 1;
    })
    .await;
    let event =
        json!({"type": "stored", "block_hashes": [1], "token_ids": vec![0; 16], "block_size": 16});
    for (call, request) in [
        ("register", json!({"worker_id": "w", "model": "m"})),
        (
            "publish",
            json!({"worker_id": "w", "generation": 1, "seq": 0, "events": [event]}),
        ),
    ] {
        node.call(Way::Grpc, "root", call, request).await.unwrap();
    }
    let first = node.call(Way::Grpc, "root", "schedule", long(1, 32)).await;
    let reservation = first.unwrap()["reservation"].take();
    (node, reservation)
}

/// Returns a request that sends `known_tokens` of a very long prompt.
fn long(text: u32, known_tokens: usize) -> Value {
    json!({
        "prompt": {"model": "m", "token_ids": vec![text; known_tokens]},
        "total_tokens": 4_000_000,
        "streamed": true,
        "queue_timeout_ms": 300_000,
        "lease_ms": 600_000,
    })
}

async fn until_waiting(node: &Guarded, count: u64) {
    wait::until(format!("{count} requests wait"), async || {
        let status = node
            .call(Way::Http, "root", "schedule_status", json!({}))
            .await;
        let waiting = status
            .ok()
            .and_then(|status| status["models"][0]["waiting_requests"].as_u64());
        wait::equal(waiting, Some(count))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_call_gets_an_engine_at_its_deadline() {
    let (node, _) = busy_node().await;
    // The first call lets the request wait for 300 s. Its repetition has the deadline.
    let mut repeated = long(2, 32);
    repeated["request_id"] = json!(2);
    let mut first = repeated.clone();
    first["client_id"] = json!(7);
    let waiting = node.call(Way::Http, "root", "schedule", first).await;
    assert!(waiting.unwrap()["plan"][0].is_null());
    let calls = [repeated, long(3, 32)].map(|request| {
        let call = node.server.request("POST", "/v1/schedule").bearer("root");
        call.header("grpc-timeout", "2S").json(&request).send()
    });
    for response in wait::within_timeout("both calls return", join_all(calls)).await {
        assert_eq!(
            response.json()["plan"][0]["engine"]["worker_id"],
            "w",
            "{response:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_call_whose_engines_have_gone_gets_a_new_one() {
    let (node, _) = busy_node().await;
    let call = node.server.request("POST", "/v1/schedule").bearer("root");
    let call = call.header("grpc-timeout", "300S").json(&long(2, 32));
    let replace_engine = async {
        until_waiting(&node, 1).await;
        for (call, request) in [
            ("register", json!({"worker_id": "new", "model": "m"})),
            ("unregister", json!({"worker_id": "w"})),
        ] {
            node.call(Way::Grpc, "root", call, request).await.unwrap();
        }
    };
    let (response, ()) = tokio::join!(call.send(), replace_engine);
    assert_eq!(
        response.json()["plan"][0]["engine"]["worker_id"],
        "new",
        "{response:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_calls_keep_no_body_and_lose_their_places_when_they_leave() {
    const TOKENS: usize = 50_000;
    let (node, _) = busy_node().await;
    let mut calls = JoinSet::new();
    // A token takes at least two bytes of JSON, so the bodies would not fit together.
    for count in 1..=BODY_BYTES / (2 * TOKENS) {
        let call = node.server.request("POST", "/v1/schedule").bearer("root");
        let call = call.header("grpc-timeout", "300S");
        calls.spawn(call.json(&long(2, TOKENS)).send());
        until_waiting(&node, count as u64).await;
    }
    assert!(calls.try_join_next().is_none());
    let cancelled = calls.len() as u64;
    drop(calls);
    until_waiting(&node, 0).await;
    let series = r#"kvindex_api_calls_total{method="schedule",transport="http",code="cancelled"}"#;
    wait::until("the calls are counted", async || {
        wait::equal(node.metric("root", series).await, cancelled)
    })
    .await;
    let timed = r#"kvindex_api_call_seconds_count{method="schedule",transport="http"}"#;
    assert_eq!(node.metric("root", timed).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn polls_need_the_same_token_and_only_useless_ones_count_as_queries() {
    for way in WAYS {
        let (node, running) = busy_node().await;
        let mut request = long(2, 32);
        request["client_id"] = json!(7);
        let waiting = node.call(way, "router", "schedule", request).await.unwrap();
        let poll = json!({"model": "m", "client_id": 7, "wait_list_id": waiting["wait_list_id"]});
        let poll_as = async |name| node.call(way, name, "poll_decisions", poll.clone()).await;

        assert_eq!(poll_as("root").await.unwrap()["lost"], true);
        for answer in join_all((0..2 * BURST).map(|_| poll_as("router"))).await {
            assert_eq!(answer, Ok(json!({"decisions": [], "lost": false})));
        }

        let end = json!({"reports": [{"request": running, "state": "ended"}]});
        node.call(way, "root", "report", end).await.unwrap();
        let decided = poll_as("router").await.unwrap();
        let decision = &decided["decisions"][0];
        assert_eq!(decision["request_id"], waiting["reservation"]["request_id"]);
        assert_eq!(decision["response"]["plan"][0]["engine"]["worker_id"], "w");
        // Without an acknowledgement the decision is sent again, but not without a limit.
        assert_eq!(poll_as("router").await.unwrap(), decided);
        let repeats = join_all((0..16 * BURST).map(|_| poll_as("router"))).await;
        assert!(repeats.iter().any(Result::is_err), "{repeats:?}");
    }
}
