//! `kvindex router HOST:PORT...`, which has its embedded node, and `register` with several engines.

use kvindex_testkit::certificates::Authority;
use kvindex_testkit::engine::{Json, ScriptedEngine, StatusCode};
use kvindex_testkit::http::Request;
use kvindex_testkit::{ReservedPort, wait};
use kvindex_testkit_node::{ServerProcess, Signal};
use serde_json::{Value, json};
use std::fs::File;
use std::process::Command;

use crate::node::{Folder, KVINDEX, kvindex, nowhere, run, unwrapped};

/// Starts a vLLM without any of the flags that kvindex wants. Its completions have the id `model`.
fn plain_engine(model: &str) -> ScriptedEngine {
    let engine = ScriptedEngine::start();
    serve_model(&engine, model);
    engine.answer("/kv_event_sources", "{}");
    engine.answer("/v1/completions", Json(json!({"id": model})));
    engine
}

fn serve_model(engine: &ScriptedEngine, model: &str) {
    let models = json!({"data": [{"id": model, "owned_by": "vllm"}]});
    engine.answer("/v1/models", Json(models));
}

fn router_command(arguments: &[&str]) -> Command {
    let mut command = kvindex(&["router"]);
    command.args(arguments);
    command.args(["--listen", "127.0.0.1:0", "--node-listen", "127.0.0.1:0"]);
    command
}

/// Reads the router's second line.
fn node_url(router: &mut ServerProcess) -> String {
    let line = router.process.read_line();
    line.strip_prefix("Status page").unwrap().trim().to_owned()
}

/// Reads the router's output up to the line that contains `last`.
fn read_until(router: &mut ServerProcess, last: &str) -> String {
    let mut text = String::new();
    while !text.contains(last) {
        text += &router.process.read_line();
        text += "\n";
    }
    text
}

fn completion(router: &ServerProcess, model: &str) -> Request {
    Request::post(format!("{}/v1/completions", router.url))
        .json(&json!({"model": model, "prompt": "Hello"}))
}

fn wait_until_served(router: &ServerProcess, model: &str) {
    wait::until_blocking("the router serves the model", || {
        let response = completion(router, model).send_blocking();
        wait::equal(response.text(), json!({"id": model}).to_string())
    });
}

fn workers(node: &str) -> Vec<Value> {
    let listed = run(&["workers", "--server", node, "--output", "json"]);
    let listed: Value = serde_json::from_str(&listed.out).unwrap();
    listed["workers"].as_array().unwrap().clone()
}

#[test]
fn router_serves_engines_as_they_are_and_as_they_become_ready() {
    let engines = ["first", "second"].map(plain_engine);
    for engine in &engines {
        engine.answer("/v1/models", StatusCode::SERVICE_UNAVAILABLE);
    }
    let first = engines[0].address().to_string();
    let second = format!("http://{}/v1", engines[1].address());
    let folder = Folder::new("router");
    let log = folder.file("log");
    let mut command = router_command(&[&first, &second, &first, &nowhere()]);
    let mut router = KVINDEX.start_server_with_log(&mut command, File::create(&log).unwrap());
    let node = node_url(&mut router);
    let readiness = Request::get(format!("{}/readyz", router.url)).send_blocking();
    assert_eq!(readiness.status, 503);
    assert_eq!(completion(&router, "first").send_blocking().status, 503);
    read_until(&mut router, "Waiting for 127.0.0.1:");

    serve_model(&engines[0], "first");
    wait_until_served(&router, "first");
    let printed = read_until(&mut router, "replay_endpoint");
    for part in [
        format!("Ready: {first} (first on vllm 0.34.0, without KV events)").as_str(),
        "--kv-events-config\n    kvindex then knows",
        "--enable-scale-out\n    kvindex then",
        "--enable-prompt-tokens-details, if it is not set",
        "VLLM_HOST_IP=127.0.0.1 vllm serve MODEL",
        r#""endpoint": "tcp://*:0", "replay_endpoint": "tcp://127.0.0.1:6590""#,
    ] {
        assert!(printed.contains(part), "{part}: {printed}");
    }
    serve_model(&engines[1], "second");
    wait_until_served(&router, "second");
    assert_eq!(workers(&node).len(), 2);
    let table = run(&["workers", "--server", &node]).out;
    assert!(table.contains("no events"), "{table}");

    assert!(router.end(Signal::TERM).success());
    let log = std::fs::read_to_string(log).unwrap();
    assert!(log.contains("listed twice"), "{log}");
    assert!(log.contains("engines are not ready"), "{log}");
    assert!(!log.contains("cluster") && !log.contains("raft"), "{log}");
}

#[test]
fn unknown_model_gets_503_until_every_listed_engine_has_answered() {
    // The router tries an unknown name at the engines of a single model, and refuses it itself
    // beside two models.
    for models in [&["a", "late"][..], &["a", "b", "late"]] {
        let engines: Vec<_> = models.iter().copied().map(plain_engine).collect();
        let (late, ready) = engines.split_last().unwrap();
        late.answer("/v1/models", StatusCode::SERVICE_UNAVAILABLE);
        for engine in ready {
            engine.answer("/v1/completions", StatusCode::NOT_FOUND);
        }
        let addresses: Vec<_> = engines
            .iter()
            .map(|one| one.address().to_string())
            .collect();
        let arguments: Vec<_> = addresses.iter().map(String::as_str).collect();
        let mut router = KVINDEX.start_server(&mut router_command(&arguments));
        wait::until_blocking("the router says that the model may be loading", || {
            let response = completion(&router, "late").send_blocking();
            response.status == 503 && response.text().contains("may be loading")
        });

        serve_model(late, "late");
        wait_until_served(&router, "late");
        wait::until_blocking("an unknown model is the client's mistake", || {
            wait::equal(completion(&router, "none").send_blocking().status, 404)
        });
        read_until(&mut router, "nothing to choose");
    }
}

#[test]
fn engine_that_checks_no_name_answers_for_a_loading_model_only_with_the_flag() {
    let small = ScriptedEngine::without_routes();
    small.answer("/v1/models", Json(json!({"data": [{"id": "small"}]})));
    small.answer("/v1/completions", Json(json!({"id": "small"})));
    let small_address = small.address().to_string();
    let loading = ReservedPort::new().unwrap();
    let loading_address = loading.address().to_string();
    for (flags, status) in [(&[][..], 503), (&["--any-model-name"][..], 200)] {
        let mut command = router_command(&[&small_address, &loading_address]);
        let router = KVINDEX.start_server(command.args(flags));
        wait_until_served(&router, "small");
        assert_eq!(completion(&router, "big").send_blocking().status, status);
    }
}

#[test]
fn router_serves_and_stops_while_nothing_reads_its_log() {
    let engine = plain_engine("m");
    let (_unread, log) = std::io::pipe().unwrap();
    let mut command = router_command(&[&engine.address().to_string()]);
    let router = KVINDEX.start_server_with_log(&mut command, log);
    wait_until_served(&router, "m");
    // A pipe holds the lines of about 150 requests.
    for _ in 0..500 {
        assert_eq!(completion(&router, "m").send_blocking().status, 200);
    }
    assert!(router.end(Signal::TERM).success());
}

#[test]
fn call_cannot_change_a_label_that_a_restart_would_bring_back() {
    let engine = plain_engine("m");
    let address = engine.address().to_string();
    let mut router = KVINDEX.start_server(&mut router_command(&[&address, "--weights", "v1"]));
    let node = node_url(&mut router);
    wait_until_served(&router, "m");
    let register = |flags: &[&str]| {
        run(&[
            &["register", &address, "--replace", "--server", &node],
            flags,
        ]
        .concat())
    };
    // This makes the worker that of a call, which must not lift the rule.
    assert_eq!(
        register(&["--weights", "v1", "--peer-port", "5711"]).code,
        0
    );
    for flags in [&["--weights", "v2"][..], &[]] {
        let refused = register(flags);
        assert!(refused.code != 0 && unwrapped(&refused.err).contains("change the label there"));
    }
}

#[test]
fn doctor_names_the_engine_that_rejects_what_another_serves() {
    let engines = ["m", "m"].map(plain_engine);
    let [odd, other] = engines
        .each_ref()
        .map(|engine| engine.address().to_string());
    let mut router = KVINDEX.start_server(&mut router_command(&[
        &odd,
        &other,
        "--policy",
        "round_robin",
    ]));
    let node = node_url(&mut router);
    wait::until_blocking("both engines are registered", || workers(&node).len() == 2);
    engines[0].answer("/v1/completions", StatusCode::BAD_REQUEST);
    wait::until_blocking("doctor fails", || {
        completion(&router, "m").send_blocking();
        let doctor = run(&["doctor", "--listen=127.0.0.1:0", "--server", &node]);
        doctor.code != 0 && unwrapped(&doctor.out).contains(&format!("worker {odd} has rejected"))
    });
}

#[test]
fn every_command_names_the_engines_that_are_not_ready() {
    let engines = ["loading", "locked"].map(plain_engine);
    engines[0].answer("/v1/models", StatusCode::SERVICE_UNAVAILABLE);
    engines[1].require_key("secret");
    let [loading, locked] = engines
        .each_ref()
        .map(|engine| engine.address().to_string());
    let mut router = KVINDEX.start_server(&mut router_command(&[&loading, &locked]));
    let node = node_url(&mut router);
    let wait_for = |command: &[&str], parts: &[&str]| {
        wait::until_blocking("the command tells the engines' state", || {
            let finished = run(&[command, &["--server", node.as_str()]].concat());
            let text = unwrapped(&finished.out);
            let has_parts = parts.iter().all(|part| text.contains(part));
            has_parts.then_some(finished)
        })
    };
    let is_locked = format!("waiting for {locked}: the engine answered");
    let is_loading = format!("waiting for {loading}: the engine answered");
    let both = [is_locked.as_str(), is_loading.as_str()];
    let listed = wait_for(
        &["workers"],
        &[both[0], both[1], "--engine-key-file", "has loaded"],
    );
    assert!(!listed.out.contains("kvindex register"), "{listed:?}");
    let examined = wait_for(
        &["doctor", "--listen=127.0.0.1:0"],
        &[both[0], both[1], "serve: 2 not ready"],
    );
    assert_eq!(examined.code, 1, "{examined:?}");
    assert!(
        !unwrapped(&examined.out).contains("kvindex register"),
        "{examined:?}"
    );

    serve_model(&engines[0], "loading");
    let examined = wait_for(
        &["doctor", "--listen=127.0.0.1:0"],
        &[both[0], "1 of 2 engines can serve"],
    );
    assert!(!unwrapped(&examined.out).contains(both[1]), "{examined:?}");
}

#[test]
fn node_inside_gets_the_key_and_the_file_and_ignores_the_variable() {
    let engines = ["listed", "written"].map(plain_engine);
    engines[0].require_key("secret");
    let folder = Folder::new("router");
    let key = folder.file("key");
    std::fs::write(&key, "secret\n").unwrap();
    let config = folder.file("kvindex.toml");
    let addresses = engines
        .each_ref()
        .map(|engine| engine.address().to_string());
    let written = format!("[[workers]]\naddress = \"{}\"\n", addresses[1]);
    std::fs::write(&config, written + "worker_id = \"mine\"\n").unwrap();
    let mut command = router_command(&[&addresses[0], &addresses[1]]);
    command.args(["--config", &config, "--engine-key-file", &key]);
    let mut router = KVINDEX.start_server(command.env("KVINDEX_SERVER", nowhere()));
    let node = node_url(&mut router);
    let hint = router.process.read_line();
    assert!(hint.starts_with("KVINDEX_SERVER names another"), "{hint}");
    assert!(hint.ends_with(&format!("--server {node}")), "{hint}");
    let wait_for_ids = |expected: Value| {
        wait::until_blocking("the node has these workers", || {
            let workers = workers(&node);
            let ids = workers.iter().map(|worker| worker["worker_id"].clone());
            wait::equal(ids.collect::<Value>(), expected.clone())
        });
    };
    wait_for_ids(json!([addresses[0], "mine"]));

    // A reload keeps the engines of the command line.
    let renamed = format!(
        "[[workers]]\naddress = \"{}\"\nworker_id = \"renamed\"\n",
        addresses[1]
    );
    std::fs::write(&config, renamed).unwrap();
    router.process.signal(Signal::HUP);
    wait_for_ids(json!([addresses[0], "renamed"]));
}

#[test]
fn router_with_an_engine_key_needs_a_key_where_vllm_checks_none() {
    let engine = plain_engine("m");
    // Like vLLM, the engine checks the key only below `/v1`.
    engine.answer_with("/v1/models", |request| {
        let status = if request.header("authorization") == "Bearer secret" {
            StatusCode::OK
        } else {
            StatusCode::UNAUTHORIZED
        };
        let models = json!({"data": [{"id": "m", "owned_by": "vllm"}]});
        std::future::ready((status, Json(models)))
    });
    let paths = [
        "/tokenize",
        "/detokenize",
        "/pooling",
        "/classify",
        "/generative_scoring",
    ];
    for path in paths {
        engine.answer(path, "{}");
    }
    let folder = Folder::new("router");
    let key = folder.file("key");
    std::fs::write(&key, "secret").unwrap();
    let address = engine.address().to_string();
    let router = KVINDEX.start_server(&mut router_command(&[&address, "--engine-key-file", &key]));
    // An engine that serves a prompt without a key does not open these routes.
    wait_until_served(&router, "m");
    for path in paths {
        let request =
            || Request::post(format!("{}{path}", router.url)).json(&json!({"model": "m"}));
        assert_eq!(request().send_blocking().status, 401, "{path}");
        for (credential, status) in [("Bearer wrong", 401), ("Bearer secret", 200)] {
            let response = request()
                .header("authorization", credential)
                .send_blocking();
            assert_eq!(response.status, status, "{path}, {credential}");
        }
    }
}

#[test]
fn node_inside_sends_nothing_to_an_engine_that_the_ca_does_not_accept() {
    let engine = plain_engine("llama");
    let folder = Folder::new("router");
    let ca = folder.file("ca.pem");
    std::fs::write(&ca, Authority::new("engines").pem).unwrap();
    let address = engine.address().to_string();
    let mut router = KVINDEX.start_server(&mut router_command(&[&address, "--engine-ca", &ca]));
    let node = node_url(&mut router);
    wait::until_blocking("the node has rejected the engine", || {
        let listed = run(&["workers", "--server", &node]).out;
        wait::satisfies(listed, |listed| listed.contains("--engine-ca accepts"))
    });
    assert!(engine.requests().is_empty());
}

#[test]
fn node_leaves_its_default_port_to_another_router() {
    let default_address = "127.0.0.1:9590";
    // If this fails, the port is in use already.
    let _taken = std::net::TcpListener::bind(default_address);
    let mut command = kvindex(&["router", &nowhere(), "--listen", "127.0.0.1:0"]);
    let mut router = KVINDEX.start_server(&mut command);
    let node = node_url(&mut router);
    assert!(workers(&node).is_empty());
    if !node.ends_with(default_address) {
        let hint = router.process.read_line();
        assert!(hint.starts_with("127.0.0.1:9590 is in use"), "{hint}");
    }

    // An address that the user has chosen is never replaced.
    let chosen = node.strip_prefix("http://").unwrap();
    let refused = run(&["router", "--listen", "127.0.0.1:0", "--node-listen", chosen]);
    assert_eq!(refused.code, 1, "{refused:?}");
    assert!(refused.err.contains("--node-listen"), "{refused:?}");
}

#[test]
fn wrong_usage_names_the_remedy() {
    let cases: [(&[&str], &str); 6] = [
        (&["router"], "kvindex router 10.0.0.7:8000"),
        (&["router", "gpu-1"], "must be HOST:PORT"),
        (&["router", "a:1", "--listen", "8080"], "0.0.0.0:8080"),
        (&["register", "a:1", "gpu-1"], "must be HOST:PORT"),
        // With an unusable address, so that the command ends even if it overlooks the conflict.
        (
            &["router", "a:1", "--server", "b", "--listen", "none"],
            "kvindex register",
        ),
        (
            &["register", "a:1", "b:1", "--endpoint", "tcp://a:2"],
            "one engine",
        ),
    ];
    for (arguments, remedy) in cases {
        let finished = run(arguments);
        assert_eq!(finished.code, 2, "{finished:?}");
        assert!(finished.err.contains(remedy), "{finished:?}");
    }
}

#[test]
fn register_takes_several_engines_and_goes_on_after_a_failure() {
    let node = KVINDEX.serve(&[]);
    let engines = [plain_engine("llama"), ScriptedEngine::start()];
    let [plain, publishing] = engines
        .each_ref()
        .map(|engine| engine.address().to_string());
    let closed = ReservedPort::new().unwrap();
    let dead = closed.address().to_string();
    let finished = node.run(&["register", &plain, &dead, &publishing, "--timeout", "60s"]);
    assert_eq!(finished.code, 1, "{finished:?}");
    let lines: Vec<&str> = finished.out.lines().collect();
    assert!(lines[0].starts_with(&format!("{plain}: created, without KV events")));
    assert_eq!(lines[1..], [format!("{publishing}: created")]);
    assert!(
        finished.err.contains(&format!("\n{dead}: ")),
        "{finished:?}"
    );

    // The engine without events is a warning with the gain, and the advice has the whole command.
    let findings = wait::until_blocking("doctor names the flag", || {
        let printed = node
            .run(&["doctor", "--listen=127.0.0.1:0", "--output", "json"])
            .out;
        let findings: Vec<Value> = serde_json::from_str(&printed).unwrap();
        printed
            .contains("publishes no KV events")
            .then_some(findings)
    });
    let advice_of = |part: &str| {
        let mut found = findings.iter();
        let finding = found.find(|finding| finding["what"].as_str().unwrap().contains(part));
        let finding = finding.unwrap();
        assert_eq!(finding["verdict"], "warning");
        finding["next"].as_str().unwrap()
    };
    assert!(advice_of("publishes no KV events").contains("kvindex then knows"));
    assert!(advice_of("flags are missing").contains("VLLM_HOST_IP=127.0.0.1 vllm serve MODEL"));
}
