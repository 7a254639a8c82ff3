//! Tests of configuration changes at runtime: applied, pending and rejected ones.

use std::time::{Duration, Instant};

use crate::node::{Folder, Node};

/// Waits until the node's metrics contain this line.
fn wait_for_metric(node: &Node, line: &str) {
    let deadline = Instant::now() + Duration::from_secs(60);
    let url = format!("{}/metrics", node.server);
    loop {
        let text = ureq::get(&url)
            .call()
            .unwrap()
            .body_mut()
            .read_to_string()
            .unwrap();
        if text.lines().any(|found| found == line) {
            return;
        }
        assert!(Instant::now() < deadline, "{line} is not in\n{text}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Replaces a file in one step, so that the node never reads it half written.
fn replace(path: &str, text: impl AsRef<[u8]>) {
    let next = format!("{path}.next");
    std::fs::write(&next, text).unwrap();
    std::fs::rename(next, path).unwrap();
}

fn worker_ids(node: &Node) -> Vec<String> {
    let listed = node.json(&["workers"]);
    let workers = listed["workers"].as_array().unwrap();
    workers
        .iter()
        .map(|worker| worker["worker_id"].as_str().unwrap().to_owned())
        .collect()
}

fn workers(ids: &[&str]) -> String {
    ids.iter()
        .map(|id| format!("[[workers]]\nworker_id = \"{id}\"\nmodel = \"m\"\n"))
        .collect()
}

#[test]
fn valid_changes_apply_and_invalid_files_are_rejected() {
    let folder = Folder::new("reload");
    let path = folder.file("kvindex.toml");
    replace(&path, workers(&["a", "b"]));
    let node = Node::start(&["--config", &path]);
    assert_eq!(worker_ids(&node), ["a", "b"]);

    // The node detects the changed content.
    replace(
        &path,
        format!(
            "server.drain = \"2s\"\nlimits.max_connections = 5\n{}",
            workers(&["b", "c"])
        ),
    );
    wait_for_metric(&node, "kvindex_config_reloads_total{result=\"taken\"} 1");
    wait_for_metric(&node, "kvindex_config_waiting_keys 1");
    wait_for_metric(&node, "kvindex_index_workers 2");
    let deadline = Instant::now() + Duration::from_secs(60);
    while worker_ids(&node) != ["b", "c"] {
        assert!(Instant::now() < deadline, "{:?}", worker_ids(&node));
        std::thread::sleep(Duration::from_millis(20));
    }

    replace(&path, "server.drain = \"soon\"\n");
    wait_for_metric(&node, "kvindex_config_reloads_total{result=\"refused\"} 1");
    assert_eq!(worker_ids(&node), ["b", "c"]);

    // A signal reloads the file even if it is unchanged.
    node.signal("-HUP");
    wait_for_metric(&node, "kvindex_config_reloads_total{result=\"refused\"} 2");
    assert!(node.end("-TERM").success());
}

#[test]
fn log_filter_changes_at_runtime() {
    let folder = Folder::new("reload-filter");
    let path = folder.file("kvindex.toml");
    let log = folder.file("log");
    replace(&path, "server.log_filter = \"error\"\n");
    let node = Node::start_logging(&["--config", &path], &log);
    let register = ["register", "--model", "m"];
    node.ok(&[&register[..], &["quiet"]].concat());
    replace(&path, "server.log_filter = \"info\"\n");
    wait_for_metric(&node, "kvindex_config_reloads_total{result=\"taken\"} 1");
    node.ok(&[&register[..], &["loud"]].concat());
    assert!(node.end("-TERM").success());
    let log = std::fs::read_to_string(&log).unwrap();
    assert!(!log.contains("quiet") && log.contains("loud"), "{log}");
}
