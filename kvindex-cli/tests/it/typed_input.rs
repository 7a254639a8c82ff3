//! Files as editors and shells save them, and values as people type them.

use serde_json::json;

use crate::node::{Folder, KVINDEX, run};
use crate::token::made;

/// Writes a text with a byte order mark and CRLF, as UTF-8 and as UTF-16. Returns the paths.
fn saved_on_windows(folder: &Folder, name: &str, text: &str) -> [String; 2] {
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16 = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    [("utf8", text.into_bytes()), ("utf16", utf16)].map(|(form, bytes)| {
        let path = folder.file(&format!("{name}-{form}"));
        std::fs::write(&path, bytes).unwrap();
        path
    })
}

#[test]
fn files_from_windows_are_read() {
    let folder = Folder::new("saved");
    let (token, entry) = made(&["--name", "a", "--rights", "read, admin", "--tenants", "*"]);
    let workers = "[[workers]]\nworker_id = 'w'\nmodel = 'm'\n";
    let backup = json!({"workers": [{"worker_id": "restored", "model": "m"}]});
    for form in 0..2 {
        let file = |name, text: &str| saved_on_windows(&folder, name, text)[form].clone();
        let config = file("config", workers);
        let node = KVINDEX.serve(&[
            "--config",
            &config,
            "--access-file",
            &file("access", &entry),
        ]);
        let token = file("token", &format!("{token}\n"));
        let ok = |words: &[&str]| node.ok(&[words, &["--token-file", &token]].concat());
        let restored = ok(&[
            "register",
            "--file",
            &file("backup", &format!("{backup:#}")),
        ]);
        assert!(restored.contains("restored"), "{restored}");
        let tokens = file("tokens", "[1,\n2, 3]\n");
        let answer = ok(&[
            "match",
            "--tokens-file",
            &tokens,
            "--model",
            "m",
            "-o",
            "json",
        ]);
        assert!(answer.contains(r#""prompt_tokens":3"#), "{answer}");
    }
}

#[test]
fn endless_files_are_refused_with_their_limit() {
    for (words, limit) in [
        (&["config", "check", "--config"][..], "16 MiB"),
        (&["workers", "--token-file"], "4 MiB"),
        (&["workers", "--ca"], "4 MiB"),
        (&["serve", "--listen=127.0.0.1:0", "--access-file"], "4 MiB"),
        (
            &["serve", "--listen=127.0.0.1:0", "--engine-key-file"],
            "4 MiB",
        ),
        (&["register", "--file"], "48 MiB"),
    ] {
        let ended = run(&[words, &["/dev/zero"]].concat());
        let message = crate::node::unwrapped(&ended.err);
        assert!(
            ended.code != 0 && message.contains(limit),
            "{words:?}: {message}"
        );
    }
}

#[test]
fn log_filter_needs_a_level_and_knows_warning() {
    let check = |filter| run(&["config", "check", "--log-filter", filter]);
    for filter in [
        "warning",
        "WARNING",
        "info, h2=warning",
        "warn,openraft",
        "h2=debug",
    ] {
        assert_eq!(check(filter).code, 0, "{filter}");
    }
    for filter in ["verbose", "inof", "critical,h2=off"] {
        let ended = check(filter);
        assert!(
            ended.code == 2 && ended.err.contains("no level"),
            "{}",
            ended.err
        );
    }
}

#[test]
fn lists_are_trimmed() {
    let (_, entry) = made(&["--name", "a", "--tenants", "team-a, team-b"]);
    assert!(entry.contains(r#"["team-a","team-b"]"#), "{entry}");
}

#[test]
fn workers_are_found_by_address_and_by_a_role_in_any_case() {
    let engine = kvindex_testkit::ReservedPort::new().unwrap();
    let address = engine.address().to_string();
    let url = format!("http://{address}/v1");
    let node = KVINDEX.serve(&[]);
    node.ok(&[
        "register",
        "w",
        "--model=m",
        "--address",
        &address,
        "--role=Prefill",
    ]);
    node.ok(&["register", "other", "--model=m", "--role=decode"]);
    for filter in [
        ["--role", "prefill"],
        ["--role", "PREFILL"],
        ["--worker", &url],
    ] {
        for command in ["match", "explain"] {
            let answer =
                node.json(&[&[command, "--model=m", "--tokens=1,2"], &filter[..]].concat());
            assert_eq!(answer["workers"].as_array().unwrap().len(), 1, "{filter:?}");
        }
    }
    for (command, outcome) in [
        ("drain", "w: drained"),
        ("undrain", "w: undrained"),
        ("clear", "w: 0 blocks"),
        ("unregister", "w: removed"),
    ] {
        let printed = node.ok(&[command, &url]);
        assert!(printed.starts_with(outcome), "{printed}");
    }
}
