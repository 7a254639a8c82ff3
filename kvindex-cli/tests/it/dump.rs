//! `kvindex dump` changes no data directory, and prints no control character.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use kvindex_testkit::http::Request;
use kvindex_testkit_node::{Finished, Signal};
use serde_json::json;

use crate::node::{Folder, KVINDEX, kvindex, run};
use crate::private_data::tree;
use crate::stored_data::VERSION_1;

/// Returns the mode and the time of the last change of everything in a folder.
fn state(folder: &str) -> Vec<(PathBuf, u32, SystemTime)> {
    let mut found = Vec::new();
    for path in tree(Path::new(folder)) {
        let metadata = path.metadata().unwrap();
        found.push((path, metadata.mode(), metadata.modified().unwrap()));
    }
    found.sort();
    found
}

fn set_modes(folder: &str, mode: u32) {
    for path in tree(Path::new(folder)) {
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }
}

/// Permissions do not stop root, so the test also checks that nothing was written.
#[test]
fn read_only_directory_is_read_and_stays_unchanged() {
    for name in [
        "segments-log",
        "segments-snapshots",
        "sled-log",
        "sled-snapshots",
    ] {
        let directory = VERSION_1.directory(name);
        let arguments = [&["dump", "--totals"], &directory.flags()[..]].concat();
        let writable = run(&arguments);
        let folder = Folder::new("copies");
        let temporary = folder.file("");
        set_modes(&directory.path, 0o555);
        let before = state(&directory.path);
        let read_only = Finished::run(kvindex(&arguments).env("TMPDIR", &temporary));
        let after = state(&directory.path);
        set_modes(&directory.path, 0o700);
        assert_eq!(read_only.code, 0, "{name}: {read_only:?}");
        assert_eq!(read_only.out, writable.out, "{name}");
        assert_eq!(before, after, "{name}");
        assert_eq!(fs::read_dir(&temporary).unwrap().count(), 0, "{name}");
    }
}

#[test]
fn directory_of_a_running_node_is_refused_also_without_its_lock_file() {
    for name in ["segments-log", "sled-log"] {
        let directory = VERSION_1.directory(name);
        let node = KVINDEX.serve(&directory.flags());
        // This call waits until the node has opened its log.
        node.ok(&["workers"]);
        let assert_refused = || {
            let refused = run(&[&["dump"], &directory.flags()[..]].concat());
            assert_eq!(refused.code, 1, "{name}: {refused:?}");
            assert!(refused.err.contains("another process"), "{refused:?}");
        };
        assert_refused();
        fs::remove_file(Path::new(&directory.path).join("log/lock")).unwrap();
        assert_refused();
    }
}

#[test]
fn error_names_the_original_file() {
    let directory = VERSION_1.directory("segments-log");
    let log = format!("{}/log", directory.path);
    fs::write(format!("{log}/log-store"), "damaged").unwrap();
    let failed = run(&[&["dump"], &directory.flags()[..]].concat());
    assert_eq!(failed.code, 1, "{failed:?}");
    assert!(failed.err.contains(&log), "{failed:?}");
}

#[test]
fn text_from_engines_and_clients_is_escaped() {
    const HARMFUL: [char; 3] = ['\u{1b}', '\u{9b}', '\u{202e}'];
    let folder = Folder::new("escaped");
    let data = folder.file("data");
    let node = KVINDEX.serve(&["--data-dir", &data]);
    let post = |path: &str, body: serde_json::Value| {
        let request = Request::post(format!("{}{path}", node.url)).json(&body);
        let response = request.send_blocking();
        assert_eq!(response.status, 200, "{response:?}");
    };
    // Names in a registration must not have control characters, but may change the text direction.
    let name = "a\u{202e}b";
    post(
        "/v1/workers",
        json!({"worker_id": name, "model": name, "tenant": name}),
    );
    let text = "a\u{1b}[2J\n\u{9b}b";
    let event = json!({"type": "stored", "block_hashes": [1], "token_ids": vec![7; 16], "block_size": 16,
        "medium": text, "lora_name": text});
    post(
        "/v1/publish",
        json!({"worker_id": name, "generation": 1, "seq": 0, "events": [event]}),
    );
    assert!(node.end(Signal::TERM).success());
    for (format, lines) in [("table", 3), ("json", 2)] {
        let dumped = run(&["dump", "--data-dir", &data, "--output", format]);
        assert_eq!(dumped.out.lines().count(), lines, "{dumped:?}");
        assert!(!dumped.out.contains(HARMFUL), "{dumped:?}");
    }
}
