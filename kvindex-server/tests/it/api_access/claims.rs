//! A caller that invents requests, at the same address and with the same token as an honest one.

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
        let reservation = json!({"request_id": batch * BATCH + number, "model": "m", "worker_id": worker,
            "prompt_tokens": 4_000_000, "lease_ms": 600_000});
        json!({"reservation": reservation, "state": state, "first_token_ms": 1e18, "token_ms": 1e18})
    };
    json!({"requests": Vec::from_iter((1..=BATCH).map(report))})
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
        // The caller earns about one batch a second, so no stall changes the outcome.
        let mut refusal = None;
        for batch in 0..1000 {
            let reports = invented(batch, state, worker);
            refusal = node
                .call(way, "router", "report_progress", reports)
                .await
                .err();
            if refusal.is_some() {
                break;
            }
        }
        let refusal = refusal.unwrap();
        assert_eq!(refusal.code, "resource_exhausted", "{refusal:?}");
        assert!(
            refusal.message.contains("token \"router\" at "),
            "{refusal:?}"
        );

        let end = json!({"requests": [{"reservation": first["reservation"], "state": "ended"}]});
        node.call(way, "router", "report_progress", end)
            .await
            .unwrap();
        assert_eq!(schedule(&node, way).await["engine"]["worker_id"], "w");

        let labels = r#"{tenant="default",model="m"}"#;
        let metric = async |name: &str| {
            node.metric("root", &format!("kvindex_schedule_{name}{labels}"))
                .await
        };
        let over_rate = r#"kvindex_schedule_rejected_claims_total{tenant="default",model="m",reason="over_rate"}"#;
        assert!(node.metric("root", over_rate).await > 0);
        assert!(metric("waiting_tokens").await <= 131_072);
        assert_eq!(metric("token_seconds_count").await, 0);
        assert_eq!(metric("first_token_seconds_count").await, 0);
    }
}
