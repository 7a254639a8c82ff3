//! Workers that are defined by an address: what the node learns from the engine, and how it follows restarts. The
//! engine is a server with fixed responses; the end-to-end tests use real ones.

use axum::http::{HeaderMap, StatusCode, Uri, header};
use kvindex_core::WorkerId;
use kvindex_core::command::GapPolicy;
use kvindex_engines::workers::RawWorker;
use kvindex_proto::v1;
use kvindex_server::RunningApp;
use kvindex_server::node::EngineReport;
use kvindex_testkit_node::messages::{blocks, prompt, stored, tokens, worker};
use kvindex_testkit_node::{TestCluster, TestNode, config};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::sync::Arc;

use crate::discovery_rig::until;

/// An engine's responses by path, and under `key` the API key that it requires.
struct HttpEngine {
    address: String,
    routes: Arc<Mutex<Value>>,
}

impl HttpEngine {
    async fn start() -> Self {
        let routes = Arc::new(Mutex::new(json!({
            "/v1/models": {"data": [{"id": "llama", "parent": null}, {"id": "latest", "parent": null}]},
            "/version": {"version": "0.34.0"},
            "/kv_event_sources": {"0": {"endpoint": "tcp://*:1", "replay_endpoint": "tcp://*:11"}},
            "/metrics": "vllm:cache_config_info{block_size=\"16\",kv_cache_size_tokens=\"4096\"} 1",
        })));
        let shared = Arc::clone(&routes);
        let respond = move |uri: Uri, headers: HeaderMap| {
            let routes = shared.lock();
            let is_refused = |key| {
                headers
                    .get(header::AUTHORIZATION)
                    .is_none_or(|sent| *sent != format!("Bearer {key}"))
            };
            std::future::ready(match &routes[uri.path()] {
                _ if routes["key"].as_str().is_some_and(is_refused) => {
                    (StatusCode::UNAUTHORIZED, String::new())
                }
                Value::Null => (StatusCode::NOT_FOUND, "private text".into()),
                Value::String(text) => (StatusCode::OK, text.clone()),
                body => (StatusCode::OK, body.to_string()),
            })
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(respond)).into_future());
        Self { address, routes }
    }

    fn set(&self, path: &str, response: Value) {
        self.routes.lock()[path] = response;
    }

    fn request(&self) -> v1::RegisterRequest {
        v1::RegisterRequest {
            address: Some(self.address.clone()),
            ..Default::default()
        }
    }
}

/// Returns model, version and endpoints of the only worker.
fn summary(running: &RunningApp) -> String {
    let Some(known) = running.node().registered_workers().pop() else {
        return String::new();
    };
    let spec = known.definition.spec;
    let streams = known.definition.streams;
    let ports: Vec<_> = streams
        .iter()
        .map(|stream| stream.endpoint.replace("tcp://127.0.0.1", ""))
        .collect();
    format!(
        "{} {} {}",
        spec.model,
        spec.engine_version.unwrap_or_default(),
        ports.concat()
    )
}

async fn until_reported(
    server: &TestNode,
    worker: &str,
    condition: impl Fn(&EngineReport) -> bool,
) {
    let worker = WorkerId::new(worker).unwrap();
    let report = || server.running.node().reports().get(&worker);
    until("the engine has been asked", || {
        report().is_some_and(|report| condition(&report))
    })
    .await;
}

async fn listed(server: &mut TestNode) -> v1::Worker {
    server
        .query
        .list_workers(v1::ListWorkersRequest::default())
        .await
        .unwrap()
        .into_inner()
        .workers
        .remove(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn address_is_enough_and_new_adapters_appear() {
    let engine = HttpEngine::start().await;
    let mut server = TestNode::start().await;
    for outcome in ["created", "unchanged"] {
        let answer = server
            .ingest
            .register(engine.request())
            .await
            .unwrap()
            .into_inner();
        assert_eq!(
            (answer.outcome().name(), &answer.worker_id),
            (outcome, &engine.address)
        );
    }
    assert_eq!(summary(&server.running), "llama 0.34.0 :1");
    until_reported(&server, &engine.address, |report| {
        report.description.is_some()
    })
    .await;
    engine.set(
        "/v1/models",
        json!({"data": [{"id": "llama"}, {"id": "sql", "parent": "llama"}]}),
    );
    until_reported(&server, &engine.address, |report| {
        report.models.as_ref().unwrap().adapters == ["sql"]
    })
    .await;
    let names = vec!["llama".into()];
    let adapters = vec!["sql".into()];
    let expected = v1::Served {
        names,
        adapters,
        block_size: 16,
        cache_tokens: 4096,
    };
    assert_eq!(listed(&mut server).await.served, Some(expected));
}

#[tokio::test(flavor = "multi_thread")]
async fn told_fields_follow_a_restart_on_all_nodes_and_written_ones_stay() {
    let engine = HttpEngine::start().await;
    let mut rig = TestCluster::start_three().await;
    rig.node(0)
        .register_as(v1::RegisterRequest {
            model: "mine".into(),
            ..engine.request()
        })
        .await;
    rig.wait("it is registered", |rig| {
        summary(rig.running(2)) == "mine 0.34.0 :1"
    })
    .await;
    engine.set("/version", json!({"version": "0.35.0"}));
    engine.set(
        "/kv_event_sources",
        json!({"0": {"endpoint": "tcp://*:2"}, "1": {"endpoint": "tcp://*:3"}}),
    );
    engine.set("/v1/models", json!({"data": [{"id": "qwen"}]}));
    rig.wait("it follows", |rig| {
        (0..3).all(|slot| summary(rig.running(slot)) == "mine 0.35.0 :2:3")
    })
    .await;
    rig.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn server_with_some_of_the_ranks_gets_its_own_rank_headers() {
    let engine = HttpEngine::start().await;
    let mut server = TestNode::start().await;
    engine.set(
        "/kv_event_sources",
        json!({"2": {"endpoint": "tcp://*:2"}, "3": {"endpoint": "tcp://*:3"}}),
    );
    server.register_as(engine.request()).await;
    let streams = listed(&mut server).await.streams;
    let headers: Vec<_> = streams
        .iter()
        .map(|stream| (stream.dp_rank, stream.rank_header))
        .collect();
    assert_eq!(headers, [(2, Some(0)), (3, Some(1))]);
}

#[tokio::test(flavor = "multi_thread")]
async fn written_streams_get_the_rank_header_and_told_fields_outlast_a_silent_engine() {
    let engine = HttpEngine::start().await;
    let mut server = TestNode::start().await;
    engine.set("/kv_event_sources", json!({"2": {"endpoint": "tcp://*:2"}}));
    let stream = v1::StreamSource {
        dp_rank: 2,
        endpoint: "tcp://127.0.0.1:7".into(),
        ..Default::default()
    };
    let request = v1::RegisterRequest {
        model: "mine".into(),
        streams: vec![stream],
        replace: true,
        ..engine.request()
    };
    for outcome in ["created", "unchanged"] {
        assert_eq!(
            server
                .ingest
                .register(request.clone())
                .await
                .unwrap()
                .into_inner()
                .outcome()
                .name(),
            outcome
        );
        assert_eq!(summary(&server.running), "mine 0.34.0 :7");
        assert_eq!(listed(&mut server).await.streams[0].rank_header, Some(0));
        engine.set("/v1/models", Value::Null);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn refusal_names_the_flag_to_add() {
    let mut server = TestNode::start().await;
    for (path, response, remedy) in [
        (
            "/kv_event_sources",
            json!({}),
            "start it with --kv-events-config",
        ),
        (
            "/kv_event_sources",
            Value::Null,
            "--endpoint tcp://127.0.0.1:5557",
        ),
        (
            "/kv_event_sources",
            json!({"0": {"endpoint": "tcp://private.example:1"}}),
            "or give --endpoint",
        ),
        ("/v1/models", Value::Null, "the engine's HTTP port"),
        ("key", json!("secret"), "--engine-key-file"),
    ] {
        let engine = HttpEngine::start().await;
        engine.set(path, response);
        let status = server.ingest.register(engine.request()).await.unwrap_err();
        assert_eq!(status.code(), tonic::Code::FailedPrecondition);
        assert!(
            status.message().contains(remedy) && !status.message().contains("private"),
            "{status}"
        );
    }
    assert_eq!(summary(&server.running), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn static_worker_waits_for_its_engine_and_for_the_right_key() {
    let engine = HttpEngine::start().await;
    let folder = tempfile::tempdir().unwrap();
    engine.set("key", json!("new"));
    let key_file = folder.path().join("key");
    std::fs::write(&key_file, "old\n").unwrap();
    let written = RawWorker {
        address: Some(engine.address.clone()),
        ..RawWorker::default()
    };
    let server = TestNode::with(config(|config| {
        config.workers = vec![written.check(GapPolicy::Purge).unwrap()];
        config.engine_key_file = Some(key_file.clone());
    }))
    .await;
    crate::static_workers::until_waiting(&server, "enter", 1).await;
    std::fs::write(&key_file, "new\n").unwrap();
    until("it is registered", || {
        summary(&server.running) == "llama 0.34.0 :1"
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn written_definition_stays_and_its_differences_are_listed() {
    let engine = HttpEngine::start().await;
    let mut server = TestNode::start().await;
    let address = Some(engine.address.clone());
    let engine_version = Some("0.20.0".into());
    let endpoint = "tcp://127.0.0.1:2".into();
    server
        .register_as(v1::RegisterRequest {
            address,
            engine_version,
            endpoint,
            ..worker("a")
        })
        .await;
    until_reported(&server, "a", |report| report.description.is_some()).await;
    let problems = format!("{:?}", listed(&mut server).await.problems);
    for part in [
        "--disable-log-stats",
        "--enable-scale-out",
        "has 0.34.0",
        "no replay endpoint",
        "on port 1,",
    ] {
        assert!(problems.contains(part), "{part}: {problems}");
    }
    assert_eq!(summary(&server.running), "llama 0.20.0 :2");
}

#[tokio::test(flavor = "multi_thread")]
async fn second_name_matches_unless_it_is_a_model_itself() {
    let engine = HttpEngine::start().await;
    let mut server = TestNode::start().await;
    server
        .register_as(v1::RegisterRequest {
            address: Some(engine.address.clone()),
            ..worker("a")
        })
        .await;
    server.push("a", 0, vec![stored(2)]).await;
    until_reported(&server, "a", |report| report.models.is_some()).await;
    let by_second_name = v1::Prompt {
        model: "latest".into(),
        ..prompt(tokens(32))
    };
    assert_eq!(
        blocks(&server.find(by_second_name.clone()).await),
        [("a", 2)]
    );
    let other_tenant = v1::Prompt {
        tenant: "other".into(),
        ..by_second_name.clone()
    };
    assert_eq!(blocks(&server.find(other_tenant).await), []);
    server
        .register_as(v1::RegisterRequest {
            model: "latest".into(),
            ..worker("b")
        })
        .await;
    server.push("b", 0, vec![stored(1)]).await;
    assert_eq!(blocks(&server.find(by_second_name).await), [("b", 1)]);
}
