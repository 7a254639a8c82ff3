//! A caller that invents requests, at the same address and with the same token as an honest one.

use futures_util::future::join_all;
use kvindex_testkit::http::Response;
use kvindex_testkit::wait;
use serde_json::{Value, json};

use super::rig::{ALL, Guarded, WAYS, Way, token};

/// The most reports of one call.
const BATCH: u64 = 1024;

async fn node_with_a_worker() -> Guarded {
    let tokens = [
        token("root", ALL, "*", ""),
        token("router", "schedule", "*", ""),
    ];
    let node = Guarded::start(&tokens.concat()).await;
    let worker = json!({"worker_id": "w", "model": "m"});
    node.call(Way::Grpc, "root", "register", worker)
        .await
        .unwrap();
    node
}

fn invented(batch: u64, state: &str, worker: &str) -> Value {
    let report = |number: u64| {
        let reservation = json!({"request_id": batch * BATCH + number, "model": "m",
            "plan": [{"kind": "serve", "worker_id": worker}], "prompt_tokens": 4_000_000, "lease_ms": 600_000});
        json!({"request": reservation, "state": state, "ttft_ms": 1e18, "token_ms": 1e18})
    };
    json!({"reports": (1..=BATCH).map(report).collect::<Vec<_>>()})
}

/// Sends invented reports until a call gets status 429, and returns its body.
async fn flood(node: &Guarded, state: &str, worker: &str) -> String {
    // The caller has saved nine batches, and earns one a second. They are prepared first, so that a
    // busy machine sends them faster than that.
    let batches: Vec<_> = (0..12)
        .map(|batch| invented(batch, state, worker).to_string())
        .collect();
    wait::until("the reports are limited", async || {
        let send = |batch: &String| node.raw("router", "POST", "/v1/report", batch.clone());
        let responses = join_all(batches.iter().map(send)).await;
        let refused = responses.iter().find(|response| response.status == 429);
        refused.map(Response::text)
    })
    .await
}

async fn schedule(node: &Guarded, way: Way) -> Value {
    let request = json!({"prompt": {"model": "m", "token_ids": [1, 2, 3]}, "queue_timeout_ms": 0,
        "lease_ms": 600_000});
    node.call(way, "router", "schedule", request).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn flood_of_reports_is_limited_and_takes_nothing_from_scheduled_requests() {
    let cases = [("sent", "w"), ("prefilled", "unknown"), ("ended", "w")];
    for (way, (state, worker)) in WAYS.into_iter().cycle().zip(cases) {
        let node = node_with_a_worker().await;
        let first = schedule(&node, way).await;
        let refusal = flood(&node, state, worker).await;
        assert!(
            refusal.contains("reports exceed the rate limit"),
            "{refusal}"
        );
        assert!(refusal.contains(r#"token \"router\" at "#), "{refusal}");

        let end = json!({"reports": [{"request": first["reservation"], "state": "ended"}]});
        node.call(way, "router", "report", end).await.unwrap();
        assert_eq!(
            schedule(&node, way).await["plan"][0]["engine"]["worker_id"],
            "w"
        );

        let labels = r#"{tenant="default",model="m"}"#;
        let metric = async |name: &str| {
            node.metric("root", &format!("kvindex_schedule_{name}{labels}"))
                .await
        };
        let over_rate = r#"kvindex_schedule_rejected_claims_total{tenant="default",model="m",reason="over_rate"}"#;
        assert!(node.metric("root", over_rate).await > 0);
        assert!(metric("waiting_tokens").await <= 131_072);
        assert_eq!(metric("token_seconds_count").await, 0);
        assert_eq!(metric("time_to_first_token_seconds_count").await, 0);
    }
}
