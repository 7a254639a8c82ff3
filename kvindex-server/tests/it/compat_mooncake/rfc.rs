//! The JSON format of the documents: counts by medium, answers by tenant.

use kvindex_core::SequenceHash;
use kvindex_core::hash::BlockHasher;
use kvindex_server::config::MooncakeJson;
use kvindex_testkit::engine::{Event, EventSocket};
use kvindex_testkit_node::TestNode;
use serde_json::{Value, json};

use super::{query, registered, registration};
use crate::compat_rig::{Dialects, keys, server, server_with, wait_for_answer};

/// Starts a server with blocks of two tokens as in the documents' worked example: H1 on GPU (both ranks), CPU and DISK;
/// H2 on GPU (rank 0) and CPU; H3 on DISK. Blocks without a rank in the example belong to rank 0.
async fn worked_example() -> (TestNode, Vec<EventSocket>) {
    let server = server(Dialects::Mooncake(MooncakeJson::Rfc)).await;
    let engines = vec![EventSocket::start(), EventSocket::start().with_rank(1)];
    registered(
        &server,
        &engines[0],
        &registration(&engines[0], "vllm-1", 0, 2),
    )
    .await;
    registered(
        &server,
        &engines[1],
        &registration(&engines[1], "vllm-1", 1, 2),
    )
    .await;
    engines[0].publish(&[
        Event::stored(&[1, 2], &[1, 2, 3, 4]),
        // Stored one by one: blocks that an offload tier receives together are treated as a chunk.
        Event::stored(&[1], &[1, 2]).on("CPU"),
        Event::stored(&[2], &[3, 4]).after(1).on("CPU"),
        Event::stored(&[1], &[1, 2]).on("DISK"),
        Event::stored(&[3], &[5, 6]).after(2).on("DISK"),
    ]);
    engines[1].publish(&[Event::stored(&[1], &[1, 2])]);
    (server, engines)
}

fn worked_answer() -> Value {
    json!({"default": {"vllm-1":
        {"longest_matched": 6, "GPU": 4, "DP": {"0": 4, "1": 2}, "CPU": 4, "DISK": 4}}})
}

#[tokio::test(flavor = "multi_thread")]
async fn rfc_counts_match_the_documented_example() {
    let (server, _engines) = worked_example().await;
    wait_for_answer(
        &server,
        "/query",
        &query(&[1, 2, 3, 4, 5, 6], 2),
        &worked_answer(),
    )
    .await;
    // A partial last block is not counted, and the response includes its trust level.
    let partial = query(&[1, 2, 3, 4, 5, 6, 7], 2);
    wait_for_answer(&server, "/query", &partial, &worked_answer()).await;
    let reply = server
        .request("POST", "/query")
        .header("content-type", "application/json")
        .body(partial.to_string())
        .send()
        .await;
    assert_eq!(reply.status, 200);
    assert_eq!(reply.header("x-kvindex-trust"), Some("live"));
    // A shorter prompt, and one without a match: the instance is listed with zeros and without ranks.
    let one = json!({"default": {"vllm-1":
        {"longest_matched": 2, "GPU": 2, "DP": {"0": 2, "1": 2}, "CPU": 2, "DISK": 2}}});
    wait_for_answer(&server, "/query", &query(&[1, 2, 9], 2), &one).await;
    let none = json!({"default": {"vllm-1": {"longest_matched": 0, "GPU": 0, "DP": {}, "CPU": 0, "DISK": 0}}});
    for prompt in [&[9, 9][..], &[1], &[]] {
        wait_for_answer(&server, "/query", &query(prompt, 2), &none).await;
    }
    // Another block size, model or tenant is another context.
    wait_for_answer(&server, "/query", &query(&[1, 2, 3, 4], 4), &json!({})).await;
    let other = json!({"model": "other", "token_ids": [1, 2], "block_size": 2});
    wait_for_answer(&server, "/query", &other, &json!({})).await;
    let tenant = json!({"model": "llama", "token_ids": [1, 2], "block_size": 2, "tenant_id": "t"});
    wait_for_answer(&server, "/query", &tenant, &json!({})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rfc_queries_one_instance_and_by_hash() {
    let (server, _engines) = worked_example().await;
    let prompt = [1, 2, 3, 4, 5, 6];
    wait_for_answer(&server, "/query", &query(&prompt, 2), &worked_answer()).await;
    let mut named = query(&prompt, 2);
    named["instance_id"] = "vllm-1".into();
    wait_for_answer(&server, "/query", &named, &worked_answer()).await;
    named["instance_id"] = "nobody".into();
    let no_match = json!({"default": {"nobody": {"longest_matched": 0, "GPU": 0, "DP": {}, "CPU": 0, "DISK": 0}}});
    wait_for_answer(&server, "/query", &named, &no_match).await;
    // Null values are treated as missing.
    let nulls = json!({"model": "llama", "token_ids": prompt, "block_size": 2, "tenant_id": null,
        "lora_name": null, "lora_id": -1, "cache_salt": null, "instance_id": null, "what_is_this": [1]});
    wait_for_answer(&server, "/query", &nulls, &worked_answer()).await;
    let mut hasher = BlockHasher::new();
    let mut parent = None;
    let mut hashes = Vec::new();
    for block in prompt.chunks_exact(2) {
        let hash = SequenceHash::chain(parent, hasher.local(block, &[]));
        parent = Some(hash);
        hashes.push(hash.0);
    }
    for name in ["seq_hashes", "block_hash"] {
        let mut by_hash = json!({"model": "llama", "block_size": 2});
        by_hash[name] = json!(hashes);
        wait_for_answer(&server, "/query_by_hash", &by_hash, &worked_answer()).await;
    }
    let (status, answer) = server
        .post(
            "/query_by_hash",
            &json!({"model": "llama", "block_size": 2}),
        )
        .await;
    assert_eq!(
        (status, answer),
        (400, json!({"error": "seq_hashes: is required"}))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn rfc_matches_only_the_same_adapter_and_salt() {
    let server = server(Dialects::Mooncake(MooncakeJson::Rfc)).await;
    let engine = EventSocket::start();
    registered(&server, &engine, &registration(&engine, "a", 0, 2)).await;
    engine.publish(&[Event::stored(&[1], &[1, 2]).with_adapter("fr")]);
    let answer = |tokens: u64| {
        let ranks = if tokens > 0 {
            json!({"0": tokens})
        } else {
            json!({})
        };
        json!({"default": {"a": {"longest_matched": tokens, "GPU": tokens, "DP": ranks, "CPU": 0, "DISK": 0}}})
    };
    let mut question = query(&[1, 2], 2);
    question["lora_name"] = "fr".into();
    wait_for_answer(&server, "/query", &question, &answer(2)).await;
    question["cache_salt"] = "pepper".into();
    wait_for_answer(&server, "/query", &question, &answer(0)).await;
    wait_for_answer(&server, "/query", &query(&[1, 2], 2), &answer(0)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rfc_registers_lists_and_unregisters_an_instance() {
    let server = server(Dialects::Mooncake(MooncakeJson::Rfc)).await;
    let engine = EventSocket::start();
    let body = registration(&engine, "a", 3, 16);
    registered(&server, &engine, &body).await;
    // An identical registration is accepted; a different definition is a conflict.
    assert_eq!(server.post("/register", &body).await.0, 200);
    let mut other = body.clone();
    other["modelname"] = "mistral".into();
    let (status, answer) = server.post("/register", &other).await;
    assert_eq!((status, keys(&answer)), (400, vec!["error"]), "{answer}");
    // The instance is listed with its rank before it has published anything.
    let (_, services) = server.http("GET", "/services", "").await;
    let services: Value = serde_json::from_str(&services).unwrap();
    assert_eq!(
        services,
        json!({"count": 1, "services": [{"Endpoint": engine.endpoint(), "ReplayEndpoint": "", "Type": "vLLM",
            "ModelName": "llama", "LoraName": "", "TenantID": "default", "InstanceID": "a", "BlockSize": 16,
            "DPRank": 3, "AdditionalSalt": ""}]})
    );
    let (_, view) = server.http("GET", "/global_view", "").await;
    let view: Value = serde_json::from_str(&view).unwrap();
    assert_eq!(
        view,
        json!({"context_count": 1, "hashmap": [], "model_contexts": [{"model_name": "llama", "lora_name": "",
            "block_size": 16, "additional_salt": "", "tenant_id": "default", "instance_id": "a"}]})
    );
    // An unregister request with all fields of the documents. The second one finds nothing.
    let leave = json!({"type": "vLLM", "modelname": "llama", "instance_id": "a", "block_size": 16, "dp_rank": 3});
    let (status, answer) = server.post("/unregister", &leave).await;
    let wanted =
        json!({"status": "unregistered successfully", "removed_instances": ["a|default|3"]});
    assert_eq!((status, answer), (200, wanted));
    let (status, answer) = server.post("/unregister", &leave).await;
    assert_eq!(
        (status, answer),
        (404, json!({"error": "service not found: a|default|3"}))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn dialects_cannot_unregister_native_workers() {
    let mut server = server(Dialects::Both).await;
    // A native worker whose name looks like rank 0 of an instance is not treated as one.
    server.register("default/7/0").await;
    let mooncakes = json!({"instance_id": "7", "dp_rank": 0});
    let (status, answer) = server.post("/unregister", &mooncakes).await;
    assert_eq!(
        (status, answer),
        (404, json!({"error": "service not found: 7|default|0"}))
    );
    let dynamos = json!({"instance_id": 7, "model_name": "llama"});
    assert_eq!(server.post("/unregister", &dynamos).await.0, 404);
    let (_, listed) = server.http("GET", "/v1/workers", "").await;
    assert!(listed.contains("default/7/0"), "{listed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rfc_rejects_invalid_requests_with_the_documented_codes() {
    let server = server(Dialects::Mooncake(MooncakeJson::Rfc)).await;
    let engine = EventSocket::start();
    let with = |name: &str, value: Value| {
        let mut body = registration(&engine, "a", 0, 16);
        body[name] = value;
        body
    };
    let without = |name: &str| {
        let mut body = registration(&engine, "a", 0, 16);
        body.as_object_mut().unwrap().remove(name);
        body
    };
    for (path, body, word) in [
        ("/register", with("type", "Mooncake".into()), "type: "),
        (
            "/register",
            with("endpoint", "tcp://*:5557".into()),
            "endpoint: ",
        ),
        (
            "/register",
            with("endpoint", "nonsense".into()),
            "endpoint: ",
        ),
        (
            "/register",
            with("additionalsalt", "s".into()),
            "additionalsalt: ",
        ),
        ("/register", with("dp_rank", json!(-1)), "dp_rank: "),
        (
            "/register",
            with("instance_id", json!("\u{7}")),
            "instance_id: ",
        ),
        ("/register", without("instance_id"), "instance_id: "),
        ("/register", without("modelname"), "modelname: "),
        (
            "/query",
            json!({"model": "llama", "token_ids": [1]}),
            "block_size: ",
        ),
        (
            "/query",
            json!({"model": "llama", "block_size": 2}),
            "token_ids: ",
        ),
        (
            "/query",
            json!({"model": "llama", "block_size": 2, "token_ids": [1, -1]}),
            "token_ids: value 1 ",
        ),
        (
            "/query",
            json!({"model": "llama", "block_size": 2, "token_ids": [0.5]}),
            "token_ids: value 0 ",
        ),
        (
            "/query",
            json!({"model": "llama", "block_size": 2, "token_ids": "1"}),
            "token_ids: ",
        ),
        (
            "/query",
            json!({"model": "llama", "block_size": 2, "token_ids": [1], "lora_id": 3}),
            "lora_id: ",
        ),
        (
            "/query",
            json!({"token_ids": [1], "block_size": 2}),
            "model: ",
        ),
    ] {
        let (status, answer) = server.post(path, &body).await;
        let error = answer["error"].as_str().unwrap_or_default();
        assert!(
            status == 400 && error.starts_with(word),
            "{path} {body}: {status} {answer}"
        );
        assert_eq!(keys(&answer), ["error"]);
    }
    for body in ["{", "[]", "{} x", r#"{"model":"a","model":"b"}"#] {
        let (status, answer) = server.http("POST", "/query", body).await;
        assert!(
            status == 400 && answer.contains("Invalid JSON"),
            "{body}: {status} {answer}"
        );
    }
    assert_eq!(server.http("GET", "/query", "").await.0, 405);
    assert_eq!(server.http("POST", "/services", "").await.0, 405);
}

#[tokio::test(flavor = "multi_thread")]
async fn dialects_are_off_by_default_and_have_limits() {
    let off = TestNode::start().await;
    for path in ["/query", "/query_by_hash", "/register", "/unregister"] {
        assert_eq!(off.http("POST", path, "{}").await.0, 404, "{path}");
    }
    for path in ["/services", "/global_view", "/workers", "/health"] {
        assert_eq!(off.http("GET", path, "").await.0, 404, "{path}");
    }
    let small = server_with(Dialects::Mooncake(MooncakeJson::Rfc), |config| {
        config.limits.body_bytes = 4096;
        config.limits.prompt_tokens = 8;
    })
    .await;
    let (status, answer) = small.post("/query", &query(&[1; 9], 2)).await;
    assert_eq!(
        (
            status,
            answer["error"].as_str().unwrap().contains("the limit is 8")
        ),
        (413, true),
        "{answer}"
    );
    let (status, answer) = small.post("/query", &query(&[1; 4096], 2)).await;
    assert_eq!((status, keys(&answer)), (413, vec!["error"]), "{answer}");
    // Each call has its own metric label.
    let (_, metrics) = small.http("GET", "/metrics", "").await;
    let line = r#"kvindex_api_calls_total{method="mooncake_query",transport="http",code="resource_exhausted"} 2"#;
    assert!(
        metrics.lines().any(|l| l == line),
        "{line} not in\n{metrics}"
    );
}
