//! `explain --prompts` with a node and a simulated engine, whose tokens are bytes.

use kvindex_demo::engine::EngineOptions;
use kvindex_demo::testbed::{EngineSpec, Testbed};
use kvindex_testkit_node::Finished;
use serde_json::{Value, json};

use crate::node::{run, run_with_input};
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
    let Finished { out, err, .. } = run_with_input(
        &["explain", "--prompts", "-", "--server", &server],
        &guide_log(),
    );
    let guide = include_str!("../../../docs/debugging.md");
    assert!(guide.contains(&format!("```text\n{out}```")), "{out}{err}");

    let hits = run(&["hits", "-o", "json", "--server", &server]).out;
    let hits: Value = serde_json::from_str(&hits).unwrap();
    for count in ["samples", "computed_tokens"] {
        assert_eq!(hits["models"][0][count], 0, "{hits}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wrapped_requests_give_the_same_report() {
    let testbed = start_engine().await;
    let server = testbed.index_url().unwrap();
    let log = guide_log();
    let wrap = |(number, body): (usize, &str)| match number % 4 {
        0 => format!(r#"{{"custom_id": "a", "url": "/v1/chat/completions", "body": {body}}}"#),
        1 => format!(r#"{{"time": 7, "request": {body}}}"#),
        2 => format!(r#"{{"request": {{"method": "POST", "body": {body}}}}}"#),
        _ => json!({"request": "POST /v1/chat/completions", "body": body}).to_string(),
    };
    let wrapped: Vec<_> = log.lines().enumerate().map(wrap).collect();
    assert_eq!(
        report(&server, &wrapped.join("\r\n")),
        report(&server, &log)
    );

    let text = |time| format!("{}\n", json!(format!("{time} {}", sentences("Rule", 50))));
    let of_texts = report(&server, &(0..4).map(text).collect::<String>());
    assert_eq!(of_texts["causes"][0]["field"], "prompt");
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
    let found = report(&node.url, &log);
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
    assert!(
        code == 2 && err.contains("line 1: request: has no prompt"),
        "{err}"
    );
}
