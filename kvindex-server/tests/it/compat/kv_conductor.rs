//! API of kv-conductor. The bodies are those that MindIE Motor's `conductor_api_client.py` writes
//! at commit 0427b1f7.

use kvindex_core::hash::BlockHasher;
use kvindex_testkit::engine::{Event, EventSocket};
use kvindex_testkit_node::TestNode;
use serde_json::{Value, json};

use crate::compat::rig::{Dialects, keys, msgpack, server, wait_for_answer};

const INSTANCE: &str = "vllm-prefill-1";
const BLOCK_SIZE: usize = 4;

fn registration(rank: u32, media: &Value) -> Value {
    json!({"instance_id": INSTANCE, "type": "vLLM", "store_backend": "Mooncake", "modelname": "qwen",
        "block_size": BLOCK_SIZE, "dp_rank": rank, "medium_endpoints": media})
}

async fn register(server: &TestNode, rank: u32, media: &Value) {
    let answer = server.post("/register", &registration(rank, media)).await;
    assert_eq!(answer, (201, json!({"status": "ok"})));
}

fn query(tokens: &[u32]) -> Value {
    json!({"model": "qwen", "block_size": BLOCK_SIZE, "token_ids": tokens})
}

async fn listed_endpoints(server: &TestNode) -> Value {
    let (_, text) = server.http("GET", "/workers", "").await;
    let listed: Value = serde_json::from_str(&text).unwrap();
    listed["workers"][0]["endpoints"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_block_counts_on_its_fastest_tier_in_every_form_of_a_query() {
    let server = server(Dialects::KvConductor).await;
    let engines = [EventSocket::start(), EventSocket::start().with_rank(1)];
    for (rank, engine) in (0..).zip(&engines) {
        register(&server, rank, &json!({"npu": engine.endpoint()})).await;
        engine.wait_for_subscriber().await;
    }
    let tokens: Vec<u32> = (0..16).collect();
    engines[0].publish(&[
        Event::stored(&[1, 2], &tokens[..8]),
        Event::stored(&[1], &tokens[..4]).on("CPU"),
        Event::stored(&[3], &tokens[8..12]).after(2).on("CPU"),
        Event::stored(&[4], &tokens[12..]).after(3).on("DISK"),
    ]);
    engines[1].publish(&[Event::stored(&[9], &[9; BLOCK_SIZE])]);
    // The rank without a match is left out.
    let rank = json!({"matched_tokens": 16, "npu_blocks": 2, "cpu_blocks": 1, "disk_blocks": 1});
    let expected = json!({"default": {INSTANCE: {"longest_matched": 16, "DP": {"0": rank}}}});
    wait_for_answer(&server, "/query", &query(&tokens), &expected).await;

    let mut hasher = BlockHasher::new();
    let hashes = tokens
        .chunks(BLOCK_SIZE)
        .map(|block| hasher.local(block, &[]).0);
    let by_hash = json!({"model": "qwen", "block_size": BLOCK_SIZE, "block_hashes": hashes.into_iter().collect::<Vec<_>>()});
    for (path, body) in [("/query", query(&tokens)), ("/query_by_hash", by_hash)] {
        assert_eq!(server.post(path, &body).await, (200, expected.clone()));
        let request = server
            .request("POST", path)
            .header("content-type", "application/msgpack");
        let reply = request
            .body(rmp_serde::to_vec_named(&body).unwrap())
            .send()
            .await;
        assert_eq!(msgpack(&reply), expected, "{path}");
    }

    let no_match = server.post("/query", &query(&[7; BLOCK_SIZE])).await;
    assert_eq!(no_match, (200, json!({"default": {}})));
    for (field, value, status) in [
        ("model", json!("other"), 404),
        ("cache_identity", json!({}), 400),
        ("newer", json!(1), 200),
    ] {
        let mut body = query(&tokens);
        body[field] = value;
        assert_eq!(server.post("/query", &body).await.0, status, "{field}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rank_is_listed_until_it_is_unregistered_and_may_move() {
    let server = server(Dialects::KvConductor).await;
    assert_eq!(server.http("GET", "/health", "").await, (200, "OK".into()));
    let first = "tcp://127.0.0.1:1";
    let second = "tcp://127.0.0.1:2";
    for (media, endpoint) in [
        (json!({"xpu": first}), first),
        (json!({"npu": first, "cpu": first, "disk": ""}), first),
        (json!({"npu": second}), second),
    ] {
        register(&server, 3, &media).await;
        let endpoints = listed_endpoints(&server).await;
        assert_eq!(keys(&endpoints), ["3"]);
        assert_eq!(endpoints["3"]["medium_endpoints"]["npu"], endpoint);
    }
    let rank = registration(3, &json!({}));
    assert_eq!(server.post("/unregister", &rank).await.0, 200);
    assert_eq!(server.post("/unregister", &rank).await.0, 404);
    assert_eq!(listed_endpoints(&server).await, Value::Null);
}

#[tokio::test(flavor = "multi_thread")]
async fn registration_that_cannot_be_honoured_names_the_field_and_the_remedy() {
    let server = server(Dialects::KvConductor).await;
    let endpoint = "tcp://127.0.0.1:1";
    let mut cluster_pool = registration(0, &json!({}));
    cluster_pool["endpoint"] = endpoint.into();
    let node_pool = registration(0, &json!({"cpu": endpoint, "disk": endpoint}));
    let two_streams = registration(0, &json!({"npu": endpoint, "cpu": "tcp://127.0.0.1:2"}));
    for (body, beginning, remedy) in [
        (cluster_pool, "endpoint: registers a pool", "[[pools]]"),
        (node_pool, "medium_endpoints: has no npu", "[[pools]]"),
        (two_streams, "medium_endpoints: cpu differs", "leave it out"),
        (
            registration(0, &json!({})),
            "medium_endpoints: needs",
            "ZeroMQ",
        ),
    ] {
        let (status, answer) = server.post("/register", &body).await;
        assert_eq!((status, keys(&answer)), (400, vec!["error"]));
        let error = answer["error"].as_str().unwrap();
        assert!(
            error.starts_with(beginning) && error.contains(remedy),
            "{error}"
        );
    }
    assert_eq!(listed_endpoints(&server).await, Value::Null);
}
