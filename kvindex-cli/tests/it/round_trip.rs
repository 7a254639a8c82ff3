//! Tests of the commands that query a node, with a worker whose events are published by the tests.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use kvindex_client::{Client, ClientConfig, v1};

use kvindex_testkit::wait;
use kvindex_testkit_node::messages::stored;
use kvindex_testkit_node::{Finished, ServerProcess};

use crate::node::{Folder, KVINDEX, run, run_with_input};

/// Returns token IDs 0, 1, 2 and so on, with 16 per block.
pub(crate) fn tokens(blocks: u32) -> String {
    (0..blocks * 16)
        .map(|id| id.to_string())
        .collect::<Vec<_>>()
        .join(",")
}

pub(crate) fn removed(hash: u64) -> v1::PublishEvent {
    v1::PublishEvent {
        r#type: v1::EventType::Removed.into(),
        block_hashes: vec![hash],
        ..v1::PublishEvent::default()
    }
}

/// Publishes a batch of a worker.
pub(crate) fn push(node: &ServerProcess, worker_id: &str, seq: u64, event: v1::PublishEvent) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let published = runtime.block_on(async {
        let config = ClientConfig::new(node.url.as_str()).with_admin_timeout(wait::TIMEOUT);
        let client = Client::connect(config).unwrap();
        let request = v1::PublishRequest {
            worker_id: worker_id.into(),
            generation: 1,
            seq,
            events: vec![event],
            ..v1::PublishRequest::default()
        };
        client.publish(request).await
    });
    assert_eq!(published.unwrap().applied_seq, seq);
}

/// Starts a node with worker `a` (3 blocks) and worker `b` (1 block).
pub(crate) fn filled(flags: &[&str]) -> ServerProcess {
    let node = KVINDEX.serve(flags);
    let out = node.ok(&[
        "register",
        "a",
        "--model",
        "llama",
        "--address",
        "127.0.0.1:1",
        "--role",
        "decode",
    ]);
    assert_eq!(out, "a: created\n");
    node.ok(&["register", "b", "--model", "llama", "--label", "zone=z1"]);
    push(&node, "a", 0, stored(3));
    push(&node, "b", 0, stored(1));
    node
}

/// Workers with their matched blocks.
type Held = &'static [(&'static str, u64)];

fn held(answer: &serde_json::Value) -> Vec<(&str, u64)> {
    let workers = answer["workers"].as_array().unwrap();
    workers
        .iter()
        .map(|w| {
            (
                w["worker_id"].as_str().unwrap(),
                w["matched_blocks"].as_u64().unwrap(),
            )
        })
        .collect()
}

#[test]
fn match_accepts_tokens_files_and_hashes() {
    let node = filled(&[]);
    let folder = Folder::new("match");
    let by_tokens = node.json(&["match", "--model", "llama", "--tokens", &tokens(4)]);
    assert_eq!(held(&by_tokens), [("a", 3), ("b", 1)]);
    assert_eq!(by_tokens["prompt_tokens"], 64);
    assert_eq!(by_tokens["workers"][0]["uncached_tokens"], 16);
    assert_eq!(by_tokens["workers"][0]["trust"]["generation"], 1);
    serde_json::from_value::<v1::MatchResponse>(by_tokens.clone()).unwrap();

    let path = folder.file("tokens.json");
    std::fs::write(&path, format!("[{}]\n", tokens(2))).unwrap();
    let by_file = node.json(&["match", "--model", "llama", "--tokens-file", &path]);
    assert_eq!(held(&by_file), [("a", 2), ("b", 1)]);
    let asked = [
        "match",
        "--model",
        "llama",
        "--tokens-file",
        "-",
        "--output",
        "json",
        "--server",
        &node.url,
    ];
    let Finished { code, out, err } = run_with_input(&asked, &tokens(2).replace(',', "\n"));
    assert_eq!((code, err.as_str()), (0, ""));
    assert_eq!(
        held(&serde_json::from_str(&out).unwrap()),
        [("a", 2), ("b", 1)]
    );

    let by_hashes = [
        "match",
        "--model",
        "llama",
        "--engine-hashes",
        "100,0x65,999",
        "--block-size",
        "16",
    ];
    assert_eq!(held(&node.json(&by_hashes)), [("a", 2), ("b", 1)]);
}

#[test]
fn match_filters_workers_and_separates_salts_loras_and_items() {
    let node = filled(&[]);
    let cases: [(&[&str], Held); 9] = [
        (&["--top", "1"], &[("a", 3)]),
        (&["--role", "decode"], &[("a", 3)]),
        (&["--label", "zone=z1"], &[("b", 1)]),
        (&["--worker", "127.0.0.1:1"], &[("a", 3)]),
        (&["--min-blocks", "2"], &[("a", 3)]),
        (&["--salt", "s"], &[("a", 0), ("b", 0)]),
        (&["--lora", "l"], &[("a", 0), ("b", 0)]),
        (&["--item", "sha256:ab:0:4"], &[("a", 0), ("b", 0)]),
        (&["--tenant", "other"], &[]),
    ];
    let prompt = tokens(3);
    for (flags, expected) in cases {
        let Finished { code, out, .. } = node.run(
            &[
                &[
                    "match", "--model", "llama", "--tokens", &prompt, "--output", "json",
                ],
                flags,
            ]
            .concat(),
        );
        assert_eq!(
            code,
            if ["--lora", "--tenant"].contains(&flags[0]) {
                4
            } else {
                0
            },
            "{flags:?}"
        );
        let answer = serde_json::from_str(&out).unwrap();
        assert_eq!(held(&answer), expected, "{flags:?}");
    }
}

#[test]
fn tables_show_the_main_fields() {
    let node = filled(&[]);
    let out = node.ok(&["match", "--model", "llama", "--tokens", &tokens(4)]);
    for part in ["127.0.0.1:1", "75 %", "device 3", "prompt of 64 tokens"] {
        assert!(out.contains(part), "{part}: {out}");
    }
    let out = node.ok(&["workers"]);
    for part in ["llama", "default", "vllm", "pushed", "generation", "lag ms"] {
        assert!(out.contains(part), "{part}: {out}");
    }
}

#[test]
fn output_flag_may_precede_the_command() {
    let node = filled(&[]);
    let out = run(&["--output", "json", "workers", "--server", &node.url]).out;
    let listed: v1::ListWorkersResponse = serde_json::from_str(&out).unwrap();
    let ids = listed.workers.iter().map(|worker| &worker.worker_id);
    assert_eq!(ids.collect::<Vec<_>>(), ["a", "b"]);
}

#[test]
fn explain_distinguishes_removed_from_never_stored() {
    let node = filled(&[]);
    push(&node, "a", 1, removed(101));
    let asked = ["explain", "--model", "llama", "--tokens", &tokens(4)];
    let answer = node.json(&asked);
    serde_json::from_value::<v1::ExplainResponse>(answer.clone()).unwrap();
    let of = |id: &str| {
        let workers = answer["workers"].as_array().unwrap();
        workers
            .iter()
            .find(|w| w["matched"]["worker_id"] == id)
            .unwrap()
            .clone()
    };
    assert_eq!(
        (of("a")["reason"].as_str(), of("a")["broke_at"].as_u64()),
        (Some("removed"), Some(1))
    );
    assert_eq!(
        (of("a")["held_beyond"].as_u64(), of("a")["seq"].as_u64()),
        (Some(1), Some(1))
    );
    assert_eq!(
        (of("b")["reason"].as_str(), of("b")["broke_at"].as_u64()),
        (Some("never_stored"), Some(1))
    );
    let table = node.ok(&[&asked[..], &["--table"]].concat());
    assert!(
        table.contains("missing from token") && table.contains("removed"),
        "{table}"
    );
}

/// Output to a pipe is 80 columns wide and has no colours.
#[test]
fn explain_draws_a_tree_of_where_each_match_ends() {
    let node = filled(&[]);
    push(&node, "a", 1, removed(102));
    node.ok(&["register", "c", "--model", "llama"]);
    let picture = node.ok(&["explain", "--model", "llama", "--tokens", &tokens(4)]);
    // Removes the times, which differ between runs.
    let mut lines: Vec<&str> = picture.lines().collect();
    assert!(lines[0].starts_with("prompt of 64 tokens; "), "{picture}");
    lines.remove(0);
    let why = lines
        .iter()
        .position(|line| line.contains("why: removed from device by the engine at "))
        .unwrap();
    assert!(lines[why].ends_with(" ago"), "{picture}");
    lines.remove(why);
    let expected = "\
in the bars: D device, . not cached

 64 ┬ end of the prompt
    │
 32 ├─ a rank 0, 127.0.0.1:1, live
    │  [DDDDDDDDDDDDDDDDDDDDDDDDDDDDDDDD.................................]  50 %
    │  32 tokens, 2 of 4 blocks of 16 tokens; device 2
    │
 16 ├─ b rank 0, live
    │  [DDDDDDDDDDDDDDDD.................................................]  25 %
    │  16 tokens, 1 of 4 blocks of 16 tokens; device 1
    │  why: never stored
    │";
    let drawn = lines.join("\n");
    assert!(drawn.starts_with(expected), "{drawn}");
    let rest = drawn.strip_prefix(expected).unwrap();
    assert!(
        rest.contains("  0 ├─ c rank 0, pending") && rest.contains("no event received"),
        "{drawn}"
    );
    let end = "  0 ┴ start of the prompt\n\n\
               The node remembers all removals since these engines were registered.";
    assert!(rest.ends_with(end), "{drawn}");
}

#[test]
fn harmful_characters_in_names_are_escaped() {
    let node = KVINDEX.serve(&[]);
    // A node rejects control characters in names, but not characters that change the text
    // direction.
    let evil = "w\u{202e}evil";
    node.ok(&["register", evil, "--model", "llama"]);
    for command in [
        &["workers"][..],
        &["explain", "--model", "llama", "--tokens", "1"],
        &["explain", "--model", "llama", "--tokens", "1", "--table"],
        &["match", "--model", "llama", "--tokens", "1"],
    ] {
        let out = node.ok(command);
        assert!(
            out.contains("w\\u{202e}evil") && !out.contains('\u{202e}'),
            "{command:?}: {out}"
        );
        let json = [command, &["--output", "json", "--server", &node.url]].concat();
        let out = run(&json).out;
        assert!(
            out.contains("w\\u202eevil") && !out.contains('\u{202e}'),
            "{json:?}: {out}"
        );
    }
}

#[test]
fn workers_are_registered_replaced_and_removed() {
    let node = KVINDEX.serve(&[]);
    assert!(node.ok(&["workers"]).contains("kvindex register"));
    assert_eq!(
        node.json(&["register", "a", "--model", "llama"])["outcome"],
        "created"
    );
    assert_eq!(
        node.json(&["register", "a", "--model", "llama"])["outcome"],
        "unchanged"
    );
    let Finished { code, err, .. } = node.run(&["register", "a", "--model", "qwen"]);
    assert!(code == 1 && err.contains("worker_id"), "{err}");
    assert_eq!(
        node.ok(&["register", "a", "--model", "qwen", "--replace"]),
        "a: replaced\n"
    );
    let listed = node.json(&["workers", "--model", "qwen"]);
    assert_eq!(listed["workers"][0]["worker_id"], "a");
    assert_eq!(node.ok(&["unregister", "a"]), "a: removed\n");
    assert_eq!(node.ok(&["unregister", "a"]), "a: was not registered\n");
    assert_eq!(
        node.json(&["workers"])["workers"].as_array().map(Vec::len),
        Some(0)
    );
}

#[test]
fn watch_prints_changes_of_a_worker_with_their_times() {
    let node = filled(&[]);
    let start = |name: &str, format: &str| {
        let mut command = node.command(&["watch", "--worker", name, "--output", format]);
        command.args(["--count", "1"]);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut watch = command.spawn().unwrap();
        let mut line = String::new();
        BufReader::new(watch.stderr.take().unwrap())
            .read_line(&mut line)
            .unwrap();
        assert!(line.starts_with("watching http://"), "{line}");
        watch
    };
    let watches = [start("a", "json"), start("127.0.0.1:1", "table")];
    for worker in ["b", "a"] {
        push(&node, worker, 1, removed(100));
    }
    let [json, text] = watches.map(|watch| {
        let ended = watch.wait_with_output().unwrap();
        assert!(ended.status.success());
        String::from_utf8(ended.stdout).unwrap()
    });
    let event: v1::WatchResponse = serde_json::from_str(&json).unwrap();
    assert_eq!(event.worker_id, "a", "{json}");
    assert_eq!(event.kind().name(), "removed");
    let (time, change) = text.split_once("  ").unwrap();
    let time: jiff::Timestamp = time.parse().unwrap();
    assert_eq!(time.as_millisecond() as u64, event.at_ms, "{text}");
    assert!(change.starts_with("removed      a rank 0"), "{text}");

    let Finished { code, err, .. } = node.run(&["watch", "--worker", "a", "--worker", "misspelt"]);
    assert!(code == 4 && err.contains("\"misspelt\""), "{err}");
}
