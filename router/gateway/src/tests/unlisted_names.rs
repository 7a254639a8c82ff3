//! A model never answers a request that may mean another one.

use futures_util::future::join_all;
use kvindex_client::v1;
use kvindex_core::command::GapPolicy;
use kvindex_engines::workers::RawWorker;
use kvindex_engines::{MAX_MODEL_BYTES, UnlistedNames};
use kvindex_testkit::engine::{Json, OTHER_PATHS, StatusCode};
use kvindex_testkit::wait;
use kvindex_testkit_node::{TestNode, config};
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

/// Adds an engine of the model `big` to a fleet with one engine.
async fn add_second_model(rig: &Rig) -> Worker {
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
    wait_for_lists(rig, 2).await;
    big
}

#[tokio::test(flavor = "multi_thread")]
async fn request_without_a_name_is_refused_on_each_route_while_a_second_model_exists() {
    let run = async |front| {
        let rig = rig_with_owners(front, gateway_options(), &["sglang"]).await;
        let mut big = add_second_model(&rig).await;
        big.engine.stop_http();
        wait::until("the engine is down", async || {
            rig.condition(&big) == "unreachable"
        })
        .await;
        rig.engines[0].engine.answer(OTHER_PATHS, "{}");
        for request in [
            json!({"prompt": "a"}),
            json!({"model": null}),
            request_for(""),
        ] {
            for route in paths::posted() {
                let path = route.replace("{id}", "resp_1");
                let reply = rig.post_to(&path, &[], &request).await;
                let is_refused = reply.status == 400 && reply.text().contains("big, m");
                assert_eq!(is_refused, path == route, "{front:?}, {path}: {reply:?}");
            }
        }
        rig.client.unregister("big").await.unwrap();
        wait_for_lists(&rig, 1).await;
        assert_eq!(status_for(&rig, "").await, 200, "{front:?}");
    };
    join_all(FRONTS.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn request_without_a_name_waits_for_the_model_of_a_listed_engine() {
    let mut rig = rig_with_owners(Front::Router, gateway_options(), &["sglang"]).await;
    let loading = Worker::start();
    let port = rig.index.take().unwrap().stop().await;
    let listed = RawWorker {
        address: Some(loading.address.clone()),
        ..RawWorker::default()
    };
    let listed = listed.check(GapPolicy::Purge).unwrap();
    let with_engine = config(|config| config.workers = vec![listed]);
    let _node = TestNode::start_on(&port, with_engine).await.unwrap();
    wait::until("the router awaits the engine", async || {
        rig.fleet.refusal_while_loading().is_some()
    })
    .await;
    for (name, status) in [("", 503), ("default", 503), ("m", 200)] {
        assert_eq!(status_for(&rig, name).await, status, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn model_that_is_drained_or_has_left_is_not_replaced() {
    let run = async |front| {
        let rig = rig_with_owners(front, gateway_options(), &["sglang"]).await;
        let big = add_second_model(&rig).await;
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
async fn engine_that_returns_gets_no_request_until_it_lists_its_model() {
    let run = async |front| {
        let mut rig = rig_with_owners(front, gateway_options(), &["sglang"]).await;
        // Without a node, the front keeps the old names.
        rig.index.take().unwrap().stop().await;
        let worker = &rig.engines[0];
        let engine = rig.fleet.all().remove(0);
        let own = json!({"data": [{"id": "m"}, {"id": "alias"}, {"id": "new"}]});
        let other = json!({"data": [{"id": "other", "owned_by": "sglang"}]});
        for status in [
            StatusCode::OK,
            StatusCode::UNAUTHORIZED,
            StatusCode::SERVICE_UNAVAILABLE,
        ] {
            let answer = (status, Json(other.clone()));
            worker.engine.answer("/v1/models", answer);
            wait::until("the front has asked for the list", async || {
                rig.fleet.supervisor.record_unreachable(&engine.state);
                engine.state.has_other_model()
            })
            .await;
            assert_eq!(status_for(&rig, "m").await, 503, "{front:?}, {status}");

            worker.engine.answer("/v1/models", Json(own.clone()));
            wait::until("the engine is readmitted", async || {
                rig.condition(worker) != "unreachable"
            })
            .await;
            assert_eq!(status_for(&rig, "m").await, 200, "{front:?}");
        }
    };
    join_all(FRONTS.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_confirms_the_list_of_a_returned_engine_if_only_it_has_the_key() {
    let key_file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&key_file, "key").unwrap();
    let mut rig = rig_with_owners(Front::Router, gateway_options(), &["sglang"]).await;
    let port = rig.index.take().unwrap().stop().await;
    let worker = &rig.engines[0];
    worker.engine.require_key("key");
    let engine = rig.fleet.all().remove(0);
    wait::until("the router is refused the list", async || {
        rig.fleet.supervisor.record_unreachable(&engine.state);
        engine.state.has_other_model()
    })
    .await;

    let with_key = config(|config| config.engine_key_file = Some(key_file.path().into()));
    let _node = TestNode::start_on(&port, with_key).await.unwrap();
    wait::until("the router reaches the new node", async || {
        rig.fleet.refresh().await
    })
    .await;
    rig.register(worker).await;
    wait::until("the engine is readmitted", async || {
        rig.condition(worker) != "unreachable"
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_that_restarts_behind_a_proxy_must_list_its_model_again() {
    let rig = rig_with_owners(Front::Router, gateway_options(), &["sglang"]).await;
    let worker = &rig.engines[0];
    for path in ["/v1/models", "/metrics"] {
        worker.engine.answer(path, StatusCode::BAD_GATEWAY);
    }
    wait::until("the router keeps the engine out", async || {
        rig.fleet.all()[0].state.has_other_model()
    })
    .await;
    assert_eq!(status_for(&rig, "m").await, 503);
}
