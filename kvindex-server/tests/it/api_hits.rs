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
    for mut report in [
        json!({"sample_id": query(&server, json!({})).await, "cached_tokens": 16}),
        json!({"sample_id": query(&server, json!({"total_tokens": 50})).await, "cached_tokens": 32, "prompt_tokens": 68}),
        json!({"unmatched": "multimodal", "cached_tokens": 2, "prompt_tokens": 100}),
    ] {
        report["worker_id"] = "a".into();
        assert_eq!(server.post("/v1/report_route", &report).await.0, 200);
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
        Vec::from_iter(groups),
        [
            ("matched", "", 1, 32),
            ("estimated", "partial_prompt", 1, 68),
            ("unmatched", "multimodal", 1, 100)
        ]
    );
    assert_eq!((hits.prompt_tokens, hits.hit_rate), (200, Some(0.25)));
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_reports_name_their_field() {
    let server = TestNode::start().await;
    for (mut report, field) in [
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
        report["worker_id"] = "a".into();
        let (status, error) = server.post("/v1/report_route", &report).await;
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
    let old_batch = Batch::of(&[Event::stored(&[7], &tokens(16))]);
    let new_tokens = Vec::from_iter(100..116);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap() + Duration::from_millis(1);
    let new_batch = Batch {
        timestamp: now.as_secs_f64(),
        ..Batch::of(&[Event::stored(&[8], &new_tokens)])
    };
    replay.send(&request, 0, &old_batch.encode());
    replay.send(&request, 1, &new_batch.encode());
    replay.finish(&request);
    // Counts of the old block would come first, so the index must have both blocks before they are read.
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
    // Between two readings, the engine has served 100 tokens, of which 30 were cached.
    let readings = AtomicU64::new(0);
    let engine = ScriptedEngine::without_routes();
    engine.answer("/v1/models", r#"{"data": [{"id": "llama"}]}"#);
    engine.answer_with("/metrics", move |_| {
        let number = readings.fetch_add(1, SeqCst);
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
    assert!(
        hits.summary
            .contains("The engines count a hit rate of 30 %."),
        "{hits:?}"
    );
}
