//! Layout of the help: the sections of the command list, the flags that `-h` leaves out, and
//! examples.

use clap::{Arg, Args, Command, CommandFactory};
use kvindex_server::config::Flags;

use crate::command::Cli;

/// The beginning of `kvindex --help`.
const INTRODUCTION: &str = "\
kvindex is a sharded radix index of the KV caches of LLM engines (vLLM, SGLang),
replicated with Raft. It answers prefix-match queries over gRPC and HTTP, and
has a cache-aware router on top.

Run the index for your own router, and query it:
  kvindex serve HOST:PORT...
  kvindex match --request chat.json
  kvindex explain --request chat.json --previous earlier.json
Or put the router in front of your engines, for a lower time to first token:
  kvindex router HOST:PORT HOST:PORT...
Without engines, try `kvindex demo`.";

/// Sections of the command list.
const SECTIONS: [(&str, &[&str]); 5] = [
    ("Run", &["serve", "router", "picker", "demo", "bench"]),
    ("Query", &["match", "explain", "prefixes", "hits", "watch"]),
    (
        "Workers",
        &[
            "workers",
            "register",
            "unregister",
            "drain",
            "undrain",
            "clear",
            "discover",
        ],
    ),
    (
        "Operate",
        &["doctor", "cluster", "config", "pool", "token", "secrets"],
    ),
    ("Tools", &["record", "replay", "dump", "completions", "man"]),
];

/// Flags that only `--help` shows.
const ADVANCED_FLAGS: &str = "ca client-cert client-key server-name timeout token-file text-file tokenizer \
    sequence-hashes engine-hashes item block-size salt label group tier consistency min-blocks rollup service copies \
    gap-policy topic";

/// The flags that `router -h` shows, in this order.
const COMMON_ROUTER_FLAGS: [&str; 8] = [
    "listen",
    "engine-key-file",
    "policy",
    "admission",
    "node-listen",
    "admin-listen",
    "config",
    "server",
];

/// Examples by command and subcommand.
const EXAMPLES: [(&[&str], &str); 43] = [
    (
        &["bench"],
        "kvindex bench 10.0.0.7:8000 10.0.0.8:8000\n  \
         kvindex bench 10.0.0.7:8000 10.0.0.8:8000 --against http://my-router:30000\n  \
         kvindex bench 10.0.0.7:8000 10.0.0.8:8000 --trace trace.jsonl --duration 20m",
    ),
    (
        &["serve"],
        "kvindex serve 10.0.0.7:8000 10.0.0.8:8000\n  kvindex serve --config kvindex.toml",
    ),
    (&["demo"], "kvindex demo\n  kvindex demo --stay"),
    (
        &["prefixes"],
        "kvindex prefixes\n  kvindex prefixes --model llama --top 20",
    ),
    (
        &["record"],
        "kvindex record 10.0.0.7:8000\n  kvindex record 10.0.0.7:8000 --file bug.kvrec.gz --duration 10m",
    ),
    (
        &["match"],
        "kvindex match --request chat.json\n  \
         kvindex match --model llama --tokens-file prompt.json --top 3 --output json",
    ),
    (
        &["explain"],
        "kvindex explain --request chat.json\n  \
         kvindex explain --request turn-2.json --previous turn-1.json\n  \
         kvindex explain --model llama --tokens-file prompt.json --worker vllm-0 --table\n  \
         kvindex explain --prefix 2d7d9303707b5a37\n  \
         kvindex explain --prompts requests.jsonl",
    ),
    (
        &["hits"],
        "kvindex hits\n  kvindex hits --model llama --last 24h --output json",
    ),
    (&["picker"], "kvindex picker try"),
    (&["picker", "try"], "kvindex picker try"),
    (
        &["picker", "serve"],
        "kvindex picker serve --inference-pool llama --server http://kvindex:9590",
    ),
    (
        &["router"],
        "kvindex router 10.0.0.7:8000 10.0.0.8:8000\n  \
         kvindex router --server http://127.0.0.1:9590 --listen 0.0.0.0:8080",
    ),
    (&["demo", "engine"], "kvindex demo engine --id engine-0"),
    (&["workers"], "kvindex workers --model llama"),
    (
        &["register"],
        "kvindex register 10.0.0.7:8000 10.0.0.8:8000\n  kvindex register --file workers.json",
    ),
    (&["unregister"], "kvindex unregister 10.0.0.7:8000"),
    (&["drain"], "kvindex drain 10.0.0.7:8000"),
    (&["undrain"], "kvindex undrain 10.0.0.7:8000"),
    (&["clear"], "kvindex clear 10.0.0.7:8000"),
    (&["cluster"], "kvindex cluster status"),
    (&["cluster", "status"], "kvindex cluster status --digests"),
    (&["cluster", "remove"], "kvindex cluster remove 3 --dry-run"),
    (&["cluster", "promote"], "kvindex cluster promote 4"),
    (&["cluster", "demote"], "kvindex cluster demote 4 --yes"),
    (
        &["cluster", "transfer"],
        "kvindex cluster transfer 0 --to 2",
    ),
    (
        &["cluster", "recover"],
        "kvindex cluster recover --data-dir /var/lib/kvindex/node",
    ),
    (&["config"], "kvindex config show --changed"),
    (
        &["config", "show"],
        "kvindex config show server.listen limits.max_index --config kvindex.toml",
    ),
    (
        &["config", "check"],
        "kvindex config check --config kvindex.toml",
    ),
    (&["config", "keys"], "kvindex config keys"),
    (
        &["config", "schema"],
        "kvindex config schema > kvindex.schema.json",
    ),
    (
        &["doctor"],
        "kvindex doctor\n  kvindex doctor --offline --config kvindex.toml",
    ),
    (
        &["discover"],
        "kvindex discover --discovery-pod-selector openfuyao.com/engine=vllm --explain",
    ),
    (
        &["pool"],
        "kvindex pool check --config kvindex.toml --request chat.json",
    ),
    (
        &["pool", "check"],
        "kvindex pool check --config kvindex.toml --request chat.json",
    ),
    (&["watch"], "kvindex watch --worker vllm-0 --count 10"),
    (
        &["replay"],
        "kvindex replay events.kvrec.gz --linger 10m --register http://127.0.0.1:9590",
    ),
    (&["dump"], "kvindex dump --data-dir data --totals"),
    (
        &["token"],
        "kvindex token new --name router --tenants acme --rights read,schedule",
    ),
    (
        &["token", "new"],
        "kvindex token new --name router --tenants acme --rights read,schedule",
    ),
    (
        &["secrets"],
        "kvindex secrets --client-secret kvindex-client --admin-secret kvindex-admin",
    ),
    (
        &["completions"],
        "kvindex completions bash > /etc/bash_completion.d/kvindex",
    ),
    (&["man"], "kvindex man --dir /usr/local/share/man/man1"),
];

/// Returns the definition of the command line, with an example for each command.
pub(crate) fn command() -> Command {
    let mut command = Cli::command();
    for (path, text) in EXAMPLES {
        command = with_example(command, path, text);
    }
    let template = format!(
        "{INTRODUCTION}\n\n{{usage-heading}} {{usage}}\n{}\n{{options}}{{after-help}}",
        sections(&command)
    );
    for name in ["match", "explain"] {
        let usage = format!("kvindex {name} <--request PATH | --tokens IDS | …> [OPTIONS]");
        command = command.mut_subcommand(name, |command| command.override_usage(usage));
    }
    let unused = [
        "prefix",
        "sequence_hashes",
        "engine_hashes",
        "model",
        "tenant",
        "lora",
        "salt",
        "items",
        "block_size",
    ];
    command = command.mut_subcommand("pool", |pool| {
        pool.mut_subcommand("check", |check| {
            check
                .override_usage(
                    "kvindex pool check [ID] --config PATH <--tokens IDS | --request PATH | …>",
                )
                .mut_args(|arg| {
                    if unused.contains(&arg.get_id().as_str()) {
                        arg.hide(true)
                    } else {
                        arg
                    }
                })
        })
    });
    for name in ["doctor", "dump"] {
        command = command.mut_subcommand(name, hide_settings);
    }
    command = command.mut_subcommand("dump", |dump| {
        dump.mut_args(|arg| {
            let is_data_dir = arg.get_long() == Some("data-dir");
            if !is_data_dir {
                return arg;
            }
            let arg = arg.hide(false).help_heading(None).long_help(None);
            arg.help("Data directory of the stopped node")
        })
    });
    command = command.mut_subcommand("router", show_common_flags);
    hide_advanced_flags(command).help_template(template)
}

/// Puts the router's common flags first, and leaves the others to `--help`.
fn show_common_flags(command: Command) -> Command {
    command.mut_args(|arg| {
        let Some(long) = arg.get_long() else {
            return arg;
        };
        match COMMON_ROUTER_FLAGS.iter().position(|flag| *flag == long) {
            Some(position) => arg.display_order(position),
            None => {
                let position = COMMON_ROUTER_FLAGS.len() + arg.get_display_order();
                arg.display_order(position).hide_short_help(true)
            }
        }
    })
}

/// Hides the flags of a node's settings, which `kvindex serve --help` describes.
fn hide_settings(command: Command) -> Command {
    let settings = <Flags as Args>::augment_args(Command::new("settings"));
    command.mut_args(|arg| {
        let mut ids = settings.get_arguments().map(Arg::get_id);
        let is_setting = ids.any(|id| id == arg.get_id());
        if is_setting { arg.hide(true) } else { arg }
    })
}

/// Returns the list of commands grouped into sections, followed by the `Options:` heading. clap
/// cannot group commands itself.
fn sections(command: &Command) -> String {
    let header = command.get_styles().get_header();
    let literal = command.get_styles().get_literal();
    let mut text = String::new();
    for (title, names) in SECTIONS {
        text += &format!("\n{header}{title}:{header:#}\n");
        for name in names {
            let about = command
                .find_subcommand(name)
                .and_then(Command::get_about)
                .cloned()
                .unwrap_or_default();
            text += &format!("  {literal}{name:<12}{literal:#} {about}\n");
        }
    }
    text + &format!("\n{header}Options:{header:#}")
}

fn hide_advanced_flags(command: Command) -> Command {
    let is_advanced = |long: &str| ADVANCED_FLAGS.split(' ').any(|flag| flag == long);
    command
        .mut_args(|arg| {
            if arg.get_long().is_some_and(is_advanced) {
                arg.hide_short_help(true)
            } else {
                arg
            }
        })
        .mut_subcommands(hide_advanced_flags)
}

fn with_example(command: Command, path: &[&str], text: &str) -> Command {
    match path {
        [] => command.after_help(format!("Examples:\n  {text}")),
        [name, rest @ ..] => {
            command.mut_subcommand(*name, |command| with_example(command, rest, text))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(command: &Command, path: &str) {
        for command in command.get_subcommands() {
            let path = format!("{path} {}", command.get_name());
            let help = command
                .get_after_help()
                .map(ToString::to_string)
                .unwrap_or_default();
            assert!(help.contains(&path), "`{path}` has no example: {help:?}");
            check(command, &path);
        }
    }

    #[test]
    fn every_command_has_an_example() {
        check(&command(), "kvindex");
    }

    #[test]
    fn every_command_is_in_a_section() {
        for command in command().get_subcommands() {
            assert!(
                SECTIONS
                    .iter()
                    .any(|(_, names)| names.contains(&command.get_name())),
                "{command}"
            );
        }
    }

    /// Returns the `kvindex` command in a line of shell code, as words.
    fn command_in(line: &str) -> Option<Vec<String>> {
        let words = shell_words::split(
            &line
                .replace("$1", "1")
                .replace("\"$@\";", "workers |")
                .replace(" 2>", " >"),
        )
        .ok()?;
        let is_program = |at: &usize| {
            let before = words[..*at].last();
            let is_assignment = words[*at].contains('=');
            words[*at].rsplit('/').next() == Some("kvindex")
                && !is_assignment
                && before.is_none_or(|word| {
                    ["$", "--", "|", "&&"].contains(&word.as_str()) || word.starts_with("KVINDEX_")
                })
        };
        let start = (0..words.len()).find(is_program)?;
        Some(
            words
                .into_iter()
                .skip(start)
                .take_while(|word| !word.starts_with(['>', '<', '|', '&']))
                .collect(),
        )
    }

    #[test]
    fn every_command_in_the_documentation_parses() {
        use clap::error::ErrorKind::{
            DisplayHelp, DisplayVersion, InvalidSubcommand, UnknownArgument,
        };
        let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let folders = [
            ".",
            "docs",
            "docs/debug",
            "docs/engines",
            "docs/operate",
            "docs/router",
            "docs/use",
            "deploy",
            "testing",
        ];
        let files = folders
            .iter()
            .flat_map(|folder| root.join(folder).read_dir().unwrap())
            .map(|file| file.unwrap().path());
        let mut cli = command();
        let mut checked = 0;
        let mut wrong = Vec::new();
        for file in files.filter(|file| {
            file.extension() == Some("md".as_ref()) && !file.ends_with("CHANGELOG.md")
        }) {
            let text = std::fs::read_to_string(&file).unwrap().replace("\\\n", " ");
            for (number, part) in text.split("```").enumerate() {
                let is_block = number % 2 == 1;
                let lines: Vec<&str> = match is_block {
                    true if part.starts_with("text") => continue,
                    true => part.lines().collect(),
                    false => part
                        .split('`')
                        .skip(1)
                        .step_by(2)
                        .filter(|code| !code.contains("COMMAND"))
                        .collect(),
                };
                for words in lines.into_iter().filter_map(command_in) {
                    checked += 1;
                    match cli
                        .try_get_matches_from_mut(&words)
                        .err()
                        .map(|error| error.kind())
                    {
                        None | Some(DisplayHelp | DisplayVersion) => {}
                        // A sentence may name a command or flag without its values.
                        Some(kind)
                            if !is_block
                                && ![InvalidSubcommand, UnknownArgument].contains(&kind) => {}
                        Some(kind) => {
                            wrong.push(format!("{}: {}: {kind}", file.display(), words.join(" ")));
                        }
                    }
                }
            }
        }
        assert!(
            wrong.is_empty() && checked > 50,
            "{checked} commands: {wrong:#?}"
        );
    }

    /// Parses each line of each example, split at white space.
    #[test]
    fn every_example_is_a_valid_command_line() {
        for (_, text) in EXAMPLES {
            for line in text.lines() {
                let line = line.split(" > ").next().unwrap_or_default();
                let parsed = command().try_get_matches_from(line.split_whitespace());
                assert!(parsed.is_ok(), "{line}: {parsed:?}");
            }
        }
    }
}
