//! Only engines that can serve a request get it.

use futures_util::future::join_all;
use kvindex_testkit::wait;
use serde_json::{Value, json};
use std::time::Duration;

use super::rig::{ENGINE, FRONTS, Front, Rig, gateway_options, prompt, with};
use super::worker::Worker;

const KEY: &str = "Bearer key";

/// Returns the address of the engine that has served a prompt which only the first engine has
/// cached.
async fn served_by(rig: &Rig) -> String {
    let reply = rig.post(KEY, &prompt(&"c".repeat(4800))).await;
    assert_eq!(reply.status, 200, "{:?}", rig.front);
    reply.header(ENGINE).to_owned()
}

async fn rig_with_cached_prompt(front: Front) -> Rig {
    let rig = Rig::start(front, gateway_options()).await;
    rig.announce(&rig.engines[0], 1, &"c".repeat(4800)).await;
    rig
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_that_has_errors_is_ejected_and_returns_after_a_probe() {
    let run = async |(front, (status, body))| {
        let rig = rig_with_cached_prompt(front).await;
        let case = format!("{front:?}, {status}, {body:?}");
        let failing = &rig.engines[0];
        let other = &rig.engines[1];
        failing.fail_prompts(status, body);
        // Another caller each time, so that the routed prompt does not count at the other engine.
        for caller in ["a", "b", "c"] {
            let reply = rig.post(caller, &prompt(&"c".repeat(4800))).await;
            // A gateway retries only by the status.
            if front == Front::Router || status >= 500 {
                assert_eq!(
                    (reply.status, reply.header(ENGINE)),
                    (200, &*other.address),
                    "{case}"
                );
            }
        }
        wait::until(&case, async || rig.condition(failing) != "ready").await;
        assert_eq!(rig.condition(other), "ready", "{case}");
        failing.serve_prompts();
        wait::until(&case, async || rig.condition(failing) == "half_open").await;
        assert_eq!(served_by(&rig).await, failing.address, "{case}");
        wait::until(&case, async || rig.condition(failing) == "ready").await;
    };
    let events = [
        "data: {\"error\": {\"code\": 500}}\n\n",
        "event: message_start\n\nevent: error\ndata: {}\n\n",
    ];
    let failures = [(500, ""), (200, events[0]), (200, events[1])];
    join_all(
        FRONTS
            .into_iter()
            .flat_map(|front| failures.map(|failure| (front, failure)))
            .map(run),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_of_clients_eject_nothing_and_those_of_all_engines_leave_one() {
    for front in FRONTS {
        let rig = Rig::start(front, gateway_options()).await;
        for _ in 0..10 {
            assert_eq!(
                rig.post(KEY, &with(prompt("a"), "answer", "invalid"))
                    .await
                    .status,
                400
            );
        }
        assert!(
            rig.engines
                .iter()
                .all(|engine| rig.condition(engine) == "ready"),
            "{front:?}"
        );
        rig.engines
            .iter()
            .for_each(|engine| engine.fail_prompts(500, ""));
        for _ in 0..10 {
            assert_eq!(
                rig.post(KEY, &prompt("a")).await.status,
                500,
                "{front:?}: the engine's own error"
            );
        }
        rig.engines.iter().for_each(Worker::serve_prompts);
        assert_eq!(rig.post(KEY, &prompt("a")).await.status, 200, "{front:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn request_waits_until_an_engine_wakes() {
    let run = async |front| {
        let rig = Rig::start(front, gateway_options()).await;
        for engine in &rig.engines {
            engine.set_metrics(r#"vllm:engine_sleep_state{sleep_state="awake"} 0"#);
            wait::until("the engine sleeps", async || {
                rig.condition(engine) == "asleep"
            })
            .await;
        }
        let woken = &rig.engines[1];
        woken.set_metrics("");
        assert_eq!(served_by(&rig).await, woken.address, "{front:?}");
    };
    join_all(FRONTS.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sleeping_and_drained_engines_get_no_requests() {
    let run = async |front| {
        let mut options = gateway_options();
        options.queue.timeout = Some(Duration::from_millis(200));
        let rig = Rig::start(front, options).await;
        let holder = &rig.engines[0];
        rig.announce(holder, 1, &"c".repeat(4800)).await;
        let other = &rig.engines[1];
        holder.set_metrics(r#"vllm:engine_sleep_state{sleep_state="awake"} 0"#);
        wait::until("the engine sleeps", async || {
            rig.condition(holder) == "asleep"
        })
        .await;
        assert_eq!(served_by(&rig).await, other.address);
        rig.client.drain(other.address.clone()).await.unwrap();
        wait::until("the other is drained", async || {
            rig.condition(other) == "drained"
        })
        .await;
        assert_eq!(rig.post(KEY, &prompt("a")).await.status, 503, "{front:?}");
        holder.set_metrics("");
        wait::until("the engine is awake", async || {
            rig.condition(holder) == "ready"
        })
        .await;
        assert_eq!(served_by(&rig).await, holder.address);
    };
    join_all(FRONTS.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_response_is_found_by_every_replica() {
    for front in FRONTS {
        let mut rig = Rig::start(front, gateway_options()).await;
        let first = rig
            .post_to("/v1/responses", &[], &json!({"input": "a"}))
            .await;
        let id = serde_json::from_str::<Value>(&first.text()).unwrap()["id"].take();
        for _ in 0..2 {
            for input in 0..8 {
                let next = json!({"input": input.to_string(), "previous_response_id": id});
                assert_eq!(
                    rig.post_to("/v1/responses", &[], &next)
                        .await
                        .header(ENGINE),
                    first.header(ENGINE)
                );
            }
            rig.use_new_front().await;
        }
    }
}

/// Regression test: the prefill engine of a pair is idle while the other decodes, and was ejected
/// for it.
#[tokio::test(flavor = "multi_thread")]
async fn engine_that_serves_probes_is_not_ejected_for_a_silent_request() {
    let rig = rig_with_cached_prompt(Front::Router).await;
    let engine = &rig.engines[0];
    let silent = with(prompt(&"c".repeat(320)), "answer", "never");
    engine.set_metrics("vllm:num_requests_running 0");
    let is_probed = async || {
        assert_eq!(rig.condition(engine), "ready");
        engine.prompts().len() >= 3
    };
    tokio::select! {
        reply = rig.post(KEY, &silent) => panic!("{reply:?}"),
        () = wait::until("two probes are served", is_probed) => {}
    }
}
