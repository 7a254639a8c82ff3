//! `Tokenize`: what reaches the engine, and the prompt that comes back. Real engines are in
//! testing/e2e.

use futures_util::future::{join, join_all};
use kvindex_proto::v1;
use kvindex_testkit::engine::{OTHER_PATHS, Request, ScriptedEngine, StatusCode};
use kvindex_testkit::test_clock::without_timeouts;
use kvindex_testkit::wait;
use kvindex_testkit_node::messages::worker;
use kvindex_testkit_node::{TestNode, config};
use serde_json::{Value, json};

/// Starts a vLLM with `--enable-scale-out`, an alias and an adapter. It renders everything as the
/// token ids 1 and 2.
fn start_engine() -> ScriptedEngine {
    let engine = ScriptedEngine::without_routes();
    let models =
        r#"{"data": [{"id": "served"}, {"id": "alias"}, {"id": "sql", "parent": "served"}]}"#;
    engine.answer("/v1/models", models);
    engine.answer_with(OTHER_PATHS, |request| async move {
        if is_rendered(&request) {
            (StatusCode::OK, r#"{"token_ids": [1, 2]}"#)
        } else if request.text().contains("misspelt") {
            (StatusCode::NOT_FOUND, r#"{"error": {"message": "secret"}}"#)
        } else {
            (StatusCode::NOT_FOUND, "")
        }
    });
    engine
}

fn is_rendered(request: &Request) -> bool {
    request.path().ends_with("/render") && !request.text().contains("misspelt")
}

/// Returns path and body of each request that the engine has rendered.
fn rendered(engine: &ScriptedEngine) -> Vec<String> {
    let requests = engine.requests().into_iter().filter(is_rendered);
    requests
        .map(|request| format!("{} {}", request.path(), request.text()))
        .collect()
}

/// Registers the engine with the model `llama`, and waits until the node knows its names.
async fn register(server: &mut TestNode, engine: &ScriptedEngine) {
    let address = Some(engine.address().to_string());
    server
        .register_as(v1::RegisterRequest {
            address,
            ..worker("a")
        })
        .await;
    wait::until("the node has asked the engine", async || {
        let (_, workers) = server.http("GET", "/v1/workers", "").await;
        wait::satisfies(workers, |workers| workers.contains("alias"))
    })
    .await;
}

async fn tokenize(server: &TestNode, request: &str, api: &str) -> (u16, Value) {
    server
        .post("/v1/tokenize", &json!({"request": request, "api": api}))
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_engine_gets_the_whole_request_at_the_route_of_its_api() {
    let engine = start_engine();
    let mut server = TestNode::start().await;
    register(&mut server, &engine).await;
    for (request, api, path) in [
        (
            r#"{"messages":[],"model":"alias","new":1,"tools":[{"b":1,"a":2}]}"#,
            "",
            "/v1/chat/completions",
        ),
        (
            r#"{"messages":[],"model":"served","system":"a"}"#,
            "",
            "/v1/messages",
        ),
        (
            r#"{"messages":[],"model":"served"}"#,
            "messages",
            "/v1/messages",
        ),
        (r#"{"input":"a","model":"served"}"#, "", "/v1/responses"),
        (r#"{"model":"sql","prompt":"a"}"#, "", "/v1/completions"),
    ] {
        let before = rendered(&engine).len();
        let (status, response) = tokenize(&server, request, api).await;
        assert_eq!(
            (status, &response["prompt"]["token_ids"]),
            (200, &json!([1, 2])),
            "{response}"
        );
        assert_eq!(
            rendered(&engine)[before..],
            [format!("{path}/render {request}")]
        );
    }
    // The engine does not know the name in the index.
    let before = rendered(&engine).len();
    assert_eq!(
        server
            .post("/v1/tokenize", &json!({"model": "llama", "text": "a"}))
            .await
            .0,
        200
    );
    assert_eq!(
        rendered(&engine)[before..],
        [r#"/v1/completions/render {"model":"served","prompt":"a"}"#]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_as_an_object_reaches_the_engine_like_its_text() {
    let engine = start_engine();
    let mut server = TestNode::start().await;
    register(&mut server, &engine).await;
    // A template prints these tools, so parsing and writing them would change the prompt.
    let tools = r#"[{"z": 1.0, "a": 1e400, "m": 123456789012345678901234567890, "e": "\u00e9"}]"#;
    let request = format!(r#"{{"messages":[],"model":"alias","tools":{tools}}}"#);
    for form in [request.clone(), json!(request).to_string()] {
        let body = format!(r#"{{"api": "messages", "request":  {form} }}"#);
        let before = rendered(&engine).len();
        let (status, response) = server.http("POST", "/v1/tokenize", body).await;
        assert_eq!(status, 200, "{response}");
        assert_eq!(
            rendered(&engine)[before..],
            [format!("/v1/messages/render {request}")]
        );
    }

    for (body, part) in [
        (r#"{"request": {"prompt": "a"}, "modle": "m"}"#, "modle"),
        (r#"{"request": {"prompt": "a"}, "text": "a"}"#, "either"),
        (r#"{"request": {"prompt": "a"}"#, "EOF"),
        (r#"{"request": [{"prompt": "a"}]}"#, "request"),
        (
            r#"{"request": {"messages": [], "chat_template": "a"}}"#,
            "remove chat_template",
        ),
    ] {
        let (status, error) = server.http("POST", "/v1/tokenize", body).await;
        assert!(status == 400 && error.contains(part), "{body}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_prompt_has_the_indexed_model_the_adapter_and_the_salt() {
    let engine = start_engine();
    let mut server = TestNode::start().await;
    register(&mut server, &engine).await;
    let parts = json!([{"type": "text", "text": "a"}, {"type": "image_url", "image_url": {"url": "http://a"}}]);
    // The request; then adapter, salt, token ids, and whether it is an estimate.
    for (request, expected) in [
        (
            json!({"model": "alias", "prompt": ["a"]}),
            json!([null, null, [1, 2], false]),
        ),
        (
            json!({"model": "sql", "cache_salt": "s", "token_ids": [7]}),
            json!(["sql", "s", [7], false]),
        ),
        (
            json!({"input_ids": [[7], [8]]}),
            json!([null, null, [7], true]),
        ),
        (
            json!({"messages": [{"role": "user", "content": parts}]}),
            json!([null, null, [1, 2], true]),
        ),
    ] {
        let (_, response) = tokenize(&server, &request.to_string(), "").await;
        let prompt = &response["prompt"];
        let is_estimate = response["estimate"] != "";
        assert_eq!(
            json!([
                prompt["lora_name"],
                prompt["cache_salt"],
                prompt["token_ids"],
                is_estimate
            ]),
            expected
        );
        assert_eq!(prompt["model"], "llama");
        assert_eq!(
            server
                .post("/v1/explain", &json!({"prompt": prompt}))
                .await
                .0,
            200
        );
    }
    assert!(
        rendered(&engine)
            .iter()
            .all(|body| !body.contains("http://a")),
        "it would download the image"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn embedded_images_become_items_or_the_estimate_names_the_cause() {
    let engine = start_engine();
    let mut server = TestNode::start().await;
    register(&mut server, &engine).await;
    let text = json!({"type": "text", "text": "a"});
    let image = json!({"type": "image_url", "image_url": {"url": "data:,AA"}});
    let link = json!({"type": "image_url", "image_url": {"url": "http://a"}});
    let tokenize_parts = async |model: &str, parts: Value| {
        let request = json!({"model": model, "messages": [{"role": "user", "content": parts}]});
        tokenize(&server, &request.to_string(), "").await
    };

    let (_, response) = tokenize_parts("served", json!([text, image])).await;
    assert_eq!(response["prompt"]["items"], json!([]));
    let estimate = response["estimate"].as_str().unwrap();
    assert!(
        estimate.contains("does not report the hashes"),
        "{estimate}"
    );
    let (status, error) = tokenize_parts("served", json!([image])).await;
    assert!(
        status == 400 && error.to_string().contains("does not report the hashes"),
        "{error}"
    );

    let with_hashes = r#"{"token_ids": [1, 2], "features":
        {"mm_hashes": {"image": ["h"]}, "mm_placeholders": {"image": [{"offset": 1, "length": 1}]}}}"#;
    engine.answer("/v1/chat/completions/render", with_hashes);
    for (model, parts, cause) in [
        ("served", json!([image, text]), ""),
        ("served", json!([image, link]), "base64"),
        ("sql", json!([image]), "--enable-tower-connector-lora"),
    ] {
        let (_, response) = tokenize_parts(model, parts).await;
        let item = json!({"identifier": "h", "offset": 1, "length": 1});
        assert_eq!(response["prompt"]["items"], json!([item]), "{response}");
        let estimate = response["estimate"].as_str().unwrap();
        assert!(estimate.contains(cause), "{estimate}");
        assert_eq!(estimate.is_empty(), cause.is_empty(), "{estimate}");
    }
    assert!(
        rendered(&engine)
            .iter()
            .all(|body| !body.contains("http://a"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_requests_name_the_remedy_and_are_not_rendered() {
    let engine = start_engine();
    let mut server = TestNode::start().await;
    register(&mut server, &engine).await;
    let long = json!({"prompt": "a".repeat(8 << 20)}).to_string();
    for (request, api, status, part) in [
        (
            r#"{"messages": [], "chat_templat\u0065": "{{ 1 }}"}"#,
            "",
            400,
            "remove chat_template",
        ),
        (
            r#"{"messages": [], "chat_template_kwargs": {"chat_template": "{{ 1 }}"}}"#,
            "",
            400,
            "remove chat_template",
        ),
        (
            r#"{"prompt": "a", "prompt_embeds": "AA=="}"#,
            "",
            400,
            "remove prompt_embeds",
        ),
        (
            r#"{"input": "a", "previous_response_id": "r"}"#,
            "",
            400,
            "remove previous_response_id",
        ),
        (
            r#"{"messages": [{"content": {"image_url": "http://a"}}]}"#,
            "",
            400,
            "token ids with items",
        ),
        (r#"{"prompt": "a", "model": 1}"#, "", 400, "no short string"),
        (r#"{"prompt": "a"}"#, "embeddings", 400, "chat, completions"),
        ("{}", "", 400, "has no prompt"),
        (&long, "", 413, "limit"),
        (
            r#"{"prompt": "a", "model": "misspelt"}"#,
            "",
            404,
            "known models: llama",
        ),
    ] {
        let (found, error) = tokenize(&server, request, api).await;
        let error = error.to_string();
        assert!(
            found == status && error.contains(part) && !error.contains("secret"),
            "{request:.80}: {found} {error}"
        );
    }
    server
        .register_as(v1::RegisterRequest {
            model: "qwen".into(),
            ..worker("b")
        })
        .await;
    let (status, error) = tokenize(&server, r#"{"prompt": "a"}"#, "").await;
    assert!(
        status == 400 && error.to_string().contains("known models: llama, qwen"),
        "{error}"
    );
    assert!(rendered(&engine).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_render_service_replaces_the_engines_of_its_model() {
    let engine = start_engine();
    let service = start_engine();
    let address = kvindex_engines::EngineAddress::parse(&service.address().to_string()).unwrap();
    let mut server = TestNode::with(config(|config| {
        config.render_services = [("llama".into(), address)].into();
    }))
    .await;
    register(&mut server, &engine).await;
    assert_eq!(
        tokenize(&server, r#"{"model": "alias", "input": "a"}"#, "")
            .await
            .0,
        200
    );
    assert_eq!((rendered(&engine).len(), rendered(&service).len()), (0, 1));
}

#[tokio::test]
async fn burst_of_100_chats_is_answered_and_blocks_no_query() {
    // The engine reader's thread charges the read budget on the real clock. A test clock that fell
    // behind it would see the difference as debt, so start far ahead.
    tokio::time::pause();
    tokio::time::advance(std::time::Duration::from_secs(3600)).await;
    tokio::time::resume();
    let chat = json!({"model": "llama", "messages": []});
    for (path, body) in [
        ("/v1/tokenize", json!({"request": chat})),
        (
            "/match_sort",
            json!({"server_ip": ["127.0.0.1"], "body": chat}),
        ),
    ] {
        let engine = start_engine();
        let mut server =
            TestNode::with(config(|config| config.dialects.served.infernex = true)).await;
        register(&mut server, &engine).await;
        let (release, released) = tokio::sync::watch::channel(false);
        engine.answer_with("/v1/chat/completions/render", move |_| {
            let mut released = released.clone();
            async move {
                released.wait_for(|is_released| *is_released).await.unwrap();
                r#"{"token_ids": [1, 2]}"#
            }
        });
        let burst = join_all((0..100).map(|_| server.post(path, &body)));
        let query_meanwhile = async {
            // The scrape is an open call too.
            while server.metrics().await.get("kvindex_api_in_flight") != Some(101.0) {}
            let query = json!({"prompt": {"model": "llama", "token_ids": [1]}});
            assert_eq!(server.post("/v1/match", &query).await.0, 200);
            release.send_replace(true);
        };
        let (answers, ()) = without_timeouts(join(burst, query_meanwhile)).await;
        for (status, answer) in answers {
            assert_eq!(status, 200, "{path}: {answer}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn engines_that_answer_are_preferred_and_then_those_that_are_not_drained() {
    const RENDER: &str = "/v1/chat/completions/render";
    let mut server = TestNode::start().await;
    let ids = ["healthy", "drained", "hung", "dead"];
    let engines = ids.map(|_| ScriptedEngine::start());
    for (number, engine) in engines.iter().enumerate() {
        engine.answer(RENDER, json!({"token_ids": [number]}).to_string());
        let address = Some(engine.address().to_string());
        server
            .register_as(v1::RegisterRequest {
                address,
                ..worker(ids[number])
            })
            .await;
    }
    let until_answering = async |expected: &[&str]| {
        wait::until("the node has polled the engines", async || {
            let request = v1::ListWorkersRequest::default();
            let listed = server.query.clone().list_workers(request).await.unwrap();
            let answering = listed
                .into_inner()
                .workers
                .into_iter()
                .filter(|worker| worker.described);
            let ids: Vec<_> = answering.map(|worker| worker.worker_id).collect();
            wait::satisfies(ids, |ids| ids == expected)
        })
        .await;
    };
    let assert_rendered_by = async |number: usize| {
        for _ in 0..20 {
            let (_, answer) = tokenize(&server, r#"{"model": "llama", "messages": []}"#, "").await;
            assert_eq!(answer["prompt"]["token_ids"], json!([number]), "{answer}");
        }
    };
    until_answering(&["dead", "drained", "healthy", "hung"]).await;
    let [mut healthy, _drained, hung, mut dead] = engines;
    server
        .post("/v1/drain", &json!({"worker_id": "drained"}))
        .await;
    hung.hang("/v1/models");
    dead.stop_http();
    until_answering(&["drained", "healthy"]).await;
    assert_rendered_by(0).await;

    healthy.stop_http();
    until_answering(&["drained"]).await;
    assert_rendered_by(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mistyped_name_is_refused_also_if_no_engine_is_asked() {
    let engine = start_engine();
    let mut server = TestNode::start().await;
    register(&mut server, &engine).await;
    let request = r#"{"model": "lama", "prompt": [1, 2]}"#;
    let (status, answer) = tokenize(&server, request, "completions").await;
    assert_eq!(status, 404, "{answer}");
    assert!(
        answer.to_string().contains("known models: llama"),
        "{answer}"
    );
}
