//! A model never answers a request that names another one.

use futures_util::future::join_all;
use kvindex_client::v1;
use kvindex_engines::{MAX_MODEL_BYTES, UnlistedNames};
use kvindex_testkit::engine::{Json, OTHER_PATHS, StatusCode};
use kvindex_testkit::wait;
use serde_json::{Value, json};

use super::rig::{ENGINE, FRONTS, Front, PATH, Rig, gateway_options};
use super::worker::Worker;
use crate::GatewayOptions;
use crate::paths;

/// Starts a front with an engine of the model `m` for each value of `owned_by`. All of them answer
/// any name, and their workers have the default kind, which is vLLM.
async fn rig_with_owners(front: Front, options: GatewayOptions, owners: &[&str]) -> Rig {
    let mut rig = Rig::without_engines(front, options).await;
    for owner in owners {
        let worker = Worker::start();
        let cards = json!({"data": [{"id": "m", "owned_by": owner}, {"id": "alias"}]});
        worker.engine.answer("/v1/models", Json(cards));
        rig.register(&worker).await;
        rig.engines.push(worker);
    }
    wait_for_lists(&rig, owners.len()).await;
    rig
}

async fn wait_for_lists(rig: &Rig, count: usize) {
    wait::until("the front has the engines and their names", async || {
        let engines = rig.fleet.all();
        engines.len() == count && engines.iter().all(|engine| engine.model.served.is_some())
    })
    .await;
}

fn request_for(name: &str) -> Value {
    json!({"model": name, "prompt": "a"})
}

async fn status_for(rig: &Rig, name: &str) -> u16 {
    rig.post_to(PATH, &[], &request_for(name)).await.status
}

#[tokio::test(flavor = "multi_thread")]
async fn engines_that_check_no_name_get_an_unlisted_one_on_no_route() {
    let run = async |front| {
        let rig = rig_with_owners(front, gateway_options(), &["sglang", "llamacpp"]).await;
        for worker in &rig.engines {
            worker.engine.answer(OTHER_PATHS, "{}");
        }
        for route in paths::posted() {
            let path = route.replace("{id}", "resp_1");
            let reply = rig.post_to(&path, &[], &request_for("big")).await;
            assert_eq!(reply.status, 404, "{front:?}, {path}");
        }
        for (name, status) in [("m", 200), ("alias", 200), ("", 200), ("m:70b", 404)] {
            assert_eq!(status_for(&rig, name).await, status, "{front:?}, {name}");
        }
        for length in MAX_MODEL_BYTES - 3..MAX_MODEL_BYTES + 2 {
            let status = status_for(&rig, &"m".repeat(length)).await;
            assert_eq!(status, 404, "{front:?}, {length}");
        }
    };
    join_all(FRONTS.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mixed_fleet_sends_an_unlisted_name_to_vllm_and_default_to_sglang() {
    let run = async |front| {
        let rig = rig_with_owners(front, gateway_options(), &["llamacpp", "vllm", "sglang"]).await;
        for (name, position) in [("big", 1), ("default", 2)] {
            for _ in 0..4 {
                let reply = rig.post_to(PATH, &[], &request_for(name)).await;
                let expected = &rig.engines[position].address;
                assert_eq!(reply.header(ENGINE), expected.as_str(), "{front:?}, {name}");
            }
        }
    };
    join_all(FRONTS.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn model_that_is_drained_or_has_left_is_not_replaced() {
    let run = async |front| {
        let rig = rig_with_owners(front, gateway_options(), &["sglang"]).await;
        let big = Worker::start();
        let cards = json!({"data": [{"id": "big"}]});
        big.engine.answer("/v1/models", Json(cards));
        let worker = v1::RegisterRequest {
            worker_id: "big".into(),
            address: Some(big.address.clone()),
            model: "big".into(),
            ..Default::default()
        };
        rig.client.register(worker).await.unwrap();
        wait_for_lists(&rig, 2).await;
        assert_eq!(status_for(&rig, "big").await, 200, "{front:?}");

        rig.client.drain("big").await.unwrap();
        wait::until("the engine is drained", async || {
            rig.condition(&big) == "drained"
        })
        .await;
        assert_eq!(status_for(&rig, "big").await, 503, "{front:?}");

        rig.client.unregister("big").await.unwrap();
        wait_for_lists(&rig, 1).await;
        assert_eq!(status_for(&rig, "big").await, 404, "{front:?}");
        assert!(rig.engines[0].prompts().is_empty(), "{front:?}");
    };
    join_all(FRONTS.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn option_lets_a_single_model_answer_to_any_name() {
    let run = async |front| {
        let options = GatewayOptions {
            unlisted_names: UnlistedNames::AllEngines,
            ..gateway_options()
        };
        let rig = rig_with_owners(front, options, &["sglang"]).await;
        assert_eq!(status_for(&rig, "big").await, 200, "{front:?}");
    };
    join_all(FRONTS.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_that_returns_with_another_model_stays_out_unless_its_list_is_unreadable() {
    let run = async |front| {
        let mut rig = rig_with_owners(front, gateway_options(), &["sglang"]).await;
        // Without a node, the front keeps the old names.
        rig.index.take().unwrap().stop().await;
        let worker = &rig.engines[0];
        let engine = rig.fleet.all().remove(0);
        let with_further_name = json!({"data": [{"id": "m"}, {"id": "alias"}, {"id": "new"}]});
        for status in [StatusCode::OK, StatusCode::UNAUTHORIZED] {
            let other = json!({"data": [{"id": "other", "owned_by": "sglang"}]});
            worker.engine.answer("/v1/models", Json(other));
            wait::until("the front has read the other list", async || {
                rig.fleet.supervisor.record_unreachable(&engine.state);
                engine.state.has_other_model()
            })
            .await;
            assert_eq!(status_for(&rig, "m").await, 503, "{front:?}");

            let answer = (status, Json(with_further_name.clone()));
            worker.engine.answer("/v1/models", answer);
            wait::until("the engine is readmitted", async || {
                rig.condition(worker) != "unreachable"
            })
            .await;
            assert_eq!(status_for(&rig, "m").await, 200, "{front:?}");
        }
    };
    join_all(FRONTS.map(run)).await;
}
