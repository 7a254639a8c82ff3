//! Tests of `kvindex serve`: settings, signals and the data directory.

use std::net::TcpListener;

use kvindex_testkit_node::{Finished, Signal};

use crate::node::{Folder, KVINDEX, kvindex, run, unwrapped};
use crate::round_trip::filled;

#[test]
fn next_start_has_the_index_after_any_signal() {
    for signal in [Signal::INT, Signal::TERM, Signal::KILL] {
        let folder = Folder::new("restart");
        let path = folder.file("data");
        let node = filled(&["--data-dir", &path]);
        assert_eq!(node.end(signal).success(), signal != Signal::KILL);
        let again = KVINDEX.serve(&["--data-dir", &path]);
        let answer = again.json(&[
            "match",
            "--model",
            "llama",
            "--engine-hashes",
            "100,101",
            "--block-size",
            "16",
        ]);
        assert_eq!(answer["workers"][0]["worker_id"], "a");
        assert_eq!(answer["workers"][0]["matched_blocks"], 2);
    }
}

#[test]
fn config_show_has_each_value_and_its_origin() {
    let folder = Folder::new("config-show");
    let path = folder.file("kvindex.toml");
    std::fs::write(
        &path,
        "[limits]\nmax_connections = 7\n[server]\ndrain = \"3s\"\n",
    )
    .unwrap();
    let mut command = kvindex(&[
        "config", "show", "--config", &path, "--drain", "4s", "-o", "json",
    ]);
    let output = command.env("KVINDEX_MAX_WORKERS", "9").output().unwrap();
    assert!(output.status.success());
    let shown: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    for (key, value, origin) in [
        ("limits.max_connections", "7", "kvindex.toml"),
        ("server.drain", "\"4s\"", "--drain"),
        ("limits.max_workers", "9", "KVINDEX_MAX_WORKERS"),
        ("server.ui", "true", "default"),
    ] {
        assert_eq!(shown[key]["value"].to_string(), value);
        assert!(shown[key]["origin"].to_string().contains(origin), "{shown}");
    }
}

#[test]
fn every_setting_has_a_flag() {
    let Finished { out: help, .. } = run(&["serve", "--help"]);
    let Finished { out: short, .. } = run(&["serve", "-h"]);
    for key in kvindex_server::config::Key::all() {
        let flag = match key.section() {
            "server" | "limits" => key.key().to_owned(),
            section => format!("{section}-{}", key.key()),
        };
        assert!(
            help.contains(&format!("--{} ", flag.replace('_', "-"))),
            "{flag}: {help}"
        );
    }
    let essential = help.find("--data-dir").unwrap();
    assert!(
        essential < help.find("--max-connections").unwrap(),
        "essential flags come first: {help}"
    );
    assert!(
        short.contains("--data-dir") && !short.contains("--max-connections"),
        "{short}"
    );
}

#[test]
fn invalid_settings_exit_with_2_and_name_the_valid_range() {
    let cases: [(&[&str], &[&str]); 5] = [
        (
            &["--listen", "nowhere"],
            &["listen", "nowhere", "--listen", "127.0.0.1:9590"],
        ),
        (
            &["--max-connections", "0"],
            &[
                "max_connections = 0",
                "--max-connections",
                "from 1 to 1048576",
            ],
        ),
        (
            &["--ingest-gap-policy", "keep"],
            &["gap_policy", "purge, keep_as_suspect"],
        ),
        (
            &["--config", "/nonexistent/kvindex.toml"],
            &["/nonexistent/kvindex.toml"],
        ),
        (
            &["--listen", "127.0.0.1:0", "--log-filter", "kvindex=loud"],
            &["log_filter", "loud"],
        ),
    ];
    for (flags, expected) in cases {
        let Finished { code, out, err } = run(&[&["serve"], flags].concat());
        assert_eq!((code, out.as_str()), (2, ""), "{flags:?}: {err}");
        for part in expected {
            assert!(err.contains(part), "{flags:?}: {part} is missing in {err}");
        }
    }
}

#[test]
fn used_port_exits_with_1_and_suggests_a_remedy() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let Finished { code, err, .. } = run(&["serve", "--listen", &address]);
    assert_eq!(code, 1);
    assert!(
        err.contains(&address) && err.contains("is another kvindex running?"),
        "{err}"
    );
}

#[test]
fn config_show_lists_changes_and_config_check_finds_errors() {
    let folder = Folder::new("config-show");
    let path = folder.file("kvindex.toml");
    std::fs::write(&path, "limits.max_connections = 7\n").unwrap();
    let Finished { code, out, .. } = run(&[
        "config",
        "show",
        "--changed",
        "--config",
        &path,
        "--drain",
        "4s",
    ]);
    assert_eq!(code, 0);
    let has_cap =
        |line: &str| line.contains("limits.max_index") && line.contains("1/2 of the memory");
    assert!(out.lines().any(has_cap), "{out}");
    // Whether the other one follows from the memory depends on the machine.
    let derived = ["limits.max_index", "limits.max_workers"];
    let mut rows: Vec<Vec<&str>> = out
        .lines()
        .skip(1)
        .map(|line| line.split_whitespace().collect())
        .collect();
    rows.retain(|row| !derived.contains(&row[0]));
    assert_eq!(rows.len(), 2, "{out}");
    assert_eq!(rows[0], ["server.drain", "\"4s\"", "--drain"]);
    assert!(
        rows[1][..2] == ["limits.max_connections", "7"]
            && rows[1][2..].join(" ") == unwrapped(&path),
        "{out}"
    );

    let Finished { out, .. } = run(&[
        "config",
        "show",
        "limits.max_connections",
        "metrics_listen",
        "--config",
        &path,
        "--output",
        "json",
    ]);
    let shown: serde_json::Value = serde_json::from_str(&out).unwrap();
    assert_eq!(shown["limits.max_connections"]["value"], 7);
    assert_eq!(
        shown["server.metrics_listen"],
        serde_json::json!({"value": "", "origin": "default"})
    );
    assert_eq!(shown.as_object().unwrap().len(), 2);

    let Finished { code, out, err } = run(&["config", "check", "--config", &path]);
    assert_eq!((code, out.as_str(), err.as_str()), (0, "", ""));
    std::fs::write(&path, "limits.max_connections = 0\n").unwrap();
    let Finished { code, err, .. } = run(&["config", "check", "--config", &path]);
    assert!(
        code == 2 && err.contains("max_connections = 0") && err.contains("from 1 to 1048576"),
        "{err}"
    );
    let Finished { code, err, .. } = run(&["config", "show", "max_bach"]);
    assert!(code == 2 && err.contains("max_bach"), "{err}");
}

#[test]
fn data_directory_is_created_or_the_node_does_not_start() {
    let folder = Folder::new("data-folder");
    let path = folder.file("new/folder/data");
    let doctor = |path: &str| {
        let finished = run(&[
            "doctor",
            "--offline",
            "--listen",
            "127.0.0.1:0",
            "--data-dir",
            path,
        ]);
        crate::node::unwrapped(&finished.out)
    };
    assert!(!doctor(&path).contains("cannot be written"));
    assert!(
        KVINDEX
            .serve(&["--data-dir", &path])
            .end(Signal::TERM)
            .success()
    );
    assert!(std::path::Path::new(&path).join("node.json").is_file());

    let below_a_file = format!("{path}/node.json/data");
    assert!(doctor(&below_a_file).contains("cannot be written"));
    let Finished { code, err, .. } = run(&[
        "serve",
        "--listen",
        "127.0.0.1:0",
        "--data-dir",
        &below_a_file,
    ]);
    assert!(code == 1 && err.contains("server.data_dir"), "{err}");
    assert_eq!(
        err.matches("os error").count(),
        1,
        "the cause is printed once: {err}"
    );
}

#[test]
fn metrics_have_escaped_names_and_complete_histograms() {
    let node = KVINDEX.serve(&[]);
    let name = r#"odd"\"#;
    node.ok(&[
        "register",
        name,
        "--model",
        name,
        "--tenant",
        name,
        "--endpoint",
        "tcp://127.0.0.1:1",
    ]);
    let metrics = node.metrics();
    for label in ["worker", "model", "tenant"] {
        assert!(
            metrics.contains(&format!(r#"{label}="odd\"\\""#)),
            "{label}: {metrics}"
        );
    }
    assert!(!metrics.contains(name), "{metrics}");
    // Prometheus computes no quantile from a histogram without the bucket `+Inf`.
    let series = metrics
        .lines()
        .filter_map(|line| line.split(['{', ' ']).next());
    let histograms = series.filter(|name| name.ends_with("_sum")).count();
    assert!(histograms > 0);
    assert_eq!(
        metrics.matches(r#"le="+Inf""#).count(),
        histograms,
        "{metrics}"
    );
}
