//! Router and picker advise no flag that they refuse.
//!
//! The test reads the texts in the source, because few of them are easy to provoke. A flag in a
//! text must belong to each program that can print the text, to a command that the text names, or
//! to an engine.

use clap::Command;
use std::fs;
use std::path::Path;

const ROUTER: &[&str] = &["router"];
const PICKER: &[&str] = &["picker serve"];
const BOTH: &[&str] = &["router", "picker serve"];
/// For files that neither program prints from, or that list only the flags of other programs.
const SKIPPED: &[&str] = &[];

/// The programs that can print the texts in a file or folder; the router also prints those of its
/// embedded node. A later row overrides an earlier one.
const SOURCES: &[(&str, &[&str])] = &[
    ("crates/engines/src", ROUTER),
    ("crates/engines/src/client", BOTH),
    ("crates/engines/src/probing/flags.rs", SKIPPED),
    ("crates/hits/src", ROUTER),
    ("crates/kubernetes/src/condition.rs", ROUTER),
    ("crates/net/src", BOTH),
    ("kvindex-cli/src/awaited.rs", ROUTER),
    ("kvindex-cli/src/connect.rs", BOTH),
    ("kvindex-cli/src/engine_flags.rs", ROUTER),
    ("kvindex-cli/src/hidden_engines.rs", ROUTER),
    ("kvindex-cli/src/logs.rs", BOTH),
    ("kvindex-cli/src/picker.rs", PICKER),
    ("kvindex-cli/src/router", ROUTER),
    ("kvindex-cli/src/serve", ROUTER),
    ("kvindex-client/src", BOTH),
    ("kvindex-ingest/src", ROUTER),
    ("kvindex-server/src", ROUTER),
    (
        "kvindex-server/src/cluster/membership/lost_quorum.rs",
        SKIPPED,
    ),
    ("kvindex-server/src/preflight", SKIPPED),
    ("router/gateway/src", BOTH),
    ("router/gateway/src/picker", PICKER),
    ("router/gateway/src/router", ROUTER),
    ("router/gateway/src/tests", SKIPPED),
    ("router/gateway/src/tls/handshake_log.rs", PICKER),
];

/// How the advised flags of vLLM, SGLang and Mooncake begin.
const ENGINE_FLAGS: &[&str] = &[
    "--api-key",
    "--disaggregation-mode",
    "--enable-",
    "--hf-",
    "--is-embedding",
    "--kv-events-config",
    "--kv-transfer-config",
    "--metrics",
    "--mm-",
    "--quantization",
    "--revision",
    "--served-model-name",
];

/// Returns the command that the first of `words` name; the program itself if they name none.
fn subcommand<'a>(program: &'a Command, words: &[&str]) -> &'a Command {
    let found = words.first().and_then(|name| program.find_subcommand(name));
    found.map_or(program, |command| subcommand(command, &words[1..]))
}

fn accepts(command: &Command, flag: &str) -> bool {
    let mut arguments = command.get_arguments();
    arguments.any(|argument| argument.get_long() == flag.strip_prefix("--"))
}

/// Returns the flags in a text that one of `printers` would refuse.
fn refused_flags<'a>(program: &Command, printers: &[&str], text: &'a str) -> Vec<&'a str> {
    let words: Vec<&str> = text
        .split(|c: char| !c.is_ascii_alphanumeric() && c != '-')
        .filter(|word| !word.is_empty())
        .collect();
    let is_flag = |word: &str| {
        let name = word.strip_prefix("--").unwrap_or_default();
        name.starts_with(|c: char| c.is_ascii_lowercase())
    };
    let is_accepted = |flag: &str| {
        let by_printers = printers.iter().all(|printer| {
            let path: Vec<&str> = printer.split(' ').collect();
            accepts(subcommand(program, &path), flag)
        });
        let by_named_command = (0..words.len()).any(|at| {
            words[at] == "kvindex" && accepts(subcommand(program, &words[at + 1..]), flag)
        });
        by_printers || by_named_command || ENGINE_FLAGS.iter().any(|start| flag.starts_with(start))
    };
    let mut refused = words.clone();
    refused.retain(|word| is_flag(word) && !is_accepted(word));
    refused
}

/// Returns the definition of the command line, with the flags that clap adds.
fn program() -> Command {
    let mut program = crate::help::command();
    program.build();
    program
}

/// Adds the wrong advice in a source file or folder to `found`.
fn search(program: &Command, path: &Path, found: &mut Vec<String>) {
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            search(program, &entry.unwrap().path(), found);
        }
        return;
    }
    let name = path.to_str().unwrap();
    let row = SOURCES
        .iter()
        .rfind(|(source, _)| path.starts_with(root().join(source)));
    let (_, printers) = row.unwrap();
    if !name.ends_with(".rs") || name.ends_with("_test.rs") || printers.is_empty() {
        return;
    }
    let source = fs::read_to_string(path).unwrap().replace("\\\n", " ");
    let product = source.split("\nmod tests {").next().unwrap();
    for line in product
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"))
    {
        for flag in refused_flags(program, printers, line) {
            found.push(format!("{name}: {flag}"));
        }
    }
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

#[test]
fn texts_advise_only_flags_that_the_parser_accepts() {
    let program = program();
    let mut found = Vec::new();
    for (source, _) in SOURCES {
        search(&program, &root().join(source), &mut found);
    }
    assert_eq!(found, Vec::<String>::new());
}

#[test]
fn troubleshooting_advises_only_flags_that_the_router_accepts() {
    let program = program();
    let page = include_str!("../../../docs/operate/troubleshooting.md");
    for paragraph in page.lines().filter(|line| line.contains("kvindex router")) {
        let refused = refused_flags(&program, ROUTER, paragraph);
        assert!(refused.is_empty(), "{refused:?} in {paragraph}");
    }
}

#[test]
fn flag_of_another_command_needs_the_name_of_that_command() {
    let program = program();
    let refused = |text: &'static str| refused_flags(&program, BOTH, text);
    assert_eq!(refused("add --policy or --peer-port"), ["--peer-port"]);
    assert!(refused("run `kvindex register --peer-port`").is_empty());
}
