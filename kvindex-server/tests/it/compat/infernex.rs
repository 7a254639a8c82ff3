//! The contract of InferNex's cache-indexer. `testing/e2e/test_pool.py` tests it with discovery and
//! a real pool. `cargo test --test it -- compat::infernex`

use kvindex_proto::v1;
use kvindex_server::config::Config;
use kvindex_testkit::engine::{OTHER_PATHS, ScriptedEngine, StatusCode};
use kvindex_testkit::wait;
use kvindex_testkit_node::messages::{prompt, tokens, worker};
use kvindex_testkit_node::{TestNode, config};
use serde_json::{Value, json};

use crate::compat::workers::{Guarded, has_counted, json, stored_blocks};

const PATH: &str = "/kv-cache/hit-rate";

/// Starts a server whose engines have blocks of 16 tokens.
async fn filled(change: impl FnOnce(&mut Config)) -> TestNode {
    let mut server = TestNode::with(config(|config| {
        config.dialects.served.infernex = true;
        change(config);
    }))
    .await;
    for (id, model, address, blocks, medium) in [
        ("a", "llama", "127.0.0.1:1", 8, "GPU"),
        ("b", "llama", "127.0.0.1:2", 31, "GPU"),
        ("c", "llama", "127.0.0.1:3", 16, "GPU"),
        ("d", "llama", "[::1]:1", 32, "GPU"),
        ("e", "llama", "127.0.0.3:1", 32, "CPU"),
        ("f", "qwen", "127.0.0.4:1", 16, "GPU"),
        ("g", "llama", "127.0.0.5:1", 32, "EXTERNAL"),
    ] {
        server
            .register_as(v1::RegisterRequest {
                model: model.into(),
                address: Some(address.into()),
                ..worker(id)
            })
            .await;
        server
            .push(id, 0, vec![stored_blocks(&tokens(512), 0, blocks, medium)])
            .await;
    }
    server
}

fn request(pods: &[&str], token_count: u32) -> Value {
    json!({"server_ip": pods, "body": {"token_ids": tokens(token_count), "cache_salt": "", "block_size": 128}})
}

async fn l1(server: &TestNode, request: &Value) -> Vec<f64> {
    let (status, answer) = server.post(PATH, request).await;
    assert_eq!(status, 200, "{answer}");
    answer["server_score_list"]
        .as_array()
        .unwrap()
        .iter()
        .map(|pod| pod["l1_hit_ratio"].as_f64().unwrap())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_are_answered_in_order_with_repeats_and_zeros_for_unknown_ones() {
    let server = filled(|_| {}).await;
    let pods = [
        ("127.0.0.9", 0.0),
        ("0:0::1", 1.0),
        ("not an address", 0.0),
        ("127.0.0.1", 0.75),
        ("0:0::1", 1.0),
    ];
    let scores =
        pods.map(|(ip, l1)| json!({"server_ip": ip, "l1_hit_ratio": l1, "l3_hit_ratio": 0.0}));
    let expected = json!({"server_score_list": scores, "message": "", "status": 0});
    assert_eq!(
        server
            .post(PATH, &request(&pods.map(|(ip, _)| ip), 512))
            .await,
        (200, expected)
    );
    assert!(has_counted(&server, "infernex_hit_rate").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn ratio_counts_whole_blocks_of_the_router_on_the_best_device_of_a_pod() {
    let server = filled(|_| {}).await;
    for (length, ratio) in [
        (0, 0.0),
        (127, 0.0),
        (128, 1.0),
        (511, 1.0),
        (639, 0.75),
        (640, 0.6),
    ] {
        assert_eq!(
            l1(&server, &request(&["127.0.0.1", "127.0.0.3"], length)).await,
            [ratio, 0.0],
            "{length} tokens"
        );
    }
    let mut other = request(&["127.0.0.1"], 512);
    other["body"]["cache_salt"] = "salt".into();
    assert_eq!(l1(&server, &other).await, [0.0]);
    other["body"]["token_ids"] = Value::Null;
    assert_eq!(l1(&server, &other).await, [0.0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_pod_is_matched_with_its_own_model_unless_one_is_configured() {
    let request = request(&["127.0.0.1", "127.0.0.4"], 512);
    assert_eq!(l1(&filled(|_| {}).await, &request).await, [0.75, 0.5]);
    assert_eq!(
        l1(
            &filled(|config| config.dialects.model = "qwen".into()).await,
            &request
        )
        .await,
        [0.0, 0.5]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_have_the_original_status_and_message() {
    let server = filled(|_| {}).await;
    let large = json!({"server_ip": ["x".repeat(4 << 20)]}).to_string();
    for (method, body, status, message) in [
        ("POST", " ", 400, "empty request body"),
        ("POST", "{", 400, "invalid JSON: "),
        ("POST", "[]", 400, "invalid JSON: "),
        ("POST", r#"{"model": "llama"}"#, 400, "invalid JSON: "),
        (
            "POST",
            r#"{"body": {"prompt": "a"}}"#,
            400,
            "invalid JSON: ",
        ),
        (
            "POST",
            r#"{"body": {"token_ids": [1.5]}}"#,
            400,
            "invalid JSON: ",
        ),
        ("POST", "{}", 400, "server_ip is required"),
        ("POST", r#"{"server_ip": []}"#, 400, "server_ip is required"),
        (
            "POST",
            r#"{"server_ip": ["a"]}"#,
            400,
            "body.block_size must be > 0",
        ),
        (
            "POST",
            r#"{"server_ip": ["a"], "body": {"block_size": 0}}"#,
            400,
            "body.block_size must be > 0",
        ),
        (
            "POST",
            r#"{"server_ip": ["a"], "body": {"block_size": -1}}"#,
            400,
            "body.block_size must be > 0",
        ),
        ("POST", &large, 413, "request body too large"),
        ("GET", "", 405, "method not allowed"),
    ] {
        let (code, answer) = server.http(method, PATH, body).await;
        let answer = json(&answer);
        assert_eq!(
            (code, &answer["status"]),
            (status, &json!(status)),
            "{answer}"
        );
        assert!(
            answer["message"].as_str().unwrap().starts_with(message),
            "{message}: {answer}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn switch_enables_the_call_and_the_health_bodies() {
    let server = filled(|_| {}).await;
    for path in ["/healthz", "/readyz"] {
        assert_eq!(
            server.http("GET", path, "").await,
            (200, r#"{"status":"ok"}"#.into())
        );
    }
    assert_eq!(
        TestNode::start()
            .await
            .post(PATH, &request(&["a"], 1))
            .await
            .0,
        404
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_and_tenants_are_checked_as_in_native_calls() {
    let guarded = Guarded::with(&[("mine", "a"), ("theirs", "b")], |config| {
        config.dialects.served.infernex = true;
        config.dialects.tenant = "a".into();
    })
    .await;
    for (token, expected) in [("mine", 200), ("theirs", 403), ("", 401)] {
        let post = guarded.server.request("POST", PATH).bearer(token);
        let response = post.body(request(&["a"], 1).to_string()).send().await;
        assert_eq!(response.status, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn announced_pool_blocks_are_uncertain_and_not_l1() {
    let mut server = filled(|_| {}).await;
    assert_eq!(l1(&server, &request(&["127.0.0.5"], 512)).await, [0.0]);
    for worker in server.find(prompt(tokens(512))).await.workers {
        assert_eq!(
            worker.doubt_names().contains(&"external_store".into()),
            worker.worker_id == "g",
            "{worker:?}"
        );
    }
}

/// Adds an engine to the model `llama`. It renders a request as 520 tokens, or rejects it if it
/// contains `invalid`.
async fn add_tokenizing_engine(server: &mut TestNode) -> ScriptedEngine {
    let engine = ScriptedEngine::without_routes();
    engine.answer(
        "/v1/models",
        r#"{"data": [{"id": "llama"}, {"id": "alias"}]}"#,
    );
    engine.answer_with(OTHER_PATHS, |request| async move {
        if !request.path().ends_with("/render") {
            (StatusCode::NOT_FOUND, String::new())
        } else if request.text().contains("invalid") {
            (
                StatusCode::BAD_REQUEST,
                r#"{"error": {"message": "unknown role"}}"#.into(),
            )
        } else {
            (
                StatusCode::OK,
                json!({"token_ids": tokens(520)}).to_string(),
            )
        }
    });
    let address = Some(engine.address().to_string());
    server
        .register_as(v1::RegisterRequest {
            address,
            ..worker("tokenizing")
        })
        .await;
    wait::until("the node has asked the engine", async || {
        server
            .http("GET", "/v1/workers", "")
            .await
            .1
            .contains("alias")
    })
    .await;
    engine
}

fn match_sort_request(pods: &[&str], role: &str) -> Value {
    json!({"server_ip": pods, "body": {"model": "llama", "messages": [{"role": role, "content": "Hi"}]}})
}

#[tokio::test(flavor = "multi_thread")]
async fn match_sort_has_an_engine_tokenize_and_lists_the_best_pod_first() {
    let mut server = filled(|_| {}).await;
    let _engine = add_tokenizing_engine(&mut server).await;
    let request = match_sort_request(&["127.0.0.9", "127.0.0.1", "::1", "127.0.0.3"], "user");
    let scores =
        json!([{"::1": 1.0}, {"127.0.0.1": 31.0 / 32.0}, {"127.0.0.9": 0.0}, {"127.0.0.3": 0.0}]);
    let expected = json!({"server_score_list": scores, "message": "", "status": 0});
    assert_eq!(server.post("/match_sort", &request).await, (200, expected));
    assert!(has_counted(&server, "infernex_match_sort").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn match_sort_names_the_cause_of_an_error() {
    let mut server = TestNode::with(config(|config| config.dialects.served.infernex = true)).await;
    let _engine = add_tokenizing_engine(&mut server).await;
    for (request, expected_status, message) in [
        (json!({"body": {}}), 400, "server_ip is required"),
        (
            json!({"server_ip": ["127.0.0.1"], "body": {}}),
            400,
            "body.messages is required",
        ),
        (
            match_sort_request(&["127.0.0.1"], "invalid"),
            412,
            "cannot tokenize body.messages: ",
        ),
    ] {
        let (status, answer) = server.post("/match_sort", &request).await;
        assert_eq!(status, expected_status, "{answer}");
        assert!(
            answer["message"].as_str().unwrap().starts_with(message),
            "{answer}"
        );
    }
}
