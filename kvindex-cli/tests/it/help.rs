//! Tests of help, version, completions and manual pages.

use std::process::Stdio;

use kvindex_testkit_node::Finished;

use crate::node::{Folder, kvindex, run};

const COMMANDS: [&str; 26] = [
    "prefixes",
    "record",
    "bench",
    "serve",
    "demo",
    "match",
    "explain",
    "hits",
    "workers",
    "register",
    "unregister",
    "drain",
    "undrain",
    "clear",
    "cluster",
    "config",
    "discover",
    "doctor",
    "watch",
    "router",
    "replay",
    "dump",
    "token",
    "secrets",
    "completions",
    "man",
];

#[test]
fn help_lists_every_command_and_the_exit_codes() {
    let Finished { code, out, .. } = run(&["--help"]);
    assert_eq!(code, 0);
    for command in COMMANDS {
        assert!(
            out.lines()
                .any(|line| line.trim_start().starts_with(&format!("{command} "))),
            "{command}: {out}"
        );
        let Finished {
            code,
            out: help,
            err,
        } = run(&[command, "--help"]);
        assert_eq!((code, err.as_str()), (0, ""), "{command}");
        assert!(
            help.contains(&format!("Usage: kvindex {command}")),
            "{help}"
        );
        assert!(
            help.contains(&format!("Examples:\n  kvindex {command}")),
            "{help}"
        );
    }
    assert!(out.contains("3 server unreachable"), "{out}");
    assert!(out.contains("--output"), "{out}");
}

#[test]
fn help_begins_with_the_index_and_the_router_and_leaves_out_settings() {
    let help = run(&["--help"]).out;
    let (introduction, _) = help.split_once("Usage:").unwrap();
    assert!(introduction.contains("kvindex serve"), "{help}");
    assert!(introduction.contains("kvindex router HOST:PORT"), "{help}");
    for command in ["doctor", "dump"] {
        let help = run(&[command, "--help"]).out;
        assert!(help.lines().count() <= 80, "{help}");
    }
    assert!(run(&["dump", "--help"]).out.contains("--data-dir <"));
}

#[test]
fn version_matches_the_package() {
    let Finished { code, out, .. } = run(&["--version"]);
    assert_eq!(
        (code, out.trim()),
        (0, concat!("kvindex ", env!("CARGO_PKG_VERSION")))
    );
}

#[test]
fn completions_contain_commands_and_flags() {
    for shell in ["bash", "zsh", "fish"] {
        let Finished { code, out, err } = run(&["completions", shell]);
        assert_eq!((code, err.as_str()), (0, ""), "{shell}");
        assert!(
            out.contains("explain") && out.contains("sequence-hashes"),
            "{shell}"
        );
    }
    assert_eq!(run(&["completions", "tcl"]).code, 2);
}

#[test]
fn closed_output_pipe_is_not_an_error() {
    let mut command = kvindex(&["completions", "bash"]);
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let ended = child.wait_with_output().unwrap();
    assert!(ended.status.success());
    assert_eq!(String::from_utf8(ended.stderr).unwrap(), "");
}

#[test]
fn manual_pages_name_every_command() {
    let folder = Folder::new("man");
    let pages = folder.file("man1");
    let Finished { code, out, err } = run(&["man", "--dir", &pages]);
    assert_eq!((code, err.as_str()), (0, ""));
    assert!(out.contains(&pages), "{out}");
    let page =
        |name: &str| std::fs::read_to_string(format!("{pages}/{name}.1")).unwrap_or_default();
    let first = page("kvindex");
    for command in COMMANDS {
        assert!(
            first.contains(&format!("kvindex\\-{command}(1)")),
            "{command}: {first}"
        );
        let own = page(&format!("kvindex-{command}"));
        assert!(
            own.contains(".SH SYNOPSIS") && own.contains("kvindex "),
            "{command}: {own}"
        );
    }
    assert!(page("kvindex-hits").contains("\\-\\-last"));
    assert!(page("kvindex-cluster-transfer").contains("\\-\\-to"));
    let Finished { code, out, .. } = run(&["man"]);
    assert_eq!((code, out.as_str()), (0, first.as_str()));
    let file = folder.file("file");
    std::fs::write(&file, "").unwrap();
    let Finished { code, err, .. } = run(&["man", "--dir", &file]);
    assert!(
        code == 1 && err.contains("--dir") && err.contains(&file),
        "{err}"
    );
}
