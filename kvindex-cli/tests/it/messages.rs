//! Tests of rules that hold for all commands and all messages.

use kvindex_testkit::engine::{EventSocket, ScriptedEngine};
use kvindex_testkit_node::Finished;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::node::{Folder, KVINDEX, kvindex, nowhere, run, unwrapped};

/// Commands with `--server` that keep running without a node, and retry.
const SERVERS: [&str; 3] = ["demo engine", "router", "picker serve"];

/// Returns the commands below `path` whose help has the flag `--server`.
fn commands_with_server(path: &[&str]) -> BTreeSet<String> {
    let help = run(&[path, &["--help"]].concat()).out;
    let mut commands = BTreeSet::new();
    if help.contains("--server <") {
        commands.insert(path.join(" "));
    }
    let has_commands = |section: &&str| path.is_empty() || section.starts_with("Commands:");
    for line in help.split("\n\n").filter(has_commands).flat_map(str::lines) {
        // The name is followed by at least two spaces, unlike the words of an example.
        let entry = line
            .strip_prefix("  ")
            .and_then(|rest| rest.split_once("  "));
        if let Some((name, _)) = entry
            && !name.is_empty()
            && name != "help"
            && name.chars().all(|letter| letter.is_ascii_lowercase())
        {
            commands.extend(commands_with_server(&[path, &[name]].concat()));
        }
    }
    commands
}

#[test]
fn every_command_that_needs_a_node_exits_with_3_and_the_same_hint() {
    let folder = Folder::new("no-node");
    let config = folder.file("kvindex.toml");
    let pool = "[[pools]]\nid = 'p'\nmodel = 'm'\nmasters = ['http://127.0.0.1:1']\nblock_size = 16\n\
                keys = { form = 'vllm', model = 'M' }\nhash_profile = { algorithm = 'sha256' }\n";
    std::fs::write(&config, pool).unwrap();
    let cases: [(&str, &[&str]); 18] = [
        ("prefixes", &[]),
        ("match", &["--tokens", "1"]),
        ("explain", &["--tokens", "1"]),
        ("hits", &[]),
        ("watch", &[]),
        ("workers", &[]),
        ("register", &["127.0.0.1:1"]),
        ("unregister", &["w"]),
        ("drain", &["w"]),
        ("undrain", &["w"]),
        ("clear", &["w"]),
        ("doctor", &["--listen", "127.0.0.1:0"]),
        ("cluster status", &[]),
        ("cluster remove", &["2"]),
        ("cluster promote", &["2"]),
        ("cluster demote", &["2"]),
        ("cluster transfer", &["0", "--to", "2"]),
        ("pool check", &["--config", &config, "--text", "a"]),
    ];
    let mut untested = commands_with_server(&[]);
    untested.retain(|command| !SERVERS.contains(&command.as_str()));
    let server = nowhere();
    for (command, flags) in cases {
        assert!(untested.remove(command), "{command} has no --server");
        let words: Vec<_> = command.split(' ').collect();
        let Finished { code, out, err } =
            run(&[&words[..], flags, &["--server", &server]].concat());
        let text = unwrapped(&(out + &err));
        let hint = format!("is `kvindex serve` running at {server}? (--server, KVINDEX_SERVER)");
        assert!(
            code == 3 && text.contains(&hint),
            "{command}: {code} {text}"
        );
    }
    assert!(untested.is_empty(), "add a case for {untested:?}");
}

#[test]
fn wrong_server_is_named() {
    let node = KVINDEX.serve(&[]);
    let mut command = kvindex(&["router", "--listen", "127.0.0.1:0"]);
    let router = KVINDEX.start_server(command.args(["--server", &node.url]));
    let engine = ScriptedEngine::start();
    let engine_with_key = ScriptedEngine::start();
    engine_with_key.answer("/v1/models", http::StatusCode::UNAUTHORIZED);
    let web_server = ScriptedEngine::without_routes();
    let admin_port = ScriptedEngine::without_routes();
    admin_port.answer("/metrics", "# TYPE kvindex_router_picks counter\n");
    let events = EventSocket::start();
    let cases = [
        (router.url.clone(), "a kvindex router"),
        (engine.address().to_string(), "an inference engine"),
        (engine_with_key.address().to_string(), "an inference engine"),
        (web_server.address().to_string(), "another HTTP server"),
        (admin_port.address().to_string(), "admin port"),
        (events.address().to_string(), "port for KV events"),
    ];
    let commands: [&[&str]; 3] = [
        &["workers"],
        &["match", "--model", "m", "--tokens", "1"],
        &["doctor", "--listen", "127.0.0.1:0"],
    ];
    for (server, expected) in cases {
        for command in commands {
            let flags = ["--server", &server, "--timeout", "30s"];
            let Finished { code, out, err } = run(&[command, &flags].concat());
            let text = unwrapped(&(out + &err));
            let parts = ["is not a kvindex node", expected, "set --server"];
            assert!(
                code == 3 && parts.iter().all(|part| text.contains(part)),
                "{command:?} at {expected}: {code} {text}"
            );
            assert!(!text.contains("protocol error"), "{text}");
        }
    }
}

/// The folders with the code of the binary.
const SOURCES: [&str; 10] = [
    "crates",
    "kvindex-cli",
    "kvindex-client",
    "kvindex-core",
    "kvindex-ingest",
    "kvindex-server",
    "proto",
    "router/gateway",
    "router/resilience",
    "router/scheduler",
];

/// Adds the files of the binary below `folder`, without those of tests.
fn add_sources(folder: &Path, files: &mut Vec<PathBuf>) {
    for entry in folder.read_dir().unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        let is_other = ["tests", "tests.rs", "examples", "benches", "build.rs"].contains(&name);
        if is_other || name.ends_with("_test.rs") {
            continue;
        }
        if path.is_dir() {
            add_sources(&path, files);
        } else if [".rs", ".js", ".html"]
            .iter()
            .any(|end| name.ends_with(end))
        {
            files.push(path);
        }
    }
}

/// Returns true if a text names a page or a folder of the repository.
fn names_repository_file(text: &str) -> bool {
    let folders = [
        "docs/",
        "deploy/",
        "bench/",
        "testing/",
        "crates/",
        "kvindex-cli/demo/",
    ];
    // A Markdown link belongs to a generated page of the site.
    let mut words = text.split_whitespace().filter(|word| !word.contains("]("));
    words.any(|word| word.contains(".md") || folders.iter().any(|folder| word.contains(folder)))
}

/// A user has only the binary.
#[test]
fn no_message_names_a_file_of_the_repository() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut files = Vec::new();
    for folder in SOURCES {
        add_sources(&root.join(folder), &mut files);
    }
    assert!(files.len() > 100);
    let mut wrong = Vec::new();
    for file in files {
        let text = std::fs::read_to_string(&file).unwrap();
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        for line in code.lines().map(str::trim) {
            let is_comment =
                line.starts_with("//") || line.starts_with("/*") || line.starts_with('*');
            let is_for_compiler = line.contains("include_") || line.contains("CARGO_MANIFEST_DIR");
            if !is_comment && !is_for_compiler && names_repository_file(line) {
                wrong.push(format!("{}: {line}", file.display()));
            }
        }
    }
    // The help comes from comments. The manual pages have all of it.
    let pages = Folder::new("all-help");
    let folder = pages.file("man1");
    assert_eq!(run(&["man", "--dir", &folder]).code, 0);
    for page in Path::new(&folder).read_dir().unwrap() {
        let text = std::fs::read_to_string(page.unwrap().path()).unwrap();
        let lines = text.lines().filter(|line| names_repository_file(line));
        wrong.extend(lines.map(str::to_owned));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
