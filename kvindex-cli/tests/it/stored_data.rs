//! Opens the data that earlier programs have stored, and compares the answers with theirs. See
//! `testing/stored/README.md`.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use flate2::read::GzDecoder;
use kvindex_core::internal::Version;
use kvindex_testkit::http::Request;
use kvindex_testkit::wait;
use kvindex_testkit_node::{Process, ServerProcess};
use serde_json::Value;

use crate::node::{Folder, KVINDEX, kvindex, run};

/// The data directories in each set. A name begins with the log store.
const DIRECTORIES: [&str; 4] = [
    "segments-log",
    "segments-snapshots",
    "sled-log",
    "sled-snapshots",
];

/// The further data directories in the sets from version 2 on.
const LATER_DIRECTORIES: [&str; 3] = [
    "segments-risen-log",
    "sled-risen-snapshots",
    "segments-evicted-log",
];

/// The files that one program has written.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DataSet(&'static str);

pub(crate) const VERSION_1: DataSet = DataSet("v1");
const OLDER_LAYOUT: DataSet = DataSet("v0");
const VERSION_2: DataSet = DataSet("v2");
const ALL_SETS: [DataSet; 3] = [OLDER_LAYOUT, VERSION_1, VERSION_2];

impl DataSet {
    fn path(self, name: &str) -> PathBuf {
        let sets = Path::new(env!("CARGO_MANIFEST_DIR")).join("../testing/stored");
        sets.join(self.0).join(name)
    }

    fn file(self, name: &str) -> String {
        self.path(name).to_str().unwrap().to_owned()
    }

    fn json(self, name: &str) -> Value {
        serde_json::from_slice(&fs::read(self.path(name)).unwrap()).unwrap()
    }

    fn json_lines(self, name: &str) -> Vec<Value> {
        parse_lines(&String::from_utf8(decompress(&self.path(name))).unwrap())
    }

    /// Returns a copy of a data directory.
    pub(crate) fn directory(self, name: &'static str) -> DataDirectory {
        let folder = Folder::new("stored");
        let path = folder.file("data");
        unpack(&self.path(name).join("data"), Path::new(&path));
        let is_sled = name.starts_with("sled");
        DataDirectory {
            path,
            log_store: if is_sled { "sled" } else { "segments" },
            _folder: folder,
        }
    }
}

/// A data directory that is removed on drop.
pub(crate) struct DataDirectory {
    pub(crate) path: String,
    log_store: &'static str,
    _folder: Folder,
}

impl DataDirectory {
    pub(crate) fn flags(&self) -> [&str; 4] {
        [
            "--data-dir",
            &self.path,
            "--cluster-log-store",
            self.log_store,
        ]
    }

    /// Returns the blocks that `dump` prints, and its totals.
    fn dump(&self) -> (Vec<Value>, Value) {
        let dumped = run(&[&["dump", "--output", "json"], &self.flags()[..]].concat());
        assert_eq!(dumped.code, 0, "{dumped:?}");
        split_totals(parse_lines(&dumped.out))
    }
}

fn decompress(path: &Path) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut decoder = GzDecoder::new(File::open(path).unwrap());
    decoder.read_to_end(&mut bytes).unwrap();
    bytes
}

/// Copies a folder, and decompresses each of its files.
fn unpack(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            unpack(&path, &to.join(path.file_name().unwrap()));
        } else {
            fs::write(to.join(path.file_stem().unwrap()), decompress(&path)).unwrap();
        }
    }
}

fn parse_lines(text: &str) -> Vec<Value> {
    let parse = |line| serde_json::from_str(line).unwrap();
    text.lines().map(parse).collect()
}

/// Splits the lines of `dump` into the blocks, in a fixed order, and the totals.
fn split_totals(mut lines: Vec<Value>) -> (Vec<Value>, Value) {
    let totals = lines.pop().unwrap()["totals"].take();
    let key = ["worker_id", "dp_rank", "tier", "group", "sequence_hash"];
    lines.sort_by_cached_key(|block| key.map(|field| block[field].to_string()));
    (lines, totals)
}

/// Returns the first place at which `seen` differs from `expected`. Objects may have gained fields.
fn difference(expected: &Value, seen: &Value) -> Option<String> {
    match (expected, seen) {
        (Value::Object(expected), Value::Object(seen)) => {
            expected.iter().find_map(|(key, value)| {
                let Some(seen) = seen.get(key) else {
                    return Some(format!(".{key} is missing"));
                };
                Some(format!(".{key}{}", difference(value, seen)?))
            })
        }
        (Value::Array(expected), Value::Array(seen)) if expected.len() == seen.len() => {
            let mut pairs = expected.iter().zip(seen).enumerate();
            pairs.find_map(|(at, (old, new))| Some(format!("[{at}]{}", difference(old, new)?)))
        }
        _ => (expected != seen).then(|| format!(" was {expected}, and is {seen}")),
    }
}

#[track_caller]
fn assert_kept(what: &str, expected: &Value, seen: &Value) {
    assert_eq!(difference(expected, seen), None, "{what}");
}

/// Repeats a recorded call, and returns the answer.
fn repeat(node: &ServerProcess, call: &Value) -> Value {
    let url = format!("{}{}", node.url, call["path"].as_str().unwrap());
    let request = match call.get("body") {
        Some(body) => Request::post(url).json(body),
        None => Request::get(url),
    };
    // The long deadline keeps a busy node from refusing the call.
    let response = request.header("grpc-timeout", "60S").send_blocking();
    assert_eq!(response.status, 200, "{call}: {response:?}");
    response.json()
}

fn serve_until_ready(flags: &[&str]) -> ServerProcess {
    let node = KVINDEX.serve(flags);
    wait::until_blocking("the node is ready", || {
        let response = Request::get(format!("{}/readyz", node.url)).send_blocking();
        wait::equal(response.status, 200)
    });
    node
}

/// The digests pin their formula, and the rules by which the version's entries are applied.
fn assert_same_blocks_and_digests(set: DataSet, names: &[&'static str]) {
    for &name in names.iter().chain(&["real-events"]) {
        let (blocks, totals) = set.directory(name).dump();
        let recorded = set.json_lines(&format!("{name}/dump.jsonl.gz"));
        let (recorded_blocks, recorded_totals) = split_totals(recorded);
        assert!(!blocks.is_empty());
        assert_kept(name, &recorded_blocks.into(), &blocks.into());
        for total in ["workers", "streams", "entries", "orphans", "digest"] {
            assert_eq!(totals[total], recorded_totals[total], "{name}: {total}");
        }
    }
}

/// The further events are applied by the rules of the newest version, and at the present time. So
/// the digests, and the marks that end after a time, are compared only before those events.
fn assert_same_answers_also_after_further_events(set: DataSet, names: &[&'static str]) {
    for &name in names {
        let directory = set.directory(name);
        let node = serve_until_ready(&directory.flags());
        wait::until_blocking("the node has raised its version", || {
            let metrics = Request::get(format!("{}/metrics", node.url)).send_blocking();
            let newest = format!("kvindex_cluster_version {}\n", Version::NEWEST);
            metrics.text().contains(&newest)
        });
        let mut has_further_events = false;
        for mut call in set.json_lines(&format!("{name}/calls.jsonl.gz")) {
            has_further_events |= call["path"] == "/v1/publish";
            if has_further_events && call["path"] == "/v1/cluster?digests=true" {
                continue;
            }
            // An estimate by the clock, which is not stored.
            remove_field(&mut call["answer"], "eviction_age_ms");
            if has_further_events {
                remove_field(&mut call["answer"], "shows_evictions");
            }
            let what = format!("{name}: {} {}", call["path"], call["body"]);
            assert_kept(&what, &call["answer"], &repeat(&node, &call));
        }
    }
}

/// Removes a field from all objects in a value.
fn remove_field(value: &mut Value, field: &str) {
    match value {
        Value::Object(fields) => {
            fields.remove(field);
            for inner in fields.values_mut() {
                remove_field(inner, field);
            }
        }
        Value::Array(items) => {
            for inner in items {
                remove_field(inner, field);
            }
        }
        _ => {}
    }
}

#[test]
fn directories_of_version_1_hold_the_same_blocks_and_digests() {
    assert_same_blocks_and_digests(VERSION_1, &DIRECTORIES);
}

#[test]
fn directories_of_version_1_give_the_same_answers_also_after_further_events() {
    assert_same_answers_also_after_further_events(VERSION_1, &DIRECTORIES);
}

#[test]
fn directories_of_version_2_hold_the_same_blocks_and_digests() {
    assert_same_blocks_and_digests(VERSION_2, &[&DIRECTORIES[..], &LATER_DIRECTORIES].concat());
}

#[test]
fn directories_of_version_2_give_the_same_answers_also_after_further_events() {
    let names = [&DIRECTORIES[..], &LATER_DIRECTORIES].concat();
    assert_same_answers_also_after_further_events(VERSION_2, &names);
}

#[test]
fn directories_of_the_older_layout_hold_the_same_blocks() {
    for name in DIRECTORIES {
        let (blocks, totals) = OLDER_LAYOUT.directory(name).dump();
        let recorded = OLDER_LAYOUT.json_lines(&format!("{name}/dump.jsonl.gz"));
        let (recorded_blocks, recorded_totals) = split_totals(recorded);
        assert_kept(name, &recorded_blocks.into(), &blocks.into());
        for total in ["workers", "streams", "entries", "orphans"] {
            assert_eq!(totals[total], recorded_totals[total], "{name}: {total}");
        }
    }
}

/// The older program guessed which stores were cache hits, and did not count those. Today's program
/// counts them, and gives that engine's matches a doubt.
#[test]
fn real_events_of_the_older_layout_give_the_same_blocks_except_in_the_full_report_mode() {
    let (mut blocks, _) = OLDER_LAYOUT.directory("real-events").dump();
    let (mut recorded, _) = split_totals(OLDER_LAYOUT.json_lines("real-events/dump.jsonl.gz"));
    for list in [&mut blocks, &mut recorded] {
        list.retain(|block| block["namespace"]["model"] != "full-report");
    }
    assert!(!blocks.is_empty());
    assert_kept("real-events", &recorded.into(), &blocks.into());
}

/// Removes the workers of the model `small-blocks` from an answer, and returns them.
fn take_small_blocks(answer: &mut Value) -> Vec<Value> {
    let Some(workers) = answer.get_mut("workers").and_then(Value::as_array_mut) else {
        return Vec::new();
    };
    let has_small_blocks = |worker: &mut Value| worker["model"] == "small-blocks";
    workers.extract_if(.., has_small_blocks).collect()
}

/// The older program hashed the model `small-blocks` in another unit. One of its workers has such
/// blocks in the snapshot, and the other only in the log.
#[test]
fn directories_of_the_older_layout_give_the_same_answers_or_are_partial() {
    for name in DIRECTORIES {
        let directory = OLDER_LAYOUT.directory(name);
        let node = serve_until_ready(&directory.flags());
        let mut partial_matches = 0;
        for mut call in OLDER_LAYOUT.json_lines(&format!("{name}/calls.jsonl.gz")) {
            let mut answer = repeat(&node, &call);
            take_small_blocks(&mut call["answer"]);
            let changed = take_small_blocks(&mut answer);
            let what = format!("{name}: {} {}", call["path"], call["body"]);
            // The digest had another formula.
            if call["answer"].get("shards").is_none() {
                assert_kept(&what, &call["answer"], &answer);
            }
            for row in changed.iter().filter(|_| call["path"] == "/v1/match") {
                assert_eq!(row["trust"]["state"], "partial", "{what}: {row}");
                partial_matches += usize::from(row["matched_tokens"] != 0);
            }
        }
        assert!(partial_matches >= 4, "{name}: {partial_matches}");
    }
}

/// The older program stored its default of `cleared`, and the rules before version 3 drop a worker's
/// blocks if that changes.
#[test]
fn listed_worker_of_the_older_layout_takes_the_cleared_of_its_entry_and_keeps_its_blocks() {
    for (line, cleared) in [("", "device_and_host"), ("cleared = 'device'", "device")] {
        let directory = OLDER_LAYOUT.directory("segments-snapshots");
        let folder = Folder::new("listed");
        let config = folder.file("kvindex.toml");
        let entry =
            "[[workers]]\nworker_id = 'counting'\nmodel = 'plain'\nlabels = {listed = 'yes'}";
        fs::write(&config, format!("{entry}\n{line}")).unwrap();
        let node = serve_until_ready(&[&["--config", &config], &directory.flags()[..]].concat());
        wait::until_blocking("the worker has its new definition", || {
            let listing = node.json(&["workers"]);
            let worker = &listing["workers"][0];
            assert_eq!(worker["streams"][0]["blocks"], 8, "{worker}");
            worker["labels"]["listed"] == "yes" && worker["cleared"] == cleared
        });
    }
}

#[test]
fn backups_restore_the_same_definitions() {
    for set in ALL_SETS {
        let node = KVINDEX.serve(&[]);
        let restored = node.run(&["register", "--file", &set.file("backup.json")]);
        assert_eq!(restored.code, 0, "{restored:?}");
        let definitions = |mut listing: Value| {
            for worker in listing["workers"].as_array_mut().unwrap() {
                let streams = worker["streams"].as_array().unwrap().iter();
                let endpoints = streams.filter_map(|stream| stream["endpoint"].as_str());
                worker["streams"] = endpoints.collect();
                for state in ["served", "problems", "described", "ranks"] {
                    worker[state].take();
                }
            }
            listing["workers"].take()
        };
        let mut saved = definitions(set.json("backup.json"));
        for worker in saved.as_array_mut().unwrap() {
            // Beside `stated_transfer`, this field adds only what the engine has reported.
            if worker.get("stated_transfer").is_some() {
                worker.as_object_mut().unwrap().remove("transfer");
            }
        }
        assert_kept(set.0, &saved, &definitions(node.json(&["workers"])));
    }
}

#[test]
fn recordings_replay_to_the_same_blocks() {
    for set in ALL_SETS {
        let node = KVINDEX.serve(&[]);
        let mut replay = kvindex(&["replay", &set.file("recording.kvrec.gz")]);
        let _replay = Process::start(replay.args(["--register", &node.url, "--linger", "10m"]));
        let recorded = set.json("recording.json");
        wait::until_blocking("the node has the recorded blocks", || {
            let listing = Request::get(format!("{}/v1/workers", node.url)).send_blocking();
            let stream = &listing.json()["workers"][0]["streams"][0];
            wait::equal(difference(&recorded, stream), None)
        });
    }
}

#[test]
fn configuration_and_access_files_have_the_same_effect() {
    for set in ALL_SETS {
        let config = set.file("kvindex.toml");
        let access = set.file("access.toml");
        let node = serve_until_ready(&["--config", &config, "--access-file", &access]);
        let refused = node.run(&["workers"]);
        assert!(refused.err.contains("requires a token"), "{refused:?}");
        let with_token = ["workers", "--token-file", &set.file("token")];
        wait::until_blocking("the configured worker is registered", || {
            let listing = node.json(&with_token);
            wait::equal(listing["workers"][0]["worker_id"].clone(), "static")
        });
    }
}
