//! Tests of `kvindex top` with text and JSON output.

use kvindex_testkit::engine::{ScriptedEngine, StatusCode};
use kvindex_testkit::http::Request;
use kvindex_testkit::wait;
use kvindex_testkit_node::{Finished, Process, ServerProcess};

use crate::node::{Folder, KVINDEX, nowhere, run};
use crate::round_trip::filled;
use kvindex_client::v1;

#[test]
fn once_prints_the_workers_and_their_numbers() {
    let node = filled(&[]);
    let out = node.ok(&["top", "--once", "--interval", "0.2s"]);
    let first = out.lines().next().unwrap();
    assert!(
        first.contains(concat!("kvindex ", env!("CARGO_PKG_VERSION"))),
        "{out}"
    );
    assert!(first.contains(&node.url), "{out}");
    assert!(
        out.contains("2 engines, 2 of 2 event streams live") && out.contains("4 blocks"),
        "{out}"
    );
    let row = |id: &str| {
        let row = out
            .lines()
            .skip_while(|line| !line.starts_with(" event streams: "))
            .find(|line| line.starts_with(&format!("{id} ")))
            .unwrap();
        row.split_whitespace().collect::<Vec<_>>().join(" ")
    };
    // Rank, model, trust, lag, generation, blocks, batches per second.
    assert_eq!(row("a"), "a 0 llama live 0 1 3 0.0");
    assert_eq!(row("b"), "b 0 llama live 0 1 1 0.0");
    let board = node.json(&["top", "--once", "--interval", "0.2s"]);
    assert_eq!(board["workers"].as_array().unwrap().len(), 2, "{board}");
}

/// Starts `kvindex top`, which prints a line of JSON for each interval. A stall can fill one
/// interval, or exceed the timeout of the metrics page, so tests wait for the line that they need.
fn start_top(node: &ServerProcess, flags: &[&str]) -> Process {
    Process::start(
        node.command(&["top", "--output", "json", "--interval", "0.2s"])
            .args(flags),
    )
}

#[test]
fn rates_cover_the_time_between_two_samples() {
    let node = filled(&[]);
    let mut top = start_top(&node, &[]);
    let query = serde_json::json!({"prompt": {"model": "llama", "token_ids": vec![1; 16]}});
    let asking = wait::until_blocking("an interval has queries", || {
        let response = Request::post(format!("{}/v1/match", node.url))
            .json(&query)
            .send_blocking();
        assert_eq!(response.status, 200);
        wait::satisfies(top.read_json(), |board| {
            board["node"]["queries_per_s"].as_f64() > Some(0.0)
        })
    });
    let line = &asking["node"];

    assert!(
        line["bytes"].as_u64().unwrap() > 0 && line["cpu_percent"].as_f64().is_some(),
        "{asking}"
    );
}

#[test]
fn batch_rates_are_counted_per_worker() {
    let node = filled(&[]);
    let mut seq = 0;
    let mut top = start_top(&node, &[]);
    let board = wait::until_blocking("an interval has batches", || {
        seq += 1;
        let event = v1::PublishEvent {
            r#type: v1::EventType::Cleared.into(),
            ..v1::PublishEvent::default()
        };
        crate::round_trip::push(&node, "a", seq, event);
        wait::satisfies(top.read_json(), |board| {
            board["workers"][0]["batches_per_s"].as_f64() > Some(0.5)
        })
    });
    let rate = |at: usize| board["workers"][at]["batches_per_s"].as_f64().unwrap();

    assert_eq!(rate(1), 0.0, "{board}");
    assert_eq!(board["node"]["batches_per_s"].as_f64().unwrap(), rate(0));
}

#[test]
fn filter_and_sort_order_are_applied() {
    let node = filled(&[]);
    let out = node.ok(&[
        "top",
        "--once",
        "--interval",
        "0.2s",
        "--sort",
        "blocks",
        "--filter",
        "live",
    ]);
    let at = |id: &str| {
        out.lines()
            .skip_while(|line| !line.starts_with(" event streams: "))
            .position(|line| line.starts_with(&format!("{id} ")))
            .unwrap()
    };
    assert!(
        at("a") < at("b") && out.contains("by blocks") && out.contains("/live"),
        "{out}"
    );
    let out = node.ok(&["top", "--once", "--interval", "0.2s", "--filter", "nobody"]);
    assert!(out.contains("streams: 0 of 2"), "{out}");
}

#[test]
fn errors_suggest_a_remedy() {
    let Finished { code, out, err } = run(&["top", "--server", &nowhere(), "--once"]);
    assert_eq!((code, out.as_str()), (3, ""), "{err}");
    assert!(err.contains("is `kvindex serve` running"), "{err}");
    let node = KVINDEX.serve(&[]);
    let Finished { code, err, .. } = node.run(&["top"]);
    assert!(code == 2 && err.contains("--once"), "{err}");
    let Finished { code, err, .. } = node.run(&["top", "--once", "--interval", "0.01s"]);
    assert!(code == 2 && err.contains("200ms to 1h"), "{err}");
    let Finished { code, err, .. } =
        node.run(&["top", "--once", "--metrics", "https://127.0.0.1:1/metrics"]);
    assert!(code == 2 && err.contains("--metrics"), "{err}");
    let elsewhere = format!("{}/metrics", nowhere());
    let out = node.ok(&[
        "top",
        "--once",
        "--interval",
        "0.2s",
        "--metrics",
        &elsewhere,
    ]);
    assert!(
        out.contains("no metrics: ") && out.contains("cpu -") && out.contains("batches 0.0/s"),
        "{out}"
    );
}

/// Regression test: the token was sent to any host in `--metrics`.
#[test]
fn token_is_sent_only_to_the_nodes_host() {
    let node = filled(&[]);
    let folder = Folder::new("top-token");
    let token = folder.file("token");
    std::fs::write(&token, "kvi_secret\n").unwrap();
    for (host, authorization, note) in [
        (
            "127.0.0.1",
            "Bearer kvi_secret",
            "needs the `metrics` right",
        ),
        ("localhost", "", "sent only to the host of --server"),
    ] {
        let server = ScriptedEngine::without_routes();
        server.answer("/metrics", StatusCode::UNAUTHORIZED);
        let page = format!("http://{host}:{}/metrics", server.address().port());
        let mut top = start_top(&node, &["--token-file", &token, "--metrics", &page]);
        wait::until_blocking(format!("a note says {note:?}"), || {
            wait::satisfies(top.read_json()["notes"].to_string(), |notes| {
                notes.contains(note)
            })
        });
        for request in server.requests() {
            assert_eq!(request.header("authorization"), authorization, "{host}");
        }
    }
}
