//! API of Mooncake's conductor in JSON and MessagePack, based on its source, with blocks from
//! ZeroMQ events.

use kvindex_core::SequenceHash;
use kvindex_core::hash::BlockHasher;
use kvindex_testkit::engine::{Event, EventSocket};
use kvindex_testkit_node::TestNode;
use serde_json::{Value, json};

use crate::compat::rig::{Dialects, keys, msgpack, server, server_with, wait_for_answer};

const MSGPACK: &str = "application/msgpack";

fn registration(engine: &EventSocket, instance: &str, rank: u32, block_size: u32) -> Value {
    json!({"endpoint": engine.endpoint(), "type": "vLLM", "modelname": "llama", "instance_id": instance,
        "block_size": block_size, "dp_rank": rank})
}

/// Registers a new rank and waits until the node has subscribed to it.
async fn registered(server: &TestNode, engine: &EventSocket, body: &Value) {
    let (status, answer) = server.post("/register", body).await;
    let instance = &body["instance_id"];
    assert_eq!(
        (status, answer),
        (
            200,
            json!({"status": "registered successfully", "instance_id": instance})
        )
    );
    engine.wait_for_subscriber().await;
}

fn query(tokens: &[u32], block_size: u32) -> Value {
    json!({"model": "llama", "token_ids": tokens, "block_size": block_size})
}

/// Returns a registration with the fields that the conductor requires.
fn conducted(engine: &EventSocket, instance: &str, rank: u32, block_size: u32) -> Value {
    let mut body = registration(engine, instance, rank, block_size);
    body["hash_profile"] = json!({"strategy": "vllm_v1", "algorithm": "sha256_cbor", "python_hash_seed": "0",
        "index_projection": "low64_be"});
    body
}

/// Starts a server with blocks of 16 tokens, as in the conductor's own test: two on the GPU, one on
/// the CPU, one on disk.
async fn conducted_server() -> (TestNode, Vec<EventSocket>, Vec<u32>) {
    let server = server(Dialects::Mooncake).await;
    let engines = vec![EventSocket::start(), EventSocket::start().with_rank(1)];
    for rank in 0..2 {
        let engine = &engines[rank as usize];
        registered(&server, engine, &conducted(engine, "vllm-1", rank, 16)).await;
    }
    let tokens: Vec<u32> = (0..64).collect();
    engines[0].publish(&[
        Event::stored(&[1, 2], &tokens[..32]),
        Event::stored(&[3], &tokens[32..48]).after(2).on("CPU"),
        Event::stored(&[4], &tokens[48..]).after(3).on("DISK"),
    ]);
    (server, engines, tokens)
}

/// Rank 1 has published nothing and is listed with zeros.
fn conducted_answer() -> Value {
    json!({"instances": {"vllm-1": {"longest_matched": 64, "gpu": 32, "dp": {"0": 32, "1": 0}, "cpu": 48,
        "disk": 64, "rank_matches": {"0": {"gpu": 32, "cpu": 48, "disk": 64},
            "1": {"gpu": 0, "cpu": 0, "disk": 0}}}}})
}

/// Returns an answer as it is in JSON: with the instances that Motor 3.0 reads under their tenant.
fn in_json(mut answer: Value, for_motor: Value) -> Value {
    answer["default"] = for_motor;
    answer
}

fn conducted_json_answer() -> Value {
    in_json(
        conducted_answer(),
        json!({"vllm-1": {"longest_matched": 64, "GPU": 32, "DP": {"0": 32}}}),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn conductor_counts_cumulatively_in_json_and_msgpack() {
    let (server, _engines, tokens) = conducted_server().await;
    wait_for_answer(
        &server,
        "/query",
        &query(&tokens, 16),
        &conducted_json_answer(),
    )
    .await;
    // The same query in MessagePack, with tokens as a list of numbers and as little-endian bytes,
    // which `Value` cannot express.
    let list = rmp_serde::to_vec_named(&query(&tokens, 16)).unwrap();
    let mut packed = Vec::new();
    rmp::encode::write_map_len(&mut packed, 4).unwrap();
    let words: Vec<u8> = tokens
        .iter()
        .flat_map(|token| token.to_le_bytes())
        .collect();
    for (name, text) in [
        ("model", Some("llama")),
        ("token_ids", None),
        ("cache_salt", Some("")),
    ] {
        rmp::encode::write_str(&mut packed, name).unwrap();
        match text {
            Some(text) => rmp::encode::write_str(&mut packed, text).unwrap(),
            None => {
                rmp::encode::write_bin(&mut packed, &words).unwrap();
            }
        }
    }
    rmp::encode::write_str(&mut packed, "block_size").unwrap();
    rmp::encode::write_uint(&mut packed, 16).unwrap();
    for body in [list, packed] {
        let reply = server
            .request("POST", "/query")
            .header("content-type", MSGPACK)
            .body(body)
            .send()
            .await;
        assert_eq!(reply.status, 200);
        assert_eq!(reply.header("content-type"), MSGPACK);
        assert_eq!(msgpack(&reply), conducted_answer());
    }
    // Unknown names and contexts give an empty answer.
    for (name, value) in [
        ("instance_id", "nobody"),
        ("model", "other"),
        ("tenant_id", "t"),
        ("lora_name", "l"),
    ] {
        let mut other = query(&tokens, 16);
        other[name] = value.into();
        let (status, answer) = server.post("/query", &other).await;
        let has_none = answer["instances"]
            .as_object()
            .unwrap()
            .values()
            .all(|i| i["longest_matched"] == 0);
        assert!(status == 200 && has_none, "{name}: {answer}");
        assert!(
            name == "lora_name" || answer == json!({"instances": {}}),
            "{name}: {answer}"
        );
    }
    let zeros = json!({"instances": {"vllm-1": {"longest_matched": 0, "gpu": 0, "dp": {"0": 0, "1": 0},
        "cpu": 0, "disk": 0, "rank_matches": {"0": {"gpu": 0, "cpu": 0, "disk": 0},
            "1": {"gpu": 0, "cpu": 0, "disk": 0}}}}});
    let zeros = in_json(
        zeros,
        json!({"vllm-1": {"longest_matched": 0, "GPU": 0, "DP": {}}}),
    );
    wait_for_answer(&server, "/query", &query(&[], 16), &zeros).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn conductor_accepts_the_proxys_calls_in_msgpack() {
    let server = server(Dialects::Mooncake).await;
    let engine = EventSocket::start();
    let post = async |path: &'static str, body: Value| {
        let reply = server
            .request("POST", path)
            .header("content-type", MSGPACK)
            .body(rmp_serde::to_vec_named(&body).unwrap())
            .send()
            .await;
        assert_eq!(reply.header("content-type"), MSGPACK, "{path}");
        (reply.status, msgpack(&reply))
    };
    let mut body = conducted(&engine, "p0", 0, 16);
    body["tenant_id"] = "".into();
    body["lora_name"] = "".into();
    let wanted = json!({"status": "registered successfully", "instance_id": "p0"});
    assert_eq!(post("/register", body.clone()).await, (200, wanted));
    engine.wait_for_subscriber().await;
    let tokens: Vec<u32> = (0..16).collect();
    engine.publish(&[Event::stored(&[1], &tokens)]);
    let wanted = json!({"instances": {"p0": {"longest_matched": 16, "gpu": 16, "dp": {"0": 16}, "cpu": 16,
        "disk": 16, "rank_matches": {"0": {"gpu": 16, "cpu": 16, "disk": 16}}}}});
    let wanted_json = in_json(
        wanted.clone(),
        json!({"p0": {"longest_matched": 16, "GPU": 16, "DP": {"0": 16}}}),
    );
    wait_for_answer(&server, "/query", &query(&tokens, 16), &wanted_json).await;
    let question = json!({"model": "llama", "block_size": 16, "token_ids": tokens, "tenant_id": "default",
        "lora_name": "", "cache_salt": null});
    assert_eq!(post("/query", question).await, (200, wanted));
    // A different definition, and an endpoint that belongs to another rank.
    body["block_size"] = 32.into();
    let (status, refused) = post("/register", body.clone()).await;
    assert_eq!(
        (status, &refused["reason"]),
        (400, &json!("invalid_registration")),
        "{refused}"
    );
    body["block_size"] = 16.into();
    body["instance_id"] = "p1".into();
    let (status, refused) = post("/register", body).await;
    let reported = (&refused["reason"], &refused["field"]);
    assert_eq!(
        (status, reported),
        (400, (&json!("invalid_registration"), &json!("endpoint"))),
        "{refused}"
    );
    let reply = server
        .request("GET", "/services")
        .header("content-type", MSGPACK)
        .send()
        .await;
    let services = msgpack(&reply);
    assert_eq!(
        keys(&services["services"][0]),
        [
            "BlockSize",
            "CacheGroup",
            "DPRank",
            "Endpoint",
            "HashProfile",
            "InstanceID",
            "LoraName",
            "ModelName",
            "ReplayEndpoint",
            "TenantID",
            "Type"
        ]
    );
    let reply = server
        .request("GET", "/global_view")
        .header("content-type", MSGPACK)
        .send()
        .await;
    let view = msgpack(&reply);
    assert_eq!(view["context_count"], 1);
    let context = &view["contexts"][0];
    assert_eq!(
        (&context["prefix_count"], &context["instances"]),
        (&json!(1), &json!({"p0": [0]}))
    );
    let leave = json!({"instance_id": "p0", "tenant_id": "default", "dp_rank": 0});
    let wanted =
        json!({"status": "unregistered successfully", "removed_instances": ["p0|default|0"]});
    assert_eq!(post("/unregister", leave.clone()).await, (200, wanted));
    let (status, refused) = post("/unregister", leave).await;
    assert_eq!(
        (status, &refused["error"]),
        (404, &json!("service not found: p0|default|0"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn conductor_rejects_invalid_requests_with_reason_and_field() {
    let server = server(Dialects::Mooncake).await;
    let engine = EventSocket::start();
    let with = |name: &str, value: Value| {
        let mut body = conducted(&engine, "a", 0, 16);
        body[name] = value;
        body
    };
    let query_with = |name: &str, value: Value| {
        let mut body = query(&[1, 2], 2);
        body[name] = value;
        body
    };
    for (path, body, reason, field) in [
        (
            "/query",
            query_with("lora_id", json!(1)),
            "unknown_field",
            "lora_id",
        ),
        (
            "/query",
            query_with("surprise", json!(1)),
            "unknown_field",
            "surprise",
        ),
        (
            "/query",
            query_with("tenant_id", json!(null)),
            "invalid_type",
            "tenant_id",
        ),
        (
            "/query",
            query_with("block_size", json!(0)),
            "out_of_range",
            "block_size",
        ),
        (
            "/query",
            query_with("block_size", json!("2")),
            "invalid_type",
            "block_size",
        ),
        (
            "/query",
            query_with("token_ids", json!({})),
            "not_array",
            "token_ids",
        ),
        (
            "/query",
            json!({"block_size": 2, "token_ids": []}),
            "missing",
            "model",
        ),
        (
            "/register",
            with("additionalsalt", json!("")),
            "unknown_field",
            "additionalsalt",
        ),
        (
            "/register",
            with("lora_name", json!(null)),
            "invalid_type",
            "lora_name",
        ),
        (
            "/register",
            with("instance_id", json!("")),
            "invalid_value",
            "instance_id",
        ),
        (
            "/register",
            with("hash_profile", json!({"strategy": "x"})),
            "unsupported",
            "hash_profile.strategy",
        ),
        (
            "/register",
            with("cache_group", json!(1)),
            "unsupported",
            "cache_group",
        ),
        (
            "/unregister",
            json!({"instance_id": "a", "rank": 0}),
            "unknown_field",
            "rank",
        ),
    ] {
        let (status, answer) = server.post(path, &body).await;
        let reported = (answer["reason"].as_str(), answer["field"].as_str());
        assert_eq!(
            (status, reported),
            (400, (Some(reason), Some(field))),
            "{path} {body}: {answer}"
        );
    }
    let (_, answer) = server
        .post("/query", &query_with("token_ids", json!([1, 2, "3"])))
        .await;
    assert_eq!(
        (&answer["reason"], &answer["index"]),
        (&json!("invalid_type"), &json!(2))
    );
    let reasons = [
        (MSGPACK, b"\xc1".to_vec(), "invalid_msgpack"),
        (MSGPACK, b"\x80\x80".to_vec(), "invalid_msgpack"),
        ("application/json", b"{".to_vec(), "invalid_json"),
        ("text/csv", b"{}".to_vec(), "unsupported_content_type"),
    ];
    for (content_type, body, reason) in reasons {
        let reply = server
            .request("POST", "/query")
            .header("content-type", content_type)
            .body(body)
            .send()
            .await;
        let answer = if content_type == MSGPACK {
            msgpack(&reply)
        } else {
            reply.json()
        };
        assert_eq!(
            (reply.status, answer["reason"].as_str()),
            (400, Some(reason)),
            "{answer}"
        );
    }
    // Three bytes are not a complete token.
    let mut odd = Vec::new();
    rmp::encode::write_map_len(&mut odd, 3).unwrap();
    for name in ["model", "block_size", "token_ids"] {
        rmp::encode::write_str(&mut odd, name).unwrap();
        match name {
            "model" => rmp::encode::write_str(&mut odd, "llama").unwrap(),
            "block_size" => {
                rmp::encode::write_uint(&mut odd, 16).unwrap();
            }
            _ => rmp::encode::write_bin(&mut odd, &[1, 2, 3]).unwrap(),
        }
    }
    let reply = server
        .request("POST", "/query")
        .header("content-type", MSGPACK)
        .body(odd)
        .send()
        .await;
    let answer = msgpack(&reply);
    assert_eq!(
        (reply.status, &answer["field"]),
        (400, &json!("token_ids")),
        "{answer}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn query_by_hash_takes_rolling_hashes() {
    let (server, _engines, tokens) = conducted_server().await;
    let mut hasher = BlockHasher::new();
    let mut parent = None;
    let mut hashes = Vec::new();
    for block in tokens.chunks_exact(16) {
        let hash = SequenceHash::chain(parent, hasher.local(block, &[]));
        parent = Some(hash);
        hashes.push(hash.0);
    }
    for name in ["seq_hashes", "block_hash"] {
        let by_hash = json!({"model": "llama", "block_size": 16, name: hashes});
        wait_for_answer(
            &server,
            "/query_by_hash",
            &by_hash,
            &conducted_json_answer(),
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_same_adapter_and_salt_match() {
    let server = server(Dialects::Mooncake).await;
    let engine = EventSocket::start();
    registered(&server, &engine, &registration(&engine, "a", 0, 2)).await;
    engine.publish(&[Event::stored(&[1], &[1, 2]).with_adapter("fr")]);
    let answer = |tokens: u64| {
        let ranks = if tokens > 0 {
            json!({"0": tokens})
        } else {
            json!({})
        };
        json!({"default": {"a": {"longest_matched": tokens, "GPU": tokens, "DP": ranks}},
            "instances": {"a": {"longest_matched": tokens, "gpu": tokens, "dp": {"0": tokens}, "cpu": tokens,
            "disk": tokens, "rank_matches": {"0": {"gpu": tokens, "cpu": tokens, "disk": tokens}}}}})
    };
    let mut question = query(&[1, 2], 2);
    question["lora_name"] = "fr".into();
    wait_for_answer(&server, "/query", &question, &answer(2)).await;
    question["cache_salt"] = "pepper".into();
    wait_for_answer(&server, "/query", &question, &answer(0)).await;
    wait_for_answer(&server, "/query", &query(&[1, 2], 2), &answer(0)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dialects_cannot_unregister_native_workers() {
    let mut server = server(Dialects::Both).await;
    // A native worker whose name looks like rank 0 of an instance is not treated as one.
    server.register("default/7/0").await;
    let mooncakes = json!({"instance_id": "7", "dp_rank": 0});
    let (status, answer) = server.post("/unregister", &mooncakes).await;
    assert_eq!(
        (status, &answer["error"]),
        (404, &json!("service not found: 7|default|0"))
    );
    let dynamos = json!({"instance_id": 7, "model_name": "llama"});
    assert_eq!(server.post("/unregister", &dynamos).await.0, 404);
    let (_, listed) = server.http("GET", "/v1/workers", "").await;
    assert!(listed.contains("default/7/0"), "{listed}");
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
    let small = server_with(Dialects::Mooncake, |config| {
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
    assert_eq!(status, 413, "{answer}");
    // Each call has its own metric label.
    let (_, metrics) = small.http("GET", "/metrics", "").await;
    let line = r#"kvindex_api_calls_total{method="mooncake_query",transport="http",code="resource_exhausted"} 2"#;
    assert!(
        metrics.lines().any(|l| l == line),
        "{line} not in\n{metrics}"
    );
}
