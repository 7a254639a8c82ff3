//! Tests of `kvindex replay` into `kvindex serve`, with losses and a restart, and of `kvindex dump`
//! on the result.

use kvindex_emulator::recording::{Checkpoint, Recording, Truth};
use kvindex_testkit::wait;
use kvindex_testkit_node::{Finished, Process, ServerProcess, Signal};
use serde_json::Value;

use crate::demo_cases::case;
use crate::node::{Folder, KVINDEX, kvindex, run, run_with_input};

/// Plays a case into a node. Returns after the last batch is published, with the line that reports
/// it. The process keeps answering replay requests until it is dropped.
fn replay(node: &ServerProcess, name: &str, flags: &[&str]) -> (Process, Value) {
    let path = case(name);
    let basic = [
        "replay",
        path.to_str().unwrap(),
        "--output",
        "json",
        "--linger",
        "600s",
    ];
    let mut command = kvindex(&basic);
    command
        .args(["--register", &node.url, "--model", "llama"])
        .args(flags);
    let mut child = Process::start(&mut command);
    let played = std::iter::repeat_with(|| child.read_json())
        .find(|event| event["event"] == "played")
        .unwrap();
    (child, played)
}

/// Returns the checkpoint after the last batch.
fn last_checkpoint(name: &str) -> Checkpoint {
    let last = Truth::open(&case(name)).unwrap().last().unwrap().unwrap();
    assert_eq!(
        last.pos,
        Recording::open(&case(name)).unwrap().records.len()
    );
    last
}

fn wait_until_settled(node: &ServerProcess, checkpoint: &Checkpoint) {
    wait::until_blocking("all batches are applied", || {
        let workers = node.json(&["workers"]);
        let applied: Vec<Option<u64>> = workers["workers"]
            .as_array()
            .unwrap()
            .iter()
            .map(applied)
            .collect();
        let wanted: Vec<Option<u64>> = checkpoint
            .next_seq
            .iter()
            .map(|next| next.checked_sub(1))
            .collect();
        wait::equal(applied, wanted).map_err(|unequal| (unequal, workers))
    });
}

/// Returns the last applied batch. 64-bit numbers may be strings in the JSON form of messages.
fn applied(worker: &Value) -> Option<u64> {
    number(&worker["streams"][0]["trust"]["applied_seq"])
}

fn number(value: &Value) -> Option<u64> {
    value.as_u64().or_else(|| value.as_str()?.parse().ok())
}

#[test]
fn matches_are_exact_after_losses_and_a_restart() {
    let node = KVINDEX.serve(&[]);
    let flags = [
        "--drop-fraction",
        "0.05",
        "--seed",
        "7",
        "--dup",
        "1:5-20",
        "--restart",
        "2:30",
    ];
    let (_engines, played) = replay(&node, "hot-a", &flags);
    assert!(
        played["dropped"].as_u64() > Some(10) && played["restarts"] == 1,
        "{played}"
    );
    let checkpoint = last_checkpoint("hot-a");
    wait_until_settled(&node, &checkpoint);
    let header = Recording::open_header(&case("hot-a")).unwrap();
    let mut held = 0;
    for query in &checkpoint.queries {
        let tokens = serde_json::to_string(&query.tokens).unwrap();
        let mut arguments = vec![
            "match", "--server", &node.url, "--output", "json", "--model", "llama",
        ];
        arguments.extend(["--tokens-file", "-"]);
        let lora = query.lora.as_ref().map(|lora| &lora.name);
        let salt = query.salt.as_ref();
        arguments.extend(lora.iter().flat_map(|lora| ["--lora", lora]));
        arguments.extend(salt.iter().flat_map(|salt| ["--salt", salt]));
        let Finished { code, out, err } = run_with_input(&arguments, &tokens);
        assert_eq!(code, 0, "{err}");
        let answer: Value = serde_json::from_str(&out).unwrap();
        for (engine, own) in header.engines.iter().zip(&query.engines) {
            let workers = answer["workers"].as_array().unwrap();
            let worker = workers
                .iter()
                .find(|worker| worker["worker_id"] == engine.name.as_str());
            let matched = worker
                .and_then(|worker| number(&worker["matched_tokens"]))
                .unwrap_or(0);
            assert_eq!(
                matched,
                own.expected_tokens(),
                "{}: {answer:#}",
                engine.name
            );
            held += matched;
        }
    }
    assert!(held > 0, "no worker has a match");
}

#[test]
fn dump_lists_all_entries_of_a_stopped_node() {
    let folder = Folder::new("dump");
    let file = folder.file("data");
    let node = KVINDEX.serve(&["--data-dir", &file]);
    let (engines, _) = replay(&node, "dp", &[]);
    wait_until_settled(&node, &last_checkpoint("dp"));
    let workers = node.json(&["workers"]);
    let held = |worker: &Value| number(&worker["streams"][0]["blocks"]).unwrap();
    let blocks: u64 = workers["workers"]
        .as_array()
        .unwrap()
        .iter()
        .map(held)
        .sum();
    drop(engines);
    assert!(node.end(Signal::TERM).success());
    let Finished { code, out, err } = run(&["dump", "--data-dir", &file, "--output", "json"]);
    assert_eq!((code, err.as_str()), (0, ""));
    let lines: Vec<Value> = out
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let (totals, entries) = lines.split_last().unwrap();
    assert_eq!(entries.len() as u64, blocks);
    assert_eq!(totals["totals"]["entries"], blocks);
    assert_eq!(totals["totals"]["workers"], 3);
    assert_eq!(entries[0]["worker_id"], "dp0");
    assert_eq!(
        (&entries[0]["tier"], &entries[0]["copies"]),
        (&"device".into(), &1.into())
    );
    assert_eq!(entries[0]["namespace"]["model"], "llama");
    let Finished { code, out, .. } = run(&["dump", "--data-dir", &file]);
    let digest = totals["totals"]["digest"].as_str().unwrap();
    assert!(
        code == 0 && out.lines().count() as u64 == blocks + 2,
        "{out}"
    );
    assert!(
        out.lines()
            .last()
            .unwrap()
            .ends_with(&format!("digest {digest}")),
        "{out}"
    );
}

#[test]
fn dump_rejects_a_directory_without_data_or_in_use() {
    let folder = Folder::new("no-dump");
    let data = folder.file("data");
    let Finished { code, err, .. } = run(&["dump", "--data-dir", &data]);
    assert!(
        code == 1 && err.contains(&data) && err.contains("holds no data"),
        "{err}"
    );
    let _node = KVINDEX.serve(&["--data-dir", &data]);
    let Finished { code, out, err } = run(&["dump", "--data-dir", &data]);
    assert!(
        code == 1 && out.is_empty() && err.contains("process"),
        "{err}"
    );
}

#[test]
fn replay_rejects_invalid_options() {
    let path = case("dp");
    let path = path.to_str().unwrap();
    for (flags, code, expected) in [
        (&["--drop", "2"][..], 2, "engine:first-last"),
        (&["--drop", "7:0-1"], 1, "the recording has 3"),
        (&["--drop-fraction", "1.5"], 1, "not within 0 to 1"),
        (&["--replay-frames", "4"], 2, "2..=3"),
        (&["--register", "http://127.0.0.1:1"], 3, "cannot reach"),
        (&["--wait", "1s"], 1, "not every engine got a subscriber"),
    ] {
        let Finished {
            code: found, err, ..
        } = run(&[&["replay", path], flags].concat());
        assert_eq!(found, code, "{flags:?}: {err}");
        assert!(err.contains(expected), "{flags:?}: {err}");
    }
}
