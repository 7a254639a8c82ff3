//! API of Dynamo's standalone indexer over HTTP, based on its server's source (crate
//! dynamo-kv-router 1.6.1), with blocks from ZeroMQ events. Also the routes that Dynamo and
//! Mooncake share, and their authorization.

use kvindex_core::hash::BlockHasher;
use kvindex_testkit::engine::{Event, EventSocket};
use kvindex_testkit_node::TestNode;
use kvindex_testkit_node::messages::{stored as pushed, worker};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::compat::rig::{Dialects, keys, server, server_with, wait_for_answer};

fn registration(engine: &EventSocket, instance: u64, rank: u32) -> Value {
    json!({"instance_id": instance, "endpoint": engine.endpoint(), "model_name": "m", "block_size": 4,
        "dp_rank": rank})
}

async fn registered(server: &TestNode, engine: &EventSocket, body: &Value) {
    assert_eq!(
        server.post("/register", body).await,
        (201, json!({"status": "ok"}))
    );
    engine.wait_for_subscriber().await;
}

fn query(tokens: &[u32]) -> Value {
    json!({"token_ids": tokens, "model_name": "m"})
}

/// As in the indexer's own test: instance 7 has two blocks on the device and one on the host,
/// instance 8 has two on the device.
async fn two_instances() -> (TestNode, Vec<EventSocket>, Vec<u32>) {
    let server = server(Dialects::Dynamo).await;
    let engines = vec![EventSocket::start(), EventSocket::start()];
    for (engine, instance) in engines.iter().zip([7, 8]) {
        registered(&server, engine, &registration(engine, instance, 0)).await;
    }
    let tokens: Vec<u32> = (100..112).collect();
    engines[0].publish(&[
        Event::stored(&[1, 2], &tokens[..8]),
        Event::stored(&[3], &tokens[8..]).after(2).on("CPU"),
    ]);
    engines[1].publish(&[Event::stored(&[1, 2], &tokens[..8])]);
    (server, engines, tokens)
}

fn two_answers() -> Value {
    json!({"scores": {"7": {"0": 8}, "8": {"0": 8}}, "frequencies": [], "instances": {
        "7": {"longest_matched": 12, "gpu": 8, "dp": {"0": 8}, "cpu": 12, "disk": 12},
        "8": {"longest_matched": 8, "gpu": 8, "dp": {"0": 8}, "cpu": 8, "disk": 8}}})
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_by_tokens_and_by_local_hashes_agree() {
    let (server, _engines, tokens) = two_instances().await;
    wait_for_answer(&server, "/query", &query(&tokens), &two_answers()).await;
    // Local hashes are signed and independent of earlier blocks.
    let by_hash = by_hash(&tokens, 4);
    let locals = by_hash["block_hashes"].as_array().unwrap();
    assert!(
        locals.iter().any(|hash| hash.as_i64() < Some(0)),
        "a negative hash is among them: {locals:?}"
    );
    wait_for_answer(&server, "/query_by_hash", &by_hash, &two_answers()).await;
    // A null salt is accepted like a missing one; other salts are rejected.
    let mut salted = by_hash.clone();
    salted["cache_salt"] = Value::Null;
    wait_for_answer(&server, "/query_by_hash", &salted, &two_answers()).await;
    salted["cache_salt"] = "pepper".into();
    let (status, answer) = server.post("/query_by_hash", &salted).await;
    let error = "cache_salt is not accepted by /query_by_hash; block_hashes must already include the intended cache salt";
    assert_eq!((status, answer), (400, json!({"error": error})));
    // Instances without a match are left out; an empty prompt matches none.
    let no_match = json!({"scores": {}, "frequencies": [], "instances": {}});
    for prompt in [&[9, 9, 9, 9][..], &[]] {
        wait_for_answer(&server, "/query", &query(prompt), &no_match).await;
    }
    let salted = json!({"token_ids": tokens, "model_name": "m", "cache_salt": "pepper"});
    wait_for_answer(&server, "/query", &salted, &no_match).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_use_the_routing_group_and_ignore_the_tenant_id() {
    let (server, _engines, tokens) = two_instances().await;
    let mut question = query(&tokens);
    question["tenant_id"] = "whoever".into();
    question["routing_group"] = "default".into();
    wait_for_answer(&server, "/query", &question, &two_answers()).await;
    question["routing_group"] = "other".into();
    for path in ["/query", "/query_by_hash"] {
        question["block_hashes"] = json!([1]);
        let wanted = json!({"error": "no indexer for model=m routing_group=other"});
        assert_eq!(server.post(path, &question).await, (404, wanted), "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn conflicting_registrations_return_dynamos_errors() {
    let server = server(Dialects::Dynamo).await;
    let engines = [
        EventSocket::start(),
        EventSocket::start().with_rank(1),
        EventSocket::start(),
    ];
    registered(&server, &engines[0], &registration(&engines[0], 7, 0)).await;
    registered(&server, &engines[1], &registration(&engines[1], 7, 1)).await;
    let refused = async |change: Value| {
        let mut body = registration(&engines[2], 7, 2);
        body.as_object_mut()
            .unwrap()
            .extend(change.as_object().unwrap().clone());
        let (status, answer) = server.post("/register", &body).await;
        (
            status,
            answer["error"]
                .as_str()
                .unwrap_or_else(|| panic!("{answer}"))
                .to_owned(),
        )
    };
    let error = |status: u16, text: &str| (status, text.to_owned());
    let twice = error(409, "instance 7 dp_rank 1 already registered");
    assert_eq!(refused(json!({"dp_rank": 1})).await, twice);
    let elsewhere = error(
        409,
        "instance 7 is already registered for model=m routing_group=default",
    );
    assert_eq!(refused(json!({"model_name": "n"})).await, elsewhere);
    let size = "block_size mismatch for model=m routing_group=default: existing=4, requested=8";
    assert_eq!(
        refused(json!({"instance_id": 9, "block_size": 8})).await,
        error(409, size)
    );
    // An identical registration is a conflict too.
    let (status, answer) = server
        .post("/register", &registration(&engines[0], 7, 0))
        .await;
    assert_eq!(
        (status, answer),
        (
            409,
            json!({"error": "instance 7 dp_rank 0 already registered"})
        )
    );
    assert_eq!(refused(json!({"endpoint": "tcp://*:1"})).await.0, 400);
    for wrong in [
        json!({"instance_id": "seven"}),
        json!({"block_size": -1}),
        json!({"endpoint": null}),
    ] {
        assert_eq!(refused(wrong.clone()).await.0, 422, "{wrong}");
    }
    assert_eq!(server.http("POST", "/register", "{").await.0, 400);
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_are_listed_and_unregistered_by_rank_or_instance() {
    let server = server(Dialects::Dynamo).await;
    let engines = [EventSocket::start(), EventSocket::start().with_rank(1)];
    registered(&server, &engines[0], &registration(&engines[0], 7, 0)).await;
    registered(&server, &engines[1], &registration(&engines[1], 7, 1)).await;
    let (status, listed) = server
        .http("GET", "/workers?model_name=m&routing_group=default", "")
        .await;
    let listed: Value = serde_json::from_str(&listed).unwrap();
    assert_eq!(
        (status, listed.as_array().unwrap().len()),
        (200, 1),
        "{listed}"
    );
    assert_eq!(
        keys(&listed[0]),
        [
            "block_size",
            "endpoints",
            "instance_id",
            "listeners",
            "model_name",
            "routing_group",
            "source",
            "status"
        ]
    );
    assert_eq!(
        (&listed[0]["instance_id"], &listed[0]["block_size"]),
        (&json!(7), &json!(4))
    );
    assert_eq!(
        listed[0]["endpoints"],
        json!({"0": engines[0].endpoint(), "1": engines[1].endpoint()})
    );
    assert_eq!(keys(&listed[0]["listeners"]["1"]), ["endpoint", "status"]);
    assert_eq!(
        server.http("GET", "/workers?model_name=n", "").await,
        (200, "[]".into())
    );
    assert_eq!(
        server.http("GET", "/health", "").await,
        (200, String::new())
    );
    let leave = |rank: Option<u32>| json!({"instance_id": 7, "model_name": "m", "routing_group": "default", "dp_rank": rank});
    assert_eq!(
        server.post("/unregister", &leave(Some(1))).await,
        (200, json!({"status": "ok"}))
    );
    let (status, answer) = server.post("/unregister", &leave(Some(1))).await;
    assert_eq!(
        (status, answer),
        (404, json!({"error": "instance 7 dp_rank 1 not found"}))
    );
    assert_eq!(
        server.post("/unregister", &leave(None)).await,
        (200, json!({"status": "ok"}))
    );
    let (status, answer) = server
        .post("/unregister", &json!({"instance_id": 7, "model_name": "m"}))
        .await;
    assert_eq!(
        (status, answer),
        (404, json!({"error": "instance 7 not found"}))
    );
    assert_eq!(server.http("GET", "/workers", "").await, (200, "[]".into()));
}

/// Returns a query by the local hashes of blocks of `size` tokens.
fn by_hash(tokens: &[u32], size: usize) -> Value {
    let mut hasher = BlockHasher::new();
    let locals: Vec<i64> = tokens
        .chunks_exact(size)
        .map(|block| hasher.local(block, &[]).0.cast_signed())
        .collect();
    json!({"block_hashes": locals, "model_name": "m"})
}

/// A query by hashes does not name its block size. Each engine's own size is used, whatever it was
/// registered with.
#[tokio::test(flavor = "multi_thread")]
async fn queries_by_local_hashes_use_each_engines_block_size() {
    let mut server = server(Dialects::Dynamo).await;
    let tokens: Vec<u32> = (0..48).collect();
    let no_match = json!({"scores": {}, "frequencies": [], "instances": {}});
    for (instance, size) in [(7, 4), (8, 8), (9, 24)] {
        let engine = EventSocket::start();
        registered(&server, &engine, &registration(&engine, instance, 0)).await;
        wait_for_answer(
            &server,
            "/query_by_hash",
            &by_hash(&tokens, size),
            &no_match,
        )
        .await;
        let hashes: Vec<u64> = (1..=48 / size as u64).collect();
        engine.publish(&[Event::stored(&hashes, &tokens)]);
        let held =
            json!({"longest_matched": 48, "gpu": 48, "dp": {"0": 48}, "cpu": 48, "disk": 48});
        let name = instance.to_string();
        let found =
            json!({"scores": {&name: {"0": 48}}, "frequencies": [], "instances": {&name: held}});
        wait_for_answer(&server, "/query_by_hash", &by_hash(&tokens, size), &found).await;
    }
    // A worker registered through the native API, without a block size, is listed under its own
    // name.
    server
        .register_as(kvindex_proto::v1::RegisterRequest {
            model: "m".into(),
            ..worker("native")
        })
        .await;
    server.push("native", 0, vec![pushed(3)]).await;
    let (status, answer) = server.post("/query_by_hash", &by_hash(&tokens, 16)).await;
    assert_eq!(
        (status, &answer["instances"]["native"]["longest_matched"]),
        (200, &json!(48)),
        "{answer}"
    );
    // One more block size exceeds the limit per query. The error lists the sizes.
    server
        .register_as(kvindex_proto::v1::RegisterRequest {
            model: "m".into(),
            ..worker("fifth")
        })
        .await;
    let event = kvindex_proto::v1::PublishEvent {
        block_size: 48,
        block_hashes: vec![1],
        ..pushed(3)
    };
    server.push("fifth", 0, vec![event]).await;
    let (status, answer) = server.post("/query_by_hash", &by_hash(&[9; 48], 48)).await;
    let error = answer["error"].as_str().unwrap_or_default();
    assert!(
        status == 400 && error.contains("[4, ") && error.contains("query by token_ids"),
        "{answer}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn trust_covers_only_the_instances_in_the_answer() {
    let (server, _engines, tokens) = two_instances().await;
    wait_for_answer(&server, "/query", &query(&tokens), &two_answers()).await;
    let trust = async |question: Value| {
        let response = server
            .request("POST", "/query")
            .json(&question)
            .send()
            .await;
        response.header("x-kvindex-trust").to_owned()
    };
    assert_eq!(trust(query(&tokens)).await, "live");
    // An instance without a connection lowers only the trust of answers without a match, which rest
    // on all instances.
    let silent = json!({"instance_id": 9, "endpoint": "tcp://127.0.0.1:1", "model_name": "m", "block_size": 4});
    assert_eq!(server.post("/register", &silent).await.0, 201);
    assert_eq!(trust(query(&tokens)).await, "live");
    assert_eq!(trust(query(&[9, 9, 9, 9])).await, "pending");
}

#[tokio::test(flavor = "multi_thread")]
async fn header_names_the_doubts_of_an_answer() {
    let (server, engines, mut tokens) = two_instances().await;
    wait_for_answer(&server, "/query", &query(&tokens), &two_answers()).await;
    tokens.extend(112..116);
    let doubts = async || {
        let request = server.request("POST", "/query").json(&query(&tokens));
        request.send().await.header("x-kvindex-doubts").to_owned()
    };
    assert!(!doubts().await.contains("external_store"));
    engines[0].publish(&[Event::stored(&[4], &tokens[12..]).after(3).on("STORAGE")]);
    kvindex_testkit::wait::until("the header has the doubt", async || {
        doubts().await.contains("external_store")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn name_of_the_model_field_selects_dynamo_or_mooncake() {
    let server = server(Dialects::Both).await;
    let first = EventSocket::start();
    let second = EventSocket::start();
    registered(&server, &first, &registration(&first, 7, 0)).await;
    let mooncakes = json!({"endpoint": second.endpoint(), "type": "vLLM", "modelname": "m", "instance_id": "a",
        "block_size": 4, "dp_rank": 0});
    assert_eq!(server.post("/register", &mooncakes).await.0, 200);
    let tokens = [1, 2, 3, 4];
    first.publish(&[Event::stored(&[1], &tokens)]);
    let dynamos = json!({"scores": {"7": {"0": 4}}, "frequencies": [], "instances": {
        "7": {"longest_matched": 4, "gpu": 4, "dp": {"0": 4}, "cpu": 4, "disk": 4}}});
    wait_for_answer(&server, "/query", &query(&tokens), &dynamos).await;
    // Both APIs use the same index, so each sees the other's registrations.
    let question = json!({"model": "m", "token_ids": tokens, "block_size": 4});
    let (_, answer) = server.post("/query", &question).await;
    assert_eq!(
        (
            &answer["instances"]["7"]["gpu"],
            &answer["instances"]["a"]["gpu"]
        ),
        (&json!(4), &json!(0))
    );
    let (_, metrics) = server.http("GET", "/metrics", "").await;
    for line in [
        r#"kvindex_api_calls_total{method="dynamo_register",transport="http",code="ok"} 1"#,
        r#"kvindex_api_calls_total{method="mooncake_register",transport="http",code="ok"} 1"#,
        r#"kvindex_api_calls_total{method="mooncake_query",transport="http",code="ok"} 1"#,
        r#"kvindex_api_calls_total{method="dynamo_query",transport="http",code="ok"}"#,
    ] {
        assert!(
            metrics.lines().any(|l| l.starts_with(line)),
            "{line} not in\n{metrics}"
        );
    }
    assert_eq!(
        server
            .post("/unregister", &json!({"instance_id": "a", "dp_rank": 0}))
            .await
            .0,
        200
    );
    assert_eq!(
        server
            .post("/unregister", &json!({"instance_id": 7, "model_name": "m"}))
            .await
            .0,
        200
    );
}

fn token(name: &str, rights: &str, tenants: &str) -> String {
    let digest: String = Sha256::digest(name.as_bytes())
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    format!(
        "[[tokens]]\nname = {name:?}\nsha256 = {digest:?}\nrights = [{rights}]\ntenants = [{tenants}]\n"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn dialect_calls_require_rights_and_a_permitted_tenant() {
    let folder = kvindex_testkit::temp_dir();
    let file = folder.path().join("access.toml");
    let tokens = [
        token("reader", r#""read""#, r#""a""#),
        token("admin", r#""read", "admin""#, r#""a""#),
    ];
    std::fs::write(&file, tokens.concat()).unwrap();
    let path = file.clone();
    let server = server_with(Dialects::Both, |config| config.access.file = Some(path)).await;
    let post = async |token: &'static str, path: &'static str, body: Value| {
        let reply = server
            .request("POST", path)
            .bearer(token)
            .header("content-type", "application/json")
            .body(body.to_string())
            .send()
            .await;
        (
            reply.status,
            serde_json::from_slice::<Value>(&reply.body).unwrap_or_default(),
        )
    };
    let register = |tenant: &str| {
        json!({"instance_id": 7, "endpoint": "tcp://127.0.0.1:1", "model_name": "m", "block_size": 4,
            "routing_group": tenant})
    };
    let dynamos = json!({"token_ids": [1], "model_name": "m"});
    let mooncakes = json!({"model": "m", "token_ids": [1], "block_size": 4});
    assert_eq!(post("", "/query", dynamos.clone()).await.0, 401);
    assert_eq!(post("reader", "/register", register("a")).await.0, 403);
    assert_eq!(post("admin", "/register", register("b")).await.0, 403);
    // Without a tenant in the request, the caller's only tenant is used; other tenants are
    // rejected.
    assert_eq!(
        post("reader", "/query", mooncakes.clone()).await,
        (200, json!({"instances": {}}))
    );
    let mut other = mooncakes;
    other["tenant_id"] = "b".into();
    let (status, answer) = post("reader", "/query", other).await;
    assert!(
        status == 403 && answer["error"].as_str().unwrap().contains("tenant"),
        "{answer}"
    );
    let (status, answer) = post("reader", "/query", dynamos).await;
    assert_eq!(
        (status, answer),
        (
            404,
            json!({"error": "no indexer for model=m routing_group=a"})
        )
    );
    // Tenants cannot register loopback addresses. The host is checked as in native registrations.
    let (status, answer) = post("admin", "/register", register("a")).await;
    assert!(
        status == 403 && answer["error"].as_str().unwrap().contains("127.0.0.1"),
        "{status} {answer}"
    );
    assert_eq!(server.request("GET", "/health").send().await.status, 200);
    assert_eq!(server.request("GET", "/workers").send().await.status, 401);
}
