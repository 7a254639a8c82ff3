//! `Tokenize`: what reaches the engine, and the prompt that comes back. Real engines are in testing/e2e.

use axum::http::{StatusCode, Uri};
use kvindex_proto::v1;
use kvindex_testkit_node::messages::worker;
use kvindex_testkit_node::{TestNode, config};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::patience::PATIENCE;

/// A vLLM with `--enable-scale-out`, a second name and an adapter. It renders everything as the token ids 1 and 2.
struct Engine {
    address: String,
    /// Path and body of each rendered request.
    rendered: Arc<Mutex<Vec<String>>>,
}

impl Engine {
    async fn start() -> Self {
        let rendered = Arc::<Mutex<Vec<String>>>::default();
        let log = Arc::clone(&rendered);
        let answer = async move |uri: Uri, body: String| match uri.path() {
            "/v1/models" => (
                StatusCode::OK,
                r#"{"data": [{"id": "served"}, {"id": "alias"}, {"id": "sql", "parent": "served"}]}"#,
            ),
            _ if body.contains("misspelt") => {
                (StatusCode::NOT_FOUND, r#"{"error": {"message": "secret"}}"#)
            }
            path if path.ends_with("/render") => {
                log.lock().push(format!("{path} {body}"));
                (StatusCode::OK, r#"{"token_ids": [1, 2]}"#)
            }
            _ => (StatusCode::NOT_FOUND, ""),
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(answer)).into_future());
        Self { address, rendered }
    }

    /// Registers the engine with the model `llama`, and waits until the node knows its names.
    async fn register(&self, server: &mut TestNode) {
        server
            .register_as(v1::RegisterRequest {
                address: Some(self.address.clone()),
                ..worker("a")
            })
            .await;
        let deadline = Instant::now() + PATIENCE;
        while !server
            .http("GET", "/v1/workers", "")
            .await
            .1
            .contains("alias")
        {
            assert!(
                Instant::now() < deadline,
                "the node has not asked the engine"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

async fn tokenize(server: &TestNode, request: &str, api: &str) -> (u16, Value) {
    server
        .post("/v1/tokenize", &json!({"request": request, "api": api}))
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_engine_gets_the_whole_request_at_the_route_of_its_api() {
    let engine = Engine::start().await;
    let mut server = TestNode::start().await;
    engine.register(&mut server).await;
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
        let (status, response) = tokenize(&server, request, api).await;
        assert_eq!(
            (status, &response["prompt"]["token_ids"]),
            (200, &json!([1, 2])),
            "{response}"
        );
        assert_eq!(
            engine.rendered.lock().pop().unwrap(),
            format!("{path}/render {request}")
        );
    }
    // The engine does not know the name in the index.
    assert_eq!(
        server
            .post("/v1/tokenize", &json!({"model": "llama", "text": "a"}))
            .await
            .0,
        200
    );
    assert_eq!(
        *engine.rendered.lock(),
        [r#"/v1/completions/render {"model":"served","prompt":"a"}"#]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_prompt_has_the_indexed_model_the_adapter_and_the_salt() {
    let engine = Engine::start().await;
    let mut server = TestNode::start().await;
    engine.register(&mut server).await;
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
        engine
            .rendered
            .lock()
            .iter()
            .all(|body| !body.contains("http://a")),
        "it would download the image"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_requests_name_the_remedy_and_are_not_rendered() {
    let engine = Engine::start().await;
    let mut server = TestNode::start().await;
    engine.register(&mut server).await;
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
    assert!(engine.rendered.lock().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_render_service_replaces_the_engines_of_its_model() {
    let engine = Engine::start().await;
    let service = Engine::start().await;
    let address = kvindex_engines::EngineAddress::parse(&service.address).unwrap();
    let mut server = TestNode::with(config(|config| {
        config.render_services = [("llama".into(), address)].into()
    }))
    .await;
    engine.register(&mut server).await;
    assert_eq!(
        tokenize(&server, r#"{"model": "alias", "input": "a"}"#, "")
            .await
            .0,
        200
    );
    assert_eq!(
        (engine.rendered.lock().len(), service.rendered.lock().len()),
        (0, 1)
    );
}
