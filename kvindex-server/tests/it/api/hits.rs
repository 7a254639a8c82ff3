//! What `Hits` counts and what it leaves out, through the API.

use kvindex_proto::v1;
use kvindex_testkit::engine::{Batch, Event, EventSocket, ReplaySocket, ScriptedEngine};
use kvindex_testkit::wait;
use kvindex_testkit_node::TestNode;
use kvindex_testkit_node::messages::{prompt, stored, tokens, worker};
use serde_json::{Value, json};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

async fn hits_when(
    server: &mut TestNode,
    condition: impl Fn(&v1::ModelHits) -> bool,
) -> v1::ModelHits {
    wait::until("the hits are counted", async || {
        let answer = server.query.hits(v1::HitsRequest::default()).await.unwrap();
        wait::satisfies(answer.into_inner().models.remove(0), &condition)
    })
    .await
}

/// Returns the sample id of a query for 32 tokens, with further fields.
async fn query(server: &TestNode, mut request: Value) -> Value {
    request["prompt"] = json!({"model": "llama", "token_ids": tokens(32)});
    request["will_report"] = true.into();
    server.post("/v1/match", &request).await.1["workers"][0]["sample_id"].take()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_request_counts_once_and_a_persons_query_never() {
    let mut server = TestNode::start().await;
    server.register_as(worker("a")).await;
    server.push("a", 0, vec![stored(2)]).await;
    assert_eq!(query(&server, json!({"skip_hits": true})).await, 0);
    let whole = query(&server, json!({})).await;
    let partial = query(&server, json!({"total_tokens": 50})).await;
    for report in [
        json!({"request": {"sample_id": whole}, "cached_tokens": 16}),
        json!({"request": {"sample_id": partial}, "cached_tokens": 32, "prompt_tokens": 68}),
        json!({"request": {"unmatched": "multimodal", "prompt_tokens": 100}, "cached_tokens": 2}),
    ] {
        assert_eq!(server.post("/v1/report", &served_by_a(report)).await.0, 200);
    }
    let hits = hits_when(&mut server, |_| true).await;
    let groups = hits.requests.iter().map(|group| {
        (
            group.kind().name(),
            &*group.reason,
            group.requests,
            group.tokens,
        )
    });
    assert_eq!(
        groups.into_iter().collect::<Vec<_>>(),
        [
            ("matched", "", 1, 32),
            ("estimated", "partial_prompt", 1, 68),
            ("unmatched", "multimodal", 1, 100)
        ]
    );
    assert_eq!((hits.prompt_tokens, hits.hit_rate), (200, Some(0.25)));
}

/// Completes a report, and returns the call with it.
fn served_by_a(mut report: serde_json::Value) -> serde_json::Value {
    report["request"]["plan"] = json!([{"kind": "serve", "worker_id": "a"}]);
    report["state"] = "ended".into();
    json!({"reports": [report]})
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_reports_name_their_field() {
    let server = TestNode::start().await;
    for (request, field) in [
        (json!({}), "sample_id"),
        (
            json!({"sample_id": 1, "unmatched": "a", "prompt_tokens": 1}),
            "sample_id",
        ),
        (json!({"unmatched": "a"}), "prompt_tokens"),
        (
            json!({"unmatched": "two words", "prompt_tokens": 1}),
            "unmatched",
        ),
        (
            json!({"unmatched": "a".repeat(33), "prompt_tokens": 1}),
            "unmatched",
        ),
    ] {
        let report = served_by_a(json!({"request": request}));
        let (status, error) = server.post("/v1/report", &report).await;
        assert!(
            status == 400 && error.to_string().contains(&format!("{field}: ")),
            "{report}: {error}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replayed_blocks_from_before_the_registration_are_matched_but_not_counted() {
    let events = EventSocket::start();
    let replay = ReplaySocket::start();
    let mut server = TestNode::start().await;
    server
        .register_as(v1::RegisterRequest {
            endpoint: events.endpoint(),
            replay_endpoint: replay.endpoint(),
            ..worker("a")
        })
        .await;

    let request = wait::until("the node requests a replay", async || replay.take_request()).await;
    let old_batch = Batch::from_events(&[Event::stored(&[7], &tokens(16))]);
    let new_tokens: Vec<_> = (100..116).collect();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap() + Duration::from_millis(1);
    let new_batch = Batch {
        timestamp: now.as_secs_f64(),
        ..Batch::from_events(&[Event::stored(&[8], &new_tokens)])
    };
    replay.send(&request, 0, &old_batch.encode());
    replay.send(&request, 1, &new_batch.encode());
    replay.finish(&request);
    // Counts of the old block would come first, so the index must have both blocks before they are
    // read.
    wait::until("the new block matches", async || {
        let answer = server.find(prompt(new_tokens.clone())).await;
        answer.workers[0].matched_blocks > 0
    })
    .await;
    assert_eq!(
        server.find(prompt(tokens(16))).await.workers[0].matched_blocks,
        1
    );
    let hits = hits_when(&mut server, |hits| hits.computed_tokens > 0).await;
    assert_eq!(hits.computed_tokens, 16);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_engines_own_counters_are_read() {
    // Between two scrapes, the engine has served 100 tokens, of which 30 were cached.
    let scrapes = AtomicU64::new(0);
    let engine = ScriptedEngine::without_routes();
    engine.answer("/v1/models", r#"{"data": [{"id": "llama"}]}"#);
    engine.answer_with("/metrics", move |_| {
        let number = scrapes.fetch_add(1, SeqCst);
        let tokens = 9000 + 100 * number;
        let cached = 8000 + 30 * number;
        std::future::ready(format!(
            "vllm:prompt_tokens_total {tokens}\nvllm:prompt_tokens_cached_total {cached}\n"
        ))
    });
    let mut server = TestNode::start().await;
    server
        .register_as(v1::RegisterRequest {
            address: Some(engine.address().to_string()),
            ..worker("a")
        })
        .await;
    let hits = hits_when(&mut server, |hits| hits.engines.is_some()).await;
    assert_eq!(
        hits.headline,
        "The hit rate is 30 %, by the engines' own counters."
    );
    assert!(hits.summary.starts_with(&hits.headline), "{hits:?}");
    assert_eq!(hits.hit_rate_source(), v1::HitRateSource::Engines);
    assert_eq!((hits.hit_rate, hits.routed_hit_rate), (Some(0.3), None));
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduled_request_counts_once_if_its_call_was_late_or_repeated() {
    let mut server = TestNode::start().await;
    server.register_as(worker("a")).await;
    server.push("a", 0, vec![stored(2)]).await;
    let prompt = json!({"model": "llama", "token_ids": tokens(40)});
    // The caller has got no answer to the calls 1 and 2. It has repeated the calls 2 and 3, of
    // which 3 was lost.
    let mut reservations = Vec::new();
    for (request_id, is_answered) in [(1, false), (2, false), (2, true), (3, true)] {
        let call = json!({"prompt": prompt, "request_id": request_id, "queue_timeout_ms": 0});
        let (status, mut answer) = server.post("/v1/schedule", &call).await;
        assert_eq!(status, 200, "{answer}");
        if is_answered {
            reservations.push(answer["reservation"].take());
        }
    }
    // In place of the first call, it has chosen an engine itself.
    reservations.push(json!({
        "request_id": 4, "model": "llama", "plan": [{"kind": "serve", "worker_id": "a"}], "prompt_tokens": 40,
        "unmatched": "index_unavailable",
    }));
    for reservation in reservations.iter().chain(&reservations) {
        let end = json!({"request": reservation, "state": "ended", "cached_tokens": 10});
        let report = json!({"reports": [end]});
        let (status, answer) = server.post("/v1/report", &report).await;
        assert_eq!(status, 200, "{answer}");
    }
    let hits = hits_when(&mut server, |_| true).await;
    assert_eq!((hits.prompt_tokens, hits.hit_rate), (120, Some(0.25)));
    assert_eq!(hits.hit_rate_source(), v1::HitRateSource::Responses);
}

#[tokio::test(flavor = "multi_thread")]
async fn loss_counts_only_for_its_tenant_and_only_if_it_is_valid() {
    let server = TestNode::start().await;
    for tenant in ["a", "b"] {
        let worker = json!({"worker_id": tenant, "model": "llama", "tenant": tenant});
        assert_eq!(server.post("/v1/workers", &worker).await.0, 200);
    }
    for (part, status) in [("tools[6]", 200), ("tools.name", 400)] {
        let loss = json!({"cause": "tools_changed", "part": part, "edit": "added", "tokens": 900});
        let request =
            json!({"request": {"tenant": "a", "model": "llama"}, "result": "served", "loss": loss});
        let report = json!({"reports": [request]});
        assert_eq!(server.post("/v1/report", &report).await.0, status);
    }
    let answer = server.query.clone().hits(v1::HitsRequest::default()).await;
    let models = answer.unwrap().into_inner().models;
    let lost = |hits: &v1::ModelHits| hits.losses.iter().map(|loss| loss.tokens).sum::<u64>();
    assert_eq!(models.iter().map(lost).collect::<Vec<_>>(), [900, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn model_is_listed_while_it_has_workers_or_counts() {
    let mut server = TestNode::start().await;
    for model in ["idle", "llama", "unused"] {
        let definition = v1::RegisterRequest {
            model: model.into(),
            ..worker(model)
        };
        server.register_as(definition).await;
    }
    server.push("llama", 0, vec![stored(2)]).await;
    query(&server, json!({})).await;
    for worker in ["llama", "unused"] {
        let path = format!("/v1/workers/{worker}");
        assert_eq!(server.http("DELETE", &path, "").await.0, 200);
    }
    let answer = server.query.hits(v1::HitsRequest::default()).await.unwrap();
    let listed = answer
        .into_inner()
        .models
        .into_iter()
        .map(|hits| hits.model);
    assert_eq!(listed.collect::<Vec<_>>(), ["idle", "llama"]);
}
