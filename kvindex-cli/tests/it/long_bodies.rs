//! A node must read long bodies without a thread for each piece.

use kvindex_testkit::http::Request;
use serde_json::json;

use crate::node::KVINDEX;

#[cfg(target_os = "linux")]
#[test]
fn sequential_long_bodies_need_few_threads() {
    let node = KVINDEX.serve(&["--max-cores", "2"]);
    node.ok(&["register", "w", "--model", "m"]);
    let tasks = format!("/proc/{}/task", node.process.id());
    let threads = || std::fs::read_dir(&tasks).unwrap().count();
    let before = threads();
    let query = json!({"prompt": {"model": "m", "token_ids": [1]}});
    let batch = json!({"worker_id": "w", "generation": 1, "events": [{"type": "cleared"}]});
    for (path, message) in [
        ("match", query.clone()),
        ("match_batch", json!({"requests": [query]})),
        ("publish", batch),
    ] {
        let body = format!("{message}{}", " ".repeat(8 << 20));
        for _ in 0..3 {
            let request = Request::post(format!("{}/v1/{path}", node.url));
            let response = request.body(body.clone()).send_blocking();
            assert_eq!(response.status, 200, "{}", response.text());
            assert!(threads() <= before + 6, "{path}: {before} to {}", threads());
        }
    }
}
