//! A front takes the engines' metrics from a node, and reads them itself only where no node does.

use futures_util::future::join_all;
use kvindex_client::v1;
use kvindex_testkit::engine::{Json, ScriptedEngine, StatusCode};
use kvindex_testkit::wait;
use kvindex_testkit_node::{TestNode, config};
use serde_json::json;
use std::future::ready;
use std::sync::atomic::{AtomicU64, Ordering};

use super::rig::{FRONTS, Front, Rig, gateway_options};
use super::worker::Worker;

const ASLEEP: &str = r#"vllm:engine_sleep_state{sleep_state="awake"} 0"#;

async fn wait_for_condition(rig: &Rig, engine: &Worker, condition: &str) {
    wait::until(format!("{:?} sees {condition}", rig.front), async || {
        wait::equal(rig.condition(engine), condition)
    })
    .await;
}

async fn engine_state(rig: &Rig, engine: &Worker) -> Option<v1::EngineState> {
    let request = v1::ListWorkersRequest {
        with_engine_states: true,
        ..Default::default()
    };
    let listed = rig.client.list_workers(request).await.ok()?;
    let mut states = listed.engine_states.into_iter();
    states.find(|state| state.address == engine.address)
}

#[tokio::test(flavor = "multi_thread")]
async fn front_reads_no_metrics_while_a_node_does() {
    let run = async |front| {
        let rig = Rig::start(front, gateway_options()).await;
        // The node then has one target, so its scrapes of it have consecutive ids.
        let other = rig.engines[1].address.clone();
        rig.client.unregister(other).await.unwrap();
        let engine = &rig.engines[0];
        let pages = AtomicU64::new(1);
        engine.engine.answer_with("/metrics", move |_| {
            let number = pages.fetch_add(1, Ordering::Relaxed);
            ready(format!("vllm:num_requests_waiting {number}"))
        });
        let mut earlier: Option<v1::EngineState> = None;
        wait::until("the node gets four pages in a row", async || {
            let state = engine_state(&rig, engine).await?;
            let first = earlier.get_or_insert_with(|| state.clone());
            let scrapes = state.scrape_id - first.scrape_id;
            if first.waiting.map(|number| number + scrapes) != state.waiting {
                *first = state;
                return None;
            }
            state.waiting.filter(|_| scrapes >= 3)
        })
        .await;
        wait::until("the front has the node's numbers", async || {
            let engines = rig.fleet.all();
            engines[0].state.waiting_requests() >= 4
        })
        .await;
    };
    join_all(FRONTS.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_front_notices_engines_that_sleep_or_die_with_and_without_a_node() {
    let run = async |(front, has_node): (_, bool)| {
        let mut rig = Rig::start(front, gateway_options()).await;
        rig.engines[0].set_metrics(ASLEEP);
        wait_for_condition(&rig, &rig.engines[0], "asleep").await;
        if !has_node {
            rig.index.take().unwrap().stop().await;
        }
        rig.engines[0].set_metrics("");
        wait_for_condition(&rig, &rig.engines[0], "ready").await;
        rig.engines[0].set_metrics(ASLEEP);
        wait_for_condition(&rig, &rig.engines[0], "asleep").await;
        // An engine without metrics gets requests, whatever its last metrics have shown.
        rig.engines[0].engine.hang("/metrics");
        rig.engines[1].engine.stop_http();
        wait_for_condition(&rig, &rig.engines[0], "ready").await;
        wait_for_condition(&rig, &rig.engines[1], "unreachable").await;
    };
    let cases = FRONTS
        .into_iter()
        .flat_map(|front| [(front, true), (front, false)]);
    join_all(cases.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn front_reads_the_metrics_that_are_refused_to_the_node() {
    let key_file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&key_file, "key of the node").unwrap();
    let run = async |front| {
        let mut rig = Rig::start(front, gateway_options()).await;
        let port = rig.index.take().unwrap().stop().await;
        let with_key = config(|config| config.engine_key_file = Some(key_file.path().into()));
        let _node = TestNode::start_on(&port, with_key).await.unwrap();
        wait::until("the front reaches the new node", async || {
            rig.fleet.refresh().await
        })
        .await;
        let engine = &rig.engines[0];
        rig.register(engine).await;
        for (page, condition) in [(ASLEEP, "asleep"), ("", "ready")] {
            engine.engine.answer_with("/metrics", move |request| {
                let is_node = !request.header("authorization").is_empty();
                let status = if is_node {
                    StatusCode::FORBIDDEN
                } else {
                    StatusCode::OK
                };
                ready((status, page))
            });
            wait::until("the node is refused", async || {
                let state = engine_state(&rig, engine).await;
                state.is_some_and(|state| !state.readable)
            })
            .await;
            wait_for_condition(&rig, engine, condition).await;
        }
    };
    join_all(FRONTS.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn front_reads_the_metrics_port_of_sglang_and_does_not_eject_for_it() {
    let mut rig = Rig::start(Front::Router, gateway_options()).await;
    let mut metrics = ScriptedEngine::without_routes();
    let port = metrics.address().port();
    let info = json!({"page_size": 16, "enable_metrics": true, "metrics_server_port": port});
    let engine = &rig.engines[0].engine;
    engine.answer("/server_info", Json(info));
    engine.answer("/v1/models", Json(json!({"data": [{"id": "m"}]})));
    metrics.answer("/metrics", "sglang:num_queue_reqs 3");
    let wait_for_load = async |rig: &Rig, expected: u64| {
        wait::until("the router has the load", async || {
            let engines = rig.fleet.all();
            let loads = engines.iter().map(|it| it.state.waiting_requests());
            wait::equal(loads.sum::<u64>(), expected)
        })
        .await;
    };
    wait_for_load(&rig, 3).await;
    rig.index.take().unwrap().stop().await;
    metrics.answer("/metrics", "sglang:num_queue_reqs 7");
    wait_for_load(&rig, 7).await;
    metrics.stop_http();
    wait_for_load(&rig, 0).await;
    assert_eq!(rig.condition(&rig.engines[0]), "ready");
}
