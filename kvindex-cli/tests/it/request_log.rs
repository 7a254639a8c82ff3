//! `explain --prompts` with a node and a simulated engine, whose tokens are bytes.

use kvindex_demo::engine::EngineOptions;
use kvindex_demo::testbed::{EngineSpec, Testbed};
use kvindex_testkit::engine::{IntoResponse, Json, ScriptedEngine, StatusCode};
use kvindex_testkit::wait;
use kvindex_testkit_node::{Finished, ServerProcess};
use serde_json::{Value, json};
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::node::{Folder, KVINDEX, nowhere, run, run_with_input, unwrapped};
use crate::round_trip::{filled, tokens};

fn report(server: &str, log: &str) -> Value {
    let command = [
        "explain",
        "--prompts",
        "-",
        "-o",
        "json",
        "--server",
        server,
    ];
    let Finished { code, out, err } = run_with_input(&command, log);
    assert_eq!(code, 0, "{err}");
    serde_json::from_str(&out).unwrap()
}

async fn start_engine() -> Testbed {
    Testbed::start(&[EngineSpec::new("one")], EngineOptions::default())
        .await
        .unwrap()
}

/// Returns a text in which no sentence repeats.
fn sentences(subject: &str, count: usize) -> String {
    (1..=count)
        .map(|number| format!("{subject}, part {number}. "))
        .collect()
}

/// Returns the log of a support bot with a timestamp, and of a tutor that keeps three messages.
fn guide_log() -> String {
    let message = |role: &str, content: String| json!({"role": role, "content": content});
    let mut histories = vec![Vec::new(); 4];
    let mut log = String::new();
    for number in 0..20 {
        let history = &mut histories[number % 4];
        history.push(message(
            "user",
            sentences(&format!("Question {number}"), 12),
        ));
        let (system, kept) = if number % 4 == 0 {
            (
                format!(
                    "You are a support bot. It is 09:{number:02}. {}",
                    sentences("Refund policy", 50)
                ),
                0,
            )
        } else {
            (
                sentences("Lesson plan", 80),
                history.len().saturating_sub(3),
            )
        };
        let messages = [&[message("system", system)], &history[kept..]].concat();
        log += &format!("{}\n", json!({"messages": messages}));
        history.push(message(
            "assistant",
            sentences(&format!("Answer {number}"), 8),
        ));
    }
    log
}

#[tokio::test(flavor = "multi_thread")]
async fn guide_shows_real_output_and_the_node_counts_nothing() {
    let testbed = start_engine().await;
    let server = testbed.index_url().unwrap();
    // Unlike a real engine, the simulated one reports its block size only in events.
    let command = [
        "explain",
        "--prompts",
        "-",
        "--block-size",
        "16",
        "--server",
        &server,
    ];
    let Finished { out, err, .. } = run_with_input(&command, &guide_log());
    let guide = include_str!("../../../docs/debug/cache-misses.md");
    assert!(guide.contains(&format!("```text\n{out}```")), "{out}{err}");

    let hits = run(&["hits", "-o", "json", "--server", &server]).out;
    let hits: Value = serde_json::from_str(&hits).unwrap();
    for count in ["samples", "computed_tokens"] {
        assert_eq!(hits["models"][0][count], 0, "{hits}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn strings_are_plain_prompts() {
    let testbed = start_engine().await;
    let server = testbed.index_url().unwrap();
    let text = |time| format!("{}\n", json!(format!("{time} {}", sentences("Rule", 50))));
    let of_texts = report(&server, &(0..4).map(text).collect::<String>());
    assert_eq!(of_texts["causes"][0]["field"], "prompt");
}

#[test]
fn several_files_are_one_log_and_are_named() {
    let node = filled(&[]);
    let folder = Folder::new("files");
    let paths = ["0", "1", "2", "3"].map(|time| {
        let path = folder.file(&format!("request-{time}.json"));
        std::fs::write(&path, format!("\n[{},{time},{}]", tokens(2), tokens(40))).unwrap();
        path
    });
    let mut command = vec!["explain", "--prompts"];
    command.extend(paths.iter().map(String::as_str));
    let [first, second, ..] = &paths;
    let text = node.ok(&command);
    let places = format!("compare line 2 of {first} and line 2 of {second}");
    assert!(text.contains(&places), "{text}");
    assert_eq!(
        node.json(&command)["causes"][0]["files"],
        json!([first, second])
    );
}

#[test]
fn reuse_of_a_hybrid_model_is_an_upper_bound() {
    let (engine, node) = start_renderer(MESSAGES_FIRST, 16, |_| None);
    let folder = Folder::new("hybrid");
    let [earlier, now, log] = ["earlier", "now", "log"].map(|name| folder.file(name));
    let request = |subject| {
        let text = sentences("Rule", 20) + subject;
        json!({"messages": [{"role": "user", "content": text}]}).to_string()
    };
    std::fs::write(&earlier, request("Cats")).unwrap();
    std::fs::write(&now, request("Dogs")).unwrap();
    std::fs::write(&log, request("Cats") + &request("Dogs")).unwrap();
    let address = engine.address().to_string();
    for kind in ["full_attention", "mamba"] {
        let group = format!("1:{kind}:16");
        node.ok(&["register", &address, "--replace", "--kv-group", &group]);
        for form in [
            &["explain", "--request", &now, "--previous", &earlier][..],
            &["explain", "--prompts", &log],
            &["hits"],
        ] {
            let text = unwrapped(&node.ok(form));
            let is_bound = text.contains("at most") && text.contains("hybrid model");
            assert_eq!(is_bound, kind == "mamba", "{text}");
        }
    }
}

#[test]
fn error_for_an_unknown_model_names_the_flag() {
    let (engine, node) = start_renderer(MESSAGES_FIRST, 16, |_| None);
    let error = json!({"error": {"message": "The model `gpt` does not exist.", "code": 404}});
    for path in ["/v1/completions/render", "/tokenize"] {
        engine.answer(path, (StatusCode::NOT_FOUND, Json(error.clone())));
    }
    let command = ["explain", "--prompts", "-", "--server", &node.url];
    let Finished { code, err, .. } =
        run_with_input(&command, r#"{"model": "gpt", "prompt": "Hello"}"#);
    assert!(
        code == 4 && err.contains("choose one with --model"),
        "{err}"
    );
}

#[test]
fn error_for_a_missing_model_names_the_flag_and_other_errors_do_not() {
    let (_engine, node) = start_renderer(MESSAGES_FIRST, 16, |_| None);
    node.json(&["register", "other", "--model", "other"]);
    let command = ["match", "--request", "-", "--server", &node.url];
    let names_flag = |request| {
        let Finished { code, err, .. } = run_with_input(&command, request);
        assert_ne!(code, 0, "{request}");
        err.contains("choose one with --model")
    };
    assert!(names_flag(r#"{"prompt": "Hello"}"#));
    assert!(!names_flag(r#"{"model": "other", "no_prompt": 1}"#));
    assert!(!names_flag(r#"{"no_prompt": 1}"#));
}

#[test]
fn token_ids_get_positions_and_bad_lines_are_skipped() {
    let node = filled(&[]);
    let ids = |time| format!("[{},{time},{}]", tokens(2), tokens(40));
    let log = format!(
        "{}\n\n{{}}\n{{\"prompt\": {}}}\nnonsense\n{{\"prompt\": {}}}\n",
        ids(1),
        ids(2),
        ids(3)
    );
    let command = [
        "explain",
        "--prompts",
        "-",
        "-o",
        "json",
        "--server",
        &node.url,
    ];
    let Finished { code, out, err } = run_with_input(&command, &log);
    assert!(code == 1 && err.contains("over a tenth"), "{err}");
    let found: Value = serde_json::from_str(&out).unwrap();
    assert_eq!(found["reusable_tokens"], 64, "{found}");
    assert_eq!(found["causes"][0]["field"], "tokens 32 to 47");
    assert_eq!(found["causes"][0]["requests"], 2);
    assert_eq!(found["causes"][0]["lines"], json!([1, 4]));
    assert_eq!(found["skipped"]["lines"], 2);
    assert_eq!(found["skipped"]["first_line"], 3);

    let Finished { code, err, .. } = run_with_input(
        &["explain", "--prompts", "-", "--server", &node.url],
        "{}\n",
    );
    assert!(code == 2 && err.contains("line 1: has no prompt"), "{err}");
}

/// Starts an engine without events, and its node. The engine's prompt is the JSON text of `fields`.
/// `refuse` may give a status for a call, by the call's number.
fn start_renderer(
    fields: [&'static str; 2],
    block_size: u32,
    refuse: fn(usize) -> Option<StatusCode>,
) -> (ScriptedEngine, ServerProcess) {
    let engine = ScriptedEngine::start();
    engine.answer("/kv_event_sources", "{}");
    let metrics = format!(r#"vllm:cache_config_info{{block_size="{block_size}"}} 1"#);
    engine.answer("/metrics", metrics);
    let calls = AtomicUsize::new(0);
    engine.answer_with("/v1/chat/completions/render", move |request| {
        let body = request.json();
        let ids = fields
            .map(|field| body[field].to_string())
            .concat()
            .into_bytes();
        std::future::ready(match refuse(calls.fetch_add(1, Ordering::Relaxed)) {
            Some(status) => status.into_response(),
            None => Json(json!({"token_ids": ids})).into_response(),
        })
    });
    let node = KVINDEX.serve(&[&engine.address().to_string()]);
    wait::until_blocking("the node has read the engine", || {
        let workers = node.json(&["workers"]);
        wait::equal(
            workers["workers"][0]["served"]["block_size"].clone(),
            json!(block_size),
        )
    });
    (engine, node)
}

const MESSAGES_FIRST: [&str; 2] = ["messages", "tools"];

#[test]
fn outage_of_an_engine_costs_no_line() {
    let outage = |call| match call {
        5..9 => Some(StatusCode::SERVICE_UNAVAILABLE),
        15 => Some(StatusCode::TOO_MANY_REQUESTS),
        _ => None,
    };
    let (_engine, node) = start_renderer(MESSAGES_FIRST, 16, outage);
    assert_eq!(report(&node.url, &guide_log())["requests"], 20);
}

#[test]
fn incomplete_run_says_so_first_and_fails() {
    let refusals = |call| (call >= 4).then_some(StatusCode::BAD_REQUEST);
    let (_engine, node) = start_renderer(MESSAGES_FIRST, 16, refusals);
    let command = ["explain", "--prompts", "-", "--server", &node.url];
    let Finished { code, out, .. } = run_with_input(&command, &guide_log());
    assert!(
        code == 1 && out.starts_with("Skipped 16 of 20 lines"),
        "{out}"
    );
    assert!(!out.contains("no change"), "{out}");

    let Finished { code, err, .. } = run(&["explain", "--prompts", "-", "--server", &nowhere()]);
    assert_eq!(code, 3, "{err}");
}

#[test]
fn rendered_prompt_orders_two_changes() {
    let request = |agent: &str| {
        let system = json!({"role": "system", "content": agent});
        let user = json!({"role": "user", "content": sentences("Rule", 50)});
        json!({"tools": [{"function": {"name": agent}}], "messages": [system, user]})
    };
    let log = format!("{}\n{}", request("sales"), request("billing"));
    for (fields, title) in [
        (MESSAGES_FIRST, "The system prompt and the tools changed"),
        (
            ["tools", "messages"],
            "The tools and the system prompt changed",
        ),
    ] {
        let (_engine, node) = start_renderer(fields, 16, |_| None);
        let cause = &report(&node.url, &log)["causes"][0];
        assert_eq!(cause["title"], title);
        for field in [&cause["field"], &cause["excerpt"]["field"]] {
            assert!(field.as_str().unwrap().starts_with(fields[0]), "{cause}");
        }
    }
}

#[test]
fn each_form_knows_the_block_size_without_an_event() {
    let (_engine, node) = start_renderer(MESSAGES_FIRST, 784, |_| None);
    let folder = Folder::new("blocks");
    let [earlier, now, log] = ["earlier", "now", "log"].map(|name| folder.file(name));
    // The first prompt is shorter than a block, and the second is longer.
    for length in [10, 40] {
        let request = |subject| {
            let text = sentences("Rule", 20) + &sentences(subject, length);
            json!({"messages": [{"role": "user", "content": text}]}).to_string()
        };
        std::fs::write(&earlier, request("Cats")).unwrap();
        std::fs::write(&now, request("Dogs")).unwrap();
        std::fs::write(&log, request("Cats") + &request("Dogs")).unwrap();
        for form in [
            &["explain", "--request", &now][..],
            &["explain", "--request", &now, "--previous", &earlier],
            &["explain", "--prompts", &log],
        ] {
            let text = unwrapped(&node.ok(form));
            assert!(
                text.contains("shorter than a block") && text.contains("of 784"),
                "{text}"
            );
        }
        assert_eq!(
            node.json(&["explain", "--prompts", &log])["reusable_tokens"],
            0
        );
    }
}
