//! The routes that the router forwards besides prompts, those that it refuses, and calls from
//! browsers.

use kvindex_client::v1;
use kvindex_demo::engine::EngineOptions;
use kvindex_demo::testbed::Testbed;
use kvindex_gateway::RouterOptions;
use kvindex_testkit::engine::{Json, OTHER_PATHS, ScriptedEngine};
use kvindex_testkit::http::Request;
use kvindex_testkit::wait;
use serde_json::json;

const MODELS: [&str; 2] = ["a", "b"];
const FORM_TYPE: &str = "multipart/form-data; boundary=json";
const ALLOW_ORIGIN: &str = "access-control-allow-origin";
const PAGE: &str = "https://chat.example.com";

/// A router with one engine for each of [`MODELS`]. They accept every request, and allow every
/// origin.
struct TwoModels {
    stage: Testbed,
    engines: Vec<ScriptedEngine>,
}

impl TwoModels {
    async fn start(options: RouterOptions) -> Self {
        let stage = Testbed::with_router(&[], EngineOptions::default(), options)
            .await
            .unwrap();
        let mut engines = Vec::new();
        for model in MODELS {
            let engine = ScriptedEngine::without_routes();
            engine.answer("/metrics", "");
            engine.answer("/v1/models", Json(json!({"data": [{"id": model}]})));
            let headers = [(ALLOW_ORIGIN, "*"), ("x-model", model)];
            engine.answer(OTHER_PATHS, (headers, "{}"));
            let worker = v1::RegisterRequest {
                worker_id: model.into(),
                model: model.into(),
                address: Some(engine.address().to_string()),
                ..v1::RegisterRequest::default()
            };
            stage.client.register(worker).await.unwrap();
            engines.push(engine);
        }
        wait::until("the router has the engines", async || {
            stage.router.fleet().all().len() == MODELS.len()
        })
        .await;
        Self { stage, engines }
    }

    fn request(&self, method: &str, path: &str) -> Request {
        Request::new(method, format!("{}{path}", self.stage.url))
    }

    fn preflight(&self, origin: &str) -> Request {
        self.request("OPTIONS", "/v1/chat/completions")
            .header("origin", origin)
            .header("access-control-request-method", "POST")
            .header("access-control-request-headers", "authorization")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn inference_routes_go_to_the_engine_of_their_model() {
    let rig = TwoModels::start(RouterOptions::default()).await;
    for model in MODELS {
        for path in [
            "/v1/rerank",
            "/v2/rerank",
            "/score",
            "/pooling",
            "/classify",
            "/tokenize",
            "/detokenize",
            "/v1/responses/render",
        ] {
            let request = rig.request("POST", path).json(&json!({"model": model}));
            assert_eq!(request.send().await.header("x-model"), model, "{path}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn version_is_that_of_an_engine() {
    let rig = TwoModels::start(RouterOptions::default()).await;
    let version = json!({"version": "0.36.0"});
    for engine in &rig.engines {
        engine.answer("/version", Json(version.clone()));
    }
    let response = rig.request("GET", "/version").send().await;
    assert_eq!(response.status, 200);
    assert_eq!(response.text(), version.to_string());
}

#[tokio::test(flavor = "multi_thread")]
async fn form_arrives_unchanged_and_only_at_a_route_for_forms() {
    const AUDIO: &str = "/v1/audio/transcriptions";
    let rig = TwoModels::start(RouterOptions::default()).await;
    for (model, engine) in MODELS.into_iter().zip(&rig.engines) {
        let form = format!(
            "--json\r\nContent-Disposition: form-data; name=model\r\n\r\n{model}\r\n--json--\r\n"
        );
        let post = |path: &str| {
            let request = rig.request("POST", path).header("content-type", FORM_TYPE);
            request.body(form.clone())
        };
        assert_eq!(post(AUDIO).send().await.header("x-model"), model);
        let arrived = engine.requests_to(AUDIO).remove(0);
        assert_eq!(arrived.header("content-type"), FORM_TYPE);
        assert_eq!(arrived.text(), form);
        assert_eq!(post("/v1/rerank").send().await.status, 400);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn administrative_routes_reach_no_engine() {
    let rig = TwoModels::start(RouterOptions::default()).await;
    for path in [
        "/sleep",
        "/v1/load_lora_adapter",
        "/reset_prefix_cache",
        "/flush_cache",
        "/collective_rpc",
        "/invocations",
        "/sleep/v1/completions",
        "/v1/rerank/../../sleep",
        "/v1/responses/..%2f..%2fflush_cache",
        "/v1/responses/..%2f..%2fsleep%3f/cancel",
    ] {
        for method in ["GET", "POST"] {
            let request = rig.request(method, path).json(&json!({"model": "a"}));
            assert_eq!(request.send().await.status, 404, "{method} {path}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_page_or_host_reaches_no_engine_by_default() {
    let options = RouterOptions {
        allowed_hosts: vec!["llm.example.com".into()],
        ..RouterOptions::default()
    };
    let rig = TwoModels::start(options).await;
    let cases: [(&[(&str, &str)], u16); 7] = [
        (&[("origin", PAGE), ("content-type", "text/plain")], 403),
        (&[("origin", "null")], 403),
        (&[("host", "evil.example")], 403),
        (
            &[("host", "evil.example"), ("origin", "http://evil.example")],
            403,
        ),
        (&[("host", "localhost:8080")], 200),
        (&[("host", "llm.example.com")], 200),
        (
            &[
                ("host", "llm.example.com"),
                ("origin", "https://llm.example.com"),
            ],
            200,
        ),
    ];
    for (headers, status) in cases {
        let mut request = rig.request("POST", "/score").body(r#"{"model": "a"}"#);
        for (name, value) in headers {
            request = request.header(name, value);
        }
        assert_eq!(request.send().await.status, status, "{headers:?}");
    }
    assert_eq!(rig.engines[0].requests_to("/v1/score").len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn desktop_applications_are_served_and_a_refusal_names_the_origin() {
    let rig = TwoModels::start(RouterOptions::default()).await;
    for (origin, status) in [
        ("tauri://localhost", 200),
        ("http://tauri.localhost", 200),
        ("https://app.localhost:3000", 200),
        ("vscode-file://vscode-app", 200),
        ("file://", 200),
        ("null", 403),
        ("HTTPS://page.example", 403),
        ("http://localhost:3000", 403),
        ("http://a.localhost.example", 403),
        ("http://notlocalhost", 403),
    ] {
        assert_eq!(
            rig.preflight(origin).send().await.status,
            status,
            "{origin}"
        );
        let request = rig.request("POST", "/score").header("origin", origin);
        let request = request.header("sec-fetch-site", "cross-site");
        let response = request.json(&json!({"model": "a"})).send().await;
        assert_eq!(response.status, status, "{origin}");
        if status == 200 {
            assert_eq!(response.header(ALLOW_ORIGIN), origin);
        } else {
            assert!(response.text().contains(origin), "{}", response.text());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn allowed_web_page_can_read_every_response() {
    let options = RouterOptions {
        allowed_origins: "*".parse().unwrap(),
        ..RouterOptions::default()
    };
    let rig = TwoModels::start(options).await;
    let preflight = rig.preflight(PAGE).send().await;
    assert_eq!(preflight.status, 200);
    assert_eq!(preflight.header(ALLOW_ORIGIN), "*");
    assert_eq!(
        preflight.header("access-control-allow-headers"),
        "authorization"
    );
    for request in [
        rig.request("POST", "/score").json(&json!({"model": "a"})),
        rig.request("POST", "/score").body("no JSON"),
        rig.request("GET", "/v1/models"),
        rig.request("GET", "/sleep"),
    ] {
        let response = request.header("origin", PAGE).send().await;
        let allowed: Vec<_> = response.headers.get_all(ALLOW_ORIGIN).into_iter().collect();
        assert_eq!(allowed, ["*"], "{}", response.text());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_listed_origins_are_allowed_whatever_engines_say() {
    let options = RouterOptions {
        allowed_origins: PAGE.parse().unwrap(),
        ..RouterOptions::default()
    };
    let rig = TwoModels::start(options).await;
    let other = "https://chat.example.com.example.org";
    for (origin, status, allowed) in [(PAGE, 200, Some(PAGE)), (other, 403, None)] {
        let preflight = rig.preflight(origin).send().await;
        assert_eq!(preflight.status, status);
        assert_eq!(preflight.optional_header(ALLOW_ORIGIN), allowed);
        let request = rig.request("POST", "/score").header("origin", origin);
        let request = request.header("host", "llm.example.com");
        let response = request.json(&json!({"model": "a"})).send().await;
        assert_eq!(response.status, status);
        assert_eq!(response.optional_header(ALLOW_ORIGIN), allowed);
    }
}
