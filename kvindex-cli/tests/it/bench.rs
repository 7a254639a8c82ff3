//! `kvindex bench` on simulated engines. `testing/e2e/test_bench.py` runs it on a real model.

use kvindex_demo::engine::EngineOptions;
use kvindex_demo::testbed::{EngineSpec, Testbed};
use kvindex_testkit::engine::{Json, ScriptedEngine, StatusCode};
use kvindex_testkit_node::{Finished, Process, Signal};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::node::{Folder, kvindex, run, unwrapped};

/// Two simulated engines, and a router of their own.
struct Engines {
    testbed: Testbed,
    _runtime: Runtime,
}

impl Engines {
    fn start() -> Self {
        let runtime = Runtime::new().unwrap();
        let specs = ["one", "two"].map(EngineSpec::new);
        let testbed = runtime.block_on(Testbed::start(&specs, EngineOptions::default()));
        Self {
            testbed: testbed.unwrap(),
            _runtime: runtime,
        }
    }

    fn command(&self, flags: &[&str]) -> std::process::Command {
        let mut command = kvindex(&["bench"]);
        command.args(
            self.testbed
                .engines
                .iter()
                .map(|(_, engine)| engine.address()),
        );
        command.args(flags);
        command
    }

    /// Returns the figures of each routing.
    fn bench(&self, flags: &[&str]) -> Vec<Value> {
        let Finished { code, out, err } = Finished::run(self.command(flags).arg("--json"));
        assert_eq!(code, 0, "{out}{err}");
        assert!(unwrapped(&err).contains("No cache is reset"), "{err}");
        let report: Value = serde_json::from_str(&out).unwrap();
        report["routings"].as_array().unwrap().clone()
    }
}

fn tokens(routing: &Value, kind: &str) -> u64 {
    routing[format!("{kind}_tokens")].as_u64().unwrap()
}

#[test]
fn all_routings_get_equal_lengths_and_none_finds_the_texts_of_another() {
    let engines = Engines::start();
    let flags = [
        "--duration",
        "1s",
        "--turns",
        "1",
        "--shared",
        "0",
        "--against",
    ];
    let routings = engines.bench(&[&flags[..], &[&engines.testbed.url]].concat());
    assert_eq!(routings.len(), 3);
    for routing in &routings {
        assert_eq!(tokens(routing, "prompt"), tokens(&routings[0], "prompt"));
        // The template and the first word may fill a block.
        assert!(
            tokens(routing, "cached") * 10 < tokens(routing, "prompt"),
            "{routing}"
        );
    }
}

#[test]
fn kvindex_hits_more_than_round_robin() {
    let routings = Engines::start().bench(&["--duration", "2s"]);
    let names: Vec<_> = routings.iter().map(|routing| &routing["name"]).collect();
    assert_eq!(names, ["round robin", "kvindex"]);
    assert!(
        tokens(&routings[1], "cached") > tokens(&routings[0], "cached"),
        "{routings:?}"
    );
}

#[test]
fn trace_is_replayed_with_its_shared_prefixes() {
    let folder = Folder::new("bench");
    let path = folder.file("trace.jsonl");
    let line = |number: u64| {
        json!({"timestamp": number, "input_length": 600, "output_length": 2, "hash_ids": [0, number]}).to_string()
    };
    std::fs::write(&path, (1..=20).map(line).collect::<Vec<_>>().join("\n")).unwrap();
    for routing in Engines::start().bench(&["--trace", &path, "--duration", "2h"]) {
        assert_eq!(routing["requests"], 20);
        assert!(tokens(&routing, "cached") >= 10 * 512, "{routing}");
    }
}

#[test]
fn settings_of_a_real_node_in_the_environment_are_ignored() {
    let folder = Folder::new("bench");
    let data = folder.file("data");
    let engines = Engines::start();
    let mut command = engines.command(&["--duration", "1s", "--turns", "1"]);
    let Finished { code, err, .. } = Finished::run(command.env("KVINDEX_DATA_DIR", &data));
    assert_eq!(code, 0, "{err}");
    assert!(!std::path::Path::new(&data).exists());
}

#[test]
fn ctrl_c_ends_it_with_the_usual_code() {
    let engines = Engines::start();
    let mut bench = Process::start(&mut engines.command(&["--duration", "1h"]));
    while !bench.read_line().contains("stops.") {}
    bench.signal(Signal::INT);
    assert_eq!(bench.wait_for_exit().code(), Some(130));
}

#[test]
fn unsuitable_engines_get_a_remedy_before_any_load() {
    let engines = ["a", "a", "b"].map(|model| {
        let engine = ScriptedEngine::start();
        engine.answer(
            "/v1/models",
            Json(json!({"data": [{"id": model, "owned_by": "vllm"}]})),
        );
        engine.answer("/v1/chat/completions", StatusCode::UNAUTHORIZED);
        engine
    });
    let [first, second, other] = engines
        .each_ref()
        .map(|engine| engine.address().to_string());
    for (arguments, expected_code, remedy) in [
        (&["bench", &first][..], 2, "list at least two"),
        (&["bench", &first, &other], 2, "engines of one model"),
        (&["bench", &first, &second], 1, "--engine-key-file"),
        (
            &["bench", &first, &second, "--against", &first],
            2,
            "address of a router",
        ),
        (
            &["bench", &first, &second, "--", "--config", "k.toml"],
            2,
            "list the engines",
        ),
        (
            &["bench", &first, &second, "--trace", "none"],
            2,
            "--trace none: ",
        ),
    ] {
        let Finished { code, err, .. } = run(arguments);
        assert!(
            code == expected_code && err.contains(remedy),
            "{arguments:?}: {err}"
        );
    }
}

#[test]
fn key_is_not_sent_to_an_unverified_engine() {
    let folder = Folder::new("bench");
    let key = folder.file("key");
    std::fs::write(&key, "secret").unwrap();
    let engines = ["https://127.0.0.1:1", "https://127.0.0.1:2"];
    let Finished { code, err, .. } =
        run(&["bench", engines[0], engines[1], "--engine-key-file", &key]);
    assert!(code == 2 && err.contains("--engine-ca"), "{err}");
}
