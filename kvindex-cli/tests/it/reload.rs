//! Tests of configuration changes at runtime: applied, pending and rejected ones.

use kvindex_testkit::wait;
use kvindex_testkit_node::{ServerProcess, Signal};

use crate::node::{Folder, KVINDEX};

/// Waits until the node's metrics contain this line.
fn wait_for_metric(node: &ServerProcess, line: &str) {
    wait::until_blocking(format!("the metrics contain {line}"), || {
        wait::satisfies(node.metrics(), |page| {
            page.lines().any(|found| found == line)
        })
    });
}

/// Replaces a file in one step, so that the node never reads it half written.
fn replace(path: &str, text: impl AsRef<[u8]>) {
    let next = format!("{path}.next");
    std::fs::write(&next, text).unwrap();
    std::fs::rename(next, path).unwrap();
}

fn worker_ids(node: &ServerProcess) -> Vec<String> {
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
    let node = KVINDEX.serve(&["--config", &path]);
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
    wait::until_blocking("the workers change", || {
        wait::equal(worker_ids(&node), ["b", "c"])
    });

    replace(&path, "server.drain = \"soon\"\n");
    wait_for_metric(&node, "kvindex_config_reloads_total{result=\"refused\"} 1");
    assert_eq!(worker_ids(&node), ["b", "c"]);

    // A signal reloads the file even if it is unchanged.
    node.process.signal(Signal::HUP);
    wait_for_metric(&node, "kvindex_config_reloads_total{result=\"refused\"} 2");
    assert!(node.end(Signal::TERM).success());
}

#[test]
fn log_filter_changes_at_runtime() {
    let folder = Folder::new("reload-filter");
    let path = folder.file("kvindex.toml");
    let log = folder.file("log");
    replace(&path, "server.log_filter = \"error\"\n");
    let node = KVINDEX.serve_with_log(&["--config", &path], &log);
    let register = ["register", "--model", "m"];
    node.ok(&[&register[..], &["quiet"]].concat());
    replace(&path, "server.log_filter = \"info\"\n");
    wait_for_metric(&node, "kvindex_config_reloads_total{result=\"taken\"} 1");
    node.ok(&[&register[..], &["loud"]].concat());
    assert!(node.end(Signal::TERM).success());
    let log = std::fs::read_to_string(&log).unwrap();
    assert!(!log.contains("quiet") && log.contains("loud"), "{log}");
}
