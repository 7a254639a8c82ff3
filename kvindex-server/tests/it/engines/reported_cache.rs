//! What a node learns about an engine's cache over HTTP, and how that changes its matches.

use kvindex_testkit::engine::{Event, Json, ScriptedEngine};
use kvindex_testkit::wait;
use kvindex_testkit_node::TestNode;
use serde_json::{Value, json};

fn tokens() -> Vec<u32> {
    (1..=128).collect()
}

/// Registers an engine with written fields, so that only the poller asks it. Returns the outcome.
async fn register(node: &TestNode, engine: &ScriptedEngine, fields: Value) -> Value {
    let mut worker = json!({
        "worker_id": "a", "model": "llama", "address": engine.address().to_string(),
        "endpoint": engine.events().endpoint(),
    });
    worker
        .as_object_mut()
        .unwrap()
        .extend(fields.as_object().unwrap().clone());
    let (status, mut answer) = node.post("/v1/workers", &worker).await;
    assert_eq!(status, 200, "{answer}");
    answer["outcome"].take()
}

async fn wait_until_described(node: &TestNode) {
    wait::until("the engine is described", async || {
        let listed = node.request("GET", "/v1/workers").send().await.json();
        listed["workers"][0]["described"] == true
    })
    .await;
}

async fn wait_for_match(node: &TestNode, matched_tokens: u32, doubts: &[&str]) {
    let query = json!({"prompt": {"model": "llama", "token_ids": tokens()}, "lengths": false});
    wait::until("the match is right", async || {
        let (_, answer) = node.post("/v1/match", &query).await;
        let row = &answer["workers"][0];
        let found = json!([row["matched_tokens"], row["doubts"]]);
        wait::equal(found, json!([matched_tokens, doubts]))
    })
    .await;
}

async fn is_hybrid(node: &TestNode) -> bool {
    let query = json!({"prompt": {"model": "llama", "token_ids": tokens()}});
    node.post("/v1/explain", &query).await.1["hybrid_model"] == true
}

#[tokio::test(flavor = "multi_thread")]
async fn hybrid_model_on_sglang_keeps_its_match_and_gets_a_doubt() {
    for (has_flag, architecture, is_mamba) in [
        (true, "Qwen3NextForCausalLM", true),
        (false, "Lfm2VlForConditionalGeneration", true),
        (false, "NemotronH_Nano_VL_V2", true),
        (false, "LlamaForCausalLM", false),
    ] {
        let engine = ScriptedEngine::start();
        let models = json!({"data": [{"id": "llama", "owned_by": "sglang"}]});
        engine.answer("/v1/models", Json(models));
        let info = json!({"page_size": 16, "uses_mamba_radix_cache": has_flag});
        engine.answer("/server_info", Json(info));
        engine.answer(
            "/model_info",
            Json(json!({"architectures": [architecture]})),
        );
        let node = TestNode::start().await;
        let fields = json!({"engine": "sglang", "hidden_identity": "unused"});
        register(&node, &engine, fields.clone()).await;
        engine.events().wait_for_subscriber().await;
        engine
            .events()
            .publish(&[Event::stored(&[1, 2], &tokens()[..32])]);
        wait_until_described(&node).await;
        let doubts: &[&str] = if is_mamba { &["hidden_states"] } else { &[] };
        wait_for_match(&node, 32, doubts).await;

        assert_eq!(register(&node, &engine, fields).await, "unchanged");
        assert_eq!(is_hybrid(&node).await, is_mamba);
    }
}

/// The host announces two chunks of two blocks at once, which looks like one chunk of four.
#[tokio::test(flavor = "multi_thread")]
async fn chunk_is_read_from_the_metrics_after_the_first_offloaded_block() {
    let engine = ScriptedEngine::start();
    let node = TestNode::start().await;
    register(&node, &engine, json!({"hidden_identity": "unused"})).await;
    engine.events().wait_for_subscriber().await;
    engine
        .events()
        .publish(&[Event::stored(&[1], &tokens()[..16])]);
    wait_for_match(&node, 16, &[]).await;
    wait_until_described(&node).await;

    engine.answer(
        "/metrics",
        r#"vllm:kv_offload_config_info{cpu_blocks_per_chunk="2"} 1"#,
    );
    let on_host = Event::stored(&[1, 2, 3, 4], &tokens()[..64]).on("CPU");
    engine.events().publish(&[
        on_host,
        Event::removed(&[1]),
        Event::removed(&[4]).on("CPU"),
    ]);
    wait_for_match(&node, 32, &[]).await;
}

async fn wait_for_shown_evictions(node: &TestNode, shows_evictions: bool) {
    let query = json!({"prompt": {"model": "llama", "token_ids": tokens()}, "lengths": false});
    wait::until("the match says whether it shows evictions", async || {
        let (_, answer) = node.post("/v1/match", &query).await;
        let row = &answer["workers"][0];
        let found = json!([row["trust"]["state"], row["shows_evictions"]]);
        wait::equal(found, json!(["live", shows_evictions]))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hits_from_outside_the_device_hide_evictions_unless_a_known_tier_explains_them() {
    let engine = ScriptedEngine::start();
    let node = TestNode::start().await;
    register(&node, &engine, json!({})).await;
    engine.events().wait_for_subscriber().await;
    let stored = || Event::stored(&[1], &tokens()[..16]);
    engine.events().publish(&[stored()]);
    wait_for_shown_evictions(&node, true).await;

    let mut hits = 0;
    let mut hit_outside = async || {
        hits += 16;
        let counters = format!(
            "vllm:prompt_tokens_total 900\nvllm:prompt_tokens_cached_total {hits}\n\
             vllm:external_prefix_cache_hits_total {hits}"
        );
        engine.answer("/metrics", counters);
        wait_for_shown_evictions(&node, false).await;
    };
    hit_outside().await;
    let listed = node.request("GET", "/v1/workers").send().await.json();
    let problems = listed["workers"][0]["problems"].to_string();
    assert!(
        problems.contains("let that tier publish KV events"),
        "{problems}"
    );

    for mut explanation in [json!({"role": "decode"}), json!({"shared_store": "nfs"})] {
        explanation["replace"] = true.into();
        register(&node, &engine, explanation).await;
        wait_for_shown_evictions(&node, true).await;
        register(&node, &engine, json!({"replace": true})).await;
        hit_outside().await;
    }
    engine.events().publish(&[stored().on("CPU")]);
    wait_for_shown_evictions(&node, true).await;
}
