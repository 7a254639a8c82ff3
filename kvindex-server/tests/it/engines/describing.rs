//! Workers that are defined by an address: what the node learns from the engine, and how it follows
//! restarts. The engine is scripted; the end-to-end tests use real ones.

use kvindex_core::WorkerId;
use kvindex_core::command::GapPolicy;
use kvindex_engines::workers::RawWorker;
use kvindex_proto::v1;
use kvindex_server::RunningApp;
use kvindex_server::node::EngineReport;
use kvindex_testkit::engine::{Json, OTHER_PATHS, ScriptedEngine, StatusCode};
use kvindex_testkit::wait;
use kvindex_testkit_node::messages::{blocks, prompt, stored, tokens, worker};
use kvindex_testkit_node::{TestCluster, TestNode, config};
use serde_json::json;

/// The response for a route that an engine lacks. Its text must not reach the node's callers.
const NO_ROUTE: (StatusCode, &str) = (StatusCode::NOT_FOUND, "private text");

/// Starts an engine with an alias for its model, and events on port 1.
fn start_engine() -> ScriptedEngine {
    let models =
        json!({"data": [{"id": "llama", "parent": null}, {"id": "latest", "parent": null}]});
    let sources = json!({"0": {"endpoint": "tcp://*:1", "replay_endpoint": "tcp://*:11"}});
    let engine = ScriptedEngine::start();
    engine.answer("/v1/models", Json(models));
    engine.answer("/kv_event_sources", Json(sources));
    engine.answer(OTHER_PATHS, NO_ROUTE);
    engine
}

/// Returns a registration with nothing but the engine's address.
fn by_address(engine: &ScriptedEngine) -> v1::RegisterRequest {
    v1::RegisterRequest {
        address: Some(engine.address().to_string()),
        ..Default::default()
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

async fn wait_for_report(
    server: &TestNode,
    worker: &str,
    condition: impl Fn(&EngineReport) -> bool,
) {
    let worker = WorkerId::new(worker).unwrap();
    wait::until("the engine has been asked", async || {
        let report = server.running.node().reports().get(&worker);
        report.is_some_and(|report| condition(&report))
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
    let engine = start_engine();
    let mut server = TestNode::start().await;
    for outcome in ["created", "unchanged"] {
        let answer = server
            .ingest
            .register(by_address(&engine))
            .await
            .unwrap()
            .into_inner();
        assert_eq!(
            (answer.outcome().name(), &answer.worker_id),
            (outcome, &engine.address().to_string())
        );
    }
    assert_eq!(summary(&server.running), "llama 0.34.0 :1");
    wait_for_report(&server, &engine.address().to_string(), |report| {
        report.description.is_some()
    })
    .await;
    engine.answer(
        "/v1/models",
        Json(json!({"data": [{"id": "llama"}, {"id": "sql", "parent": "llama"}]})),
    );
    wait_for_report(&server, &engine.address().to_string(), |report| {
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
        ..v1::Served::default()
    };
    assert_eq!(listed(&mut server).await.served, Some(expected));
}

#[tokio::test(flavor = "multi_thread")]
async fn told_fields_follow_a_restart_on_all_nodes_and_written_ones_stay() {
    let engine = start_engine();
    let mut rig = TestCluster::start_three().await;
    rig.node(0)
        .register_as(v1::RegisterRequest {
            model: "mine".into(),
            ..by_address(&engine)
        })
        .await;
    rig.wait("it is registered", |rig| {
        summary(rig.running(2)) == "mine 0.34.0 :1"
    })
    .await;
    engine.answer("/version", Json(json!({"version": "0.35.0"})));
    engine.answer(
        "/kv_event_sources",
        Json(json!({"0": {"endpoint": "tcp://*:2"}, "1": {"endpoint": "tcp://*:3"}})),
    );
    engine.answer("/v1/models", Json(json!({"data": [{"id": "qwen"}]})));
    rig.wait("it follows", |rig| {
        (0..3).all(|slot| summary(rig.running(slot)) == "mine 0.35.0 :2:3")
    })
    .await;
    rig.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn server_with_some_of_the_ranks_gets_its_own_rank_headers() {
    let engine = start_engine();
    let mut server = TestNode::start().await;
    engine.answer(
        "/kv_event_sources",
        Json(json!({"2": {"endpoint": "tcp://*:2"}, "3": {"endpoint": "tcp://*:3"}})),
    );
    server.register_as(by_address(&engine)).await;
    let ranks = listed(&mut server).await.ranks;
    let headers: Vec<_> = ranks
        .iter()
        .map(|rank| (rank.dp_rank, rank.rank_header))
        .collect();
    assert_eq!(headers, [(2, Some(0)), (3, Some(1))]);
}

#[tokio::test(flavor = "multi_thread")]
async fn written_streams_get_the_rank_header_and_told_fields_outlast_a_silent_engine() {
    let engine = start_engine();
    let mut server = TestNode::start().await;
    engine.answer(
        "/kv_event_sources",
        Json(json!({"2": {"endpoint": "tcp://*:2"}})),
    );
    let stream = v1::StreamSource {
        dp_rank: 2,
        endpoint: "tcp://127.0.0.1:7".into(),
        ..Default::default()
    };
    let request = v1::RegisterRequest {
        model: "mine".into(),
        streams: vec![stream],
        replace: true,
        ..by_address(&engine)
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
        assert_eq!(listed(&mut server).await.ranks[0].rank_header, Some(0));
        engine.answer("/v1/models", NO_ROUTE);
    }
}

const SOURCES: &str = "/kv_event_sources";

type Fault = fn(&ScriptedEngine);

#[tokio::test(flavor = "multi_thread")]
async fn engine_without_usable_events_is_registered_with_a_warning() {
    let cases: [(Fault, &str); 3] = [
        (
            |engine| engine.answer(SOURCES, "{}"),
            "start the engine with --kv-events-config",
        ),
        (
            |engine| engine.answer(SOURCES, NO_ROUTE),
            "--endpoint bind+tcp://127.0.0.1:5557",
        ),
        (
            |engine| engine.answer(SOURCES, r#"{"0": {"endpoint": "tcp://private.invalid:1"}}"#),
            "or give the endpoints",
        ),
    ];
    for (fault, remedy) in cases {
        let mut server = TestNode::start().await;
        let engine = start_engine();
        fault(&engine);
        let response = server.ingest.register(by_address(&engine)).await.unwrap();
        assert!(response.into_inner().without_events);
        assert_eq!(summary(&server.running), "llama 0.34.0 ");
        let id = engine.address().to_string();
        wait_for_report(&server, &id, |report| report.is_described).await;
        let worker = listed(&mut server).await;
        assert!(worker.without_events);
        let problems = format!("{:?}", worker.problems);
        assert!(problems.contains(remedy), "{problems}");
        assert!(!problems.contains("private"), "{problems}");
        // The engine is on loopback, so no remedy opens a port on all addresses.
        for open in ["*:5557", "*:6590"] {
            assert!(!problems.contains(open), "{problems}");
        }
        assert!(worker.problems.iter().all(|problem| !problem.alarm));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_without_events_has_all_its_ranks() {
    let engine = start_engine();
    engine.answer(SOURCES, "{}");
    let gauges = |rank| {
        ["running", "waiting"]
            .map(|name| format!("vllm:num_requests_{name}{{engine=\"{rank}\"}} 0\n"))
    };
    engine.answer("/metrics", [gauges(2), gauges(3)].concat().concat());
    let mut server = TestNode::start().await;
    server.register_as(by_address(&engine)).await;
    let worker = listed(&mut server).await;
    let headers: Vec<_> = worker
        .ranks
        .iter()
        .map(|rank| (rank.dp_rank, rank.rank_header))
        .collect();
    assert_eq!(headers, [(2, Some(0)), (3, Some(1))]);
    assert!(worker.streams.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoint_that_two_engines_tell_is_followed_only_where_it_is_stated() {
    let [first, second] = [start_engine(), start_engine()];
    let mut server = TestNode::start().await;
    let followed = |server: &TestNode, engine: &ScriptedEngine| {
        let id = engine.address().to_string();
        let mut workers = server.running.node().registered_workers().into_iter();
        let worker = workers.find(|worker| worker.definition.spec.id.as_str() == id);
        let streams = worker.unwrap().definition.streams;
        streams
            .into_iter()
            .map(|stream| stream.endpoint)
            .collect::<Vec<_>>()
    };
    let stating = |engine: &ScriptedEngine, port: u16| v1::RegisterRequest {
        streams: vec![v1::StreamSource {
            endpoint: format!("tcp://127.0.0.1:{port}"),
            ..Default::default()
        }],
        replace: true,
        ..by_address(engine)
    };
    server.register_as(by_address(&first)).await;
    assert_eq!(followed(&server, &first), ["tcp://127.0.0.1:1"]);

    server.register_as(by_address(&second)).await;
    assert!(followed(&server, &second).is_empty());
    wait::until("the first engine loses the stream too", async || {
        followed(&server, &first).is_empty()
    })
    .await;
    wait::until("the problem explains it", async || {
        let problems = format!("{:?}", listed(&mut server).await.problems);
        wait::satisfies(problems, |problems| problems.contains("container"))
    })
    .await;

    server.ingest.register(stating(&second, 2)).await.unwrap();
    assert_eq!(followed(&server, &second), ["tcp://127.0.0.1:2"]);
    server.ingest.register(stating(&first, 1)).await.unwrap();
    assert_eq!(followed(&server, &first), ["tcp://127.0.0.1:1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn server_of_another_kind_gets_no_advice_about_flags_and_no_render_call() {
    let engine = ScriptedEngine::without_routes();
    let models = json!({"data": [{"id": "llama", "owned_by": "llamacpp"}]});
    engine.answer("/v1/models", Json(models));
    let mut server = TestNode::start().await;
    server.register_as(by_address(&engine)).await;
    let id = engine.address().to_string();
    wait_for_report(&server, &id, |report| report.is_described).await;
    let worker = listed(&mut server).await;
    assert_eq!(worker.engine(), v1::EngineKind::Other);
    assert_eq!(worker.ranks.len(), 1);
    let problems = format!("{:?}", worker.problems);
    assert!(!problems.contains("--"), "{problems}");
    assert!(!format!("{:?}", engine.requests()).contains("render"));
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_follows_restarts_with_and_without_events() {
    let engine = start_engine();
    engine.answer(SOURCES, "{}");
    let mut server = TestNode::start().await;
    server.register_as(by_address(&engine)).await;
    // A new name shows each restart at once.
    for (model, sources, expected) in [
        ("a", r#"{"0": {"endpoint": "tcp://*:2"}}"#, "a 0.34.0 :2"),
        ("b", "another format", "b 0.34.0 :2"),
        ("c", "{}", "c 0.34.0 "),
    ] {
        engine.answer(SOURCES, sources);
        engine.answer("/v1/models", Json(json!({"data": [{"id": model}]})));
        wait::until("the worker follows", async || {
            wait::equal(summary(&server.running), expected)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn refusal_names_the_remedy() {
    let mut server = TestNode::start().await;
    let cases: [(Fault, &str); 2] = [
        (
            |engine| engine.answer("/v1/models", NO_ROUTE),
            "the engine's HTTP port",
        ),
        (|engine| engine.require_key("secret"), "--engine-key-file"),
    ];
    for (fault, remedy) in cases {
        let engine = start_engine();
        fault(&engine);
        let status = server
            .ingest
            .register(by_address(&engine))
            .await
            .unwrap_err();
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
    let engine = start_engine();
    let folder = kvindex_testkit::temp_dir();
    engine.require_key("new");
    let key_file = folder.path().join("key");
    std::fs::write(&key_file, "old\n").unwrap();
    let written = RawWorker {
        address: Some(engine.address().to_string()),
        ..RawWorker::default()
    };
    let server = TestNode::with(config(|config| {
        config.workers = vec![written.check(GapPolicy::Purge).unwrap()];
        config.engine_key_file = Some(key_file.clone());
    }))
    .await;
    server
        .wait_for_metric(r#"kvindex_workers_waiting{change="enter"}"#, 1)
        .await;
    std::fs::write(&key_file, "new\n").unwrap();
    wait::until("it is registered", async || {
        wait::equal(summary(&server.running), "llama 0.34.0 :1")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn written_definition_stays_and_its_differences_are_listed() {
    let engine = start_engine();
    let mut server = TestNode::start().await;
    let address = Some(engine.address().to_string());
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
    wait_for_report(&server, "a", |report| report.description.is_some()).await;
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
async fn alias_matches_unless_it_is_a_model_itself() {
    let engine = start_engine();
    let mut server = TestNode::start().await;
    server
        .register_as(v1::RegisterRequest {
            address: Some(engine.address().to_string()),
            ..worker("a")
        })
        .await;
    server.push("a", 0, vec![stored(2)]).await;
    wait_for_report(&server, "a", |report| report.models.is_some()).await;
    let by_alias = v1::Prompt {
        model: "latest".into(),
        ..prompt(tokens(32))
    };
    assert_eq!(blocks(&server.find(by_alias.clone()).await), [("a", 2)]);
    let other_tenant = v1::Prompt {
        tenant: "other".into(),
        ..by_alias.clone()
    };
    assert_eq!(blocks(&server.find(other_tenant).await), []);
    server
        .register_as(v1::RegisterRequest {
            model: "latest".into(),
            ..worker("b")
        })
        .await;
    server.push("b", 0, vec![stored(1)]).await;
    assert_eq!(blocks(&server.find(by_alias).await), [("b", 1)]);
}

/// Registers the worker `id` of `model`, whose engine also lists an alias and an adapter. It holds
/// one block of the base model, and two of the adapter.
async fn add_worker_with_adapter(
    server: &mut TestNode,
    id: &str,
    [model, alias, adapter]: [&str; 3],
) -> ScriptedEngine {
    let engine = start_engine();
    let models = json!({"data": [{"id": model}, {"id": alias}, {"id": adapter, "parent": model}]});
    engine.answer("/v1/models", Json(models));
    server
        .register_as(v1::RegisterRequest {
            model: model.into(),
            address: Some(engine.address().to_string()),
            ..worker(id)
        })
        .await;
    let of_adapter = v1::PublishEvent {
        lora_name: Some(adapter.into()),
        block_hashes: vec![200, 201],
        ..stored(2)
    };
    server.push(id, 0, vec![stored(1), of_adapter]).await;
    wait_for_report(server, id, |report| report.models.is_some()).await;
    engine
}

fn prompt_for(model: &str) -> v1::Prompt {
    v1::Prompt {
        model: model.into(),
        ..prompt(tokens(32))
    }
}

async fn is_unknown_model(server: &mut TestNode, prompt: v1::Prompt) -> bool {
    let no_match = server.find(prompt).await.no_match;
    no_match.is_some_and(|no_match| no_match.reason() == v1::NoMatchReason::UnknownModel)
}

#[tokio::test(flavor = "multi_thread")]
async fn adapter_name_matches_the_adapter_of_its_only_base_model() {
    let mut server = TestNode::start().await;
    let _llama = add_worker_with_adapter(&mut server, "a", ["llama", "latest", "sql"]).await;
    assert_eq!(blocks(&server.find(prompt_for("llama")).await), [("a", 1)]);
    assert_eq!(blocks(&server.find(prompt_for("sql")).await), [("a", 2)]);

    let with_lora = |model, adapter: &str| v1::Prompt {
        lora_name: Some(adapter.into()),
        ..prompt_for(model)
    };
    assert!(is_unknown_model(&mut server, with_lora("sql", "other")).await);
    let other_tenant = v1::Prompt {
        tenant: "other".into(),
        ..prompt_for("sql")
    };
    assert!(is_unknown_model(&mut server, other_tenant).await);

    let qwen = add_worker_with_adapter(&mut server, "b", ["qwen", "newest", "sql"]).await;
    assert!(is_unknown_model(&mut server, prompt_for("sql")).await);
    let explicit = server.find(with_lora("newest", "sql")).await;
    assert_eq!(blocks(&explicit), [("b", 2)]);

    qwen.answer("/v1/models", Json(json!({"data": [{"id": "qwen"}]})));
    wait_for_report(&server, "b", |report| {
        let models = report.models.as_ref();
        models.is_some_and(|models| models.adapters.is_empty())
    })
    .await;
    assert_eq!(blocks(&server.find(prompt_for("sql")).await), [("a", 2)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn models_and_aliases_take_precedence_over_adapters() {
    for names in [["sql", "newest", "chat"], ["qwen", "sql", "chat"]] {
        let mut server = TestNode::start().await;
        let _llama = add_worker_with_adapter(&mut server, "a", ["llama", "latest", "sql"]).await;
        let _other = add_worker_with_adapter(&mut server, "b", names).await;
        let found = server.find(prompt_for("sql")).await;
        assert_eq!(blocks(&found), [("b", 1)], "{names:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn old_sglang_is_refused_or_reported_with_the_oldest_supported_version() {
    let names_both_versions = |text: &str| {
        text.contains("SGLang 0.5.5 is not supported") && text.contains("0.5.6 or later")
    };
    let engine = start_engine();
    engine.answer(
        "/get_server_info",
        Json(json!({"version": "0.5.5", "page_size": 16})),
    );
    let mut server = TestNode::start().await;
    let written = v1::RegisterRequest {
        engine: v1::EngineKind::Sglang.into(),
        engine_version: Some("0.5.5".into()),
        ..worker("a")
    };
    for request in [written, by_address(&engine)] {
        let refusal = server.ingest.register(request).await.unwrap_err();
        assert!(names_both_versions(refusal.message()), "{refusal}");
    }
    assert_eq!(summary(&server.running), "");

    // With an id and a model, the engine is asked only after the registration.
    let without_version = v1::RegisterRequest {
        engine: v1::EngineKind::Sglang.into(),
        address: Some(engine.address().to_string()),
        ..worker("a")
    };
    server.register_as(without_version).await;
    wait_for_report(&server, "a", |report| report.description.is_some()).await;
    let problems = format!("{:?}", listed(&mut server).await.problems);
    assert!(names_both_versions(&problems), "{problems}");

    // Its matches are suspect for as long as the engine is too old.
    server.push("a", 0, vec![stored(2)]).await;
    assert_eq!(trust_state(&mut server).await, v1::TrustState::Suspect);
    engine.answer(
        "/get_server_info",
        Json(json!({"version": "0.5.6", "page_size": 16})),
    );
    wait::until("the match is live", async || {
        wait::equal(trust_state(&mut server).await, v1::TrustState::Live)
    })
    .await;
}

async fn trust_state(server: &mut TestNode) -> v1::TrustState {
    let answer = server.find(prompt(tokens(32))).await;
    answer.workers[0].trust.as_ref().unwrap().state()
}
