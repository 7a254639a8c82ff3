//! Tests of `kvindex top` with text and JSON output.

use crate::node::{Folder, Node, nowhere, run};
use crate::round_trip::filled;
use kvindex_client::v1;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::time::{Duration, Instant};

#[test]
fn once_prints_the_workers_and_their_numbers() {
    let node = filled(&[]);
    let out = node.ok(&["top", "--once", "--interval", "0.2s"]);
    let first = out.lines().next().unwrap();
    assert!(
        first.contains(concat!("kvindex ", env!("CARGO_PKG_VERSION"))),
        "{out}"
    );
    assert!(first.contains(&node.server), "{out}");
    assert!(
        out.contains("2 workers, 2 streams, 2 live") && out.contains("4 blocks"),
        "{out}"
    );
    let row = |id: &str| {
        let row = out
            .lines()
            .find(|line| line.starts_with(&format!("{id} ")))
            .unwrap();
        row.split_whitespace().collect::<Vec<_>>().join(" ")
    };
    // Rank, model, trust, lag, generation, blocks, batches per second.
    assert_eq!(row("a"), "a 0 llama live 0 1 3 0.0");
    assert_eq!(row("b"), "b 0 llama live 0 1 1 0.0");
}

/// Repeats a measurement until `is_complete`. A stall can fill the interval, or exceed the timeout of the metrics page.
fn measured<T>(mut measure: impl FnMut() -> T, is_complete: impl Fn(&T) -> bool) -> T {
    (0..4)
        .map(|_| measure())
        .find(is_complete)
        .unwrap_or_else(measure)
}

#[test]
fn rates_cover_the_time_between_two_samples() {
    let node = filled(&[]);
    let measure = || {
        std::thread::scope(|scope| {
            let top = scope.spawn(|| node.json(&["top", "--once", "--interval", "3s"]));
            // Queries during the whole interval, because the times of the samples are not known.
            while !top.is_finished() {
                std::thread::sleep(std::time::Duration::from_millis(100));
                if !top.is_finished() {
                    node.ok(&[
                        "match",
                        "--model",
                        "llama",
                        "--tokens",
                        &crate::round_trip::tokens(1),
                    ]);
                }
            }
            top.join().unwrap()
        })
    };
    let asking = measured(measure, |board| {
        board["node"]["queries_per_s"].as_f64() > Some(0.0)
    });
    let line = &asking["node"];
    assert!(line["queries_per_s"].as_f64().unwrap() > 0.0, "{asking}");
    assert!(line["p50_ms"].as_f64().unwrap() > 0.0, "{asking}");
    assert!(
        line["p99_ms"].as_f64().unwrap() >= line["p50_ms"].as_f64().unwrap(),
        "{asking}"
    );
    assert!(
        line["bytes"].as_u64().unwrap() > 0 && line["cpu_percent"].as_f64().is_some(),
        "{asking}"
    );
}

#[test]
fn batch_rates_are_counted_per_worker() {
    let node = filled(&[]);
    let mut seq = 0;
    let measure = || {
        std::thread::scope(|scope| {
            let top = scope.spawn(|| node.json(&["top", "--once", "--interval", "3s"]));
            while !top.is_finished() {
                seq += 1;
                let event = v1::PublishEvent {
                    r#type: v1::EventType::Cleared.into(),
                    ..v1::PublishEvent::default()
                };
                crate::round_trip::push(&node, "a", seq, event);
                std::thread::sleep(std::time::Duration::from_millis(50));
            }
            top.join().unwrap()
        })
    };
    let board = measured(measure, |board| {
        board["workers"][0]["batches_per_s"].as_f64() > Some(0.5)
    });
    let rate = |at: usize| board["workers"][at]["batches_per_s"].as_f64().unwrap();
    assert!(rate(0) > 0.5, "{board}");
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
            .position(|line| line.starts_with(&format!("{id} ")))
            .unwrap()
    };
    assert!(
        at("a") < at("b") && out.contains("by blocks") && out.contains("/live"),
        "{out}"
    );
    let out = node.ok(&["top", "--once", "--interval", "0.2s", "--filter", "nobody"]);
    assert!(out.contains("0 of 2 streams"), "{out}");
}

#[test]
fn errors_suggest_a_remedy() {
    let (code, out, err) = run(&["top", "--server", &nowhere(), "--once"]);
    assert_eq!((code, out.as_str()), (3, ""), "{err}");
    assert!(err.contains("is `kvindex serve` running"), "{err}");
    let node = Node::start(&[]);
    let (code, _, err) = node.run(&["top"]);
    assert!(code == 2 && err.contains("--once"), "{err}");
    let (code, _, err) = node.run(&["top", "--once", "--interval", "0.01s"]);
    assert!(code == 2 && err.contains("200ms to 1h"), "{err}");
    let (code, _, err) = node.run(&["top", "--once", "--metrics", "https://127.0.0.1:1/metrics"]);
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
        out.contains("no metrics: ") && out.contains("p50 -") && out.contains("batches 0.0/s"),
        "{out}"
    );
}

/// Rejects two requests for the metrics page, and returns the headers of the second.
fn refusing(listener: TcpListener) -> std::thread::JoinHandle<String> {
    listener.set_nonblocking(true).unwrap();
    let until = Instant::now() + Duration::from_secs(60);
    let accepted = move || loop {
        match listener.accept() {
            Ok((connection, _)) => break connection,
            Err(error) => assert!(Instant::now() < until, "no request for the page: {error}"),
        }
        std::thread::sleep(Duration::from_millis(5));
    };
    std::thread::spawn(move || {
        let mut asked = String::new();
        for _ in 0..2 {
            let mut connection = accepted();
            connection.set_nonblocking(false).unwrap();
            let lines = BufReader::new(connection.try_clone().unwrap())
                .lines()
                .map(Result::unwrap);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            asked = head.join("\n");
            let refused =
                "HTTP/1.1 401 Unauthorized\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
            // The command may have closed the connection after its timeout.
            let _ = connection.write_all(refused.as_bytes());
        }
        asked
    })
}

/// Regression test: the token was sent to any host in `--metrics`.
#[test]
fn token_is_sent_only_to_the_nodes_host() {
    let node = filled(&[]);
    let folder = Folder::new("top-token");
    let token = folder.file("token");
    std::fs::write(&token, "kvi_secret\n").unwrap();
    for (host, gets_token) in [("127.0.0.1", true), ("127.0.0.2", false)] {
        let measure = || {
            let listener = TcpListener::bind((host, 0)).unwrap();
            let page = format!("http://{}/metrics", listener.local_addr().unwrap());
            let asked = refusing(listener);
            let out = node.ok(&[
                "top",
                "--once",
                "--interval",
                "0.2s",
                "--token-file",
                &token,
                "--metrics",
                &page,
            ]);
            (asked, out)
        };
        let (asked, out) = measured(measure, |(_, out)| !out.contains("timeout"));
        assert_eq!(
            asked.join().unwrap().contains("kvi_secret"),
            gets_token,
            "{host}"
        );
        assert_eq!(
            out.contains("sent only to the host of --server"),
            !gets_token,
            "{out}"
        );
    }
}
