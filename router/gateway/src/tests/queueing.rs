//! Requests that wait in the scheduler's queue.

use futures_util::future::join_all;
use kvindex_client::{PromptTokens, Reservation, v1};
use kvindex_scheduler::FlowId;
use kvindex_testkit::engine::{Json, StatusCode};
use kvindex_testkit::wait;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

use super::rig::{ENGINE, FRONTS, Front, PATH, Rig, WRONG_KEY, gateway_options, prompt, with};
use crate::budget::CLIENT_TIMEOUT;
use crate::{GatewayOptions, QueueOptions};

const OBJECTIVE: &str = "x-gateway-inference-objective";
/// Tokens of a prompt that occupies an engine for seconds.
const LONG: usize = 100_000;

fn options(queue_timeout: Duration) -> GatewayOptions {
    GatewayOptions {
        queue: QueueOptions {
            timeout: Some(queue_timeout),
            objectives: [("chat".into(), 10), ("batch".into(), -1)].into(),
            ..QueueOptions::default()
        },
        ..gateway_options()
    }
}

fn patient_options() -> GatewayOptions {
    options(Duration::from_secs(300))
}

/// Returns a long request that its engine never answers.
fn endless_prefill(letter: &str) -> Value {
    with(prompt(&letter.repeat(LONG)), "answer", "never")
}

/// Leaves only the first engine, and gives it a prompt that does not end during a test.
async fn occupy_only_engine(rig: &Rig) -> Reservation {
    drain_only(rig, 1).await;
    let long = v1::ScheduleRequest {
        total_tokens: 500_000,
        streamed: true,
        ..(&PromptTokens::new("m", &[1; 32])).into()
    };
    rig.client.schedule(long).await.unwrap().1
}

async fn drain_only(rig: &Rig, position: usize) {
    let drained = &rig.engines[position];
    let other = &rig.engines[1 - position];
    rig.client.undrain(&other.address).await.unwrap();
    rig.client.drain(&drained.address).await.unwrap();
    rig.fleet.refresh().await.unwrap();
    wait::until("the front knows it", async || {
        rig.condition(drained) == "drained" && rig.condition(other) != "drained"
    })
    .await;
}

async fn status(rig: &Rig) -> v1::ModelSchedule {
    let status = rig.client.schedule_status(Default::default()).await;
    status.unwrap().models.pop().unwrap_or_default()
}

async fn until_waiting(rig: &Rig, count: u64) {
    wait::until("the requests wait", async || {
        wait::equal(status(rig).await.waiting_requests, count)
    })
    .await;
}

/// What ends the wait.
#[derive(Clone, Copy)]
enum Release {
    EngineIsFree,
    NodeStops,
}

async fn run(front: Front, release: Release) {
    let mut rig = Rig::start(front, patient_options()).await;
    let mut index = rig.index.take();
    let running = occupy_only_engine(&rig).await;

    let meanwhile = async {
        until_waiting(&rig, 1).await;
        rig.budget.expire(Instant::now() + 2 * CLIENT_TIMEOUT);
        drain_only(&rig, 0).await;
        match release {
            Release::NodeStops => Some(index.take().unwrap().stop().await),
            Release::EngineIsFree => {
                running.cancel();
                None
            }
        }
    };
    let request = prompt(&"a".repeat(5000));
    let (reply, _port) = tokio::join!(rig.post("Bearer key", &request), meanwhile);
    assert_eq!(
        (reply.status, reply.header(ENGINE)),
        (200, &*rig.engines[1].address),
        "{front:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_request_is_no_slow_client_and_avoids_an_engine_that_has_left() {
    join_all(FRONTS.map(|front| run(front, Release::EngineIsFree))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn local_choice_after_a_wait_avoids_an_engine_that_has_left() {
    join_all(FRONTS.map(|front| run(front, Release::NodeStops))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn request_whose_engine_has_left_waits_for_another() {
    let run = async |front| {
        let rig = Rig::start(front, patient_options()).await;
        let at_first = occupy_only_engine(&rig).await;
        let meanwhile = async {
            until_waiting(&rig, 1).await;
            let long = v1::ScheduleRequest {
                candidates: vec![v1::CandidateSet {
                    names: vec![rig.engines[1].address.clone()],
                    ..Default::default()
                }],
                total_tokens: 500_000,
                streamed: true,
                ..(&PromptTokens::new("m", &[2; 32])).into()
            };
            let (_, at_second) = rig.client.schedule(long).await.unwrap();
            drain_only(&rig, 0).await;
            at_first.cancel();
            wait::until("it waits for the second engine", async || {
                let engines = status(&rig).await.engines;
                engines.iter().any(|engine| {
                    engine.worker_id == rig.engines[1].address && engine.waiting_requests == 1
                })
            })
            .await;
            at_second.cancel();
        };
        let request = prompt(&"a".repeat(5000));
        let (reply, ()) = tokio::join!(rig.post("Bearer key", &request), meanwhile);
        assert_eq!(reply.header(ENGINE), rig.engines[1].address, "{front:?}");
    };
    join_all(FRONTS.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn accepted_key_cannot_skip_the_queue_by_a_header_that_engines_ignore() {
    let run = async |front| {
        let rig = Rig::start(front, patient_options()).await;
        assert_eq!(rig.post(WRONG_KEY, &prompt("a")).await.status, 401);
        assert_eq!(rig.post("Bearer key", &prompt("a")).await.status, 200);
        let _running = occupy_only_engine(&rig).await;
        let long = prompt(&"a".repeat(LONG));
        let headers = [("authorization", "Bearer key"), ("x-api-key", "any")];
        tokio::select! {
            reply = rig.post_beside_others(PATH, &headers, &long) => panic!("{front:?}: {reply:?}"),
            () = until_waiting(&rig, 1) => {}
        }
    };
    join_all(FRONTS.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lower_priority_outlasts_the_timeout_unless_a_picker_must_let_its_stream_go() {
    let rig = Rig::start(Front::Picker, options(Duration::from_millis(1))).await;
    let _running = occupy_only_engine(&rig).await;
    let long = prompt(&"a".repeat(LONG));
    let mut streamed = long.clone();
    streamed["stream"] = true.into();
    let others = async {
        until_waiting(&rig, 1).await;
        for (headers, request) in [(&[(OBJECTIVE, "chat")][..], &long), (&[], &streamed)] {
            let reply = rig.post_beside_others(PATH, headers, request).await;
            assert_eq!(reply.status, 200);
        }
        until_waiting(&rig, 1).await;
    };
    let job_prompt = prompt(&"b".repeat(LONG));
    tokio::select! {
        reply = rig.post_beside_others(PATH, &[], &job_prompt) => panic!("{reply:?}"),
        () = others => {}
    }
}

/// How the later of two equal requests claims to be urgent.
#[derive(Debug, Clone, Copy)]
enum Urgency {
    Objective,
    BodyPriority,
    PriorityHeader,
}

/// Returns true if the later of two waiting requests reaches the engine first.
async fn passes_earlier_request(front: Front, urgency: Urgency) -> bool {
    let rig = Rig::start(front, patient_options()).await;
    let running = occupy_only_engine(&rig).await;
    let earlier = endless_prefill("e");
    let mut later = endless_prefill("l");
    let headers: &[(&str, &str)] = match urgency {
        Urgency::Objective => &[(OBJECTIVE, "chat")],
        Urgency::PriorityHeader => &[("x-vllm-priority", "-1")],
        Urgency::BodyPriority => {
            later["priority"] = json!(-1);
            &[]
        }
    };
    let send_later = async {
        until_waiting(&rig, 1).await;
        rig.post_beside_others(PATH, headers, &later).await
    };
    let first_at_engine = async {
        until_waiting(&rig, 2).await;
        running.cancel();
        let engine = &rig.engines[0];
        wait::until("a prompt arrives", async || !engine.prompts().is_empty()).await;
        engine.prompts()[0].json()
    };
    tokio::select! {
        reply = rig.post_beside_others(PATH, &[], &earlier) => panic!("{reply:?}"),
        reply = send_later => panic!("{reply:?}"),
        first = first_at_engine => first["prompt"] == later["prompt"],
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn urgent_request_goes_first_unless_an_end_user_has_named_the_objective() {
    for (front, urgency, expected) in [
        (Front::Picker, Urgency::Objective, true),
        (Front::Picker, Urgency::PriorityHeader, true),
        (Front::Router, Urgency::Objective, false),
        (Front::Router, Urgency::BodyPriority, true),
    ] {
        let passes = passes_earlier_request(front, urgency).await;
        assert_eq!(passes, expected, "{front:?}, {urgency:?}");
    }
}

/// The scheduler that decides.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Decider {
    Node,
    Replica,
}

async fn shed_at(front: Front, decider: Decider) {
    let case = format!("{front:?}, {decider:?}");
    let mut rig = Rig::start(front, options(Duration::ZERO)).await;
    drain_only(&rig, 1).await;
    let _port = match decider {
        Decider::Node => None,
        Decider::Replica => Some(rig.index.take().unwrap().stop().await),
    };
    let batch = [(OBJECTIVE, "batch")];
    let short = prompt("a");
    assert_eq!(
        rig.post_to(PATH, &batch, &short).await.status,
        200,
        "{case}: idle"
    );

    let flood = ["x", "y", "z"].map(endless_prefill);
    let flood = join_all(
        flood
            .iter()
            .map(|long| rig.post_beside_others(PATH, &[], long)),
    );
    let beside_flood = async {
        wait::until("the flood is at the engine", async || {
            wait::equal(rig.load(), 3)
        })
        .await;
        let refused = rig.post_beside_others(PATH, &batch, &short).await;
        assert_eq!(refused.status, 429, "{case}");
        assert!(refused.header("retry-after").parse::<u32>().unwrap() >= 1);
        let error: Value = serde_json::from_str(&refused.text()).unwrap();
        assert_eq!(error["error"]["type"], "rate_limit_error");

        let messages = json!({"model": "m", "messages": [{"role": "user", "content": "a"}]});
        let refused = rig
            .post_beside_others("/v1/messages", &batch, &messages)
            .await;
        let error: Value = serde_json::from_str(&refused.text()).unwrap();
        assert_eq!(error["type"], "error", "{case}: Anthropic's format");

        let other = rig.post_beside_others(PATH, &[], &short).await;
        assert_eq!(other.status, 200, "{case}: not sheddable");
    };
    tokio::select! {
        replies = flood => panic!("{replies:?}"),
        () = beside_flood => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sheddable_request_is_refused_only_under_load_with_and_without_a_node() {
    for front in FRONTS {
        shed_at(front, Decider::Node).await;
        shed_at(front, Decider::Replica).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_wait_until_half_of_the_memory_is_in_use_and_then_are_still_served() {
    for front in FRONTS {
        let rig = Rig::start(front, patient_options()).await;
        let _running = occupy_only_engine(&rig).await;
        let fifth = rig.budget.max_bytes() / 5;
        let _idle_connections = rig.budget.lease(fifth);
        let _two_fifths = rig.budget.accepted_lease(FlowId(1), 2 * fifth);
        let waiting = prompt(&"a".repeat(5000));
        let beside_waiting = async {
            until_waiting(&rig, 1).await;
            let _one_fifth = rig.budget.accepted_lease(FlowId(1), fifth);
            let request = prompt(&"b".repeat(5000));
            rig.post_beside_others(PATH, &[], &request).await
        };
        tokio::select! {
            reply = rig.post_beside_others(PATH, &[], &waiting) => panic!("{reply:?}"),
            reply = beside_waiting => assert_eq!(reply.status, 200, "{front:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sequences_of_a_request_are_no_other_clients() {
    let run = async |front| {
        let rig = Rig::start(front, patient_options()).await;
        drain_only(&rig, 1).await;
        let request = json!({"model": "m", "prompt": ["a", "b"], "n": 3, "answer": "never"});
        let only_seventh_is_foreign = async {
            wait::until("the request is at the engine", async || rig.load() == 1).await;
            rig.engines[0]
                .set_metrics("vllm:num_requests_running 7\nvllm:num_requests_waiting 0\n");
            wait::until("the node sees one other request", async || {
                let engines = status(&rig).await.engines;
                let others: u64 = engines.iter().map(|engine| engine.other_requests).sum();
                wait::equal(others, 1)
            })
            .await;
        };
        tokio::select! {
            reply = rig.post_beside_others(PATH, &[], &request) => panic!("{reply:?}"),
            () = only_seventh_is_foreign => {}
        }
    };
    join_all(FRONTS.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn engines_are_prepared_again_only_when_they_change() {
    let rig = Rig::start(Front::Router, gateway_options()).await;
    let select = || rig.fleet.snapshot().select(Some("m")).unwrap();
    wait::until("a refresh keeps the selection", async || {
        let before = select();
        rig.fleet.refresh().await.unwrap();
        Arc::ptr_eq(&before, &select())
    })
    .await;
    let before = select();
    drain_only(&rig, 0).await;
    assert!(!Arc::ptr_eq(&before, &select()));
    assert_eq!(before.ranks, select().ranks, "an engine keeps its number");
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_request_gets_an_engine_that_joins() {
    let run = async |front| {
        let rig = Rig::start(front, patient_options()).await;
        let _running = occupy_only_engine(&rig).await;
        let joining = &rig.engines[1].address;
        let meanwhile = async {
            until_waiting(&rig, 1).await;
            rig.client.undrain(joining).await.unwrap();
        };
        let request = prompt(&"a".repeat(5000));
        let (reply, ()) = tokio::join!(rig.post_beside_others(PATH, &[], &request), meanwhile);
        assert_eq!(reply.header(ENGINE), joining, "{front:?}");
    };
    join_all(FRONTS.map(run)).await;
}

const TOO_LONG: &str = "This model's maximum context length is 600000 tokens.";

/// Starts a rig whose front knows that the engines accept 600,000 tokens.
async fn rig_with_length_limit(front: Front) -> Rig {
    let rig = Rig::start(front, patient_options()).await;
    for worker in &rig.engines {
        let cards = json!({"data": [{"id": "m", "max_model_len": 600_000}]});
        worker.engine.answer("/v1/models", Json(cards));
    }
    wait::until("the front has the engines' limits", async || {
        rig.fleet
            .all()
            .iter()
            .all(|engine| engine.model.served.is_some())
    })
    .await;
    rig
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prompt_that_is_too_long_reserves_no_prefill() {
    let run = async |front| {
        let rig = rig_with_length_limit(front).await;
        let error = Json(json!({"error": {"message": TOO_LONG}}));
        for worker in &rig.engines {
            worker
                .engine
                .answer("/tokenize", (StatusCode::BAD_REQUEST, error.clone()));
            worker
                .engine
                .answer_with(PATH, |_| std::future::pending::<StatusCode>());
        }
        let request = prompt(&"a".repeat(LONG));
        let reserved = wait::until("the request is reserved", async || {
            let engines = status(&rig).await.engines;
            wait::satisfies(engines, |engines| {
                engines.iter().any(|engine| engine.requests > 0)
            })
        });
        tokio::select! {
            reply = rig.post_beside_others(PATH, &[], &request) => panic!("{reply:?}"),
            engines = reserved => assert!(engines.iter().all(|engine| engine.backlog_tokens <= 1), "{engines:?}"),
        }
    };
    join_all(FRONTS.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_prompt_that_is_too_long_for_every_engine_skips_the_queue() {
    let run = async |front| {
        let rig = rig_with_length_limit(front).await;
        let _running = occupy_only_engine(&rig).await;
        let reject_rendering = |status, message: &str| {
            let status = StatusCode::from_u16(status).unwrap();
            let error = Json(json!({"error": {"message": message}}));
            rig.engines[0].engine.answer("/tokenize", (status, error));
        };
        let long = prompt(&"a".repeat(LONG));
        let mut truncated = long.clone();
        truncated["truncate_prompt_tokens"] = json!(-1);
        let quoted = format!("Unknown field: {TOO_LONG}");
        let lower_limit = TOO_LONG.replace("600000", "4096");
        for (status, message, servable) in [
            (400, "This field needs `stream`.", &long),
            (400, &quoted, &long),
            (400, &lower_limit, &long),
            (413, TOO_LONG, &long),
            (400, TOO_LONG, &truncated),
        ] {
            reject_rendering(status, message);
            tokio::select! {
                reply = rig.post_beside_others(PATH, &[], servable) => panic!("{message}: {reply:?}"),
                () = until_waiting(&rig, 1) => {}
            }
            until_waiting(&rig, 0).await;
        }
        reject_rendering(400, TOO_LONG);
        rig.engines[0].fail_prompts(400, "the engine's own error");
        let reply = rig.post_beside_others(PATH, &[], &long).await;
        assert_eq!(reply.status, 400, "{front:?}");
        assert_eq!(reply.header(ENGINE), rig.engines[0].address);
    };
    join_all(FRONTS.map(run)).await;
}
