//! Tests of `kvindex demo` on recordings: its output, and that it detects a wrong answer.

use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::read::MultiGzDecoder;
use flate2::write::GzEncoder;
use kvindex_emulator::recording::cases_dir;
use kvindex_testkit_node::Finished;
use serde_json::Value;

use crate::node::{Folder, run, unwrapped};

pub(crate) fn case(name: &str) -> PathBuf {
    cases_dir().join(name)
}

fn demo(case: &Path) -> (i32, String) {
    let Finished { code, out, err } = run(&["demo", "--recording", case.to_str().unwrap()]);
    assert_eq!(err, "", "{out}");
    (code, out)
}

fn last_line(out: &str) -> &str {
    out.lines().last().unwrap()
}

#[test]
fn cluster_gives_equal_answers_and_the_router_hits_more_than_round_robin() {
    let Finished { code, out, err } = run(&["demo"]);
    assert!(code == 0 && err.is_empty(), "{out}{err}");
    for expected in [
        "\n7408 of 7408 answers equal",
        "was killed",
        " fewer prompt tokens",
    ] {
        assert!(out.contains(expected), "{expected}: {out}");
    }
    assert!(out.lines().count() <= 40, "{out}");
    assert!(last_line(&out).contains("kvindex bench HOST"), "{out}");
    // The README shows this output. Only some figures vary between runs.
    let without_figures = |text: &str| unwrapped(&text.replace(char::is_numeric, ""));
    let readme = include_str!("../../../README.md");
    let shown = readme.split("```text\n").nth(1).unwrap();
    let printed = without_figures(&out);
    let lines = shown.lines().take_while(|line| *line != "```");
    for line in lines.filter(|line| !line.ends_with(" ago.")) {
        let line = without_figures(line);
        assert!(printed.contains(&line), "only README.md has: {line}");
    }
    let hits = |routing| {
        let row = out
            .lines()
            .find_map(|line| line.trim().strip_prefix(routing))
            .unwrap();
        row.split_whitespace()
            .nth(1)
            .unwrap()
            .parse::<u32>()
            .unwrap()
    };
    assert!(hits("kvindex") > hits("round robin"), "{out}");
    let (_, out) = demo(&case("hot-a"));
    assert!(
        out.contains("engine's own answer") && out.contains("live"),
        "{out}"
    );
}

/// Cases whose events leave some answers open, with the expected last line and the doubts that flag
/// the differences. In all other cases all answers are equal.
const OPEN: [(&str, &str, &[&str]); 24] = [
    (
        "basic",
        "3878 of 3880 equal, 2 flagged as uncertain",
        &["hidden_identity, 2 answers"],
    ),
    (
        "basic-pyhashseed0",
        "3878 of 3880 equal, 2 flagged as uncertain",
        &["hidden_identity, 2 answers"],
    ),
    (
        "basic-v0.11.0",
        "3412 of 3480 equal, 68 flagged as uncertain",
        &["hidden_identity, 68 answers"],
    ),
    (
        "block64",
        "3639 of 3640 equal, 1 flagged as uncertain",
        &["hidden_identity, 1 answers"],
    ),
    (
        "bytes-cbor",
        "3878 of 3880 equal, 2 flagged as uncertain",
        &["hidden_identity, 2 answers"],
    ),
    (
        "dynamo-sglang-v0.5.23",
        "646 of 648 equal, 2 flagged as uncertain",
        &["hidden_identity, 2 answers"],
    ),
    (
        "full-report",
        "482 of 580 equal, 98 flagged as uncertain",
        &["repeated_reports, 98 answers"],
    ),
    (
        "hybrid-report",
        "508 of 688 equal, 180 flagged as uncertain",
        &["repeated_reports, 180 answers"],
    ),
    (
        "offload-cpu",
        "450 of 468 equal, 18 flagged as uncertain",
        &["silent_clear, 18 answers"],
    ),
    (
        "offload-cpu-chunk4",
        "450 of 468 equal, 18 flagged as uncertain",
        &["silent_clear, 18 answers"],
    ),
    (
        "offload-cpu-legacy",
        "450 of 468 equal, 18 flagged as uncertain",
        &["silent_clear, 18 answers"],
    ),
    (
        "basic-v0.35.0",
        "3878 of 3880 equal, 2 flagged as uncertain",
        &["hidden_identity, 2 answers"],
    ),
    (
        "hybrid-dflash-small-v0.35.0",
        "2 of 14 equal, 12 flagged as uncertain",
        &["unknown_groups, 12 answers"],
    ),
    (
        "hybrid-dflash-v0.35.0",
        "452 of 522 equal, 70 flagged as uncertain",
        &["unknown_groups, 70 answers"],
    ),
    (
        "offload-cpu-legacy-chunk4-v0.35.0",
        "450 of 468 equal, 18 flagged as uncertain",
        &["silent_clear, 18 answers"],
    ),
    (
        "offload-cpu-v0.35.0",
        "450 of 468 equal, 18 flagged as uncertain",
        &["silent_clear, 18 answers"],
    ),
    (
        "offload-lookahead1-v0.35.0",
        "450 of 468 equal, 18 flagged as uncertain",
        &["silent_clear, 18 answers"],
    ),
    (
        "offload-mamba-chunk2-v0.35.0",
        "467 of 468 equal, 1 flagged as uncertain",
        &["silent_clear, 1 answers"],
    ),
    (
        "offload-mamba-v0.35.0",
        "456 of 468 equal, 12 flagged as uncertain",
        &["silent_clear, 12 answers"],
    ),
    (
        "offload-swa-chunk2-v0.35.0",
        "454 of 468 equal, 14 flagged as uncertain",
        &["silent_clear, 14 answers"],
    ),
    (
        "offload-swa-v0.35.0",
        "454 of 468 equal, 14 flagged as uncertain",
        &["silent_clear, 14 answers"],
    ),
    (
        "sglang-v0.5.14",
        "1987 of 2052 equal, 65 flagged as uncertain",
        &["hidden_identity, 65 answers"],
    ),
    (
        "sglang-v0.5.23",
        "2337 of 2376 equal, 39 flagged as uncertain",
        &["hidden_identity, 39 answers"],
    ),
    (
        "xxhash-cbor",
        "3876 of 3880 equal, 4 flagged as uncertain",
        &["hidden_identity, 4 answers"],
    ),
];

/// Plays a recording and checks its verdict: all answers are equal, or differ as [`OPEN`] says.
fn check_verdict(name: &str) {
    let (code, out) = demo(&case(name));
    assert_eq!(code, 0, "{name}: {out}");
    let Some((_, verdict, doubts)) = OPEN.iter().find(|(of, ..)| *of == name) else {
        assert!(last_line(&out).ends_with(" equal"), "{name}: {out}");
        return;
    };
    assert_eq!(last_line(&out), *verdict, "{name}: {out}");
    for doubt in *doubts {
        assert!(
            out.lines().any(|line| line.trim_start().starts_with(doubt)),
            "{name}: {out}"
        );
    }
}

#[test]
fn each_kind_of_ambiguous_events_is_flagged() {
    for name in [
        "dynamo-sglang-v0.5.23",
        "offload-cpu",
        "hybrid-dflash-small-v0.35.0",
    ] {
        check_verdict(name);
    }
}

#[test]
#[ignore = "plays every recording"]
fn nightly_recordings_differ_only_where_events_are_ambiguous() {
    let files = std::fs::read_dir(case(""))
        .unwrap()
        .map(|file| file.unwrap().file_name());
    let names = files.filter_map(|file| Some(file.to_str()?.strip_suffix(".kvrec.gz")?.to_owned()));
    let names: Vec<String> = names.collect();
    for (open, ..) in OPEN {
        assert!(
            names.iter().any(|name| name == open),
            "{open} is not a recording"
        );
    }
    for name in names {
        check_verdict(&name);
    }
}

/// Returns a copy of a case in which one engine's answer is a block shorter.
fn tampered(name: &str, folder: &Folder) -> PathBuf {
    let from = case(name);
    let file = |case: &Path, suffix: &str| format!("{}{suffix}", case.display());
    let to = PathBuf::from(folder.file(name));
    std::fs::copy(file(&from, ".kvrec.gz"), file(&to, ".kvrec.gz")).unwrap();
    let mut text = String::new();
    let truth = std::fs::File::open(file(&from, ".truth.jsonl.gz")).unwrap();
    MultiGzDecoder::new(truth)
        .read_to_string(&mut text)
        .unwrap();
    let mut lines: Vec<Value> = text
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let queries = lines
        .iter_mut()
        .flat_map(|line| line["queries"].as_array_mut().unwrap());
    let mut answers = queries.flat_map(|query| query["engines"].as_array_mut().unwrap());
    let answer = answers
        .find(|answer| answer["raw_hit_tokens"].as_u64() > Some(16))
        .unwrap();
    let hit = answer["raw_hit_tokens"].as_u64().unwrap();
    answer["raw_hit_tokens"] = (hit - 16).into();
    let mut gzip = GzEncoder::new(
        std::fs::File::create(file(&to, ".truth.jsonl.gz")).unwrap(),
        Compression::fast(),
    );
    for line in &lines {
        writeln!(gzip, "{line}").unwrap();
    }
    gzip.finish().unwrap();
    to
}

#[test]
fn one_wrong_answer_fails_the_demo() {
    let folder = Folder::new("tampered");
    let (code, out) = demo(&tampered("dp", &folder));
    const DP: &str = "466 of 468 equal, 2 wrong, 2 more than in the reference model";
    // The answer is compared twice, by tokens and by hashes.
    assert_eq!((code, last_line(&out)), (1, DP), "{out}");
    assert!(out.contains("tokens cached, the node reports"), "{out}");
    // The reference model has no differences by hashes, and by tokens only the two that the events
    // leave open.
    let (code, out) = demo(&tampered("basic", &folder));
    let summary =
        "3876 of 3880 equal, 2 wrong, 2 flagged as uncertain, 2 more than in the reference model";
    assert_eq!((code, last_line(&out)), (1, summary), "{out}");
}

#[test]
fn json_output_contains_counts_and_samples() {
    let path = case("dp.kvrec.gz");
    let Finished { code, out, err } = run(&[
        "demo",
        "--recording",
        path.to_str().unwrap(),
        "--output",
        "json",
    ]);
    assert_eq!((code, err.as_str()), (0, ""));
    let answer: Value = serde_json::from_str(&out).unwrap();
    assert_eq!(answer["summary"], "468 of 468 equal");
    let count =
        serde_json::json!({"answers": 234, "too_high": 0, "too_low": 0, "marked": 0, "wrong": 0});
    assert_eq!(answer["by_tokens"], count);
    assert_eq!(
        (&answer["equal"], &answer["wrong"], &answer["checkpoints"]),
        (&468.into(), &0.into(), &12.into())
    );
    assert_eq!(answer["samples"][0]["workers"].as_array().unwrap().len(), 3);
    assert_eq!(answer["doubted"], serde_json::json!([]));
}

#[test]
fn json_output_lists_uncertain_answers() {
    let path = case("offload-cpu");
    let Finished { code, out, .. } = run(&[
        "demo",
        "--recording",
        path.to_str().unwrap(),
        "--output",
        "json",
    ]);
    assert_eq!(code, 0, "{out}");
    let answer: Value = serde_json::from_str(&out).unwrap();
    assert_eq!(answer["host_by_hashes"]["answers"], 156);
    assert_eq!(
        (
            &answer["host_by_hashes"]["too_low"],
            &answer["host_by_hashes"]["wrong"]
        ),
        (&18.into(), &0.into())
    );
    assert_eq!(
        (&answer["by_hashes"]["too_high"], &answer["undecidable"]),
        (&0.into(), &18.into())
    );
    let doubted = &answer["doubted"][0];
    assert_eq!(
        (&doubted["doubt"], &doubted["answers"]),
        (&"silent_clear".into(), &18.into())
    );
    assert_eq!(
        doubted["first"][0]["doubts"],
        serde_json::json!(["silent_clear"])
    );
    assert_eq!(doubted["first"].as_array().unwrap().len(), 3);
}

#[test]
fn hybrid_models_are_queried_by_hash_block_size() {
    let path = case("hybrid-blocksize");
    let Finished { code, out, .. } = run(&[
        "demo",
        "--recording",
        path.to_str().unwrap(),
        "--output",
        "json",
    ]);
    let answer: Value = serde_json::from_str(&out).unwrap();
    assert_eq!((code, &answer["summary"]), (0, &"688 of 688 equal".into()));
    assert_eq!(
        (
            &answer["by_tokens"]["answers"],
            &answer["by_hashes"]["answers"]
        ),
        (&344.into(), &344.into())
    );
    // Blocks have the hash unit's size of 16, not the group's size of 32.
    let held = &answer["samples"][0]["workers"][0];
    let number = |key: &str| held[key].as_u64().unwrap();
    assert_eq!(
        number("matched_tokens"),
        number("matched_blocks") * 16,
        "{held}"
    );
    assert!(number("matched_tokens") > 0, "{held}");
}

#[test]
fn missing_recording_and_used_port_are_reported() {
    let Finished { code, out, err } = run(&["demo", "--recording", "no/such/case"]);
    assert_eq!((code, out.as_str()), (1, ""));
    assert!(err.contains("no/such/case.kvrec.gz"), "{err}");
    // A port that is in use.
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let Finished { code, err, .. } = run(&["demo", "--listen", &address]);
    assert!(code == 1 && err.contains(&address), "{err}");
}
