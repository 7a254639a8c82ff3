//! Admission by memory, from a front's flag to its client's response.

use futures_util::future::join_all;
use kvindex_client::{PromptTokens, Reservation, v1};
use kvindex_scheduler::FlowId;
use kvindex_testkit::wait;
use std::time::Duration;

use super::rig::{FRONTS, Front, PATH, Rig, gateway_options, prompt};
use super::worker::Worker;

const CACHE_TOKENS: u64 = 100_000;
const METRICS: &str = r#"vllm:cache_config_info{block_size="16",kv_cache_size_tokens="100000"} 1"#;

/// Starts a front with admission, and one engine whose cache is full of a running conversation.
async fn start_full(front: Front, queue_timeout: Option<Duration>) -> (Rig, Reservation) {
    let mut options = gateway_options();
    options.queue.admission = true;
    options.queue.timeout = queue_timeout;
    let mut rig = Rig::without_engines(front, options).await;
    let engine = Worker::start();
    engine.set_metrics(METRICS);
    engine.engine.answer(
        "/v1/models",
        r#"{"data": [{"id": "m", "owned_by": "vllm"}]}"#,
    );
    rig.register(&engine).await;
    rig.announce(&engine, 0, &"-".repeat(16)).await;
    rig.engines.push(engine);
    wait::until("the front has the engine", async || {
        rig.fleet.all().len() == 1
    })
    .await;
    assert_eq!(rig.post("Bearer key", &prompt("hello")).await.status, 200);

    // Two conversations evict each other, which makes admission begin.
    let turn = async |conversation: &str, admission| {
        let request = v1::ScheduleRequest {
            total_tokens: CACHE_TOKENS * 89 / 100,
            conversation: conversation.into(),
            admission,
            queue_timeout_ms: Some(0),
            ..(&PromptTokens::new("m", &[1; 32])).into()
        };
        rig.client.schedule(request).await.unwrap().1
    };
    for number in 0..100 {
        let conversation = ["resident", "other"][number % 2];
        turn(conversation, number == 0).await.end(Some(0), 0);
        rig.client.flush().await.unwrap();
    }
    let running = turn("resident", false).await;
    wait::until("admission holds requests", async || {
        let state = admission(&rig).await;
        state.hold_ms > 0 && state.ranks_without_capacity == 0
    })
    .await;
    (rig, running)
}

async fn admission(rig: &Rig) -> v1::ModelAdmission {
    let status = rig.client.schedule_status(Default::default()).await;
    status.unwrap().models[0].admission.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn request_without_room_gets_429_and_is_not_sent() {
    let run = async |front| {
        let (rig, _running) = start_full(front, Some(Duration::from_millis(300))).await;
        let long = "a".repeat(5000);
        let reply = rig
            .post_beside_others(PATH, &[("authorization", "Bearer key")], &prompt(&long))
            .await;
        assert_eq!(
            (reply.status, reply.header("retry-after")),
            (429, "1"),
            "{front:?}"
        );
        assert!(
            reply.text().contains("no free capacity"),
            "{}",
            reply.text()
        );
        let sent = rig.engines[0].prompts();
        assert!(sent.iter().all(|request| request.json()["prompt"] != long));
    };
    join_all(FRONTS.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn held_request_is_served_when_there_is_room_and_a_short_one_at_once() {
    let run = async |front| {
        let (rig, running) = start_full(front, None).await;
        let post = async |text: &str| {
            let key = [("authorization", "Bearer key")];
            rig.post_beside_others(PATH, &key, &prompt(text)).await
        };
        let meanwhile = async {
            wait::until("the request is held", async || {
                wait::equal(admission(&rig).await.waiting_conversations, 1)
            })
            .await;
            assert_eq!(post("a short question").await.status, 200);
            assert_eq!(admission(&rig).await.waiting_conversations, 1);
            running.cancel();
        };
        let long = "a".repeat(5000);
        let (reply, ()) = tokio::join!(post(&long), meanwhile);
        assert_eq!(reply.status, 200, "{front:?}");
    };
    join_all(FRONTS.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn request_is_held_until_the_memory_is_full_and_then_a_new_one_is_refused() {
    let run = async |front| {
        let (rig, running) = start_full(front, None).await;
        let post = async |text: String| {
            let key = [("authorization", "Bearer key")];
            rig.post_beside_others(PATH, &key, &prompt(&text)).await
        };
        let part = rig.budget.max_bytes() / 32;
        let _three_quarters = rig.budget.accepted_lease(FlowId(1), 24 * part);
        let meanwhile = async {
            wait::until("the request is held", async || {
                wait::equal(admission(&rig).await.waiting_conversations, 1)
            })
            .await;
            let _rest = rig.budget.accepted_lease(FlowId(2), 7 * part);
            let refused = post("b".repeat(5000)).await;
            assert_eq!((refused.status, refused.header("retry-after")), (429, "50"));
            assert!(refused.text().contains("--memory-budget"));
            running.cancel();
        };
        let (reply, ()) = tokio::join!(post("a".repeat(5000)), meanwhile);
        assert_eq!(reply.status, 200, "{front:?}");
    };
    join_all(FRONTS.map(run)).await;
}
