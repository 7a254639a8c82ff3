//! Engines differ in what they can serve: lengths, adapters and names.

use futures_util::future::join_all;
use kvindex_client::v1;
use kvindex_testkit::engine::{IntoResponse, Json, Request, StatusCode};
use kvindex_testkit::wait;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;

use super::rig::{
    ENGINE, FRONTS, Front, PATH, Rig, WRONG_KEY, gateway_options, options_with_short_prompts,
    prompt, with,
};
use super::worker::Worker;
use crate::GatewayOptions;

const KEY: &str = "Bearer key";
const MODELS: &str = "/v1/models";

/// Starts a front whose first engine accepts 1,000 tokens, and whose second 10,000. A token is a
/// byte, so even short prompts must be counted.
async fn rig_with_limits(front: Front) -> Rig {
    let rig = Rig::start(front, options_with_short_prompts()).await;
    for (worker, limit) in rig.engines.iter().zip([1_000, 10_000]) {
        let cards = json!({"data": [{"id": "m", "max_model_len": limit}]});
        worker.engine.answer(MODELS, Json(cards));
    }
    wait_for_lists(&rig).await;
    rig
}

async fn wait_for_lists(rig: &Rig) {
    wait::until("the front has the engines' lists", async || {
        let engines = rig.fleet.all();
        engines.iter().all(|engine| engine.model.served.is_some())
    })
    .await;
}

/// Returns the address of the engine that has served a request.
async fn served_by(rig: &Rig, request: &Value) -> String {
    let reply = rig.post(KEY, request).await;
    assert_eq!(reply.status, 200, "{:?}: {}", rig.front, reply.text());
    reply.header(ENGINE).to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn request_leaves_its_cache_only_for_an_engine_that_fits() {
    let run = async |front| {
        let rig = rig_with_limits(front).await;
        let small = &rig.engines[0];
        let large = &rig.engines[1];
        let cached = "c".repeat(960);
        rig.announce(small, 1, &cached).await;
        let fitting = json!({"model": "m", "prompt": cached, "max_tokens": 40});
        assert_eq!(served_by(&rig, &fitting).await, small.address);
        for request in [
            json!({"model": "m", "prompt": cached, "max_tokens": 41}),
            json!({"model": "m", "prompt": cached.clone() + &"d".repeat(40)}),
            json!({"model": "m", "prompt": [cached, "e".repeat(2_000)]}),
            // Not rendered, so its length is an estimate.
            json!({"model": "m", "prompt": "f".repeat(2_000), "extra_key": "a"}),
            // vLLM refuses to truncate to more than it accepts.
            json!({"model": "m", "prompt": cached, "truncate_prompt_tokens": 5_000}),
            // No engine fits, so the largest one answers.
            prompt(&cached.repeat(20)),
        ] {
            assert_eq!(served_by(&rig, &request).await, large.address);
        }
    };
    join_all(FRONTS.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prompt_with_a_known_prefix_stays_at_a_small_engine_while_it_fits() {
    let rig = Rig::start(Front::Router, gateway_options()).await;
    for (worker, limit) in rig.engines.iter().zip([10_000, 100_000]) {
        let cards = json!({"data": [{"id": "m", "max_model_len": limit}]});
        worker.engine.answer(MODELS, Json(cards));
        // A token has four bytes, so the bytes of an unknown end would not fit.
        worker.engine.answer_with("/tokenize", |request| {
            let bytes = request.json()["prompt"].as_str().unwrap_or_default().len();
            std::future::ready(Json(json!({"tokens": vec![b'c'; bytes / 4]})))
        });
    }
    wait_for_lists(&rig).await;
    rig.announce(&rig.engines[0], 1, &"c".repeat(9_600)).await;
    for (tokens, engine) in [(6_000, 0), (8_000, 0), (9_500, 0), (10_500, 1)] {
        let served = served_by(&rig, &prompt(&"c".repeat(4 * tokens))).await;
        assert_eq!(served, rig.engines[engine].address, "{tokens}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_counted_prompt_is_refused_while_the_large_engines_are_away() {
    let run = async |front| {
        let rig = rig_with_limits(front).await;
        let large = &rig.engines[1];
        rig.client.drain(large.address.clone()).await.unwrap();
        wait::until("the large engine is drained", async || {
            rig.condition(large) == "drained"
        })
        .await;
        let long = prompt(&"c".repeat(2_000));
        assert_eq!(rig.post(KEY, &long).await.status, 503);
        for request in [
            with(long.clone(), "extra_key", "a"),
            with(long.clone(), "truncate_prompt_tokens", "16"),
            with(long, "truncate_prompt_tokens", "-1"),
        ] {
            assert_eq!(served_by(&rig, &request).await, rig.engines[0].address);
        }
    };
    join_all(FRONTS.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn known_prefix_keeps_a_prompt_from_engines_that_are_too_small() {
    let run = async |front| {
        let rig = rig_with_limits(front).await;
        let large = &rig.engines[1];
        let long = prompt(&"c".repeat(9_000));
        assert_eq!(served_by(&rig, &long).await, large.address);
        rig.client.drain(large.address.clone()).await.unwrap();
        wait::until("the large engine is drained", async || {
            rig.condition(large) == "drained"
        })
        .await;
        let calls = rig.tokenize_calls();
        assert_eq!(rig.post(KEY, &long).await.status, 503, "{front:?}");
        assert_eq!(rig.tokenize_calls(), calls, "{front:?}");
    };
    join_all(FRONTS.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn render_route_gets_an_engine_that_fits() {
    const RENDER: &str = "/v1/completions/render";
    let rig = rig_with_limits(Front::Router).await;
    for (worker, status) in rig
        .engines
        .iter()
        .zip([StatusCode::BAD_REQUEST, StatusCode::OK])
    {
        worker.engine.answer(RENDER, status);
    }
    let long = prompt(&"c".repeat(2_000));
    for _ in 0..8 {
        assert_eq!(rig.post_to(RENDER, &[], &long).await.status, 200);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn truncated_prompts_count_with_their_truncated_length() {
    let rig = Rig::start(Front::Router, gateway_options()).await;
    let long = "c".repeat(100_000);
    for (path, field, prompts, expected) in [
        (PATH, "prompt", json!(long), 16),
        (PATH, "prompt", json!([long, long]), 32),
        ("/v1/embeddings", "input", json!([long, long, long]), 48),
    ] {
        let request = json!({"model": "m", field: prompts, "truncate_prompt_tokens": 16});
        let reply = rig.post_to(path, &[], &request).await;
        assert_eq!(
            reply.header("x-kvindex-prompt-tokens"),
            expected.to_string()
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_of_another_model_with_this_name_blinds_nothing_and_serves_it() {
    let run = async |front| {
        let rig = Rig::start(front, gateway_options()).await;
        let canary = Worker::start();
        let cards = json!({"data": [{"id": "canary"}, {"id": "m"}]});
        canary.engine.answer(MODELS, Json(cards));
        let worker = v1::RegisterRequest {
            worker_id: "canary".into(),
            address: Some(canary.address.clone()),
            model: "canary".into(),
            ..Default::default()
        };
        rig.client.register(worker).await.unwrap();
        wait::until("the front has the canary's names", async || {
            let engines = rig.fleet.all();
            engines.iter().any(|engine| engine.model.served.is_some())
        })
        .await;
        let cached = "c".repeat(4800);
        rig.announce(&rig.engines[1], 1, &cached).await;
        let reply = rig.post(KEY, &prompt(&cached)).await;
        assert_eq!(reply.header("x-kvindex-outcome"), "matched");
        assert_eq!(reply.header(ENGINE), rig.engines[1].address);

        for engine in &rig.engines {
            rig.client.drain(engine.address.clone()).await.unwrap();
            wait::until("the engine is drained", async || {
                rig.condition(engine) == "drained"
            })
            .await;
        }
        assert_eq!(served_by(&rig, &prompt("a")).await, canary.address);
    };
    join_all(FRONTS.map(run)).await;
}

/// The adapters of an engine that checks names as vLLM does.
#[derive(Default)]
struct Adapters {
    loaded: BTreeSet<String>,
    /// Those that it loads when a call names them.
    loadable: BTreeSet<String>,
}

impl Adapters {
    fn install(worker: &Worker) -> Arc<Mutex<Self>> {
        let adapters = Arc::<Mutex<Self>>::default();
        let listed = Arc::clone(&adapters);
        worker.engine.answer_with(MODELS, move |_| {
            let mut cards = vec![json!({"id": "m", "parent": null})];
            for name in &listed.lock().loaded {
                cards.push(json!({"id": name, "parent": "m"}));
            }
            std::future::ready(Json(json!({"data": cards})))
        });
        for path in [PATH, "/tokenize"] {
            let adapters = Arc::clone(&adapters);
            let address = worker.address.clone();
            worker.engine.answer_with(path, move |request| {
                let status = adapters.lock().response_status(&request);
                let body = Json(json!({"tokens": [1], "choices": []}));
                std::future::ready((status, [(ENGINE, address.clone())], body).into_response())
            });
        }
        adapters
    }

    fn response_status(&mut self, request: &Request) -> StatusCode {
        let body = request.json();
        let name = body["model"].as_str().unwrap_or("m");
        if self.loadable.contains(name) {
            self.loaded.insert(name.into());
        }
        if name == "m" || self.loaded.contains(name) {
            StatusCode::OK
        } else {
            StatusCode::NOT_FOUND
        }
    }
}

/// Starts a front that uses its engines in turn, so that each candidate gets requests.
async fn rig_with_adapters(front: Front) -> (Rig, Vec<Arc<Mutex<Adapters>>>) {
    let options = GatewayOptions {
        policy: kvindex_scheduler::Policy::RoundRobin,
        ..gateway_options()
    };
    let rig = Rig::start(front, options).await;
    let adapters = rig.engines.iter().map(Adapters::install).collect();
    wait_for_lists(&rig).await;
    (rig, adapters)
}

fn for_adapter(name: &str) -> Value {
    json!({"model": name, "prompt": "a"})
}

#[tokio::test(flavor = "multi_thread")]
async fn adapter_is_found_right_after_it_was_loaded() {
    let run = async |front| {
        let (rig, adapters) = rig_with_adapters(front).await;
        for (position, name) in ["sql", "chat"].into_iter().enumerate() {
            adapters[position].lock().loaded.insert(name.into());
            for _ in 0..4 {
                let engine = served_by(&rig, &for_adapter(name)).await;
                assert_eq!(engine, rig.engines[position].address);
            }
        }
        // No request has needed a retry.
        for worker in &rig.engines {
            assert_eq!(worker.prompts().len(), 4, "{front:?}");
        }
    };
    join_all(FRONTS.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn adapter_that_engines_load_on_demand_spreads_until_one_refuses_it() {
    let (rig, adapters) = rig_with_adapters(Front::Router).await;
    for engine_adapters in &adapters {
        engine_adapters.lock().loadable.insert("sql".into());
    }
    // This front has not seen the adapter being loaded, so it needs a trial.
    adapters[0].lock().loaded.insert("sql".into());
    let request = for_adapter("sql");
    wait::until("the second engine serves the adapter", async || {
        served_by(&rig, &request).await == rig.engines[1].address
    })
    .await;

    let added = Worker::start();
    let added_adapters = Adapters::install(&added);
    rig.register(&added).await;
    wait::until("the front has the new engine", async || {
        rig.fleet.all().len() == 3
    })
    .await;
    wait_for_lists(&rig).await;
    wait::until("a new engine is asked for the adapter", async || {
        served_by(&rig, &request).await;
        !added.prompts().is_empty()
    })
    .await;
    added_adapters.lock().loadable.insert("sql".into());
    for _ in 0..6 {
        assert_ne!(served_by(&rig, &request).await, added.address);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_are_read_without_the_credential_of_a_client() {
    let (rig, _) = rig_with_adapters(Front::Router).await;
    assert_eq!(rig.post(KEY, &for_adapter("typo")).await.status, 404);
    for worker in &rig.engines {
        for scrape in worker.engine.requests_to(MODELS) {
            assert_ne!(scrape.header("authorization"), KEY);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn route_that_engines_lack_is_not_their_fault() {
    let rig = Rig::start(Front::Router, gateway_options()).await;
    for worker in &rig.engines {
        worker.engine.answer("/pooling", StatusCode::NOT_FOUND);
        // A probe would not clear a suspected engine.
        worker.fail_prompts(500, "");
    }
    let reply = rig.post_to("/pooling", &[], &prompt("a")).await;
    assert_eq!(reply.status, 404);
    for worker in &rig.engines {
        assert_eq!(rig.condition(worker), "ready");
        assert!(worker.prompts().is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_that_engines_leave_unprotected_need_a_key() {
    let rig = Rig::start(Front::Router, gateway_options()).await;
    for worker in &rig.engines {
        worker.engine.answer("/pooling", "{}");
        worker.engine.answer("/v1/score", StatusCode::UNAUTHORIZED);
        worker.engine.answer("/v1/rerank", StatusCode::UNAUTHORIZED);
    }
    let request = prompt("a");
    assert_eq!(rig.post_to("/pooling", &[], &request).await.status, 200);
    assert_eq!(rig.post(WRONG_KEY, &request).await.status, 401);
    for path in ["/pooling", "/classify", "/tokenize", "/score", "/rerank"] {
        let reply = rig.post_to(path, &[("authorization", KEY)], &request).await;
        assert_eq!(reply.status, 401, "{path}");
    }
    served_by(&rig, &request).await;
    for (key, status) in [(KEY, 200), (WRONG_KEY, 401)] {
        let headers = [("authorization", key)];
        let reply = rig.post_to("/pooling", &headers, &request).await;
        assert_eq!(reply.status, status);
    }
}

/// Starts a router without a key of its own, whose engines list their models only for [`KEY`].
async fn start_with_keyed_engines() -> Rig {
    let rig = Rig::start(Front::Router, gateway_options()).await;
    for worker in &rig.engines {
        worker.engine.answer_with(MODELS, |request| {
            let status = if request.header("authorization") == KEY {
                StatusCode::OK
            } else {
                StatusCode::UNAUTHORIZED
            };
            std::future::ready((status, Json(json!({"data": [{"id": "m"}]}))).into_response())
        });
    }
    rig
}

#[tokio::test(flavor = "multi_thread")]
async fn unprotected_routes_need_a_key_from_the_first_request_on() {
    let rig = start_with_keyed_engines().await;
    let request = prompt("a");
    for path in ["/tokenize", "/detokenize", "/pooling", "/classify"] {
        assert_eq!(rig.post_to(path, &[], &request).await.status, 401, "{path}");
    }
    for (key, status) in [(WRONG_KEY, 401), (KEY, 200)] {
        let headers = [("authorization", key)];
        let reply = rig.post_to("/tokenize", &headers, &request).await;
        assert_eq!(reply.status, status, "{key}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn engines_that_fail_to_list_their_models_refuse_no_key() {
    let rig = start_with_keyed_engines().await;
    for worker in &rig.engines {
        worker.engine.answer_with(MODELS, |request| {
            let status = if request.header("authorization") == KEY {
                StatusCode::INTERNAL_SERVER_ERROR
            } else {
                StatusCode::UNAUTHORIZED
            };
            std::future::ready(status.into_response())
        });
    }
    let headers = [("authorization", KEY)];
    let reply = rig.post_to("/tokenize", &headers, &prompt("a")).await;
    assert_eq!(reply.status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_key_of_one_client_closes_no_route_for_others() {
    let rig = start_with_keyed_engines().await;
    let request = prompt("a");
    assert_eq!(rig.post(WRONG_KEY, &request).await.status, 401);
    for (key, status) in [(KEY, 200), (WRONG_KEY, 401)] {
        let headers = [("authorization", key)];
        let reply = rig.post_to("/tokenize", &headers, &request).await;
        assert_eq!(reply.status, status, "{key}");
    }
}
