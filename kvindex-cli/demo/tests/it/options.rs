//! A client's options and sequences on their way through a P/D pair.

use kvindex_client::v1;
use kvindex_demo::engine::EngineOptions;
use kvindex_demo::testbed::{Testbed, gateway_options};
use kvindex_gateway::{GatewayOptions, RouterOptions};
use kvindex_testkit::engine::{Json, Request, ScriptedEngine};
use kvindex_testkit::wait;
use serde_json::{Value, json};

const COMPLETIONS: &str = "/v1/completions";
const TRANSFER: &str = "kv_transfer_params";

/// A router that splits every request that it can.
struct Pair {
    stage: Testbed,
    prefill: ScriptedEngine,
    decode: ScriptedEngine,
}

impl Pair {
    async fn start() -> Self {
        let options = RouterOptions {
            gateway: GatewayOptions {
                always_split: true,
                ..gateway_options()
            },
            ..RouterOptions::default()
        };
        let stage = Testbed::with_router(&[], EngineOptions::default(), options)
            .await
            .unwrap();
        let prefill = add_engine(&stage, "prefill").await;
        let decode = add_engine(&stage, "decode").await;
        wait::until("the router has the pair", async || {
            stage.router.fleet().all().len() == 2
        })
        .await;
        Self {
            stage,
            prefill,
            decode,
        }
    }

    async fn post(&self, request: &Value) {
        let reply = self.stage.post(COMPLETIONS, request).await.unwrap();
        assert_eq!(reply.status, 200, "{}", reply.text());
    }
}

async fn add_engine(stage: &Testbed, role: &str) -> ScriptedEngine {
    let engine = ScriptedEngine::without_routes();
    engine.answer("/metrics", "");
    let answer = json!({"choices": [], TRANSFER: {"remote_host": role}});
    engine.answer(COMPLETIONS, Json(answer));
    let worker = v1::RegisterRequest {
        worker_id: role.into(),
        model: stage.chat("")["model"].as_str().unwrap().into(),
        address: Some(engine.address().to_string()),
        role: Some(role.into()),
        ..v1::RegisterRequest::default()
    };
    stage.client.register(worker).await.unwrap();
    engine
}

/// Returns the bodies that an engine has received, without probes, whose prompt is a text.
fn bodies(engine: &ScriptedEngine) -> Vec<Value> {
    let requests = engine.requests_to(COMPLETIONS);
    let bodies = requests.iter().map(Request::json);
    bodies.filter(|body| body["prompt"].is_array()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn both_engines_of_a_pair_get_the_options() {
    let pair = Pair::start().await;
    let sent = json!({"lmcache.tag.user": "u", "remote_host": "other", "remote_port": 1});
    pair.post(&json!({"prompt": [1, 2], TRANSFER: sent})).await;
    assert_eq!(
        bodies(&pair.prefill)[0][TRANSFER],
        json!({"lmcache.tag.user": "u", "do_remote_decode": true, "do_remote_prefill": false})
    );
    assert_eq!(
        bodies(&pair.decode)[0][TRANSFER],
        json!({"lmcache.tag.user": "u", "remote_host": "prefill"})
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn several_sequences_share_no_transfer() {
    let pair = Pair::start().await;
    let requests = [
        json!({"prompt": [[1, 2], [3, 4]]}),
        json!({"prompt": [1, 2], "n": 4}),
        json!({"prompt": [1, 2], "best_of": 2}),
        json!({"prompt": [1, 2], "use_beam_search": true}),
        // The two engines would keep different tokens.
        json!({"prompt": [1, 2], "truncate_prompt_tokens": -1}),
    ];
    for request in &requests {
        pair.post(request).await;
    }
    assert!(bodies(&pair.prefill).is_empty());
    assert_eq!(bodies(&pair.decode), requests);

    pair.post(&json!({"prompt": [[1, 2]], "n": 1})).await;
    assert_eq!(bodies(&pair.prefill).len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn prefill_engine_gets_no_least_length_above_its_one_token() {
    const GENERATE: &str = "/inference/v1/generate";
    let pair = Pair::start().await;
    for engine in [&pair.prefill, &pair.decode] {
        engine.answer(GENERATE, Json(json!({"choices": [], TRANSFER: {}})));
    }
    let sent = json!({"min_tokens": 5, "max_tokens": 9});
    let request = json!({"token_ids": [1, 2], "sampling_params": sent});
    let reply = pair.stage.post(GENERATE, &request).await.unwrap();
    assert_eq!(reply.status, 200, "{}", reply.text());
    let for_prefill = json!({"min_tokens": 0, "max_tokens": 1});
    for (engine, expected) in [(&pair.prefill, for_prefill), (&pair.decode, sent)] {
        let arrived = engine.requests_to(GENERATE)[0].json();
        assert_eq!(arrived["sampling_params"], expected);
    }
}
